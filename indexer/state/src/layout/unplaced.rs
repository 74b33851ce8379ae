//! Holds a hybrid model's small or partial blocks while their position in a prompt is unknown. Once
//! placed, they are indexed as *inner markers*: entries for a position inside a whole block.
//!
//! vLLM never announces the parent of most tails, and a model without full attention does not say which
//! blocks of a range it has kept. The state asks scorers for the keys of such blocks. Nothing was missed,
//! so these copies do not count as parked, and their questions begin no revalidation.
//!
//! A copy has its marker's hash. If it has a local hash, it `needs` the marker of its parent.
//! Otherwise it needs the marker that its question is about.

use proto_model::{
    AT_BLOCK_END, BlockKey, ContentChainHasher, EngineHash, LocalHash, Medium, StoredBlock, Trust,
    marker_hash,
};

use crate::changes::ChangeApplier;
use crate::parked::ParkedBlockCopy;
use crate::stored::BlockDestination;

/// The most unplaced copies of one publisher. One more drops the oldest.
const UNPLACED_MAX: usize = 1 << 14;

const GPU: Medium = Medium::Gpu;

impl ChangeApplier<'_, '_> {
    /// Keeps a block whose parent has no key. It needs no question if the parent waits for an answer.
    pub(super) fn await_parent(
        &mut self,
        block: StoredBlock,
        parent: Option<EngineHash>,
        target: BlockDestination,
    ) {
        let state = &self.state;
        let is_waiting = |marker: &EngineHash| {
            state.unplaced.space_of(*marker, target.group, GPU) == Some(target.space)
                || state
                    .parked
                    .oldest_copy(*marker, target.group, GPU)
                    .is_some()
        };
        let waiting = parent
            .map(|parent| marker_hash(target.group, parent))
            .filter(is_waiting);

        match waiting {
            Some(marker) => self.keep_unplaced(block.hash, marker, Some(block.local), target),
            None => self.await_answer(&[block.hash], 1, target),
        }
    }

    /// Keeps blocks that lie within `span` blocks, and asks where.
    pub(super) fn await_answer(
        &mut self,
        blocks: &[EngineHash],
        span: u32,
        target: BlockDestination,
    ) {
        let Some(last) = blocks.last() else {
            return;
        };

        for block in blocks {
            self.keep_unplaced(*block, marker_hash(target.group, *last), None, target);
        }
        self.ask_for_position(*last, span, target);
    }

    fn keep_unplaced(
        &mut self,
        block: EngineHash,
        needs: EngineHash,
        local: Option<LocalHash>,
        target: BlockDestination,
    ) {
        let share = self.context.limits.parked / self.context.publishers;
        let oldest = self.state.unplaced.iter().next().copied();
        if let Some(oldest) = oldest
            && self.state.unplaced.len() >= share.min(UNPLACED_MAX)
        {
            self.give_up_unplaced(oldest.needs);
        }

        self.state.unplaced.push(ParkedBlockCopy {
            hash: marker_hash(target.group, block),
            needs,
            local,
            space: target.space,
            medium: GPU,
            group: target.group,
        });
    }

    /// Drops the copies that wait for a marker, for lack of room.
    pub(crate) fn give_up_unplaced(&mut self, marker: EngineHash) {
        self.state.trust = self.state.trust.min(Trust::Partial);
        for (id, copy) in self.state.unplaced.needing(marker) {
            self.state.unplaced.remove(id);
            self.state.unplaced.drop_below(copy.hash, GPU);
        }
        self.end_position_question(marker);
    }

    /// Removes one unplaced copy; false if there is none.
    pub(super) fn take_unplaced(&mut self, marker: EngineHash, group: u16) -> bool {
        let oldest = self.state.unplaced.oldest_copy(marker, group, GPU);
        let Some(copy) = oldest.and_then(|id| self.state.unplaced.remove(id)) else {
            return false;
        };

        self.end_position_question(copy.needs);
        true
    }

    /// Gives a group's unplaced copies of a block the key that an answer has for it.
    pub(crate) fn place_answered(
        &mut self,
        block: EngineHash,
        key: BlockKey,
        target: BlockDestination,
    ) {
        let marker = marker_hash(target.group, block);
        while self.state.unplaced.space_of(marker, target.group, GPU) == Some(target.space) {
            self.take_unplaced(marker, target.group);
            self.add_answered(block, key, target);
        }

        // A window may have moved past the block meanwhile.
        if key != AT_BLOCK_END {
            self.place_children(marker, key, target);
        }
    }

    /// Adds a copy of a block from an answer in an inner space.
    pub(crate) fn add_answered(
        &mut self,
        block: EngineHash,
        key: BlockKey,
        target: BlockDestination,
    ) {
        let marker = marker_hash(target.group, block);
        if key != AT_BLOCK_END {
            return self.place(marker, key, target);
        }

        if let Some(space) = self.state.space_of_group(target.group) {
            self.add_marker(block, BlockDestination { space, ..target });
            self.place_below(marker, block);
        }
    }

    /// Adds a copy of an inner marker, and then the copies that wait for it.
    pub(super) fn place(&mut self, marker: EngineHash, key: BlockKey, target: BlockDestination) {
        self.add_inner_marker(marker, key, target);
        self.place_children(marker, key, target);
    }

    fn place_children(&mut self, marker: EngineHash, key: BlockKey, target: BlockDestination) {
        if !self.state.unplaced.is_needed(marker) {
            return;
        }

        let scope = self.space_at(target).scope;
        let from_event = BlockDestination::of_marker(target.space, target.group);
        let mut placed = vec![(marker, key)];
        while let Some((marker, key)) = placed.pop() {
            for (id, copy) in self.state.unplaced.needing(marker) {
                let Some(local) = copy.local.filter(|_| copy.space == target.space) else {
                    continue;
                };
                let own_key = scope.key(ContentChainHasher::after(scope.chain(key)).push(local));

                self.state.unplaced.remove(id);
                self.add_inner_marker(copy.hash, own_key, from_event);
                self.end_position_question(marker);
                placed.push((copy.hash, own_key));
            }
        }
    }

    /// Places the copies that wait for the marker of one of the index's blocks.
    pub(crate) fn place_below(&mut self, marker: EngineHash, block: EngineHash) {
        for (id, copy) in self.state.unplaced.needing(marker) {
            let target = BlockDestination::of_marker(copy.space, copy.group);
            if let Some(local) = copy.local
                && let Some(mut chain) = self.inner_chain_after(Some(block), target)
                && self.state.unplaced.remove(id).is_some()
            {
                let key = self.space_at(target).scope.key(chain.push(local));
                self.place(copy.hash, key, target);
            }
        }
    }
}
