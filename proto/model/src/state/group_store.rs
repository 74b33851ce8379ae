//! The event that a hybrid model has cached blocks in one KV-cache group, whose block size may
//! differ from that of full attention.

use serde::{Deserialize, Serialize};

use crate::{CacheGroup, EngineHash, LocalHash, StoredBlock};

/// Adjacent blocks of one group on the GPU. Within a message, it follows the stores of full attention.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct GroupBlocksStored {
    /// Index into the command's spaces. That space has the blocks' size, adapter and lookahead.
    pub space: u16,
    pub group: CacheGroup,
    /// The hash at the position before `skipped`; `None` at the start of a prompt.
    pub parent: Option<EngineHash>,
    /// The blocks between the parent and the first block, which the group has not kept.
    pub skipped: Vec<LocalHash>,
    pub blocks: Vec<StoredBlock>,
    pub placement: Placement,
}

/// How the positions of a store's blocks are known. An event has all tokens of a range, but only the
/// hashes of the blocks that the group keeps. `span` is the length of that range in blocks.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub enum Placement {
    /// The group has kept every block.
    Stated,
    /// The positions are right if hits end only with blocks of full attention.
    Inferred { span: u32 },
    /// Only the hashes are known.
    Unknown { span: u32 },
}
