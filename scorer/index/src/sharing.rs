//! Counts the blocks that several engines have cached, for operators. The counts are approximate,
//! because the index changes while they are taken.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering;

use proto_model::Holder;

use crate::intern::references;
use crate::lanes;
use crate::shared::IndexRoot;

/// The most sets that are examined, to bound the time taken.
pub(crate) const MAX_SETS: usize = 1 << 18;

/// The most groups that are reported.
const MAX_GROUPS: usize = 20;

#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct BlockSharingReport {
    /// By holder, the (medium, block) pairs whose block another holder has too.
    pub shared: BTreeMap<Holder, u64>,
    /// Blocks that several holders have, the most copies first.
    pub groups: Vec<SharedBlocks>,
    /// Not all holder sets were examined, so the counts are lower bounds.
    pub is_partial: bool,
}

/// Blocks that the same holders have.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SharedBlocks {
    pub blocks: u64,
    pub holders: Vec<Holder>,
}

/// A group of shared blocks, with the number by which groups are ranked.
struct RankedSharedBlocks {
    /// The (holder, medium, block) triples of the group.
    copies: u64,
    group: SharedBlocks,
}

/// Counts the sets of these records, as if they had only the holders that `counts` accepts.
pub(crate) fn sharing(
    root: &IndexRoot,
    records: &[u32],
    counts: &dyn Fn(Holder) -> bool,
) -> BlockSharingReport {
    let mut shared_by_slot = vec![0; root.holder_slots.len()];
    let mut ranking: Vec<RankedSharedBlocks> = Vec::new();
    let mut slots = Vec::new();

    for record in records {
        let blocks = references(root, *record);
        let set = root.lanes(*record).unwrap_or_default();

        // Ended holders stay in sets until the purge removes them.
        slots.clear();
        slots.extend(
            set.iter()
                .flat_map(|lane| lanes::members(lane.load(Ordering::Relaxed)))
                .filter(|slot| root.holder(*slot).is_some_and(counts)),
        );

        // A single holder that has the blocks on several media shares nothing.
        if blocks == 0 || slots.iter().all(|slot| *slot == slots[0]) {
            continue;
        }
        for slot in &slots {
            shared_by_slot[*slot as usize] += blocks;
        }

        let copies = blocks * slots.len() as u64;
        if ranking.partition_point(|ranked| ranked.copies >= copies) < MAX_GROUPS {
            slots.sort_unstable();
            slots.dedup();
            let holders = slots.iter().filter_map(|slot| root.holder(*slot)).collect();
            add_to_ranking(&mut ranking, copies, SharedBlocks { blocks, holders });
        }
    }

    let shared = (0_u32..)
        .zip(shared_by_slot)
        .filter(|(_, copies)| *copies > 0)
        .filter_map(|(slot, copies)| Some((root.holder(slot)?, copies)))
        .collect();
    BlockSharingReport {
        shared,
        groups: ranking.into_iter().map(|ranked| ranked.group).collect(),
        is_partial: false,
    }
}

/// Adds a group, and keeps the [`MAX_GROUPS`] groups with the most copies.
fn add_to_ranking(ranking: &mut Vec<RankedSharedBlocks>, copies: u64, group: SharedBlocks) {
    // Sets that differ only in media, or in holders that do not count, are one group.
    let existing = ranking
        .iter_mut()
        .find(|ranked| ranked.group.holders == group.holders);
    match existing {
        Some(ranked) => {
            ranked.copies += copies;
            ranked.group.blocks += group.blocks;
        }
        None => ranking.push(RankedSharedBlocks { copies, group }),
    }

    ranking.sort_by_key(|ranked| std::cmp::Reverse(ranked.copies));
    ranking.truncate(MAX_GROUPS);
}
