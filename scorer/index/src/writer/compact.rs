//! Compaction: empties sparse pages, so that their memory can be freed.

use proto_model::BlockKey;

use super::groups::BlockRun;
use super::{CHUNK, Writer};
use crate::arena::Seek;
use crate::lanes::SetId;
use crate::page::{GROUP, PAGE};
use crate::table::KeyHash;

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

    /// Whether all blocks could be moved.
    fn move_blocks(&mut self, page: u32, begin: usize, end: usize) -> bool {
        let (mut runs, mut count) = ([BlockRun::default(); CHUNK], 0);
        let mut hashes = [KeyHash::default(); CHUNK];
        let mut offset = begin;
        while offset < end {
            let first = (page as usize * PAGE + offset) as u32;
            let (_, run) = self.run_at(first, end - offset);
            self.clean_before_move(run);
            let page = self.core.page(first).ok().map(|(page, _)| page);
            if let Some(page) = page.filter(|page| page.set(offset) != SetId::EMPTY) {
                for at in offset..offset + run.blocks as usize {
                    hashes[at - begin] = self.core.prefetch_entry_to_write(page.key(at));
                }
                runs[count] = run;
                count += 1;
            }
            offset += run.blocks as usize;
        }
        self.close_group();
        let (mut last, mut moved) = (None, true);
        for &BlockRun { first, blocks, .. } in &runs[..count] {
            let at = first as usize % PAGE - begin;
            let hashes = &hashes[at..at + blocks as usize];
            let group = hashes.first_chunk();
            let end = group.and_then(|hashes| self.move_group(first, hashes, last));
            let end = end.or_else(|| self.move_singly(first, hashes, last));
            moved &= end.is_some();
            last = end;
        }
        self.close_group();
        moved
    }

    /// Moves a group with a common set to a free group. Returns the last block's new slot, or
    /// `None` if no free group is available.
    fn move_group(
        &mut self,
        from: u32,
        hashes: &[KeyHash; GROUP],
        after: Option<u32>,
    ) -> Option<u32> {
        let to = self.arena.next_group(after, Seek::Packed)?;
        let entries = hashes.iter().zip(from..);
        let mut positions = [0; GROUP];
        for (position, (hash, slot)) in positions.iter_mut().zip(entries) {
            *position = self.core.table[hash.sub].find(hash.tag, |other| other == slot)?;
        }
        let (page, offset) = self.core.page(from).ok()?;
        let keys = std::array::from_fn(|at| BlockKey(page.key(offset + at)));
        let set = page.set(offset);
        let (target, target_offset) = self.core.page(to).ok()?;
        target.put_new_group(target_offset, &keys, set, &self.core.checksum);
        self.arena.take_group(to);
        for ((hash, position), slot) in hashes.iter().zip(positions).zip(to..) {
            self.core.table[hash.sub].set(position, hash.tag, slot);
        }
        page.put_group(offset, SetId::EMPTY);
        self.arena.retire(from, GROUP as u32);
        Some(to + GROUP as u32 - 1)
    }

    fn move_singly(&mut self, from: u32, hashes: &[KeyHash], last: Option<u32>) -> Option<u32> {
        let mut blocks = (from..).zip(hashes);
        blocks.try_fold(last, |last, (slot, hash)| {
            self.move_block(slot, *hash, last).map(Some)
        })?
    }

    /// A reader of the old slot sees either the block or an empty slot. In the second case it finds
    /// that the table entry has changed, and follows it.
    fn move_block(&mut self, from: u32, hash: KeyHash, after: Option<u32>) -> Option<u32> {
        let (page, offset) = self.core.page(from).ok()?;
        let (key, set) = (page.key(offset), page.set(offset));
        let at = self.core.table[hash.sub].find(hash.tag, |other| other == from)?;
        let to = self.take_slot(after, Seek::Packed)?;
        self.put(to, key, set);
        self.core.table[hash.sub].set(at, hash.tag, to);
        if let Ok((page, offset)) = self.core.page(from) {
            page.put_set(offset, SetId::EMPTY);
        }
        self.arena.retire(from, 1);
        Some(to)
    }
}
