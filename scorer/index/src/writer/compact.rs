//! Compaction: empties sparse pages, so that their memory can be freed.

use proto_model::BlockKey;

use super::arena::PageAllocationMode;
use super::groups::BlockRun;
use super::{CHUNK, Writer};
use crate::lanes::HolderSetId;
use crate::page::{GROUP, PAGE};
use crate::table::KeyHash;

/// A run of this many blocks moves to the start of a group. The gaps before such runs must be too
/// small to make a packed page sparse, or compaction would never end.
const ALIGNED_RUN: usize = 128;

impl Writer {
    /// Moves the blocks in up to `steps` slots of a sparse page. When `idle`, less sparse pages
    /// qualify too.
    pub(super) fn compact(&mut self, steps: usize, idle: bool) {
        if self.victim.is_none() {
            self.victim = self.arena.choose_victim(idle).map(|page| (page, 0));
        }
        let Some((page, begin)) = self.victim else {
            return;
        };

        let end = (begin + steps.min(CHUNK)).min(PAGE);
        if !self.move_blocks(page, begin, end) {
            self.arena.reopen(page);
            self.victim = None;
            return;
        }

        self.victim = if end < PAGE {
            Some((page, end))
        } else {
            self.arena.choose_victim(idle).map(|page| (page, 0))
        };
    }

    /// Moves the blocks at the offsets `begin..end` of a page. Returns whether all could be moved.
    fn move_blocks(&mut self, page: u32, begin: usize, end: usize) -> bool {
        // The first pass lists the occupied runs and prefetches their table entries.
        let mut runs = [BlockRun::default(); CHUNK];
        let mut run_count = 0;
        let mut hashes = [KeyHash::default(); CHUNK];
        let mut offset = begin;
        while offset < end {
            let first = (page as usize * PAGE + offset) as u32;
            let (_, run) = self.run_at(first, end - offset);
            self.clean_before_move(run);

            if let Ok((page, _)) = self.root.page(first)
                && page.set(offset) != HolderSetId::EMPTY
            {
                for block in offset..offset + run.blocks as usize {
                    hashes[block - begin] = self.root.prefetch_entry(page.key(block));
                }
                runs[run_count] = run;
                run_count += 1;
            }
            offset += run.blocks as usize;
        }
        self.close_group();

        // The second pass moves each run, as a whole group if possible.
        let mut last_slot = None;
        let mut all_moved = true;
        for &BlockRun { first, blocks, .. } in &runs[..run_count] {
            if blocks > 1 && self.begins_long_run(first) {
                self.arena.align_packing();
                last_slot = None;
            }

            let index = first as usize % PAGE - begin;
            let hashes = &hashes[index..index + blocks as usize];
            last_slot = hashes
                .first_chunk()
                .and_then(|group| self.move_group(first, group, last_slot))
                .or_else(|| self.move_singly(first, hashes, last_slot));
            all_moved &= last_slot.is_some();
        }
        self.close_group();

        all_moved
    }

    fn begins_long_run(&self, first: u32) -> bool {
        self.root.page(first).is_ok_and(|(page, offset)| {
            page.blocks_with_common_set(offset, page.set(offset), ALIGNED_RUN) == ALIGNED_RUN
        })
    }

    /// Moves a group with a common set to a free group. Returns the last block's new slot, or
    /// `None` if no free group is available.
    fn move_group(
        &mut self,
        from: u32,
        hashes: &[KeyHash; GROUP],
        after: Option<u32>,
    ) -> Option<u32> {
        let to = self.arena.next_group(after, PageAllocationMode::Packed)?;
        let entries = hashes.iter().zip(from..);
        let mut positions = [0; GROUP];
        for (position, (hash, slot)) in positions.iter_mut().zip(entries) {
            *position = self.root.table[hash.sub].find(hash.tag, |other| other == slot)?;
        }

        // The order of the stores is that of `move_block`.
        let (page, offset) = self.root.page(from).ok()?;
        let keys = std::array::from_fn(|index| BlockKey(page.key(offset + index)));
        let set = page.set(offset);
        let (target, target_offset) = self.root.page(to).ok()?;
        target.put_keys(target_offset, &keys, &self.root.checksum);
        target.put_group(target_offset, set);
        self.arena.take_group(to, PageAllocationMode::Packed);

        for ((hash, position), slot) in hashes.iter().zip(positions).zip(to..) {
            self.root.table[hash.sub].set_slot(position, slot);
        }

        page.put_group(offset, HolderSetId::EMPTY);
        self.arena.retire(from, GROUP as u32);
        Some(to + GROUP as u32 - 1)
    }

    /// Moves blocks one by one. Returns the last block's new slot, or `None` at the first block
    /// that cannot be moved.
    fn move_singly(&mut self, from: u32, hashes: &[KeyHash], after: Option<u32>) -> Option<u32> {
        let mut last_slot = after;
        for (slot, hash) in (from..).zip(hashes) {
            last_slot = Some(self.move_block(slot, *hash, last_slot)?);
        }
        last_slot
    }

    /// Writes the new slot, redirects the table entry, and only then clears the old slot. A reader
    /// of the old slot sees either the block or an empty slot. In the second case the reader finds
    /// that the table entry has changed, and follows it.
    fn move_block(&mut self, from: u32, hash: KeyHash, after: Option<u32>) -> Option<u32> {
        let (page, offset) = self.root.page(from).ok()?;
        let key = page.key(offset);
        let set = page.set(offset);
        let position = self.root.table[hash.sub].find(hash.tag, |other| other == from)?;

        let to = self.take_slot(after, PageAllocationMode::Packed)?;
        self.put(to, key, set);
        self.root.table[hash.sub].set_slot(position, to);

        if let Ok((page, offset)) = self.root.page(from) {
            page.put_set(offset, HolderSetId::EMPTY);
        }
        self.arena.retire(from, 1);
        Some(to)
    }
}
