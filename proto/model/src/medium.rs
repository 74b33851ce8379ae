//! The storage tiers that hold copies of blocks.
//!
//! A further medium needs a new stored format. Variants are ordered fastest first and stored by
//! position, so one in the middle renumbers stored data. Add the medium to `ALL` and `MediumSet`.
//! The compiler then names every match, and the packed numbers of state and index that have no bit
//! left.
//!
//! `git grep -w remote` finds the places that the compiler does not name: the messages `Medium*` in
//! `proto/kvatlas/v1`, the ingestor's lifetimes, the commands' columns, the dashboard, the Python
//! client and the index's random tests.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::EngineHash;
use crate::engine::lmcache::reduced_hash;

/// Seed that keeps a tier's private entries apart from blocks and markers.
const TIER_SEED: u64 = 0x74_6965_7200;

/// A storage tier, fastest first. The order matters: a block held on several media counts for the
/// fastest of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[repr(u8)]
pub enum Medium {
    /// The accelerator's memory; also what an absent medium means.
    Gpu = 0,
    Cpu = 1,
    /// Local storage (`STORAGE`, `FS`, `DISK`).
    Disk = 2,
    /// Object or pooled remote storage (`OBJ`, `REMOTE`, `SHARED_STORAGE`).
    Remote = 3,
}

impl Medium {
    /// Every medium, fastest first.
    pub const ALL: [Self; 4] = [Self::Gpu, Self::Cpu, Self::Disk, Self::Remote];

    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Gpu => "gpu",
            Self::Cpu => "cpu",
            Self::Disk => "disk",
            Self::Remote => "remote",
        }
    }
}

impl fmt::Display for Medium {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.as_str())
    }
}

/// The stand-in for an engine hash under which a state lists a block that only this tier has
/// described. A hash and its [reduced hash](reduced_hash) have the same stand-in, because only the
/// latter is known of some parents.
#[must_use]
pub fn tier_hash(medium: Medium, block: EngineHash) -> EngineHash {
    let bytes = reduced_hash(block).0.to_le_bytes();
    EngineHash(xxh3_64_with_seed(&bytes, TIER_SEED | medium as u64))
}

/// A medium name that no engine is known to use.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("unknown medium {0:?}; known are GPU/HBM, CPU/DRAM, STORAGE/FS/DISK/SSD, OBJ/REMOTE")]
pub struct UnknownMedium(pub String);

impl FromStr for Medium {
    type Err = UnknownMedium;

    /// The names that vLLM, SGLang, LMCache, Mooncake and llm-d write, in any case.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.to_ascii_uppercase().as_str() {
            "GPU" | "HBM" => Ok(Self::Gpu),
            "CPU" | "CPU_PINNED" | "CPU_TIER1" | "DRAM" => Ok(Self::Cpu),
            "STORAGE" | "FS" | "DISK" | "SSD" | "CPU_TIER2" => Ok(Self::Disk),
            "OBJ" | "REMOTE" | "EXTERNAL" | "SHARED_STORAGE" | "OBJECT_STORE" => Ok(Self::Remote),
            _ => Err(UnknownMedium(text.chars().take(64).collect())),
        }
    }
}

/// A set of media, four bits.
#[derive(
    Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize,
)]
#[serde(transparent)]
pub struct MediumSet(u8);

impl MediumSet {
    pub const EMPTY: Self = Self(0);

    /// The set from its four bits, lowest for [`Medium::Gpu`]; higher bits are dropped.
    #[must_use]
    pub fn from_bits(bits: u8) -> Self {
        Self(bits & 0x0f)
    }

    #[must_use]
    pub fn bits(self) -> u8 {
        self.0
    }

    #[must_use]
    pub fn with(self, medium: Medium) -> Self {
        Self(self.0 | 1 << medium as u8)
    }

    #[must_use]
    pub fn union(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    #[must_use]
    pub fn without(self, medium: Medium) -> Self {
        Self(self.0 & !(1 << medium as u8))
    }

    #[must_use]
    pub fn contains(self, medium: Medium) -> bool {
        self.0 & 1 << medium as u8 != 0
    }

    #[must_use]
    pub fn is_empty(self) -> bool {
        self.0 == 0
    }

    #[must_use]
    pub fn fastest(self) -> Option<Medium> {
        Medium::ALL
            .into_iter()
            .find(|medium| self.contains(*medium))
    }
}
