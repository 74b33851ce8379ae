//! All runs of a table, and which of them takes new blocks.
//!
//! A block goes right behind its parent where it can. Otherwise it begins a run, so that its own
//! children can follow it. Each run costs about as much as eight blocks, so a table whose runs are
//! short on average begins no more of them. Its short stretches then share a *mixed run*, of which
//! each key space has one open. So do blocks whose parent is not known.
//!
//! The runs lie in pages, which a clone shares until they change. Every publisher changes within a
//! second of a snapshot, and copying all their runs then would hold up a large store for seconds.

use std::ops::{Index, IndexMut, Range};
use std::sync::Arc;

use super::run::{Block, BlockRunWithMasks, RUN_BLOCKS, positions};

/// A stretch of fewer blocks is short.
pub(super) const SHORT_STRETCH: usize = 8;

/// The average length of runs below which a table saves runs.
const BLOCKS_PER_RUN_MIN: usize = 24;

/// Runs that a table may have however few its blocks are.
const RUNS_ALWAYS_ALLOWED: usize = 64;

const POSITION_BITS: u32 = 6;

const PAGE_RUNS: usize = 16;

type Page = [BlockRunWithMasks; PAGE_RUNS];

/// Names a block by its run and its position there. Valid until the block is released, or its run
/// is packed.
pub(crate) type SlotId = u32;

pub(super) type RunNumber = u32;

#[inline]
pub(super) fn slot_id(run: RunNumber, position: usize) -> SlotId {
    run << POSITION_BITS | position as u32
}

#[inline]
pub(super) fn run_of(id: SlotId) -> RunNumber {
    id >> POSITION_BITS
}

#[inline]
pub(super) fn position_of(id: SlotId) -> usize {
    (id % (1 << POSITION_BITS)) as usize
}

#[derive(Debug, Clone, Default)]
pub(super) struct RunList {
    pages: Vec<Arc<Page>>,
    /// The runs that have been begun, the free ones included.
    length: usize,
    /// The live blocks of all runs.
    pub(super) blocks: usize,
    free: Vec<RunNumber>,
    /// The open mixed run of each key space.
    mixed: Vec<Option<RunNumber>>,
}

impl RunList {
    pub(super) fn bytes(&self) -> usize {
        let in_use = self.iter().filter(|(_, run)| run.live != 0);
        let of_blocks: usize = in_use.map(|(_, run)| run.bytes()).sum();
        self.pages.len() * size_of::<Page>() + of_blocks
    }

    /// Every run, the free ones included.
    pub(super) fn iter(&self) -> impl Iterator<Item = (RunNumber, &BlockRunWithMasks)> {
        let runs = self.pages.iter().flat_map(|page| page.iter());
        self.numbers().zip(runs)
    }

    pub(super) fn numbers(&self) -> Range<RunNumber> {
        0..self.length as RunNumber
    }

    pub(super) fn renumber_spaces(&mut self, new_indexes: &[u16]) {
        let mut mixed = vec![None; new_indexes.len()];
        for number in self.numbers() {
            if self[number].live == 0 {
                continue;
            }

            let space = new_indexes[usize::from(self[number].space)];
            if self.is_open_mixed_run(number) {
                mixed[usize::from(space)] = Some(number);
            }
            if space != self[number].space {
                self[number].space = space;
            }
        }
        self.mixed = mixed;
    }

    /// The blocks that `select` picks from each run, in the order in which they lie.
    pub(super) fn ids(
        &self,
        select: impl Fn(&BlockRunWithMasks) -> u64,
    ) -> impl Iterator<Item = SlotId> {
        self.iter().flat_map(move |(number, run)| {
            positions(select(run)).map(move |position| slot_id(number, position))
        })
    }

    #[inline]
    pub(super) fn block(&self, id: SlotId) -> Block {
        self[run_of(id)].block(position_of(id))
    }

    /// The run in which a stretch of `length` blocks begins. It can take at least one block. If it
    /// is still empty afterwards, the caller must [`Self::free`] it.
    #[inline]
    pub(super) fn run_for(
        &mut self,
        parent: Option<SlotId>,
        space: u16,
        length: usize,
    ) -> RunNumber {
        if let Some(parent) = parent {
            let run = &self[run_of(parent)];
            let is_last = run.end() == position_of(parent) + 1;
            if is_last && run.end() < RUN_BLOCKS && run.space == space {
                return run_of(parent);
            }
        }

        let may_get_long = parent.is_some() || length >= SHORT_STRETCH;
        if may_get_long && !self.has_too_many_runs() {
            self.begin_run(space)
        } else {
            self.mixed_run(space, 1)
        }
    }

    pub(super) fn has_too_many_runs(&self) -> bool {
        let in_use = self.length - self.free.len();
        in_use > RUNS_ALWAYS_ALLOWED + self.blocks / BLOCKS_PER_RUN_MIN
    }

    pub(super) fn is_open_mixed_run(&self, number: RunNumber) -> bool {
        self.mixed.get(usize::from(self[number].space)) == Some(&Some(number))
    }

    /// The open mixed run of a key space, which can take `blocks` more.
    pub(super) fn mixed_run(&mut self, space: u16, blocks: usize) -> RunNumber {
        let index = usize::from(space);
        if self.mixed.len() <= index {
            self.mixed.resize(index + 1, None);
        }
        if let Some(number) = self.mixed[index]
            && self[number].end() + blocks <= RUN_BLOCKS
        {
            return number;
        }

        let number = self.begin_run(space);
        self.mixed[index] = Some(number);
        number
    }

    /// Frees the run's number and returns its content.
    pub(super) fn free(&mut self, number: RunNumber) -> BlockRunWithMasks {
        if self.is_open_mixed_run(number) {
            let space = usize::from(self[number].space);
            self.mixed[space] = None;
        }
        self.free.push(number);
        std::mem::take(&mut self[number])
    }

    pub(super) fn begin_run(&mut self, space: u16) -> RunNumber {
        let number = self.free.pop().unwrap_or_else(|| self.lengthen());
        self[number].space = space;
        number
    }

    fn lengthen(&mut self) -> RunNumber {
        let number = self.length;
        if number == self.pages.len() * PAGE_RUNS {
            self.pages.push(Arc::default());
        }
        self.length += 1;
        number as RunNumber
    }
}

impl Index<RunNumber> for RunList {
    type Output = BlockRunWithMasks;

    #[inline]
    fn index(&self, number: RunNumber) -> &BlockRunWithMasks {
        let number = number as usize;
        &self.pages[number / PAGE_RUNS][number % PAGE_RUNS]
    }
}

impl IndexMut<RunNumber> for RunList {
    #[inline]
    fn index_mut(&mut self, number: RunNumber) -> &mut BlockRunWithMasks {
        let number = number as usize;
        &mut Arc::make_mut(&mut self.pages[number / PAGE_RUNS])[number % PAGE_RUNS]
    }
}
