//! The fast path for storing and removing a stretch of consecutive blocks. It covers the usual
//! case, in which each block has one copy on a cache tier and a key of its own.
//!
//! A first pass prefetches the hash buckets of several blocks, so that the waits for memory
//! overlap. The masks of a run change once for all of its blocks. A stretch ends before the first
//! unusual block, for which the caller takes the general way.

use proto_model::{EngineHash, Medium};
use smallvec::SmallVec;

use super::run::{Block, RUN_BLOCKS, has};
use super::run_list::{RunNumber, SlotId, position_of, run_of, slot_id};
use super::{BlockTable, UncertaintyFlags};
use crate::slot_index::ProbeStart;

/// The most blocks whose buckets are prefetched together: enough to wait for memory once, and few
/// enough to stay in the cache until they are used.
pub(crate) const PREFETCHED_BLOCKS: usize = 32;

/// Prefetched blocks that lie in so many runs are scattered, as those from a sorted image are.
const SCATTERED_RUNS: usize = 3;

/// At most [`PREFETCHED_BLOCKS`] blocks, each the child of the one before.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Stretch<'a> {
    pub(crate) blocks: &'a [Block],
    /// The first block's parent, as for [`BlockTable::insert`].
    pub(crate) parent: Option<SlotId>,
    pub(crate) space: u16,
    pub(crate) medium: Medium,
    /// How many more blocks of the chain are about to be stored.
    pub(crate) following: usize,
}

/// The copies that a removal is taking from one run.
#[derive(Default)]
struct RunRemovalMasks {
    run: Option<RunNumber>,
    /// The blocks that are usual, and still have their copy.
    removable: u64,
    /// The blocks that stay in the table without that copy.
    on_other_media: u64,
    removed: u64,
}

impl BlockTable {
    /// Begins to load the buckets of the blocks, and returns their probes in the index of hashes.
    #[inline]
    pub(crate) fn prefetch(&self, blocks: &[Block]) -> [ProbeStart; PREFETCHED_BLOCKS] {
        let mut probes = [ProbeStart::default(); PREFETCHED_BLOCKS];
        for (probe, block) in probes.iter_mut().zip(blocks) {
            *probe = self.index.by_hash.prefetch_absent(block.hash);
            self.index.by_key.prefetch(block.key);
        }
        probes
    }

    #[inline]
    pub(crate) fn prefetch_hash(&self, hash: u64) {
        self.index.by_hash.prefetch(hash);
    }

    /// Loads the buckets, the runs and the blocks of hashes that the table probably has.
    pub(crate) fn prefetch_held(&self, hashes: &[EngineHash]) {
        let by_hash = &self.index.by_hash;
        let probes = hashes.iter().map(|hash| by_hash.prefetch(hash.0));
        self.prefetch_slots(&SmallVec::<_, PREFETCHED_BLOCKS>::from_iter(probes));
    }

    /// Makes the leading blocks whose hash and key are new members, with one copy in the first
    /// column. Returns their number.
    pub(crate) fn add_stretch(&mut self, stretch: Stretch<'_>) -> usize {
        let Stretch {
            blocks,
            mut parent,
            space,
            medium,
            following,
        } = stretch;

        self.index.reserve_hashes(&self.runs, blocks.len());
        let probes = self.prefetch(blocks);

        // Only the first block can have a linked twin, because the parents of the others are new.
        if let Some(first) = blocks.first()
            && self.linked_child(parent, first.key).is_some()
        {
            return 0;
        }

        let mut added = 0;
        while added < blocks.len() {
            let rest = &blocks[added..];
            let number = self.runs.run_for(parent, space, rest.len() + following);
            let start = self.runs[number].end();
            let first_id = slot_id(number, start);

            let fitting = &rest[..rest.len().min(RUN_BLOCKS - start)];
            let count = self.index_new_blocks(fitting, &probes[added..], first_id);
            if count == 0 {
                self.free_if_empty(number);
                break;
            }

            let is_unbroken = count == fitting.len();
            let run = &mut self.runs[number];
            let appended = run.append(&rest[..count], if is_unbroken { following } else { 0 });
            run.media[medium as usize].members |= appended;
            run.media[medium as usize].first_copies |= appended;
            self.runs.blocks += count;
            self.link_or_make_head(first_id, parent);

            added += count;
            parent = Some(slot_id(number, start + count - 1));
            if !is_unbroken {
                break;
            }
        }

        self.copies[medium as usize] += added as u64;
        self.members[medium as usize] += added as u64;
        added
    }

