//! The purge: removes ended holders from every set, a few blocks at a time.
//!
//! A pass takes the holders that have ended by its start and visits every slot once. Stores during
//! the pass cannot bring these holders back: a new set has them only if it derives from a set that
//! had them, and that set's block is still ahead of the pass. The same pass empties sparse set
//! pages.

use super::Writer;
use super::groups::BlockRun;
use crate::lanes;
use crate::lanes::HolderSetId;
use crate::page::{GROUP, PAGE};
use crate::shared::directory;

#[derive(Debug)]
pub(super) struct PurgePass {
    /// The holder slots to remove, one word per span.
    ended: Vec<u64>,
    /// The same slots as a list.
    slots: Vec<u32>,
    /// The number of memberships that these holders had.
    memberships: u64,
    /// The page and the offset of the next block slot to visit.
    page: usize,
    offset: usize,
    /// Whether set pages are being emptied.
    repack: bool,
}

impl PurgePass {
    pub(super) fn bytes(&self) -> usize {
        self.ended.capacity() * 8 + self.slots.capacity() * 4
    }

    pub(super) fn memberships(&self) -> u64 {
        self.memberships
    }
}

impl Writer {
    /// Slots still to be visited on behalf of ended holders.
    pub(super) fn pending_purge(&self) -> usize {
        let all_slots = self.arena.high_water_mark() * PAGE;
        let this_pass = self.pass.as_ref().map_or(0, |pass| {
            all_slots.saturating_sub(pass.page * PAGE + pass.offset)
        });
        let next_pass = if self.holder_slots.has_ended() {
            all_slots
        } else {
            0
        };
        this_pass + next_pass
    }

    /// Continues the pass, or begins one if there is work.
    pub(super) fn purge(&mut self, mut steps: usize) {
        if self.pass.is_none() {
            self.begin_pass();
        }
        let Some(mut pass) = self.pass.take() else {
            return;
        };

        while steps > 0 {
            if pass.page >= self.arena.high_water_mark() {
                self.end_pass(pass);
                return;
            }

            // Each slot costs one step, and so does a whole absent page.
            if self.arena.is_present(pass.page) {
                let end = (pass.offset + steps).min(PAGE);
                steps -= end - pass.offset;
                self.clean_page(&pass, end);
                pass.offset = end;
            } else {
                steps -= 1;
                pass.offset = PAGE;
            }

            if pass.offset == PAGE {
                pass.page += 1;
                pass.offset = 0;
            }
        }

        self.pass = Some(pass);
    }

    fn begin_pass(&mut self) {
        let repack = self.sets.condemn_if_sparse();
        if !repack && !self.holder_slots.has_ended() {
            return;
        }

        let slots = self.holder_slots.take_ended();
        let mut ended = vec![
            0;
            self.holder_slots
                .high_water_mark()
                .div_ceil(lanes::SPAN as usize)
        ];
        for slot in &slots {
            let (span, bit) = lanes::locate(*slot);
            ended[span as usize] |= bit;
        }

        self.sets.forget_edits();
        self.pass = Some(PurgePass {
            ended,
            slots,
            memberships: std::mem::take(&mut self.ended_memberships),
            page: 0,
            offset: 0,
            repack,
        });
    }

    fn end_pass(&mut self, pass: PurgePass) {
        self.sets.forget_edits();
        self.holder_slots.retire(&pass.slots);
        self.reclaim();

        if pass.repack {
            let emptied = self.sets.take_emptied();
            let mut root = (*self.root).clone();
            let keep = |page: usize| !emptied.contains(&(page as u32));
            root.set_pages = directory(&root.set_pages, root.set_pages.len(), keep);
            self.publish(root);
        }
    }

    fn clean_page(&mut self, pass: &PurgePass, end: usize) {
        let mut offset = pass.offset;
        while offset < end {
            let first = (pass.page * PAGE + offset) as u32;
            let (before, run) = self.run_at(first, end - offset);
            self.clean_blocks(pass, run, before);
            offset += run.blocks as usize;
        }

        self.close_group();
    }

    /// The set of a slot, and the run from there that is known to share it: a whole group if
    /// `limit` allows, otherwise one block.
    #[inline]
    pub(super) fn run_at(&self, first: u32, limit: usize) -> (HolderSetId, BlockRun) {
        let Ok((page, offset)) = self.root.page(first) else {
            return (HolderSetId::EMPTY, BlockRun::one(first));
        };

        if offset.is_multiple_of(GROUP) && limit >= GROUP {
            let set = page.common_set(offset);
            if set != HolderSetId::EMPTY {
                return (set, BlockRun::group(first));
            }
        }
        (page.set(offset), BlockRun::one(first))
    }

    /// Purges blocks that are about to move, because their new slots may be behind the pass.
    pub(super) fn clean_before_move(&mut self, run: BlockRun) {
        if let Some(pass) = self.pass.take() {
            let before = self.set_at(run.first);
            self.clean_blocks(&pass, run, before);
            self.pass = Some(pass);
        }
    }

    /// Removes the pass's holders from a run. A run without other holders is dropped.
    #[inline]
    fn clean_blocks(&mut self, pass: &PurgePass, run: BlockRun, before: HolderSetId) {
        if before == HolderSetId::EMPTY {
            return;
        }

        let Ok(after) = self.sets.clean(&self.root, before, &pass.ended) else {
            for slot in run.first..run.first + run.blocks {
                self.forget_block(slot, before);
            }
            return;
        };
        if after == before {
            return;
        }

        self.sets.refer(&self.root, after, run.blocks);
        self.sets.release(&self.root, before, run.blocks);
        if after == HolderSetId::EMPTY {
            self.drop_slots(run);
        } else {
            self.put_sets(run, after);
        }
    }
}
