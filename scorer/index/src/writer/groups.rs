//! Operations on whole groups: eight adjacent blocks with a common set.

use proto_model::BlockKey;

use super::Writer;
use super::arena::PageAllocationMode;
use super::prefetch::Prefetcher;
use crate::intern::HolderSetEdit;
use crate::lanes::HolderSetId;
use crate::page::{GROUP, PAGE};

/// The last offset in a group.
const LAST: usize = GROUP - 1;

/// How many slots ahead of a run its page is prefetched.
const SETS_AHEAD: usize = 4 * GROUP;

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

        let (page, offset) = self.root.page(first).ok()?;
        let checksum = &self.root.checksum;
        page.group_set(offset, || {
            if backwards {
                checksum.sum_reversed(keys)
            } else {
                checksum.sum(keys)
            }
        })?;

        // The run probably goes on, and its sets are about to be written.
        page.prefetch_set(if backwards {
            offset.saturating_sub(SETS_AHEAD)
        } else {
            offset + SETS_AHEAD
        });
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
            self.root
                .page(*slot)
                .is_ok_and(|(page, offset)| page.set_of(offset, key.0).is_some())
        };

        let next = last.checked_add(1).filter(has_key);
        let adjacent = next.or_else(|| last.checked_sub(1).filter(has_key));
        adjacent.map(BlockRun::one)
    }

    #[inline]
    pub(super) fn put_sets(&mut self, run: BlockRun, set: HolderSetId) {
        if run.blocks == 1 {
            self.put_set(run.first, set);
        } else if let Ok((page, offset)) = self.root.page(run.first) {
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
        edit: HolderSetEdit,
        last: Option<u32>,
    ) -> Option<u32> {
        let keys = keys.get(start..)?.first_chunk()?;
        let first = self
            .arena
            .next_group(Some(last?), PageAllocationMode::Aligned)?;
        let set = self.sets.edit(&self.root, HolderSetId::EMPTY, edit).ok()?;
        let root = &*self.root;
        let (page, offset) = root.page(first).ok()?;

        page.prefetch((offset + SETS_AHEAD).min(PAGE - 1));

        // With the keys in place, a search also finds a key that the group has twice.
        page.put_keys(offset, keys, &root.checksum);
        for (index, key) in keys.iter().enumerate() {
            let hash = prefetcher.hash(root, start + index);
            let table = &root.table[hash.sub];
            let has_key = |slot: u32| {
                root.page(slot)
                    .is_ok_and(|(page, offset)| page.key(offset) == key.0)
            };
            if table.grow_to(self.counts[hash.sub]).is_some()
                || table.find(hash.tag, has_key).is_some()
            {
                self.undo_entries(first, &keys[..index]);
                return None;
            }
            table.insert(hash.tag, first + index as u32);
            self.counts[hash.sub] += 1;
        }

        page.put_group(offset, set);
        self.arena.take_group(first, PageAllocationMode::Aligned);
        self.blocks += GROUP;
        Some(first + LAST as u32)
    }

    #[cold]
    fn undo_entries(&mut self, first: u32, keys: &[BlockKey]) {
        for (slot, key) in (first..).zip(keys) {
            self.remove_entry(slot, self.root.hash(key.0));
        }
    }

    /// Drops blocks whose set has become empty. `keys` begins with their keys.
    #[inline]
    pub(super) fn drop_run(&mut self, run: BlockRun, keys: &[BlockKey]) {
        if let Ok((page, offset)) = self.root.page(run.first) {
            match run.blocks {
                1 => page.put_set(offset, HolderSetId::EMPTY),
                _ => page.put_group(offset, HolderSetId::EMPTY),
            }
        }

        for (index, key) in (0..run.blocks).zip(keys) {
            self.remove_entry_later(run.slot(index), self.root.hash(key.0));
        }

        self.arena.retire(run.first, run.blocks);
        self.blocks -= run.blocks as usize;
    }

    /// Like [`Writer::drop_run`], but reads the keys from their slots.
    pub(super) fn drop_slots(&mut self, run: BlockRun) {
        let mut keys = [BlockKey(0); GROUP];
        if let Ok((page, first)) = self.root.page(run.first) {
            for (key, offset) in keys.iter_mut().zip(first..first + run.blocks as usize) {
                *key = BlockKey(page.key(offset));
            }
        }
        self.drop_run(run, &keys);
    }
}
