//! Opens and closes learning questions. A question asks scorers for the ancestors of a block that
//! an event has named as its parent, because their own events may have been missed.
//!
//! The newest block that was stored right below a parent is the question's *proof block*. An engine
//! evicts a chain from its end, so it holds the ancestors as long as it holds the proof block. A
//! question ends with the proof block's eviction, whether or not the state had room for that block.

use std::collections::VecDeque;

use proto_model::{
    BlockKey, CacheLayout, Delta, EngineHash, GroupBlocksStored, GroupNeeds, Medium, Profile,
    Publisher, Question, StoredBlock, Trust, marker_hash,
};

use crate::changes::ChangeApplier;
use crate::learning_state::{OpenQuestion, QuestionKind};
use crate::parked::ParkedBlockCopies;
use crate::publisher::{BorrowedIndexFields, PublisherState};
use crate::stored::BlockDestination;

impl ChangeApplier<'_, '_> {
    /// Asks about the parent of a store, unless its ancestors are known.
    #[inline]
    pub(crate) fn check_parent(
        &mut self,
        parent: Option<EngineHash>,
        blocks: &[StoredBlock],
        target: BlockDestination,
    ) {
        // A single block may be a tail, for which an engine must not lose the trust `exact`.
        if blocks.len() > 1 || self.state.trust < Trust::Exact {
            self.note_block_size(target);
        }

        if self.proves_ancestors(target)
            && let Some(proof_block) = blocks.first().map(|block| block.hash)
            && let Some(parent) = parent
            && self.needs_question(parent, target.group)
        {
            let markers_since = self.state.learning.questions.marker_evictions;
            self.ask(parent, proof_block, target.space, Some(markers_since));
        }

        if self.state.trust < Trust::Exact
            && self.proves_ancestors(target)
            && let Some(last) = blocks.last()
        {
            self.state.learning.questions.forget_hits_at(last.hash);
        }
    }

    /// Asks about the parent of a block if that parent has just been dropped from the parked copies.
    pub(crate) fn check_dropped_parent(
        &mut self,
        parent: EngineHash,
        proof_block: EngineHash,
        target: BlockDestination,
    ) {
        if self.proves_ancestors(target)
            && !self.is_known(parent, target.group)
            && self
                .state
                .learning
                .questions
                .proof_block_of(parent)
                .is_none()
        {
            self.ask(parent, proof_block, target.space, None);
        }
    }

    /// [`Self::check_parent`] for a model without full attention. Its requests continue below blocks that
    /// were never announced, so an unknown parent is a reason to ask only during a revalidation.
    pub(crate) fn check_window(
        &mut self,
        store: &GroupBlocksStored,
        target: BlockDestination,
        layout: &CacheLayout,
    ) {
        let known = self.space_at(target);
        let scope = known.scope;

        // The groups of one block size share their questions.
        let mut groups = layout.known_groups();
        let first = groups.find(|group| group.block_size == known.space.block_size);
        if self.state.trust == Trust::Exact
            || first.is_none_or(|first| first.number != target.group)
        {
            return;
        }

        if let Some(parent) = store.parent
            && let Some(proof_block) = store.blocks.first()
            && self.is_unchecked(
                scope.inner_name(parent),
                marker_hash(target.group, parent),
                target.group,
            )
        {
            let markers_since = self.state.learning.questions.marker_evictions;
            let proof_block = marker_hash(target.group, proof_block.hash);
            self.ask(
                scope.inner_name(parent),
                proof_block,
                target.space,
                Some(markers_since),
            );
        }
        if let Some(last) = store.blocks.last() {
            self.state
                .learning
                .questions
                .forget_hits_at(scope.inner_name(last.hash));
        }
    }

    /// Asks for the keys of so many blocks up to an unplaced one.
    pub(crate) fn ask_for_position(
        &mut self,
        block: EngineHash,
        blocks: u32,
        target: BlockDestination,
    ) {
        let open = OpenQuestion {
            parent: self.space_at(target).scope.inner_name(block),
            key: None,
            space: target.space,
            number: 0,
            markers_since: None,
            is_branch: false,
            subject: QuestionKind::Position,
            blocks,
        };
        self.open_question(position_proof_block(marker_hash(target.group, block)), open);
    }

    /// Asks for the inner markers of the hit that an answered question was about.
    pub(super) fn ask_for_inner_markers(
        &mut self,
        answered: &OpenQuestion,
        target: BlockDestination,
    ) {
        let known = self.space_at(target);
        let open = OpenQuestion {
            parent: known.scope.inner_name(answered.parent),
            key: None,
            space: target.space,
            subject: QuestionKind::Hit,
            blocks: blocks_for_hit(&self.state.layout(), known.space.block_size),
            ..*answered
        };
        self.open_question(marker_hash(target.group, answered.parent), open);
    }

    /// Ends the question for a marker's position, unless a copy still waits for it.
    pub(crate) fn end_position_question(&mut self, marker: EngineHash) {
        if !self.state.unplaced.is_needed(marker) {
            self.state
                .close_question(position_proof_block(marker), self.context);
        }
    }

