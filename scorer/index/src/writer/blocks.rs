//! Single blocks: finding, adding, dropping.

use std::sync::Arc;

use proto_model::{BlockKey, Medium};

use super::Writer;
use super::arena::PageAllocationMode;
use super::groups::BlockRun;
use crate::intern::HolderSetEdit;
use crate::lanes;
use crate::lanes::HolderSetId;
use crate::page::{GROUP, Page};
use crate::table::KeyHash;

impl Writer {
    /// Finds a key's block through the table.
    #[inline(always)]
    pub(super) fn find(&self, key: BlockKey, hash: KeyHash) -> Option<BlockRun> {
        let table = &self.root.table[hash.sub];
        let position = table.find(hash.tag, |slot| {
            self.root
                .page(slot)
                .is_ok_and(|(page, offset)| page.set_of(offset, key.0).is_some())
        })?;
        Some(BlockRun::one(table.slot(position)))
    }

    /// Adds a new block, right after the slot `after` if possible, otherwise as `seek` says.
    /// Returns its slot, or `None` if there is no memory.
    #[inline]
    pub(super) fn add(
        &mut self,
        key: BlockKey,
        hash: KeyHash,
        edit: HolderSetEdit,
        after: Option<u32>,
        seek: PageAllocationMode,
    ) -> Option<u32> {
        let set = self.sets.edit(&self.root, HolderSetId::EMPTY, edit).ok()?;
        if !self.reserve_entry(hash.sub) {
            return None;
        }
        let slot = self.take_slot(after, seek)?;

        self.put(slot, key.0, set);
        self.root.table[hash.sub].insert(hash.tag, slot);
        self.counts[hash.sub] += 1;
        self.blocks += 1;
        Some(slot)
    }

    pub(super) fn remove_entry(&mut self, slot: u32, hash: KeyHash) {
        self.counts[hash.sub] -= u32::from(self.root.table[hash.sub].remove(hash.tag, slot));
        self.shrink_if_sparse(hash.sub);
    }

    #[inline]
    pub(super) fn shrink_if_sparse(&mut self, sub: usize) {
        if let Some(len) = self.root.table[sub].shrink_to(self.counts[sub], false) {
            self.rebuild(sub, len);
        }
    }

    /// Drops a block that still has holders, because there is no memory for its new set. A match
    /// that is too short is better than a wrong one.
    pub(super) fn forget_block(&mut self, slot: u32, set: HolderSetId) {
        let mut lanes = Vec::new();
        // Cannot fail: the writer's root has all sets.
        let _infallible = self.root.read_set(set, &mut lanes);
        for lane in lanes {
            let medium = Medium::ALL[lanes::medium(lane)];
            for member in lanes::members(lane) {
                if self.root.holder(member).is_some() {
                    self.count(member, medium, -1);
                    self.refuse(1);
                }
            }
        }

        self.sets.release(&self.root, set, 1);
        self.drop_slots(BlockRun::one(slot));
    }

    /// Writes a block into a free slot.
    #[inline]
    pub(super) fn put(&mut self, slot: u32, key: u64, set: HolderSetId) {
        self.open_group(slot);
        if let Ok((page, offset)) = self.root.page(slot) {
            page.put(offset, key, set, &self.root.checksum);
        }
    }

    #[inline]
    pub(super) fn set_at(&self, slot: u32) -> HolderSetId {
        self.root
            .page(slot)
            .map_or(HolderSetId::EMPTY, |(page, offset)| page.set(offset))
    }

    #[inline]
    pub(super) fn put_set(&mut self, slot: u32, set: HolderSetId) {
        self.open_group(slot);
        if let Ok((page, offset)) = self.root.page(slot) {
            page.put_set(offset, set);
        }
    }

    /// Marks a slot's group as being changed, and closes the previous one.
    #[inline]
    fn open_group(&mut self, slot: u32) {
        let first = slot - slot % GROUP as u32;
        if self.open != Some(first) {
            self.close_group();
            self.open = Some(first);
        }
    }

    /// Recomputes the common set of the open group.
    #[inline]
    pub(super) fn close_group(&mut self) {
        if let Some(first) = self.open.take()
            && let Ok((page, offset)) = self.root.page(first)
        {
            page.update_common(offset);
        }
    }

    /// Takes a slot, in a new page if necessary and possible.
    #[inline]
    pub(super) fn take_slot(
        &mut self,
        after: Option<u32>,
        seek: PageAllocationMode,
    ) -> Option<u32> {
        if let Some(slot) = self.arena.take(after, seek) {
            return Some(slot);
        }

        let number = self.arena.next_page() as usize;
        let budget = self.sets.budget.checked_sub(size_of::<Page>() + 256);
        let entry = self.root.pages.get(number);
        if let (Some(budget), Some(entry)) = (budget, entry)
            && entry.set(Arc::new(Page::new(&self.root.checksum))).is_ok()
        {
            self.sets.budget = budget;
            self.arena.add_page();
            if let Some(slot) = self.arena.take(None, seek) {
                return Some(slot);
            }
        }

        // Without a new page, any free slot will do.
        self.arena.take(None, PageAllocationMode::Any)
    }

    /// Grows a sub-table if needed. Returns whether it can take one more entry.
    #[inline]
    fn reserve_entry(&mut self, sub: usize) -> bool {
        if self.root.table[sub].grow_to(self.counts[sub]).is_some() {
            self.remove_stale_of(sub);
        }
        let table = &self.root.table[sub];
        let Some(len) = table.grow_to(self.counts[sub]) else {
            return true;
        };

        if len > table.len() {
            let Some(budget) = self.sets.budget.checked_sub(len * 10) else {
                // Without memory to grow, the sub-table takes entries until it is full.
                return (self.counts[sub] as usize) < table.len();
            };
            self.sets.budget = budget;
        }
        self.rebuild(sub, len);
        true
    }

    /// Shrinks oversized sub-tables until their old capacities exceed `budget` entries. Returns
    /// whether more may remain.
    pub(super) fn shrink_table(&mut self, budget: usize) -> bool {
        let mut left = budget;
        for sub in 0..self.root.table.len() {
            let table = &self.root.table[sub];
            let old_len = table.len();
            let Some(new_len) = table.shrink_to(self.counts[sub], true) else {
                continue;
            };

            self.rebuild(sub, new_len);
            if old_len > left {
                return true;
            }
            left -= old_len;
        }
        false
    }

    #[cold]
    fn rebuild(&mut self, sub: usize, len: usize) {
        let table = self.root.table[sub].rebuilt(len);
        self.table_bytes = self.table_bytes + table.bytes() - self.root.table[sub].bytes();

        let mut root = (*self.root).clone();
        root.table[sub] = table;
        self.publish(root);
    }
}
