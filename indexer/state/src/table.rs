//! The table of one publisher's cached blocks. It maps the engine's hash of a block to our key, and
//! counts the engine's copies of the block.
//!
//! Engines store and evict a prompt's blocks together, so the table keeps blocks in *runs* of up to
//! 63, each block behind its parent where possible. A block that cannot be found through its parent
//! is a *head* (module `index`).
//!
//! ```text
//!  index (only the live state)      list (in pages, which are      blocks (shared with snapshots,
//!                                   shared with snapshots)         16 bytes each)
//!  by_hash: every block ─┐
//!                        ├─▶ run ─▶ masks: live, members, … ─────▶ [hash|key] [hash|key] …
//!  by_key:  heads only ──┘
//! ```
//!
//! A removal clears bits and never splits a run. A run that is half empty is packed.
//!
//! Where a block lies depends on the table's past, and a restored table has another layout than
//! the one that was saved. So no delta may depend on the order of [`BlockTable::ids`].

mod index;
mod packed;
mod run;
mod run_list;
mod stretches;
#[cfg(test)]
mod tests;
mod uncertainty;

use std::collections::BTreeSet;

use proto_model::{BlockKey, Medium};

pub(crate) use self::index::TableIndex;
pub(crate) use self::packed::{BlocksWithCopyCount, PackedRun};
pub(crate) use self::run::Block;
use self::run::{BlockRunWithMasks, has, positions, set};
pub(crate) use self::run_list::SlotId;
use self::run_list::{RunList, RunNumber, SHORT_STRETCH, position_of, run_of, slot_id};
pub(crate) use self::stretches::{PREFETCHED_BLOCKS, Stretch};
pub use self::uncertainty::UncertaintyFlags;

/// Most copies of one block on one medium in one group that are counted.
pub(crate) const COPIES_MAX: u16 = 2047;

/// Most prefix-complete groups of one publisher. Each has a *column* for its copies.
pub(crate) const GROUPS_MAX: usize = 8;

#[derive(Debug, Clone, Default)]
pub(crate) struct BlockTable {
    runs: RunList,
    /// Empty between [`Self::take_index`] and [`Self::put_index`]. The table can then be read, but
    /// neither searched nor changed.
    index: TableIndex,
    /// Triples of block, medium and column other than the first that have copies.
    counts_in_other_columns: usize,
    members: [u64; Medium::ALL.len()],
    copies: [u64; Medium::ALL.len()],
}

impl BlockTable {
    pub(crate) fn take_index(&mut self) -> TableIndex {
        std::mem::take(&mut self.index)
    }

    /// Takes the index back, or builds it if there is none.
    pub(crate) fn put_index(&mut self, index: Option<TableIndex>) {
        self.index = index.unwrap_or_else(|| TableIndex::of(&self.runs));
    }

    /// Sizes the index of hashes for blocks that are about to be inserted, with a fifth to spare.
    ///
    /// A full cache keeps its size, so an index that fits exactly would stay at its highest fill.
    /// The search for each new hash would then read five buckets instead of one or two.
    pub(crate) fn reserve(&mut self, blocks: usize) {
        self.index.reserve_hashes(&self.runs, blocks + blocks / 5);
    }

    /// Sizes the index of keys for blocks that are about to be inserted without their parents.
    pub(crate) fn reserve_heads(&mut self, blocks: usize) {
        self.index.reserve_heads(&self.runs, blocks);
    }

    pub(crate) fn len(&self) -> usize {
        self.runs.blocks
    }

    /// What the limit on blocks bounds: a block counts once more for each further group.
    pub(crate) fn weight(&self) -> usize {
        self.len() + self.counts_in_other_columns
    }

    /// Keys that are members on `medium`.
    pub(crate) fn members(&self, medium: Medium) -> u64 {
        self.members[medium as usize]
    }

    pub(crate) fn has_members(&self) -> bool {
        self.members.iter().any(|count| *count > 0)
    }

    pub(crate) fn has_copies_on(&self, medium: Medium) -> bool {
        self.copies[medium as usize] > 0
    }

