//! Applies a scorer's answer to a learning question. The answer lists the ancestors of a cached
//! block. Those in the index are confirmed, and the missing ones are added.

use std::collections::BTreeMap;

use proto_model::{Ancestry, EngineHash, Medium, Profile, Trust, marker_hash};

use crate::changes::ChangeApplier;
use crate::learning_state::{BlockEvidence, OpenQuestion, QuestionKind, Revalidation};
use crate::stored::{BlockDestination, DerivedKey};
use crate::table::{SlotId, UncertaintyFlags};

const GPU: Medium = Medium::Gpu;

/// The most answered parents that a revalidation remembers. Beyond that, it asks about them again.
const ANSWERED_MAX: usize = 1024;

/// An open question whose parent an answer has.
#[derive(Clone, Copy)]
pub(super) struct AnsweredQuestion {
    pub(super) proof_block: EngineHash,
    pub(super) question: OpenQuestion,
    /// The number of blocks up to and including the parent.
    pub(super) depth: usize,
}

impl ChangeApplier<'_, '_> {
    pub(crate) fn answer(&mut self, ancestry: &Ancestry) {
        let answered = self.answered_by(ancestry);
        let Some(deepest) = answered.last() else {
            return;
        };

        if ancestry.hashes.is_empty() {
            self.confirm_by_keys(ancestry, &answered, deepest);
        } else if deepest.question.subject != QuestionKind::Ancestors {
            self.state.learning.has_proven_hashes = true;
            self.answer_in_inner_space(ancestry, &answered);
        } else if self.agrees_with(ancestry, deepest) {
            self.state.learning.has_proven_hashes = true;
            self.link(ancestry, &answered, deepest);
        } else {
            return;
        }

        self.context.counters.answers += 1;
        for AnsweredQuestion {
            proof_block,
            question,
            ..
        } in answered
        {
            self.end_question(proof_block);
            if question.subject != QuestionKind::Position
                && let Some(revalidation) = self.state.learning.revalidation_mut(GPU)
            {
                if revalidation.answered.len() >= ANSWERED_MAX {
                    revalidation.answered.clear();
                }
                revalidation.answered.insert(question.parent);
                revalidation.has_answers = true;
            }
        }
    }

    /// The questions about blocks of the answer, the deepest last.
    fn answered_by(&self, ancestry: &Ancestry) -> Vec<AnsweredQuestion> {
        let has_hashes = !ancestry.hashes.is_empty();
        if has_hashes && ancestry.hashes.len() != ancestry.keys.len() {
            return Vec::new();
        }

        // A block is named by its hash if the answer has hashes, and otherwise by its key.
        let mut open = BTreeMap::new();
        for (proof_block, question) in self.state.learning.questions.iter() {
            let known = &self.state.spaces[usize::from(question.space)];
            let name = if has_hashes {
                Some(question.parent.0)
            } else {
                question.key.map(|key| key.0)
            };
            if let Some(name) = name
                && known.scope == ancestry.scope
            {
                open.insert(name, (proof_block, question));
            }
        }

        let mut answered = Vec::new();
        for (index, key) in ancestry.keys.iter().enumerate() {
            let name = ancestry.hashes.get(index).map_or(key.0, |hash| hash.0);
            if let Some((proof_block, question)) = open.remove(&name) {
                let depth = index + 1;
                answered.push(AnsweredQuestion {
                    proof_block,
                    question,
                    depth,
                });
            }
        }
        answered
    }

    /// Whether the answer gives every hash the key that events have given it, or would give it.
    fn agrees_with(&self, ancestry: &Ancestry, deepest: &AnsweredQuestion) -> bool {
        let table = &self.state.table;
        let known = &self.state.spaces[usize::from(deepest.question.space)];

        let mut blocks = ancestry.hashes[..deepest.depth].iter().zip(&ancestry.keys);
        blocks.all(|(hash, key)| match known.space.profile {
            Profile::Engine => known.scope.engine_key(*hash) == *key,
            Profile::Content => table.find(hash.0).is_none_or(|id| table.key(id) == key.0),
        })
    }

