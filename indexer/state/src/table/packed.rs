//! Runs without their holes and without an index, as an image stores them.

use proto_model::Medium;

use super::BlockTable;
use super::run::{
    Block, BlockRunWithMasks, RUN_BLOCKS, first_positions, has, positions, without_holes,
};
use super::run_list::{SlotId, slot_id};

/// The blocks of one run. Bit `n` of a mask belongs to block `n`.
#[derive(Debug, Clone, Default)]
pub(crate) struct PackedRun {
    pub(crate) space: u16,
    pub(crate) blocks: Vec<Block>,
    /// The module `index` explains heads and shared keys.
    pub(crate) heads: u64,
    pub(crate) shared: u64,
    pub(crate) copies: Vec<BlocksWithCopyCount>,
}

/// The blocks of a run that have `count` copies in one column on one medium.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BlocksWithCopyCount {
    pub(crate) column: usize,
    pub(crate) medium: Medium,
    pub(crate) count: u16,
    pub(crate) blocks: u64,
}

impl PackedRun {
    fn of(run: &BlockRunWithMasks, columns: usize) -> Self {
        let blocks = positions(run.live).map(|position| run.block(position));

        let mut copies = Vec::new();
        for column in 0..columns {
            for medium in Medium::ALL {
                add_copies(run, column, medium, &mut copies);
            }
        }

        Self {
            space: run.space,
            blocks: blocks.collect(),
            heads: without_holes(run.heads, run.live),
            shared: without_holes(run.shared, run.live),
            copies,
        }
    }

    /// Whether the masks fit the blocks, and every block has a copy.
    pub(crate) fn is_sound(&self) -> bool {
        if !(1..=RUN_BLOCKS).contains(&self.blocks.len()) {
            return false;
        }

        let mut with_copies = 0;
        for copies in self.copies.iter().filter(|copies| copies.count > 0) {
            with_copies |= copies.blocks;
        }

        let all = first_positions(self.blocks.len());
        let unlinked = self.heads | self.shared;
        let mut masks = self.copies.iter().map(|copies| copies.blocks);
        with_copies == all
            && masks.all(|mask| mask & !all == 0)
            && unlinked & !all == 0
            && self.heads & self.shared == 0
            && has(unlinked, 0)
    }
}

impl BlocksWithCopyCount {
    /// The blocks' ids, given the id of their run's first block.
    pub(crate) fn ids(&self, first: SlotId) -> impl Iterator<Item = SlotId> + use<> {
        positions(self.blocks).map(move |position| first + position as SlotId)
    }
}

/// Adds one entry for each count that blocks of the run have in this column on this medium.
fn add_copies(
    run: &BlockRunWithMasks,
    column: usize,
    medium: Medium,
    all: &mut Vec<BlocksWithCopyCount>,
) {
    let start = all.len();
    let mut add = |count: u16, blocks: u64| {
        let blocks = without_holes(blocks, run.live);
        match all[start..].iter_mut().find(|known| known.count == count) {
            Some(known) => known.blocks |= blocks,
            None => all.push(BlocksWithCopyCount {
                column,
                medium,
                count,
                blocks,
            }),
        }
    };

    let unusual = run.with_further_copies();
    let usual = run.media[medium as usize].first_copies & !unusual;
    if column == 0 && usual != 0 {
        add(1, usual);
    }

    for position in positions(unusual) {
        let count = run.copies(position, column, medium);
        if count > 0 {
            add(count, 1 << position);
        }
    }
}

impl BlockTable {
    /// Every run that has blocks, with its copies in the first `columns` columns.
    pub(crate) fn packed_runs(&self, columns: usize) -> impl Iterator<Item = PackedRun> {
        let in_use = self.runs.iter().filter(|(_, run)| run.live != 0);
        in_use.map(move |(_, run)| PackedRun::of(run, columns))
    }

    /// Adds the blocks of a sound run, without copies, and returns the id of the first.
    ///
    /// # Errors
    /// With a hash that is in the table already. The table must then be dropped.
    pub(crate) fn insert_run(&mut self, packed: &PackedRun) -> Result<SlotId, u64> {
        let heads = packed.heads.count_ones() as usize;
        self.index.reserve_hashes(&self.runs, packed.blocks.len());
        self.index.reserve_heads(&self.runs, heads);
        for block in &packed.blocks {
            self.prefetch_hash(block.hash);
        }

        let number = self.runs.begin_run(packed.space);
        let run = &mut self.runs[number];
        run.append(&packed.blocks, 0);
        run.heads = packed.heads;
        run.shared = packed.shared;
        self.runs.blocks += packed.blocks.len();

        for (position, block) in packed.blocks.iter().enumerate() {
            if self.find(block.hash).is_some() {
                return Err(block.hash);
            }

            let id = slot_id(number, position);
            let by_hash = &mut self.index.by_hash;
            by_hash.put(by_hash.probe(block.hash), id);

            if has(packed.heads, position) {
                let by_key = &mut self.index.by_key;
                by_key.put(by_key.probe(block.key), id);
            } else if has(packed.shared, position) {
                self.index.add_shared(&self.runs, id);
            }
        }
        Ok(slot_id(number, 0))
    }
}
