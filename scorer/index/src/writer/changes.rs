//! Applies the deltas `Stored` and `Removed`.
//!
//! Adjacent blocks mostly have the same set, so the last set change is cached, and a run of such
//! blocks needs one edit. A group with a common set is changed as a whole.

use proto_model::{BlockKey, Medium};

use super::arena::PageAllocationMode;
use super::groups::BlockRun;
use super::prefetch::Prefetcher;
use super::{CHUNK, Writer};
use crate::intern::{HolderSetEdit, HolderSetMemoryFull};
use crate::lanes::HolderSetId;
use crate::page::GROUP;

/// A run of this many new blocks starts at a group boundary, even if that leaves slots unused.
const LONG_RUN: usize = 64;

/// The last change of a set.
#[derive(Debug, Default)]
pub(super) struct LastHolderSetChange {
    /// The set before the change, and the set after it.
    known: Option<(HolderSetId, HolderSetId)>,
    /// The changed blocks, whose references are still counted at the set before.
    pub(super) blocks: u32,
}

impl Writer {
    pub(super) fn store(&mut self, slot: u32, medium: Medium, keys: &[BlockKey]) {
        let edit = HolderSetEdit::Add { slot, medium };
        let mut prefetcher = Prefetcher::new(keys);
        let mut last_slot = None;
        let mut last_was_new = false;
        let mut index = 0;

        while index < keys.len() {
            let chunk_end = keys.len().min(index + CHUNK);
            self.maintain_for_store(chunk_end - index);

            let mut change = LastHolderSetChange::default();
            let mut stored = 0;
            while index < chunk_end {
                // The keys after a new block are probably new too, and are added eight at a time.
                let group = self.adjacent_group(&keys[index..], last_slot);
                if group.is_none()
                    && last_was_new
                    && let Some(end) =
                        self.store_group(&mut prefetcher, keys, index, edit, last_slot)
                {
                    stored += GROUP as i64;
                    last_slot = Some(end);
                    index += GROUP;
                    continue;
                }

                // The table is searched only for a block that is not adjacent to the last one.
                let key = keys[index];
                let mut found = group.or_else(|| self.adjacent(key, last_slot));
                last_was_new = false;
                if found.is_none() {
                    let hash = prefetcher.hash(self.root(), index);
                    found = self.find(key, hash);
                    last_was_new = found.is_none();
                    if last_was_new {
                        match self.add(key, hash, edit, last_slot, seek(keys.len() - index)) {
                            Some(new_slot) => {
                                stored += 1;
                                last_slot = Some(new_slot);
                            }
                            None => self.refuse(1),
                        }
                        index += 1;
                    } else {
                        prefetcher.expect_block(self.root(), index);
                    }
                }

                if let Some(run) = found {
                    stored += self.join(run, edit, &mut change);
                    last_slot = Some(run.end());
                    index += run.blocks as usize;
                }
            }

            self.move_references(&mut change);
            self.count(slot, medium, stored);
        }

        self.close_group();
    }

    pub(super) fn remove(&mut self, slot: u32, medium: Medium, keys: &[BlockKey]) {
        let edit = HolderSetEdit::Remove { slot, medium };
        let mut prefetcher = Prefetcher::new(keys);
        let mut last_slot = None;
        let mut index = 0;

        while index < keys.len() {
            let chunk_end = keys.len().min(index + CHUNK);
            self.maintain(chunk_end - index, chunk_end - index);

            let mut change = LastHolderSetChange::default();
            let mut removed = 0;
            while index < chunk_end {
                let adjacent = self
                    .adjacent_group(&keys[index..], last_slot)
                    .or_else(|| self.adjacent(keys[index], last_slot));
                let found = adjacent.or_else(|| {
                    prefetcher.expect_block(self.root(), index);
                    self.find(keys[index], self.root.hash(keys[index].0))
                });
                let Some(run) = found else {
                    index += 1;
                    continue;
                };

                removed += self.leave(run, edit, &mut change, &keys[index..]);
                last_slot = Some(run.end());
                index += run.blocks as usize;
            }

            self.move_references(&mut change);
            self.count(slot, medium, -removed);
        }

        self.close_group();
    }

    /// Adds the membership to existing blocks. Returns how many did not have it yet.
    #[inline]
    fn join(
        &mut self,
        run: BlockRun,
        edit: HolderSetEdit,
        change: &mut LastHolderSetChange,
    ) -> i64 {
        let before = self.set_at(run.first);
        let Ok(after) = self.edited(before, edit, change) else {
            self.refuse(run.blocks.into());
            return 0;
        };
        if after == before {
            return 0;
        }

        self.put_sets(run, after);
        change.blocks += run.blocks;
        run.blocks.into()
    }

    /// Removes the membership and returns how many blocks had it. Blocks without holders are
    /// dropped; `keys` begins with their keys.
    #[inline]
    fn leave(
        &mut self,
        run: BlockRun,
        edit: HolderSetEdit,
        change: &mut LastHolderSetChange,
        keys: &[BlockKey],
    ) -> i64 {
        let (before, _) = self.run_at(run.first, run.blocks as usize);
        let Ok(after) = self.edited(before, edit, change) else {
            self.move_references(change);
            for slot in run.first..run.first + run.blocks {
                self.forget_block(slot, before);
            }
            return 0;
        };
        if after == before {
            return 0;
        }

        change.blocks += run.blocks;
        if after == HolderSetId::EMPTY {
            self.drop_run(run, keys);
        } else {
            self.put_sets(run, after);
        }
        run.blocks.into()
    }

    /// The set after an edit, taken from `change` if the previous blocks had the same set.
    #[inline]
    pub(super) fn edited(
        &mut self,
        before: HolderSetId,
        edit: HolderSetEdit,
        change: &mut LastHolderSetChange,
    ) -> Result<HolderSetId, HolderSetMemoryFull> {
        if let Some((known_before, after)) = change.known
            && known_before == before
        {
            return Ok(after);
        }

        self.move_references(change);
        let after = self.sets.edit(&self.root, before, edit)?;
        change.known = Some((before, after));
        Ok(after)
    }

    /// Moves the blocks' references from the set before to the set after.
    fn move_references(&mut self, change: &mut LastHolderSetChange) {
        let blocks = std::mem::take(&mut change.blocks);
        if let Some((before, after)) = change.known.take()
            && blocks > 0
        {
            self.sets.refer(&self.root, after, blocks);
            self.sets.release(&self.root, before, blocks);
        }
    }

    pub(super) fn count(&mut self, slot: u32, medium: Medium, change: i64) {
        self.holder_slots.count(slot, medium, change);
        self.memberships = self.memberships.saturating_add_signed(change);
    }
}

/// Where a new run of this many keys may begin.
fn seek(keys: usize) -> PageAllocationMode {
    if keys < LONG_RUN {
        PageAllocationMode::Sparse
    } else {
        PageAllocationMode::Aligned
    }
}
