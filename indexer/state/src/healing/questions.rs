//! The parents whose ancestors the state asks for.
//!
//! The newest block that was stored right below a parent is the question's *witness*. An engine
//! evicts a chain from its end, so it holds the ancestors as long as it holds the witness. A question
//! ends with the witness's eviction, whether or not the state had room for that block.

use std::collections::VecDeque;

use proto_model::{
    BlockKey, CacheLayout, Delta, EngineHash, GroupNeeds, GroupStore, Medium, Profile, Publisher,
    Question, StoredBlock, Trust, marker_hash,
};

use crate::changes::Changes;
use crate::healing_state::{OpenQuestion, Subject};
use crate::parked::Parked;
use crate::publisher::{ApplyContext, PublisherState};
use crate::stored::CopyTarget;

impl Changes<'_, '_> {
    /// Asks about the parent of a store, unless its ancestors are known.
    #[inline]
    pub(crate) fn check_parent(
        &mut self,
        parent: Option<EngineHash>,
        blocks: &[StoredBlock],
        target: CopyTarget,
    ) {
        // A single block may be a tail, for which an engine must not lose the trust `exact`.
        if blocks.len() > 1 || self.state.trust < Trust::Exact {
            self.note_block_size(target);
        }

        if self.proves_ancestors(target)
            && let Some(witness) = blocks.first().map(|block| block.hash)
            && let Some(parent) = parent
            && self.needs_question(parent, target.group)
        {
            let markers_since = self.state.healing.questions.marker_evictions;
            self.ask(parent, witness, target.space, Some(markers_since));
        }

        if self.state.trust < Trust::Exact
            && self.proves_ancestors(target)
            && let Some(last) = blocks.last()
        {
            self.state.healing.questions.forget_hits_at(last.hash);
        }
    }

    /// Asks about the parent of a block if that parent has just been dropped from the parked copies.
    pub(crate) fn check_dropped_parent(
        &mut self,
        parent: EngineHash,
        witness: EngineHash,
        target: CopyTarget,
    ) {
        if self.proves_ancestors(target)
            && !self.is_known(parent, target.group)
            && self.state.healing.questions.witness_of(parent).is_none()
        {
            self.ask(parent, witness, target.space, None);
        }
    }

    /// [`Self::check_parent`] for a model without full attention. Its requests continue below blocks that
    /// were never announced, so an unknown parent is a reason to ask only during a round.
    pub(crate) fn check_window(
        &mut self,
        store: &GroupStore,
        target: CopyTarget,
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
            && let Some(witness) = store.blocks.first()
            && self.is_unchecked(
                scope.inner_name(parent),
                marker_hash(target.group, parent),
                target.group,
            )
        {
            let markers_since = self.state.healing.questions.marker_evictions;
            let witness = marker_hash(target.group, witness.hash);
            self.ask(
                scope.inner_name(parent),
                witness,
                target.space,
                Some(markers_since),
            );
        }
        if let Some(last) = store.blocks.last() {
            self.state
                .healing
                .questions
                .forget_hits_at(scope.inner_name(last.hash));
        }
    }

    /// Asks for the keys of so many blocks up to an unplaced one.
    pub(crate) fn ask_for_position(&mut self, block: EngineHash, blocks: u32, target: CopyTarget) {
        let open = OpenQuestion {
            parent: self.space_at(target).scope.inner_name(block),
            key: None,
            space: target.space,
            number: 0,
            markers_since: None,
            is_branch: false,
            subject: Subject::Position,
            blocks,
        };
        self.open_question(position_witness(marker_hash(target.group, block)), open);
    }

    /// Asks for the inner markers of the hit that an answered question was about.
    pub(super) fn ask_for_inner_markers(&mut self, answered: &OpenQuestion, target: CopyTarget) {
        let known = self.space_at(target);
        let open = OpenQuestion {
            parent: known.scope.inner_name(answered.parent),
            key: None,
            space: target.space,
            subject: Subject::Hit,
            blocks: blocks_for_hit(&self.state.layout(), known.space.block_size),
            ..*answered
        };
        self.open_question(marker_hash(target.group, answered.parent), open);
    }

    /// Ends the question for a marker's position, unless a copy still waits for it.
    pub(crate) fn end_position_question(&mut self, marker: EngineHash) {
        if !self.state.unplaced.is_needed(marker) {
            self.state
                .close_question(position_witness(marker), self.context);
        }
    }

    /// The size of a store's blocks, if it is one that may open a question.
    #[inline]
    fn gpu_block_size(&self, target: CopyTarget) -> Option<u32> {
        let known = &self.state.spaces[usize::from(target.space)];
        let may_ask =
            target.medium == Medium::Gpu && !known.is_group && self.context.limits.heals();
        may_ask.then_some(known.space.block_size)
    }

    #[inline]
    fn proves_ancestors(&self, target: CopyTarget) -> bool {
        self.gpu_block_size(target) == Some(self.state.healing.block_size)
    }