    /// The size of a store's blocks, if it is one that may open a question.
    #[inline]
    fn gpu_block_size(&self, target: BlockDestination) -> Option<u32> {
        let known = &self.state.spaces[usize::from(target.space)];
        let may_ask = target.medium == Medium::Gpu
            && !known.is_group
            && self.context.limits.supports_learning();
        may_ask.then_some(known.space.block_size)
    }

    #[inline]
    fn proves_ancestors(&self, target: BlockDestination) -> bool {
        self.gpu_block_size(target) == Some(self.state.learning.block_size)
    }

    /// A larger block shows that the earlier ones were tails, whose ancestors the engine does not list.
    #[inline]
    fn note_block_size(&mut self, target: BlockDestination) {
        if let Some(size) = self.gpu_block_size(target)
            && size > self.state.learning.block_size
        {
            let before = std::mem::replace(&mut self.state.learning.block_size, size);
            if before > 0 {
                self.state.close_all_questions(self.context);
                self.state.drop_uncounted_blocks(self.context);
            }
        }
    }

    #[inline]
    fn needs_question(&self, parent: EngineHash, group: u16) -> bool {
        if !self.is_known(parent, group) {
            // A full state could not add what an answer names.
            return !self.is_full();
        }

        self.is_unchecked(parent, parent, group)
    }

    /// Whether a hit at a parent, which the table lists under `entry`, has yet to be checked.
    #[inline]
    fn is_unchecked(&self, parent: EngineHash, entry: EngineHash, group: u16) -> bool {
        let learning = &self.state.learning;
        learning.questions.lone_proof_blocks.contains_key(&parent)
            || learning
                .revalidation(Medium::Gpu)
                .is_some_and(|revalidation| {
                    !self.state.is_stored_in(revalidation, entry, group)
                        && !revalidation.answered.contains(&parent)
                })
    }

    /// An engine of which nothing was missed may load a parent from another tier without an event.
    #[inline]
    fn is_known(&self, parent: EngineHash, group: u16) -> bool {
        let state = &self.state;
        let held = match state.trust {
            Trust::Exact => state.table.find(parent.0),
            _ => state.table.find_on(parent.0, Medium::Gpu),
        };
        held.is_some()
            || state
                .parked
                .oldest_copy(parent, group, Medium::Gpu)
                .is_some()
    }

    #[inline(never)]
    fn ask(
        &mut self,
        parent: EngineHash,
        proof_block: EngineHash,
        space: u16,
        markers_since: Option<u64>,
    ) {
        // A question that is only about markers needs no revalidation.
        let lone_proof_block = self
            .state
            .learning
            .questions
            .lone_proof_blocks
            .remove(&parent);
        if lone_proof_block.is_none() {
            self.state.ensure_revalidation(self.context);
        }

        let questions = &self.state.learning.questions;
        let earlier = questions.iter().find(|(_, open)| open.parent == parent);
        let earlier_hit =
            earlier.and_then(|(proof_block, open)| open.markers_since.and(Some(proof_block)));
        let sibling = lone_proof_block.unwrap_or(earlier_hit);
        let was_branch = earlier.is_some_and(|(_, open)| open.is_branch);

        let mut open = OpenQuestion {
            parent,
            key: self.known_key(parent, space),
            space,
            number: 0,
            markers_since,
            is_branch: was_branch || sibling.is_some_and(|sibling| sibling != proof_block),
            subject: QuestionKind::Ancestors,
            blocks: 0,
        };
        let known = &self.state.spaces[usize::from(space)];
        if known.is_group {
            open.subject = QuestionKind::Hit;
            open.blocks = blocks_for_hit(&self.state.layout(), known.space.block_size);
        }
        self.open_question(proof_block, open);
    }

    /// Numbers the question. It replaces an earlier one about the same parent.
    fn open_question(&mut self, proof_block: EngineHash, mut open: OpenQuestion) {
        let questions = &mut self.state.learning.questions;
        questions.proof_block_count += 1;
        open.number = questions.proof_block_count;

        let earlier_proof_block = questions.proof_block_of(open.parent);
        let mut is_new = true;
        if let Some(earlier) = earlier_proof_block
            .and_then(|proof_block| questions.by_proof_block.remove(&proof_block))
        {
            open.key = earlier.key;
            open.space = earlier.space;
            is_new = earlier.blocks != 0 && (open.blocks == 0 || open.blocks > earlier.blocks);
            if is_new {
                self.context
                    .deltas
                    .push(question_closed(&earlier, self.context.publisher));
            } else {
                open.blocks = earlier.blocks;
            }
        }

        self.make_room_for(proof_block);
        self.state
            .learning
            .questions
            .by_proof_block
            .insert(proof_block, open);
        if is_new {
            let asked = self.state.question_asked(&open, self.context.publisher);
            self.context.deltas.push(asked);
        }
    }

