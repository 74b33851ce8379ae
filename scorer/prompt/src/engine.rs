//! The engine that serves a model. For the same body, engines and their versions pass different
//! values to a template.

use std::fmt;
use std::str::FromStr;

use proto_model::engine::EngineVersion;
use serde::{Deserialize, Serialize};

/// An engine and its version, such as `vllm 0.23.0`. Without a version (`sglang`), the newest known
/// is assumed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum Engine {
    Vllm(Option<EngineVersion>),
    Sglang(Option<EngineVersion>),
}

impl Engine {
    pub fn has_version(self) -> bool {
        let (Self::Vllm(version) | Self::Sglang(version)) = self;
        version.is_some()
    }

    /// Whether the engine has this version or a later one. An engine without a version has.
    pub fn since(self, major: u16, minor: u16, patch: u16) -> bool {
        let (Self::Vllm(version) | Self::Sglang(version)) = self;
        version.is_none_or(|version| version >= EngineVersion::new(major, minor, patch))
    }

    pub fn is_same_kind(self, other: Self) -> bool {
        std::mem::discriminant(&self) == std::mem::discriminant(&other)
    }

    /// The rules for an engine that describes itself as `self`, if its model's settings name
    /// `configured`.
    pub fn unless_configured(self, configured: Self) -> Self {
        match (configured, self) {
            // vLLM without a version is the default, so it yields to any described engine.
            (Self::Vllm(None), _) | (Self::Sglang(None), Self::Sglang(_)) => self,
            _ => configured,
        }
    }

    /// Whether the engine loads tokenizers with `transformers` 5.
    pub(crate) fn has_transformers_5(self) -> bool {
        match self {
            Self::Vllm(_) => self.since(0, 20, 0),
            Self::Sglang(_) => self.since(0, 5, 10),
        }
    }
}

impl Default for Engine {
    fn default() -> Self {
        Self::Vllm(None)
    }
}

impl fmt::Display for Engine {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (name, version) = match self {
            Self::Vllm(version) => ("vllm", version),
            Self::Sglang(version) => ("sglang", version),
        };

        f.write_str(name)?;
        if let Some(version) = version {
            write!(f, " {version}")?;
        }
        Ok(())
    }
}

impl From<Engine> for String {
    fn from(engine: Engine) -> Self {
        engine.to_string()
    }
}

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error(
    "{0:?} is no engine that is known; write vllm or sglang, and its version if you like: vllm 0.35.0"
)]
pub struct EngineNameParseError(String);

impl FromStr for Engine {
    type Err = EngineNameParseError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = text.trim();
        let (name, version) = text.split_once(' ').unwrap_or((text, ""));
        let version = match version.trim() {
            "" => Ok(None),
            version => version.parse().map(Some),
        };

        match (&*name.to_ascii_lowercase(), version) {
            ("vllm", Ok(version)) => Ok(Self::Vllm(version)),
            ("sglang", Ok(version)) => Ok(Self::Sglang(version)),
            _ => Err(EngineNameParseError(text.chars().take(64).collect())),
        }
    }
}

impl TryFrom<String> for Engine {
    type Error = EngineNameParseError;

    fn try_from(text: String) -> Result<Self, Self::Error> {
        text.parse()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn engine_name_and_version_round_trip_through_text() {
        for text in ["vllm", "vllm 0.23.0", "sglang 0.5.23"] {
            assert_eq!(text.parse::<Engine>().unwrap().to_string(), text);
        }
        assert_eq!("vLLM 0.23.0".parse(), "vllm 0.23.0".parse::<Engine>());
        for text in ["", "tgi", "vllm new"] {
            assert!(text.parse::<Engine>().is_err(), "{text}");
        }
    }
}
