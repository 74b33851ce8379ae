//! Durations and sizes as people write them.

use std::fmt;
use std::time::Duration;

use serde::de::{Error, Unexpected, Visitor};
use serde::{Deserialize, Deserializer, Serialize, Serializer};

/// A span of time with its unit: `500ms`, `0.5s`, `1m30s`, `2min`, `1d`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct HumanDuration(pub Duration);

/// A number of bytes: `512`, `64KiB`, `64Mi`, `1.5GiB`, `100MB`.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ByteSize(pub u64);

/// The units that are printed, in microseconds.
const DURATION_UNITS: [(&str, u64); 6] = [
    ("d", 86_400_000_000),
    ("h", 3_600_000_000),
    ("m", 60_000_000),
    ("s", 1_000_000),
    ("ms", 1_000),
    ("us", 1),
];

/// The units that are printed, in bytes.
const SIZE_UNITS: [(&str, u64); 4] = [
    ("TiB", 1 << 40),
    ("GiB", 1 << 30),
    ("MiB", 1 << 20),
    ("KiB", 1 << 10),
];

impl HumanDuration {
    #[must_use]
    pub const fn from_millis(millis: u64) -> Self {
        Self(Duration::from_millis(millis))
    }

    #[must_use]
    pub const fn from_secs(secs: u64) -> Self {
        Self(Duration::from_secs(secs))
    }

    #[must_use]
    pub const fn duration(self) -> Duration {
        self.0
    }

    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        // `1M` may mean a month or a minute.
        let mut units = text.split(|character: char| !character.is_alphabetic());
        if units.any(|unit| unit == "M") {
            return None;
        }

        // humantime reads `1 30s` as 130 s, and can panic at sums near 64 bits of seconds.
        let numbers = text.split(char::is_alphabetic).map(str::trim);
        let is_small = |number: &str| number.parse::<f64>().is_ok_and(|number| number < 1e9);
        if text.len() > 64 || !numbers.filter(|number| !number.is_empty()).all(is_small) {
            return None;
        }

        // Only whole microseconds can be printed.
        let duration = humantime::parse_duration(&text.trim().to_lowercase()).ok()?;
        let micros = Duration::from_micros(duration.as_micros().try_into().ok()?);
        (micros == duration).then_some(Self(duration))
    }
}

impl ByteSize {
    #[must_use]
    pub const fn mib(count: u32) -> Self {
        Self((count as u64) << 20)
    }

    #[must_use]
    pub const fn bytes(self) -> u64 {
        self.0
    }

    /// Saturates at `usize::MAX`.
    #[must_use]
    pub fn as_usize(self) -> usize {
        usize::try_from(self.0).unwrap_or(usize::MAX)
    }

    fn parse(text: &str) -> Option<Self> {
        let text = text.trim();

        // `64m` is a thousandth to Kubernetes, and MiB to Docker. `1.024` may mean 1024.
        let has_prefix = text.to_lowercase().contains(['k', 'm', 'g', 't']);
        if text.ends_with(['m', 'g', 't']) || (text.contains('.') && !has_prefix) {
            return None;
        }

        // The parser saturates.
        let bytes = text.parse::<bytesize::ByteSize>().ok()?.as_u64();
        (bytes < u64::MAX).then_some(Self(bytes))
    }
}

impl fmt::Display for HumanDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut micros = u64::try_from(self.0.as_micros()).unwrap_or(u64::MAX);
        if micros == 0 {
            return f.write_str("0s");
        }

        for (unit, scale) in DURATION_UNITS {
            if micros >= scale {
                write!(f, "{}{unit}", micros / scale)?;
                micros %= scale;
            }
        }
        Ok(())
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let exact = SIZE_UNITS
            .iter()
            .find(|(_, scale)| self.0 >= *scale && self.0.is_multiple_of(*scale));
        match exact {
            Some((unit, scale)) => write!(f, "{}{unit}", self.0 / scale),
            None => write!(f, "{}B", self.0),
        }
    }
}

impl Serialize for HumanDuration {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl Serialize for ByteSize {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

impl<'de> Deserialize<'de> for HumanDuration {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ParseVisitor {
            want: "a duration with its unit, such as 500ms, 5s, 1m30s or 2h",
            parse: Self::parse,
        })
    }
}

impl<'de> Deserialize<'de> for ByteSize {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_any(ParseVisitor {
            want: "a number of bytes, such as 64MiB, 512KiB or 2GiB",
            parse: Self::parse,
        })
    }
}

/// For fields of type `Duration`: `#[serde(with = "human_duration")]`.
pub mod human_duration {
    use super::{Deserialize, Deserializer, Duration, HumanDuration, Serialize, Serializer};