    fn make_room_for(&mut self, proof_block: EngineHash) {
        // A block has one parent, so only a broken engine makes it the proof block of two.
        self.end_question(proof_block);

        let questions = &self.state.learning.questions;
        if questions.by_proof_block.len() < Question::PER_PUBLISHER_MAX {
            return;
        }

        // Every request may ask for a position, so those questions have a share of one half.
        let is_position = |open: &OpenQuestion| open.subject == QuestionKind::Position;
        let positions = questions
            .iter()
            .filter(|(_, open)| is_position(open))
            .count();
        let drops_position = positions >= Question::PER_PUBLISHER_MAX / 2;
        let droppable = questions
            .iter()
            .filter(|(_, open)| is_position(open) == drops_position);

        if let Some((oldest, _)) = droppable.min_by_key(|(_, open)| open.number) {
            self.end_question(oldest);
            if drops_position {
                self.give_up_unplaced(position_proof_block(oldest));
            }
        }
    }

    fn known_key(&self, hash: EngineHash, space: u16) -> Option<BlockKey> {
        let known = &self.state.spaces[usize::from(space)];
        if known.space.profile == Profile::Engine {
            return Some(known.scope.engine_key(hash));
        }

        let id = self.state.table.find(hash.0)?;
        Some(BlockKey(self.state.table.key(id)))
    }

    /// Ends the questions whose proof blocks the GPU evicts, and remembers the markers that it
    /// evicts.
    pub(crate) fn follow_proof_blocks(
        &mut self,
        evicted: &[EngineHash],
        medium: Medium,
        group: u16,
    ) {
        if medium != Medium::Gpu || self.state.learning.questions.is_empty() {
            return;
        }
        if self.state.groups.index(group).is_none() {
            self.state.learning.questions.note_evicted_markers(evicted);
        }

        for hash in evicted {
            self.end_question(*hash);
        }
    }

    /// Closes a question, and drops the chains that still wait for its parent. The next store below
    /// one of their blocks then has an unknown parent, and opens a question of its own.
    pub(super) fn end_question(&mut self, proof_block: EngineHash) {
        let Some(open) = self.state.close_question(proof_block, self.context) else {
            return;
        };

        // An engine of which nothing was missed may yet announce the parent.
        if self.state.trust < Trust::Exact {
            *self.context.parked_total -= self.state.parked.drop_below(open.parent, Medium::Gpu);
        }
    }
}

impl PublisherState {
    /// The open questions, as readers get them.
    pub(crate) fn open_questions(&self, publisher: &Publisher) -> impl Iterator<Item = Delta> {
        let questions = self.learning.questions.by_proof_block.values();
        questions.map(|open| self.question_asked(open, publisher))
    }

    fn question_asked(&self, open: &OpenQuestion, publisher: &Publisher) -> Delta {
        Delta::QuestionAsked(Box::new(Question {
            publisher: publisher.clone(),
            parent: open.parent,
            space: self.spaces[usize::from(open.space)].space.clone(),
            key: open.key,
            blocks: open.blocks,
        }))
    }

    /// Tells readers the questions again, after their key spaces have changed.
    pub(crate) fn repeat_questions(&self, context: &mut BorrowedIndexFields<'_>) {
        for open in self.learning.questions.by_proof_block.values() {
            context
                .deltas
                .push(question_closed(open, context.publisher));
            context
                .deltas
                .push(self.question_asked(open, context.publisher));
        }
    }

    /// The unplaced copies go with their questions.
    pub(crate) fn close_all_questions(&mut self, context: &mut BorrowedIndexFields<'_>) {
        while let Some((proof_block, _)) = self.learning.questions.by_proof_block.first_key_value()
        {
            self.close_question(*proof_block, context);
        }
        self.learning.questions.lone_proof_blocks.clear();
        self.unplaced = ParkedBlockCopies::default();
    }

    fn close_question(
        &mut self,
        proof_block: EngineHash,
        context: &mut BorrowedIndexFields<'_>,
    ) -> Option<OpenQuestion> {
        let questions = &mut self.learning.questions;
        let open = questions.by_proof_block.remove(&proof_block)?;
        if questions.is_empty() {
            questions.evicted_markers = VecDeque::new();
        }

        context
            .deltas
            .push(question_closed(&open, context.publisher));
        Some(open)
    }
}

/// What the question for a marker's position is filed under, and the other way around. The marker
/// itself may be the proof block of a hit.
fn position_proof_block(marker: EngineHash) -> EngineHash {
    EngineHash(!marker.0)
}

fn question_closed(open: &OpenQuestion, publisher: &Publisher) -> Delta {
    Delta::QuestionClosed {
        publisher: publisher.clone(),
        parent: open.parent,
    }
}

/// How many blocks before a hit the groups of this block size need at most; 0 for all.
fn blocks_for_hit(layout: &CacheLayout, block_size: u32) -> u32 {
    let mut blocks = 1;
    for group in layout
        .known_groups()
        .filter(|group| group.block_size == block_size)
    {
        match group.needs {
            GroupNeeds::Window(tokens) => blocks = blocks.max(tokens.div_ceil(block_size)),
            GroupNeeds::Chunk(_) | GroupNeeds::Prefix => return 0,
            GroupNeeds::Unknown | GroupNeeds::State | GroupNeeds::Tail => {}
        }
    }
    blocks
}
