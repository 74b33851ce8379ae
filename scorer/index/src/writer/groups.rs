//! Operations on whole groups: eight adjacent blocks with a common set.

use proto_model::BlockKey;

use super::Writer;
use super::arena::Seek;
use super::changes::Prefetcher;
use crate::intern::Edit;
use crate::lanes::SetId;
use crate::page::GROUP;
use crate::shared::{Core, PREFETCH_BATCH};
use crate::table::KeyHash;

/// The last offset in a group.
const LAST: usize = GROUP - 1;

/// All blocks of a group that has one set, or one block.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct BlockRun {
    /// The first block's slot.
    pub(super) first: u32,
    pub(super) blocks: u32,
    /// Whether the keys are in the reverse order of the slots.
    backwards: bool,
}

impl BlockRun {
    #[inline]
    pub(super) fn one(slot: u32) -> Self {
        Self {
            first: slot,
            blocks: 1,
            backwards: false,
        }
    }

    #[inline]
    pub(super) fn group(first: u32) -> Self {
        Self {
            first,
            blocks: GROUP as u32,
            backwards: false,
        }
    }

    /// The slot of the run's key with this index.
    #[inline]
    fn slot(self, index: u32) -> u32 {
        if self.backwards {
            self.first + self.blocks - 1 - index
        } else {
            self.first + index
        }
    }

    /// The slot of the last key.
    #[inline]
    pub(super) fn end(self) -> u32 {
        self.slot(self.blocks - 1)
    }
}

impl Writer {
    /// The group right after or before the slot `last`, if it has a common set and holds the next
    /// keys.
    #[inline]
    pub(super) fn adjacent_group(&self, keys: &[BlockKey], last: Option<u32>) -> Option<BlockRun> {
        let last = last?;
        let keys = keys.first_chunk()?;
        let (first, backwards) = match last as usize % GROUP {
            0 => (last.checked_sub(GROUP as u32)?, true),
            LAST => (last.checked_add(1)?, false),
            _ => return None,
        };

        let (page, offset) = self.core.page(first).ok()?;
        let checksum = &self.core.checksum;
        page.group_set(offset, || {
            if backwards {
                checksum.sum_reversed(keys)
            } else {
                checksum.sum(keys)
            }
        })?;

        Some(BlockRun {
            backwards,
            ..BlockRun::group(first)
        })
    }

    /// The block right after or before the slot `last`, if it has this key.
    #[inline]
    pub(super) fn adjacent(&self, key: BlockKey, last: Option<u32>) -> Option<BlockRun> {
        let last = last?;
        let has_key = |slot: &u32| {
            self.core
                .page(*slot)
                .is_ok_and(|(page, offset)| page.set_of(offset, key.0).is_some())
        };

        let next = last.checked_add(1).filter(has_key);
        let adjacent = next.or_else(|| last.checked_sub(1).filter(has_key));
        adjacent.map(BlockRun::one)
    }

    #[inline]
    pub(super) fn put_sets(&mut self, run: BlockRun, set: SetId) {
        if run.blocks == 1 {
            self.put_set(run.first, set);
        } else if let Ok((page, offset)) = self.core.page(run.first) {
            page.put_group(offset, set);
        }
    }

    /// Adds the eight keys from `start` on as one group, after the slot `last` if possible, and
    /// returns the last slot. Returns `None` unless all keys are new and a group is free; the
    /// caller then stores key by key.
    #[inline]
    pub(super) fn store_group(
        &mut self,
        prefetcher: &mut Prefetcher<'_>,
        keys: &[BlockKey],
        start: usize,
        edit: Edit,
        last: Option<u32>,
    ) -> Option<u32> {
        let keys = keys.get(start..)?.first_chunk()?;
        let slot = self.arena.next_group(Some(last?), Seek::Aligned)?;
        let hashes = std::array::from_fn(|index| prefetcher.hash(&self.core, start + index));
        if !self.are_new(&hashes) {
            return None;
        }

        let set = self.sets.edit(&self.core, SetId::EMPTY, edit).ok()?;
        let (page, offset) = self.core.page(slot).ok()?;
        page.put_new_group(offset, keys, set, &self.core.checksum);
        self.arena.take_group(slot);

        for (slot, hash) in (slot..).zip(hashes) {
            self.core.table[hash.sub].insert(hash.tag, slot);
            self.counts[hash.sub] += 1;
        }
        self.blocks += GROUP;
        Some(slot + LAST as u32)
    }

    /// Whether a group's keys are all new and distinct, and the table can take them without
    /// growing.
    #[inline]
    fn are_new(&self, hashes: &[KeyHash; GROUP]) -> bool {
        let are_absent = hashes.iter().all(|hash| {
            let table = &self.core.table[hash.sub];
            let most = self.counts[hash.sub] + GROUP as u32;
            table.grow_to(most).is_none() && table.find(hash.tag, |_| true).is_none()
        });
        are_absent && (1..GROUP).all(|index| !hashes[..index].contains(&hashes[index]))
    }

    /// Drops blocks whose set has become empty. `hash` gives the hash of each key.
    #[inline]
    pub(super) fn drop_run(
        &mut self,
        run: BlockRun,
        mut hash: impl FnMut(&Core, usize) -> KeyHash,
    ) {
        if let Ok((page, offset)) = self.core.page(run.first) {
            match run.blocks {
                1 => page.put_set(offset, SetId::EMPTY),
                _ => page.put_group(offset, SetId::EMPTY),
            }
        }

        for index in 0..run.blocks {
            let hash = hash(&self.core, index as usize);
            self.remove_entry(run.slot(index), hash);
        }

        self.arena.retire(run.first, run.blocks);
        self.blocks -= run.blocks as usize;
    }

    /// Drops several runs, prefetching their table entries in batches.
    pub(super) fn drop_runs(&mut self, runs: &[BlockRun]) {
        for runs in runs.chunks(PREFETCH_BATCH) {
            let mut hashes = [[KeyHash::default(); GROUP]; PREFETCH_BATCH];
            for (hashes, run) in hashes.iter_mut().zip(runs) {
                for (hash, slot) in hashes.iter_mut().zip(run.first..run.first + run.blocks) {
                    let page = self.core.page(slot);
                    let key = page.map_or(0, |(page, offset)| page.key(offset));
                    *hash = self.core.prefetch_entry_to_write(key);
                }
            }

            for (hashes, run) in hashes.iter().zip(runs) {
                self.drop_run(*run, |_, index| hashes[index]);
            }
        }
    }
}
