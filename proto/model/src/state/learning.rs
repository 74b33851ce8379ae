//! The messages with which the index learns an engine's cache after KV events were missed.
//!
//! For example, an engine stores a block whose parent the index has never seen. The state publishes
//! a [`Question`] about that parent. A scorer finds the parent in a request's prompt, and answers
//! with its [`Ancestry`]. `indexer/state/src/learning.rs` has the rules.

use serde::{Deserialize, Serialize};

use crate::{BlockKey, EngineHash, KeySpace, Medium, MediumSet, Publisher, Scope};

/// An engine has stored blocks below `parent`, so it holds all of that block's ancestors on its GPU.
/// The state asks which blocks those are.
///
/// In an inner space, the state asks for the keys of a group's blocks up to `parent`. Such a question
/// and its answer have [inner names](Scope::inner_name) in place of hashes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Question {
    pub publisher: Publisher,
    /// Names the question among those of its publisher.
    pub parent: EngineHash,
    pub space: KeySpace,
    /// The parent's key, if the state knew it when it asked.
    pub key: Option<BlockKey>,
    /// How many blocks up to the parent the answer needs; 0 for all.
    pub blocks: u32,
}

impl Question {
    /// The most open questions of one publisher. Another number needs other [`Rules`](crate::Rules).
    pub const PER_PUBLISHER_MAX: usize = 256;
}

/// The blocks of a prompt, up to a parent that a [`Question`] names. Only an answer in an inner space
/// may omit leading blocks.
///
/// It answers every open question about one of these blocks. It says nothing of what the engine
/// holds, so it does no harm if it comes late or twice.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Ancestry {
    pub publisher: Publisher,
    /// The scope of the question's key space.
    pub scope: Scope,
    pub keys: Vec<BlockKey>,
    /// The engine's hash for each key. It is empty if the scorer cannot compute them. The answer then
    /// confirms listed blocks, and adds none.
    pub hashes: Vec<EngineHash>,
}

impl Ancestry {
    /// The most blocks of one answer, which then takes 2 MiB.
    pub const BLOCKS_MAX: usize = 1 << 17;
}

/// Asks the state to revalidate a cache tier's index entries, and to remove the unconfirmed ones. It
/// does no harm if it comes late or twice.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Sweep {
    pub publisher: Publisher,
    pub medium: Medium,
    /// The sweep begins only if the medium lists more blocks and markers than this.
    pub above: u64,
}

/// How far the state has recovered from the events of a publisher that it has missed.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct Learning {
    pub phase: LearningPhase,
    /// Whether a scorer has reproduced one of the engine's hashes, and so can add missing blocks.
    pub has_proven_hashes: bool,
    /// The media for which a [`Sweep`] is under way.
    pub sweeping: MediumSet,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum LearningPhase {
    /// Blocks may be missing, and listed ones may be gone.
    Checking {
        /// How many of the evictions that the check waits for have come: 0 to 99.
        percent: u8,
    },
    /// Nearly all listed blocks exist, and others may be missing.
    Linking,
    /// The engine has replaced its cache, and every block that it has used meanwhile is listed. Only
    /// an engine with one group of full attention and no offload tier gets here.
    Done,
}
