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

/// A unit's spellings, the printed one first, and its size.
type Unit = (&'static [&'static str], u64);

/// In microseconds, largest first.
const DURATION_UNITS: [Unit; 6] = [
    (&["d", "day", "days"], 86_400_000_000),
    (&["h", "hr", "hour", "hours"], 3_600_000_000),
    (&["m", "min", "mins", "minute", "minutes"], 60_000_000),
    (&["s", "sec", "secs", "second", "seconds"], 1_000_000),
    (&["ms", "msec"], 1_000),
    (&["us", "µs"], 1),
];

/// In bytes; the binary ones first, because they are printed. The short forms are those of
/// Kubernetes, where `m` is a thousandth and so no size.
const SIZE_UNITS: [Unit; 9] = [
    (&["TiB", "Ti"], 1 << 40),
    (&["GiB", "Gi"], 1 << 30),
    (&["MiB", "Mi"], 1 << 20),
    (&["KiB", "Ki"], 1 << 10),
    (&["TB", "T"], 1_000_000_000_000),
    (&["GB", "G"], 1_000_000_000),
    (&["MB", "M"], 1_000_000),
    (&["kB", "k", "K"], 1_000),
    (&["B", "bytes", ""], 1),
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
        let mut rest = match text.trim() {
            "0" => "0s",
            other => other,
        };

        let mut micros = 0_u64;
        loop {
            let (count, after_count) = split_number(rest);
            let unit_end = after_count
                .find(char::is_numeric)
                .unwrap_or(after_count.len());
            let (unit, after_unit) = after_count.split_at(unit_end);
            micros = micros.checked_add(scaled(count, unit, &DURATION_UNITS)?)?;

            rest = after_unit;
            if rest.is_empty() {
                return Some(Self(Duration::from_micros(micros)));
            }
        }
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
        let (count, unit) = split_number(text.trim());
        scaled(count, unit, &SIZE_UNITS).map(Self)
    }
}

/// The number at the beginning of `text`, and the rest.
fn split_number(text: &str) -> (&str, &str) {
    let end = text.find(|character: char| !character.is_ascii_digit() && character != '.');
    text.split_at(end.unwrap_or(text.len()))
}

/// `None` for no number, an unknown unit, a fraction of the smallest unit, or more than 64 bits.
/// Case matters only in units of one letter.
fn scaled(number: &str, unit: &str, units: &[Unit]) -> Option<u64> {
    let unit = unit.trim();
    let is_unit =
        |name: &&str| *name == unit || (name.len() > 1 && name.eq_ignore_ascii_case(unit));
    let (_, scale) = units.iter().find(|(names, _)| names.iter().any(is_unit))?;

    let (whole, fraction) = number.split_once('.').unwrap_or((number, ""));
    if *scale == 1 && !fraction.is_empty() {
        return None;
    }

    // Integer arithmetic keeps large sizes exact: 1.5 is 15 divided by 10.
    let digits: u128 = format!("{whole}{fraction}").parse().ok()?;
    let divisor = 10_u128.checked_pow(fraction.len().try_into().ok()?)?;
    let value = digits.checked_mul(u128::from(*scale))? / divisor;
    value.try_into().ok()
}

impl fmt::Display for HumanDuration {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut micros = u64::try_from(self.0.as_micros()).unwrap_or(u64::MAX);
        if micros == 0 {
            return f.write_str("0s");
        }

        for (unit, scale) in DURATION_UNITS {
            if micros >= scale {
                write!(f, "{}{}", micros / scale, unit[0])?;
                micros %= scale;
            }
        }
        Ok(())
    }
}

impl fmt::Display for ByteSize {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let binary_units = &SIZE_UNITS[..4];
        let exact = binary_units
            .iter()
            .find(|(_, scale)| self.0 >= *scale && self.0.is_multiple_of(*scale));
        match exact {
            Some((unit, scale)) => write!(f, "{}{}", self.0 / scale, unit[0]),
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
            "5 parsecs",
            "9999999999d",
        ];
        for text in durations {
            assert_eq!(HumanDuration::parse(text), None, "{text}");
        }

        for text in ["", "1,5MiB", "1.024", "64m", ".", "-1", "20000000TiB"] {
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