    /// A larger block shows that the earlier ones were tails, whose ancestors the engine does not list.
    #[inline]
    fn note_block_size(&mut self, target: CopyTarget) {
        if let Some(size) = self.gpu_block_size(target)
            && size > self.state.healing.block_size
        {
            let before = std::mem::replace(&mut self.state.healing.block_size, size);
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
        let healing = &self.state.healing;
        healing.questions.lone_witnesses.contains_key(&parent)
            || healing.round(Medium::Gpu).is_some_and(|round| {
                !self.state.is_stored_in(round, entry, group) && !round.answered.contains(&parent)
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
        witness: EngineHash,
        space: u16,
        markers_since: Option<u64>,
    ) {
        // A question that is only about markers needs no round.
        let lone_witness = self.state.healing.questions.lone_witnesses.remove(&parent);
        if lone_witness.is_none() {
            self.state.ensure_round(self.context);
        }

        let questions = &self.state.healing.questions;
        let earlier = questions.iter().find(|(_, open)| open.parent == parent);
        let earlier_hit = earlier.and_then(|(witness, open)| open.markers_since.and(Some(witness)));
        let sibling = lone_witness.unwrap_or(earlier_hit);
        let was_branch = earlier.is_some_and(|(_, open)| open.is_branch);

        let mut open = OpenQuestion {
            parent,
            key: self.known_key(parent, space),
            space,
            number: 0,
            markers_since,
            is_branch: was_branch || sibling.is_some_and(|sibling| sibling != witness),
            subject: Subject::Ancestors,
            blocks: 0,
        };
        let known = &self.state.spaces[usize::from(space)];
        if known.is_group {
            open.subject = Subject::Hit;
            open.blocks = blocks_for_hit(&self.state.layout(), known.space.block_size);
        }
        self.open_question(witness, open);
    }

    /// Numbers the question. It replaces an earlier one about the same parent.
    fn open_question(&mut self, witness: EngineHash, mut open: OpenQuestion) {
        let questions = &mut self.state.healing.questions;
        questions.witnesses += 1;
        open.number = questions.witnesses;

        let earlier_witness = questions.witness_of(open.parent);
        let mut is_new = true;
        if let Some(earlier) =
            earlier_witness.and_then(|witness| questions.by_witness.remove(&witness))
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

        self.make_room_for(witness);
        self.state
            .healing
            .questions
            .by_witness
            .insert(witness, open);
        if is_new {
            let asked = self.state.question_asked(&open, self.context.publisher);
            self.context.deltas.push(asked);
        }
    }

    fn make_room_for(&mut self, witness: EngineHash) {
        // A block has one parent, so only a broken engine makes it the witness of two.
        self.end_question(witness);

        let questions = &self.state.healing.questions;
        if questions.by_witness.len() < Question::PER_PUBLISHER_MAX {
            return;
        }

        // Every request may ask for a position, so those questions have a share of one half.
        let is_position = |open: &OpenQuestion| open.subject == Subject::Position;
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
                self.give_up_unplaced(position_witness(oldest));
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

    /// Ends the questions whose witnesses the GPU evicts, and remembers the markers that it evicts.
    pub(crate) fn follow_witnesses(&mut self, evicted: &[EngineHash], medium: Medium, group: u16) {
        if medium != Medium::Gpu || self.state.healing.questions.is_empty() {
            return;
        }
        if self.state.groups.index(group).is_none() {
            self.state.healing.questions.note_evicted_markers(evicted);
        }

        for hash in evicted {
            self.end_question(*hash);
        }
    }

    /// Closes a question, and drops the chains that still wait for its parent. The next store below
    /// one of their blocks then has an unknown parent, and opens a question of its own.
    pub(super) fn end_question(&mut self, witness: EngineHash) {
        let Some(open) = self.state.close_question(witness, self.context) else {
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
        let questions = self.healing.questions.by_witness.values();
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
    pub(crate) fn repeat_questions(&self, context: &mut ApplyContext<'_>) {
        for open in self.healing.questions.by_witness.values() {
            context
                .deltas
                .push(question_closed(open, context.publisher));
            context
                .deltas
                .push(self.question_asked(open, context.publisher));
        }
    }

    /// The unplaced copies go with their questions.
    pub(crate) fn close_all_questions(&mut self, context: &mut ApplyContext<'_>) {
        while let Some((witness, _)) = self.healing.questions.by_witness.first_key_value() {
            self.close_question(*witness, context);
        }
        self.healing.questions.lone_witnesses.clear();
        self.unplaced = Parked::default();
    }

    fn close_question(
        &mut self,
        witness: EngineHash,
        context: &mut ApplyContext<'_>,
    ) -> Option<OpenQuestion> {
        let questions = &mut self.healing.questions;
        let open = questions.by_witness.remove(&witness)?;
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
/// itself may be the witness of a hit.
fn position_witness(marker: EngineHash) -> EngineHash {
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
