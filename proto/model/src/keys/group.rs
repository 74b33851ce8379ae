//! KV-cache groups that need not hold every block of a prefix.
//!
//! The layers of a hybrid model are cached in groups, and an engine reuses a prefix only if every
//! group has what it needs. Groups of full attention hold every block; the index consists of their
//! blocks. The content of any other group is indexed as **markers**. The marker of block b in group
//! g means "g has b", and has its own hash and key, derived from b's. A group's block that ends
//! inside one of the index's blocks has an inner marker; see the module `inner`.

use std::ops::Range;

use serde::{Deserialize, Serialize};
use xxhash_rust::xxh3::xxh3_64_with_seed;

use crate::{BlockKey, ContentChainHasher, EngineHash, KeySpace, LocalHash, Profile, Rules, Scope};

/// Seed that keeps markers apart from blocks.
pub(super) const MARKER_SEED: u64 = 0x6d61_726b_6572;

/// What a token is worth, as a share of a cache hit, if an engine holds its attention block but lacks the
/// state or the window to resume there.
///
/// vLLM keeps a state or a window inside a prompt only when a second prompt branches off at that point. The
/// second prompt is computed again, but all later ones hit. At another engine it would be a first prompt.
/// Used as a mere tie-break, such blocks lose to small differences in load.
pub const ATTENTION_ONLY_WEIGHT: f64 = 0.9;

/// A KV-cache group, and what a cache hit needs of it.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct CacheGroup {
    pub number: u16,
    pub needs: GroupNeeds,
}

/// What a group must hold for the engine to resume after a given block.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum GroupNeeds {
    /// Unknown. The group has no markers, so a match may be longer than what the engine can reuse.
    Unknown,
    /// Only that block, whose state summarises all earlier ones (Mamba, linear attention).
    State,
    /// The blocks that a sliding window of this many tokens covers. The window includes the next
    /// token itself.
    Window(u32),
    /// The blocks since the last multiple of this many tokens (chunked local attention).
    Chunk(u32),
    /// Every block: full attention in larger blocks than the index has.
    Prefix,
    /// Full attention whose markers are tails. A tail lets a hit end inside the group's next block.
    Tail,
}

impl GroupNeeds {
    /// The group's blocks that it must hold for a hit of `length` of these blocks.
    #[must_use]
    pub fn blocks(self, length: usize, block_size: u32) -> Range<usize> {
        let size = block_size.max(1) as usize;
        let first = match self {
            Self::Unknown | Self::Tail => length,
            Self::State => length.saturating_sub(1),
            Self::Window(tokens) => {
                let covered = (tokens as usize).saturating_sub(1).div_ceil(size);
                length.saturating_sub(covered.max(1))
            }
            Self::Chunk(tokens) => {
                let chunk = tokens.max(1) as usize;
                length * size / chunk * chunk / size
            }
            Self::Prefix => 0,
        };
        first..length
    }

    pub(crate) fn rules_needed(self) -> Rules {
        match self {
            Self::Unknown | Self::State | Self::Window(_) => Rules::FIRST,
            Self::Chunk(_) | Self::Prefix | Self::Tail => Rules::FOURTH,
        }
    }
}

/// The stand-in for an engine hash that identifies the marker of `block` in `group`.
#[must_use]
pub fn marker_hash(group: u16, block: EngineHash) -> EngineHash {
    let mut bytes = [0_u8; 10];
    bytes[..2].copy_from_slice(&group.to_le_bytes());
    bytes[2..].copy_from_slice(&block.0.to_le_bytes());
    EngineHash(xxh3_64_with_seed(&bytes, MARKER_SEED))
}

impl KeySpace {
    /// The key of a block's marker in `group`, from the block's key in this space. `scope` must be
    /// this space's scope.
    #[must_use]
    pub fn marker_key(&self, scope: Scope, group: u16, block: BlockKey) -> BlockKey {
        let value = scope.chain(block);
        match self.profile {
            Profile::Content => {
                let local = xxh3_64_with_seed(&group.to_le_bytes(), MARKER_SEED);
                scope.key(ContentChainHasher::after(value).push(LocalHash(local)))
            }
            Profile::Engine => scope.engine_key(marker_hash(group, EngineHash(value))),
        }
    }
}
