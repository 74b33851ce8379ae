//! The path of one setting: `scorer.http.listen`, `models."org/m-2.5".block_size`.

use std::fmt;
use std::str::FromStr;

/// The deepest nesting of sections and lists.
const MAX_DEPTH: usize = 16;

/// A path of keys from the root of the configuration. Elements of a list are
/// numbers. Keys that contain a dot are written in double quotes.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub(super) struct KeyPath(Vec<String>);

impl KeyPath {
    /// The empty path, which stands for the whole configuration.
    pub(super) fn root() -> Self {
        Self::default()
    }

    pub(super) fn child(&self, key: impl Into<String>) -> Self {
        let mut keys = self.0.clone();
        keys.push(key.into());
        Self(keys)
    }

    /// The keys from the root down.
    pub(super) fn keys(&self) -> &[String] {
        &self.0
    }

    /// This path and its ancestors, innermost first, without the root.
    pub(super) fn with_ancestors(&self) -> impl Iterator<Item = Self> + '_ {
        (1..=self.0.len())
            .rev()
            .map(|length| Self(self.0[..length].to_vec()))
    }

    pub(super) fn checked(keys: Vec<String>) -> Result<Self, &'static str> {
        if keys.is_empty() || keys.iter().any(String::is_empty) {
            return Err("an empty key");
        }
        if keys.len() > MAX_DEPTH {
            return Err("more than 16 keys deep");
        }
        Ok(Self(keys))
    }
}

impl FromStr for KeyPath {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let mut keys = vec![String::new()];
        let mut quoted = false;
        for character in text.chars() {
            match character {
                '"' => quoted = !quoted,
                '.' if !quoted => keys.push(String::new()),
                other => {
                    if let Some(key) = keys.last_mut() {
                        key.push(other);
                    }
                }
            }
        }

        if quoted {
            return Err("a quote without its end");
        }
        Self::checked(keys)
    }
}

impl fmt::Display for KeyPath {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (position, key) in self.0.iter().enumerate() {
            if position > 0 {
                f.write_str(".")?;
            }
            if key.contains('.') || key.is_empty() {
                write!(f, "\"{key}\"")?;
            } else {
                f.write_str(key)?;
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_path_with_quoted_dots_round_trips() {
        let path: KeyPath = "models.\"org/m-2.5\".block_size".parse().unwrap();
        assert_eq!(path.keys(), ["models", "org/m-2.5", "block_size"]);
        assert_eq!(path.to_string(), "models.\"org/m-2.5\".block_size");
    }

    #[test]
    fn key_path_errors_name_the_cause() {
        assert_eq!("a..b".parse::<KeyPath>(), Err("an empty key"));
        assert_eq!("".parse::<KeyPath>(), Err("an empty key"));
        assert_eq!("a.\"b".parse::<KeyPath>(), Err("a quote without its end"));
        let deep = vec!["a"; MAX_DEPTH + 1].join(".");
        assert_eq!(deep.parse::<KeyPath>(), Err("more than 16 keys deep"));
    }
}
