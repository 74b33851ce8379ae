//! A publisher's blocks in an image, sorted by hash. The order of chains is lost, but the pieces do
//! not depend on a table's layout. Rules before the third have only this form.

use proto_model::{BlockKey, EngineHash, Medium};
use serde::{Deserialize, Serialize};
use smallvec::SmallVec;

use crate::publisher::PublisherState;
use crate::table::SlotId;

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct BlockImage {
    pub hash: EngineHash,
    pub key: BlockKey,
    /// Index into [`PublisherImage::spaces`](super::PublisherImage::spaces).
    pub space: u16,
    pub copies: SmallVec<CopyImage, 4>,
}

/// The copies of a block in one group on one medium.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub struct CopyImage {
    /// Index into [`PublisherImage::groups`](super::PublisherImage::groups).
    pub group: u8,
    pub medium: Medium,
    /// At least one.
    pub count: u16,
}

pub(super) fn sorted_blocks(state: &PublisherState) -> impl Iterator<Item = BlockImage> {
    let table = &state.table;
    let mut order: Vec<(u64, SlotId)> = table.ids().map(|id| (table.hash(id), id)).collect();
    order.sort_unstable_by_key(|(hash, _)| *hash);

    order.into_iter().map(move |(_, id)| block_image(state, id))
}

fn block_image(state: &PublisherState, id: SlotId) -> BlockImage {
    let mut copies = SmallVec::new();
    for group in 0..state.groups.columns() {
        for medium in Medium::ALL {
            let count = state.table.copies(id, group, medium);
            if count > 0
                && let Ok(group) = u8::try_from(group)
            {
                copies.push(CopyImage {
                    group,
                    medium,
                    count,
                });
            }
        }
    }

    BlockImage {
        hash: EngineHash(state.table.hash(id)),
        key: BlockKey(state.table.key(id)),
        space: state.table.space(id),
        copies,
    }
}
