//! An engine's version, as far as block hashes depend on it.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

/// A vLLM release; suffixes (`post2`, `rc1`, `+cu128`) make no difference.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub struct EngineVersion {
    pub major: u16,
    pub minor: u16,
    /// Third number; further ones are not kept.
    pub patch: u16,
}

impl EngineVersion {
    /// The oldest version whose hashes are known here; older ones publish no
    /// events.
    pub const OLDEST: Self = Self::new(0, 9, 0);

    /// The newest version whose rules have been checked; newer ones are taken
    /// to hash like it.
    pub const NEWEST: Self = Self::new(0, 33, 0);

    #[must_use]
    pub const fn new(major: u16, minor: u16, patch: u16) -> Self {
        Self {
            major,
            minor,
            patch,
        }
    }
}

impl fmt::Display for EngineVersion {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

impl From<EngineVersion> for String {
    fn from(version: EngineVersion) -> Self {
        version.to_string()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("engine version {0:?} does not begin with MAJOR.MINOR, as 0.32.0 does")]
pub struct EngineVersionError(pub String);

impl FromStr for EngineVersion {
    type Err = EngineVersionError;

    /// `0.32.0`, `v0.10.1.1.post2`, `0.33.0rc1+cu128`, `0.33`.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut parts = text
            .trim()
            .trim_start_matches(['v', 'V'])
            .split(['.', '+', '-']);
        let mut next_number = || leading_number(parts.next()?);

        let invalid = || EngineVersionError(text.chars().take(64).collect());
        let major = next_number().ok_or_else(invalid)?;
        let minor = next_number().ok_or_else(invalid)?;
        let patch = next_number().unwrap_or(0);
        Ok(Self::new(major, minor, patch))
    }
}

/// The number at the beginning of a part such as `0rc1`.
fn leading_number(part: &str) -> Option<u16> {
    let end = part.find(|character: char| !character.is_ascii_digit());
    part[..end.unwrap_or(part.len())].parse().ok()
}

impl TryFrom<String> for EngineVersion {
    type Error = EngineVersionError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_versions_parse_and_order_numerically() {
        let cases = [
            ("0.10.1.1.post2", (0, 10, 1)),
            ("v0.32.0", (0, 32, 0)),
            ("0.33", (0, 33, 0)),
            ("0.33.0rc1+cu128", (0, 33, 0)),
            ("0.11.1rc2.dev5+gabcdef", (0, 11, 1)),
            ("1.0.0", (1, 0, 0)),
        ];

        for (text, (major, minor, patch)) in cases {
            assert_eq!(
                text.parse(),
                Ok(EngineVersion::new(major, minor, patch)),
                "{text}"
            );
        }

        for text in ["", "v", "latest", "0", "0.x", ".1", "99999.1"] {
            assert!(text.parse::<EngineVersion>().is_err(), "{text}");
        }

        assert!(EngineVersion::new(0, 9, 2) < EngineVersion::new(0, 10, 0));
    }
}
