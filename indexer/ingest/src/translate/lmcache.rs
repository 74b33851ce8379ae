//! Repairs the `BlockStored` events of LMCache 0.5.7 inside vLLM's process (`LMCacheConnectorV1`).
//!
//! An event has one chunk, and also the next chunk's first token if there is one. The first chunk of
//! a store that continues a prompt names the parent 0. `LMCacheMPConnector` does neither.

use proto_model::EngineHash;
use proto_model::engine::lmcache::parent_of_chunk;

use crate::decode::BlockStored;

/// The parent of a chunk whose real parent is not named.
pub(super) const UNNAMED_PARENT: EngineHash = EngineHash(0);

/// `None` if a tier's event has neither fault. The parent stays unnamed if the hash does not reveal it.
pub(super) fn repaired(event: &BlockStored) -> Option<BlockStored> {
    if event.block_size == 0 {
        return None;
    }
    let [hash] = event.block_hashes[..] else {
        return None;
    };

    let size = event.block_size as usize;
    let is_unnamed = event.parent_block_hash == Some(UNNAMED_PARENT);
    let is_repairable = match event.token_ids.len().checked_sub(size)? {
        0 => is_unnamed,
        1 => true,
        _ => false,
    };
    if !is_repairable {
        return None;
    }

    let mut event = event.clone();
    event.token_ids.truncate(size);
    if is_unnamed && let Some(parent) = parent_of_chunk(hash, &event.token_ids) {
        event.parent_block_hash = Some(parent);
    }
    Some(event)
}