    /// Whether any copy lies elsewhere than on `medium`.
    pub(crate) fn has_copies_off(&self, medium: Medium) -> bool {
        Medium::ALL
            .iter()
            .any(|other| *other != medium && self.has_copies_on(*other))
    }

    /// Without the index. Linear in the number of runs.
    pub(crate) fn bytes(&self) -> usize {
        self.runs.bytes()
    }

    #[inline]
    pub(crate) fn find(&self, hash: u64) -> Option<SlotId> {
        self.index.by_hash.find(hash, |id| self.hash(id) == hash)
    }

    /// The block, if it has a copy on the medium.
    #[inline]
    pub(crate) fn find_on(&self, hash: u64, medium: Medium) -> Option<SlotId> {
        self.find(hash).filter(|id| self.has_copy(*id, medium))
    }

    #[inline]
    pub(crate) fn has_copy(&self, id: SlotId, medium: Medium) -> bool {
        has(
            self.runs[run_of(id)].with_copies_on(medium),
            position_of(id),
        )
    }

    #[inline]
    pub(crate) fn hash(&self, id: SlotId) -> u64 {
        self.runs.block(id).hash
    }

    #[inline]
    pub(crate) fn key(&self, id: SlotId) -> u64 {
        self.runs.block(id).key
    }

    /// The index of the key space that the block was stored in.
    #[inline]
    pub(crate) fn space(&self, id: SlotId) -> u16 {
        self.runs[run_of(id)].space
    }

    /// The indexes of the key spaces that have blocks, with repetitions.
    pub(crate) fn spaces(&self) -> impl Iterator<Item = u16> {
        let in_use = self.runs.iter().filter(|(_, run)| run.live != 0);
        in_use.map(|(_, run)| run.space)
    }

    /// `new_indexes` has the new index of each key space at its old one.
    pub(crate) fn renumber_spaces(&mut self, new_indexes: &[u16]) {
        self.runs.renumber_spaces(new_indexes);
    }

