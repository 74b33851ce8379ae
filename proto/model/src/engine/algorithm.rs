//! The values of vLLM's `--prefix-caching-hash-algo`.

use std::fmt;

use serde::{Deserialize, Serialize};

use super::EngineVersion;

/// How an engine hashes a block, by vLLM's names.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HashAlgorithm {
    /// CPython's `hash()` of the tuple (vLLM before 0.10.2).
    Builtin,
    /// SHA-256 of the pickled tuple; the default of vLLM 0.10.2 and later.
    Sha256,
    /// SHA-256 of the tuple in canonical CBOR (vLLM 0.10.2 and later).
    Sha256Cbor,
    /// The low 64 bits of SHA-256 of the tuple in canonical CBOR, chained as a
    /// 64-bit number (vLLM 0.10.0 and 0.10.1).
    #[serde(rename = "sha256_cbor_64bit")]
    Sha256Cbor64,
    /// XXH3-128 of the pickled tuple (vLLM 0.13 and later).
    Xxhash,
    /// XXH3-128 of the tuple in canonical CBOR (vLLM 0.13 and later).
    XxhashCbor,
}

impl HashAlgorithm {
    pub const ALL: [Self; 6] = [
        Self::Builtin,
        Self::Sha256,
        Self::Sha256Cbor,
        Self::Sha256Cbor64,
        Self::Xxhash,
        Self::XxhashCbor,
    ];

    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Builtin => "builtin",
            Self::Sha256 => "sha256",
            Self::Sha256Cbor => "sha256_cbor",
            Self::Sha256Cbor64 => "sha256_cbor_64bit",
            Self::Xxhash => "xxhash",
            Self::XxhashCbor => "xxhash_cbor",
        }
    }

    /// The version that added the algorithm, and the one that removed it.
    pub(super) fn versions(self) -> (EngineVersion, Option<EngineVersion>) {
        let version = EngineVersion::new;
        match self {
            Self::Builtin => (EngineVersion::OLDEST, Some(version(0, 10, 2))),
            Self::Sha256 => (EngineVersion::OLDEST, None),
            Self::Sha256Cbor64 => (version(0, 10, 0), Some(version(0, 10, 2))),
            Self::Sha256Cbor => (version(0, 10, 2), None),
            Self::Xxhash | Self::XxhashCbor => (version(0, 13, 0), None),
        }
    }
}

impl fmt::Display for HashAlgorithm {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hash_algorithm_names_round_trip() {
        for algorithm in HashAlgorithm::ALL {
            let json = serde_json::to_string(&algorithm).unwrap();
            assert_eq!(json, format!("{:?}", algorithm.as_str()));
            assert_eq!(
                serde_json::from_str::<HashAlgorithm>(&json).unwrap(),
                algorithm
            );
        }
    }
}
