//! Which releases of an engine obey `x-data-parallel-rank`, by route.
//!
//! An engine of unknown version is assumed to obey the header.

use std::fmt;

/// A build from a checkout without tags calls itself 0.0 or 0.1, however new it is.
const FIRST_TAGGED: EngineRelease = EngineRelease(0, 2, 0);

/// The routes that began to read the header together.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum RankHeaderApiGroup {
    /// `/v1/responses`.
    Responses,
    /// Chats, completions and all other routes.
    Other,
}

/// The first releases of a kind that read the header.
#[derive(Debug)]
pub struct RankHeaderMinVersions {
    pub responses: EngineRelease,
    pub other: EngineRelease,
}

/// Major, minor and patch version.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub struct EngineRelease(pub u32, pub u32, pub u32);

impl EngineRelease {
    /// Ignores what follows the numbers, such as `rc1` or `+cpu`. `None` if `version` names no release.
    #[must_use]
    pub fn of(version: &str) -> Option<Self> {
        let version = version.trim_start_matches('v');
        let is_suffix = |char: char| !char.is_ascii_digit() && char != '.';
        let numbers = version.split(is_suffix).next()?;

        let mut numbers = numbers.split('.').map(|number| number.parse().ok());
        let mut next = || numbers.next().flatten();
        let release = Self(next()?, next()?, next().unwrap_or(0));
        (release >= FIRST_TAGGED).then_some(release)
    }
}

impl fmt::Display for EngineRelease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.0, self.1, self.2)
    }
}

#[cfg(test)]
mod tests {
    use super::RankHeaderApiGroup::{Other, Responses};
    use crate::EngineKind::{Ollama, Sglang, Vllm};

    #[test]
    fn rank_header_needs_upgrade_only_for_known_older_releases() {
        for (kind, version, route, expected) in [
            (Vllm, "0.32.0", Responses, Some("0.33.0")),
            (Vllm, "v0.32.1.dev5+g1a2b", Responses, Some("0.33.0")),
            (Vllm, "0.32.0", Other, None),
            (Vllm, "0.33.0rc1", Responses, None),
            (Vllm, "0.9.2", Other, Some("0.11.1")),
            (Vllm, "0.1.dev20123+g1a2b", Responses, None),
            (Vllm, "nightly", Responses, None),
            (Sglang, "0.5.15.post1", Responses, Some("0.5.20")),
            (Sglang, "1.0.1", Responses, None),
            (Ollama, "0.24.0", Responses, None),
        ] {
            let upgrade = kind.upgrade_for_ranks(version, route);
            let upgrade = upgrade.map(|release| release.to_string());

            assert_eq!(upgrade.as_deref(), expected, "{kind} {version} {route:?}");
        }
    }
}