    pub fn serialize<S: Serializer>(span: &Duration, serializer: S) -> Result<S::Ok, S::Error> {
        HumanDuration(*span).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Duration, D::Error> {
        HumanDuration::deserialize(deserializer).map(HumanDuration::duration)
    }
}

/// For fields of type `usize` that count bytes: `#[serde(with = "byte_size")]`.
pub mod byte_size {
    use super::{ByteSize, Deserialize, Deserializer, Serialize, Serializer};

    pub fn serialize<S: Serializer>(bytes: &usize, serializer: S) -> Result<S::Ok, S::Error> {
        ByteSize(*bytes as u64).serialize(serializer)
    }

    pub fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<usize, D::Error> {
        ByteSize::deserialize(deserializer).map(ByteSize::as_usize)
    }
}

/// Reads a value that is written as text or as a whole number.
pub(super) struct ParseVisitor<T> {
    pub(super) want: &'static str,
    pub(super) parse: fn(&str) -> Option<T>,
}

impl<T> Visitor<'_> for ParseVisitor<T> {
    type Value = T;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.want)
    }

    fn visit_u64<E: Error>(self, number: u64) -> Result<T, E> {
        let parsed = (self.parse)(&number.to_string());
        parsed.ok_or_else(|| E::invalid_value(Unexpected::Unsigned(number), &self))
    }

    /// Helm writes large whole numbers as `6.7108864e+07`.
    fn visit_f64<E: Error>(self, number: f64) -> Result<T, E> {
        let parsed = (self.parse)(&number.to_string());
        parsed.ok_or_else(|| E::invalid_value(Unexpected::Float(number), &self))
    }

    fn visit_str<E: Error>(self, text: &str) -> Result<T, E> {
        let parsed = (self.parse)(text);
        parsed.ok_or_else(|| E::invalid_value(Unexpected::Str(text), &self))
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    #[test]
    fn durations_parse_and_print() {
        for (text, millis, printed) in [
            ("500ms", 500, "500ms"),
            ("5s", 5_000, "5s"),
            ("1m", 60_000, "1m"),
            ("90s", 90_000, "1m30s"),
            ("1h 30m", 5_400_000, "1h30m"),
            ("0.5s", 500, "500ms"),
            ("2min", 120_000, "2m"),
            ("1.5 Hours", 5_400_000, "1h30m"),
            ("0", 0, "0s"),
        ] {
            let parsed = HumanDuration::parse(text).unwrap();

            assert_eq!(parsed, HumanDuration::from_millis(millis), "{text}");
            assert_eq!(parsed.to_string(), printed);
        }
    }

    #[test]
    fn byte_sizes_parse_and_print() {
        for (text, bytes, printed) in [
            ("64MiB", 67_108_864, "64MiB"),
            ("64 MiB", 67_108_864, "64MiB"),
            ("1024KiB", 1_048_576, "1MiB"),
            ("100MB", 100_000_000, "100000000B"),
            ("1Gi", 1 << 30, "1GiB"),
            ("1.5GiB", 3 << 29, "1536MiB"),
            ("5 mb", 5_000_000, "5000000B"),
            ("12", 12, "12B"),
            ("0", 0, "0B"),
        ] {
            let parsed = ByteSize::parse(text).unwrap();

            assert_eq!(parsed, ByteSize(bytes), "{text}");
            assert_eq!(parsed.to_string(), printed);
        }
    }

    #[test]
    fn invalid_durations_and_sizes_are_refused() {
        let durations = [
            "",
            "5",
            "s",
            "-5s",
            "1,5s",
            "1.2.3s",
            "1M",
            "5s3",
            "1 30s",
            "500ns",
            "18446744073709551615s1000ms",
            "5 parsecs",
            "9999999999d",
        ];
        for text in durations {
            assert_eq!(HumanDuration::parse(text), None, "{text}");
        }

        for text in ["", "1,5MiB", "1.024", "64m", "1g", ".", "-1", "20000000TiB"] {
            assert_eq!(ByteSize::parse(text), None, "{text}");
        }
    }

    proptest! {
        #[test]
        fn durations_and_sizes_round_trip_through_text(micros in any::<u64>(), bytes in any::<u64>()) {
            let duration = HumanDuration(Duration::from_micros(micros));
            prop_assert_eq!(HumanDuration::parse(&duration.to_string()), Some(duration));
            let size = ByteSize(bytes);
            prop_assert_eq!(ByteSize::parse(&size.to_string()), Some(size));
        }

        #[test]
        fn duration_and_size_parsers_never_panic(text in "\\PC{0,24}") {
            let _ = HumanDuration::parse(&text);
            let _ = ByteSize::parse(&text);
        }
    }
}