    /// Enters the leading blocks whose hash and key are new into the index of hashes, with the ids
    /// from `first_id` on. Returns their number. The caller puts the blocks there.
    #[inline]
    fn index_new_blocks(
        &mut self,
        blocks: &[Block],
        probes: &[ProbeStart],
        first_id: SlotId,
    ) -> usize {
        let runs = &self.runs;
        let index = &mut self.index;

        for (count, (block, probe)) in blocks.iter().zip(probes).enumerate() {
            // An event may name a hash twice, and its first block is in no run yet.
            let hash_of = |id: SlotId| match blocks[..count].get(id.wrapping_sub(first_id) as usize)
            {
                Some(earlier) => earlier.hash,
                None => runs.block(id).hash,
            };
            let is_held = index.by_hash.locate(*probe, |id| hash_of(id) == block.hash);
            if is_held.is_some()
                || index.find_head(runs, block.key).is_some()
                || index.is_shared(block.key)
            {
                return count;
            }
            index.by_hash.put(*probe, first_id + count as u32);
        }
        blocks.len()
    }

    /// Takes the copy on `medium` from the leading blocks that have only one there, are members by
    /// it, have a key of their own, and lie in a space that `is_selected`. Gives their keys to
    /// `on_removed`, and returns their number.
    #[inline]
    pub(crate) fn remove_stretch(
        &mut self,
        hashes: &[EngineHash],
        medium: Medium,
        is_selected: impl Fn(u16) -> bool,
        mut on_removed: impl FnMut(u64),
    ) -> usize {
        let mut removal = RunRemovalMasks::default();
        let total = hashes.len();
        let mut count = 0;
        let mut probes = [ProbeStart::default(); PREFETCHED_BLOCKS];

        'hashes: for hashes in hashes.chunks(PREFETCHED_BLOCKS) {
            for (probe, hash) in probes.iter_mut().zip(hashes) {
                *probe = self.index.by_hash.prefetch(hash.0);
            }

            let mut runs_met = 0;
            for (index, (probe, hash)) in probes.iter().zip(hashes).enumerate() {
                let has_hash = |id| self.hash(id) == hash.0;
                let Some(found) = self.index.by_hash.locate(*probe, has_hash) else {
                    break 'hashes;
                };

                let number = run_of(found.slot);
                if removal.run != Some(number) {
                    // This moves only blocks of the previous run, so `found` stays valid.
                    self.finish_removal(&removal, medium);
                    removal = self.begin_removal(number, medium, &is_selected);

                    // Engines evict a prompt from its last block to its first.
                    let position = position_of(found.slot);
                    let first = position.saturating_sub(total - count);
                    self.runs[number].prefetch_blocks(first..position);

                    runs_met += 1;
                    if runs_met == SCATTERED_RUNS {
                        self.prefetch_scattered(&probes[index..hashes.len()]);
                    }
                }

                let position = position_of(found.slot);
                if !has(removal.removable, position) {
                    break 'hashes;
                }
                removal.removable &= !(1 << position);
                removal.removed |= 1 << position;
                if !has(removal.on_other_media, position) {
                    self.index.by_hash.take(*probe, found);
                }

                on_removed(self.key(found.slot));
                count += 1;
            }
        }
        self.finish_removal(&removal, medium);

        self.copies[medium as usize] -= count as u64;
        self.members[medium as usize] -= count as u64;
        count
    }

    /// Loads everything that the removal of these blocks reads.
    #[inline(never)]
    fn prefetch_scattered(&self, probes: &[ProbeStart]) {
        for id in self.prefetch_slots(probes) {
            self.index.by_key.prefetch(self.key(id));
        }
    }

    /// Loads the runs to which the probes lead, and then the blocks, whose address is in their run.
    #[inline]
    fn prefetch_slots(&self, probes: &[ProbeStart]) -> SmallVec<SlotId, PREFETCHED_BLOCKS> {
        let mut ids = SmallVec::new();
        for probe in probes {
            if let Some(id) = self.index.by_hash.guess(*probe) {
                self.runs[run_of(id)].prefetch();
                ids.push(id);
            }
        }
        for id in &ids {
            self.runs[run_of(*id)].prefetch_block(position_of(*id));
        }
        ids
    }

    #[inline]
    fn begin_removal(
        &self,
        number: RunNumber,
        medium: Medium,
        is_selected: impl Fn(u16) -> bool,
    ) -> RunRemovalMasks {
        let run = &self.runs[number];
        let mut removal = RunRemovalMasks {
            run: Some(number),
            ..RunRemovalMasks::default()
        };

        if is_selected(run.space) {
            let masks = run.media[medium as usize];
            let uncounted = UncertaintyFlags::UNCOUNTED.select(run.uncertainty(medium));
            let unusual = run.shared | run.with_further_copies() | uncounted;
            removal.removable = masks.members & masks.first_copies & !unusual;
        }
        for other in Medium::ALL {
            if other != medium {
                removal.on_other_media |= run.media[other as usize].first_copies;
            }
        }
        removal
    }

    #[inline]
    fn finish_removal(&mut self, removal: &RunRemovalMasks, medium: Medium) {
        let Some(number) = removal.run else {
            return;
        };

        let run = &mut self.runs[number];
        let masks = &mut run.media[medium as usize];
        masks.members &= !removal.removed;
        masks.first_copies &= !removal.removed;
        run.trim_uncertainty(medium);

        let unused = removal.removed & !removal.on_other_media;
        if unused != 0 {
            self.vacate(number, unused);
            self.tidy_run(number);
        }
    }
}