    /// Counts stay as they are until the sweep, because a hole in this chain could not be repaired.
    fn confirm_by_keys(
        &mut self,
        ancestry: &Ancestry,
        answered: &[AnsweredQuestion],
        deepest: &AnsweredQuestion,
    ) {
        if !self.state.learning.sweeps(GPU) {
            return;
        }

        let layout = self.state.layout();
        let size = self.state.spaces[usize::from(deepest.question.space)]
            .space
            .block_size;
        let table = &mut self.state.table;

        for (index, id) in table.find_old_chain(&ancestry.keys[..deepest.depth]) {
            let next_parent = answered[answered.partition_point(|one| one.depth <= index)];
            let block = EngineHash(table.hash(id));

            let needed = layout
                .known_groups()
                .filter(|group| group.needs.blocks(next_parent.depth, size).contains(&index));
            let markers = needed.map(|group| marker_hash(group.number, block));
            for hash in markers.chain([block]) {
                if let Some(id) = table.find(hash.0) {
                    table.set_uncertainty(
                        id,
                        GPU,
                        table
                            .uncertainty(id, GPU)
                            .without(UncertaintyFlags::UNCONFIRMED),
                    );
                }
            }
        }
    }

    fn link(
        &mut self,
        ancestry: &Ancestry,
        answered: &[AnsweredQuestion],
        deepest: &AnsweredQuestion,
    ) {
        let linked_before = self.context.counters.blocks_linked;
        let blocks = self.link_blocks(ancestry, deepest);

        // Where events of a chain were missed, so may be those of second copies and of markers.
        let was_missing = self.context.counters.blocks_linked > linked_before;
        let revalidation = self.state.learning.revalidation(GPU);
        let is_uncounted = was_missing || revalidation.is_some_and(Revalidation::may_undercount);

        // A block above an uncounted one may have lost its flag in a hole that a store has filled.
        let table = &self.state.table;
        let is_flagged = |id: &SlotId| {
            table
                .uncertainty(*id, GPU)
                .contains(UncertaintyFlags::UNCOUNTED)
        };
        if let Some(last) = blocks.iter().rposition(|id| is_uncounted || is_flagged(id)) {
            for id in &blocks[..=last] {
                self.state.confirm_uncounted(*id);
            }
        }

        if was_missing {
            self.state.trust = self.state.trust.min(Trust::Partial);
            self.state.ensure_revalidation(self.context);
        }

        let space = self.state.spaces[usize::from(deepest.question.space)]
            .space
            .clone();
        for one in answered {
            if one.depth <= blocks.len() && self.state.trust < Trust::Exact {
                self.link_markers(&space, &ancestry.hashes[..one.depth], one, is_uncounted);
            }
        }
    }

    /// Gives each ancestor a copy in every group of full attention. Returns the leading ancestors
    /// that are held afterwards.
    fn link_blocks(&mut self, ancestry: &Ancestry, deepest: &AnsweredQuestion) -> Vec<SlotId> {
        let groups = self.state.groups.list().iter();
        let targets: Vec<_> = groups
            .filter(|group| group.media.contains(GPU))
            .map(|group| inferred(deepest.question.space, group.id))
            .collect();

        let mut blocks = Vec::with_capacity(deepest.depth);
        for (hash, key) in ancestry.hashes[..deepest.depth].iter().zip(&ancestry.keys) {
            let derived = DerivedKey {
                key: key.0,
                parent: blocks.last().copied(),
            };
            for target in &targets {
                if !self.has_copy(*hash, target.group)
                    && self.add_and_resolve(*hash, derived, *target).is_some()
                {
                    self.context.counters.blocks_linked += 1;
                }
            }

            // The state may be full, or a parked copy may have given the hash another key.
            match self.state.table.find(hash.0) {
                Some(id) if self.state.table.key(id) == key.0 => blocks.push(id),
                _ => break,
            }
        }
        blocks
    }

    pub(super) fn has_copy(&self, hash: EngineHash, group: u16) -> bool {
        let state = &self.state;
        state.table.find(hash.0).is_some_and(|id| {
            let column = state.column(id, group);
            column.is_some_and(|column| state.table.copies(id, column, GPU) > 0)
        })
    }
}

pub(super) fn inferred(space: u16, group: u16) -> BlockDestination {
    BlockDestination {
        space,
        medium: GPU,
        group,
        decides_alone: false,
        origin: BlockEvidence::Answer,
    }
}