    /// Every block, run by run.
    pub(crate) fn ids(&self) -> impl Iterator<Item = SlotId> + '_ {
        self.runs.ids(|run| run.live)
    }

    /// The keys that are members on `medium`, each once. Most keys follow their parent's.
    pub(crate) fn member_keys(&self, medium: Medium) -> Vec<BlockKey> {
        let mut keys = Vec::with_capacity(self.members(medium) as usize);
        let mut shared_keys = BTreeSet::new();

        for (_, run) in self.runs.iter() {
            for position in positions(run.media[medium as usize].members) {
                let key = run.block(position).key;
                if !has(run.shared, position) || shared_keys.insert(key) {
                    keys.push(BlockKey(key));
                }
            }
        }
        keys
    }

    /// Adds a block that is not in the table. It must be given a copy next, or be released.
    ///
    /// `parent` is the block from whose key this key was chained. It may be left out only if no
    /// block with the same key can have been inserted with its parent: the module `index` says why.
    #[inline]
    pub(crate) fn insert(&mut self, block: Block, parent: Option<SlotId>, space: u16) -> SlotId {
        let is_shared = self.index.is_shared(block.key) || self.share_with_twin(block.key, parent);

        self.index.reserve_hashes(&self.runs, 1);
        let number = self.runs.run_for(parent, space, 1);
        let run = &mut self.runs[number];
        let id = slot_id(number, run.end());
        run.append(&[block], 0);
        self.runs.blocks += 1;

        let by_hash = &mut self.index.by_hash;
        by_hash.put(by_hash.probe(block.hash), id);
        if is_shared {
            self.make_shared(id);
        } else {
            self.link_or_make_head(id, parent);
        }
        id
    }

    /// Removes the block if no copy is left, and returns whether it did. No other block moves.
    #[inline]
    pub(crate) fn release(&mut self, id: SlotId) -> bool {
        let number = run_of(id);
        let position = position_of(id);
        let run = &self.runs[number];
        if !has(run.live & !run.with_copies(), position) {
            return false;
        }

        let block = run.block(position);
        self.index.by_hash.remove(block.hash, id);
        if has(run.shared, position) {
            self.index.remove_shared(block.key);
        }

        self.vacate(number, 1 << position);
        self.free_if_empty(number);
        true
    }

    /// [`Self::release`], and then closes the holes that releases have left. Other blocks may move.
    #[inline]
    pub(crate) fn release_and_tidy(&mut self, id: SlotId) {
        if self.release(id) && self.runs[run_of(id)].live != 0 {
            self.tidy_run(run_of(id));
        }
    }

    /// Removes every block without a copy. Other blocks may move.
    pub(crate) fn release_all(&mut self) {
        let unused: Vec<SlotId> = self.runs.ids(|run| run.live & !run.with_copies()).collect();
        for id in &unused {
            self.release(*id);
        }

        for ids in unused.chunk_by(|one, next| run_of(*one) == run_of(*next)) {
            let number = run_of(ids[0]);
            if self.runs[number].live != 0 {
                self.tidy_run(number);
            }
        }
    }

    /// A table with the copies on `medium` in the first `columns` columns, and without members.
    pub(crate) fn with_copies_on(&self, medium: Medium, columns: usize) -> Self {
        let mut table = Self::default();
        let mut previous = None;

        for id in self.ids() {
            let predecessor = previous.take();
            if (0..columns).all(|column| self.copies(id, column, medium) == 0) {
                continue;
            }

            let is_linked = has(self.runs[run_of(id)].linked(), position_of(id));
            let parent = if is_linked { predecessor } else { None };
            let new_id = table.insert(self.runs.block(id), parent, self.space(id));
            for column in 0..columns {
                table.set_copies(new_id, column, medium, self.copies(id, column, medium));
            }
            table.set_uncertainty(new_id, medium, self.uncertainty(id, medium));
            previous = Some(new_id);
        }
        table
    }

    #[inline]
    pub(crate) fn copies(&self, id: SlotId, column: usize, medium: Medium) -> u16 {
        self.runs[run_of(id)].copies(position_of(id), column, medium)
    }

    /// Counts one more copy; false if the count is at its maximum.
    #[inline]
    pub(crate) fn add_copy(&mut self, id: SlotId, column: usize, medium: Medium) -> bool {
        let held = self.copies(id, column, medium);
        if held < COPIES_MAX {
            self.set_copies(id, column, medium, held + 1);
        }
        held < COPIES_MAX
    }

    #[inline]
    pub(crate) fn set_copies(&mut self, id: SlotId, column: usize, medium: Medium, count: u16) {
        let held = self.copies(id, column, medium);
        self.runs[run_of(id)].set_copies(position_of(id), column, medium, count);

        let total = &mut self.copies[medium as usize];
        *total = *total - u64::from(held) + u64::from(count);

        if column > 0 && held == 0 && count > 0 {
            self.counts_in_other_columns += 1;
        } else if column > 0 && held > 0 && count == 0 {
            self.counts_in_other_columns -= 1;
        }
    }

    /// Makes the block a member on `medium`, or not. True if that changed whether the *key* is one.
    #[inline]
    pub(crate) fn set_member(&mut self, id: SlotId, medium: Medium, is_member: bool) -> bool {
        let run = &mut self.runs[run_of(id)];
        let position = position_of(id);
        let members = &mut run.media[medium as usize].members;
        if has(*members, position) == is_member {
            return false;
        }
        set(members, position, is_member);

        if has(run.shared, position) {
            let key = run.block(position).key;
            if !self.index.count_shared_member(key, medium, is_member) {
                return false;
            }
        }

        if is_member {
            self.members[medium as usize] += 1;
        } else {
            self.members[medium as usize] -= 1;
        }
        true
    }

    /// The linked block behind `parent`, if it has this key.
    #[inline]
    fn linked_child(&self, parent: Option<SlotId>, key: u64) -> Option<SlotId> {
        let child = parent? + 1;
        let is_linked = has(self.runs[run_of(child)].linked(), position_of(child));
        (is_linked && self.key(child) == key).then_some(child)
    }

    /// The block that has this key alone.
    #[inline]
    fn find_unshared(&self, key: u64, parent: Option<SlotId>) -> Option<SlotId> {
        self.linked_child(parent, key)
            .or_else(|| self.index.find_head(&self.runs, key))
    }

    /// If a block has had this key alone, makes the key shared and returns true.
    #[inline]
    fn share_with_twin(&mut self, key: u64, parent: Option<SlotId>) -> bool {
        let twin = self.find_unshared(key, parent);
        if let Some(twin) = twin {
            self.make_shared(twin);
        }
        twin.is_some()
    }

    #[cold]
    fn make_shared(&mut self, id: SlotId) {
        let run = &mut self.runs[run_of(id)];
        let position = position_of(id);
        if has(run.heads, position) {
            self.index.by_key.remove(run.block(position).key, id);
        }
        set(&mut run.heads, position, false);
        set(&mut run.shared, position, true);
        let has_linked_child = has(run.linked(), position + 1);

        self.index.add_shared(&self.runs, id);

        // The child's twin may come as the child of another block with this key.
        if has_linked_child {
            self.make_head(id + 1);
        }
    }

    /// A new block is linked as it is, if it lies right behind a parent with a key of its own.
    #[inline]
    fn link_or_make_head(&mut self, id: SlotId, parent: Option<SlotId>) {
        let is_linked = parent.is_some_and(|parent| {
            parent + 1 == id && !has(self.runs[run_of(parent)].shared, position_of(parent))
        });
        if !is_linked {
            self.make_head(id);
        }
    }

    #[inline]
    fn make_head(&mut self, id: SlotId) {
        self.index.reserve_heads(&self.runs, 1);
        set(&mut self.runs[run_of(id)].heads, position_of(id), true);

        let probe = self.index.by_key.probe(self.key(id));
        self.index.by_key.put(probe, id);
    }

    /// Drops blocks without copies from a run. Their hashes have left the index already.
    #[inline]
    fn vacate(&mut self, number: RunNumber, blocks: u64) {
        let run = &mut self.runs[number];
        let heads = positions(run.heads & blocks);
        for position in heads.clone().skip(1) {
            self.index.by_key.prefetch(run.block(position).key);
        }
        for position in heads {
            let key = run.block(position).key;
            self.index.by_key.remove(key, slot_id(number, position));
        }

        run.live &= !blocks;
        run.heads &= !blocks;
        run.shared &= !blocks;

        let orphans = run.linked() & blocks << 1;
        for position in positions(orphans) {
            self.make_head(slot_id(number, position));
        }
        self.runs.blocks -= blocks.count_ones() as usize;
    }

    #[inline]
    fn free_if_empty(&mut self, number: RunNumber) {
        if self.runs[number].live == 0 {
            self.runs.free(number);
        }
    }

    /// After removals: frees the run, moves its last few blocks to a mixed run, or packs it.
    #[inline]
    fn tidy_run(&mut self, number: RunNumber) {
        let run = &self.runs[number];
        let space = run.space;
        let length = run.len();

        if length == 0 {
            self.runs.free(number);
        } else if length < SHORT_STRETCH
            && self.runs.has_too_many_runs()
            && !self.runs.is_open_mixed_run(number)
        {
            let mixed = self.runs.mixed_run(space, length);
            let old = self.runs.free(number);
            self.move_blocks(&old, number, mixed);
        } else if run.is_half_empty() {
            let old = std::mem::take(&mut self.runs[number]);
            self.runs[number].space = space;
            self.move_blocks(&old, number, number);
        }
    }

    /// Appends the blocks of `old`, which was run `from`, to run `to`. Linked blocks stay behind
    /// their parents.
    fn move_blocks(&mut self, old: &BlockRunWithMasks, from: RunNumber, to: RunNumber) {
        let start = self.runs[to].end();
        self.runs[to].append_run(old);

        let moves = (start..)
            .zip(positions(old.live))
            .filter(|(position, old_position)| from != to || position != old_position);
        for (_, old_position) in moves.clone() {
            let block = old.block(old_position);
            self.index.by_hash.prefetch(block.hash);
            if has(old.heads, old_position) {
                self.index.by_key.prefetch(block.key);
            }
        }

        for (position, old_position) in moves {
            let block = old.block(old_position);
            let old_id = slot_id(from, old_position);
            let new_id = slot_id(to, position);
            self.index.by_hash.relocate(block.hash, old_id, new_id);
            if has(old.heads, old_position) {
                self.index.by_key.relocate(block.key, old_id, new_id);
            }
        }
    }
}
