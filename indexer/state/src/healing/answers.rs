//! Applies a scorer's answer: the ancestors of a parent are confirmed, and missing ones are added.

use std::collections::BTreeMap;

use proto_model::{Ancestry, EngineHash, Medium, Profile, Trust, marker_hash};

use crate::changes::Changes;
use crate::healing_state::{CopyOrigin, OpenQuestion, Round, Subject};
use crate::stored::{CopyTarget, DerivedKey};
use crate::table::{Doubts, SlotId};

const GPU: Medium = Medium::Gpu;

/// The most answered parents that a round remembers. Beyond that, it asks about them again.
const ANSWERED_MAX: usize = 1024;

/// An open question whose parent an answer has.
#[derive(Clone, Copy)]
pub(super) struct Answered {
    pub(super) witness: EngineHash,
    pub(super) question: OpenQuestion,
    /// The number of blocks up to and including the parent.
    pub(super) depth: usize,
}

impl Changes<'_, '_> {
    pub(crate) fn answer(&mut self, ancestry: &Ancestry) {
        let answered = self.answered_by(ancestry);
        let Some(deepest) = answered.last() else {
            return;
        };

        if ancestry.hashes.is_empty() {
            self.confirm_by_keys(ancestry, &answered, deepest);
        } else if deepest.question.subject != Subject::Ancestors {
            self.state.healing.has_proven_hashes = true;
            self.answer_in_inner_space(ancestry, &answered);
        } else if self.agrees_with(ancestry, deepest) {
            self.state.healing.has_proven_hashes = true;
            self.link(ancestry, &answered, deepest);
        } else {
            return;
        }

        self.context.counters.answers += 1;
        for Answered {
            witness, question, ..
        } in answered
        {
            self.end_question(witness);
            if question.subject != Subject::Position
                && let Some(round) = self.state.healing.round_mut(GPU)
            {
                if round.answered.len() >= ANSWERED_MAX {
                    round.answered.clear();
                }
                round.answered.insert(question.parent);
                round.has_answers = true;
            }
        }
    }

    /// The questions about blocks of the answer, the deepest last.
    fn answered_by(&self, ancestry: &Ancestry) -> Vec<Answered> {
        let has_hashes = !ancestry.hashes.is_empty();
        if has_hashes && ancestry.hashes.len() != ancestry.keys.len() {
            return Vec::new();
        }

        // A block is named by its hash if the answer has hashes, and otherwise by its key.
        let mut open = BTreeMap::new();
        for (witness, question) in self.state.healing.questions.iter() {
            let known = &self.state.spaces[usize::from(question.space)];
            let name = if has_hashes {
                Some(question.parent.0)
            } else {
                question.key.map(|key| key.0)
            };
            if let Some(name) = name
                && known.scope == ancestry.scope
            {
                open.insert(name, (witness, question));
            }
        }

        let mut answered = Vec::new();
        for (index, key) in ancestry.keys.iter().enumerate() {
            let name = ancestry.hashes.get(index).map_or(key.0, |hash| hash.0);
            if let Some((witness, question)) = open.remove(&name) {
                let depth = index + 1;
                answered.push(Answered {
                    witness,
                    question,
                    depth,
                });
            }
        }
        answered
    }

    /// Whether the answer gives every hash the key that events have given it, or would give it.
    fn agrees_with(&self, ancestry: &Ancestry, deepest: &Answered) -> bool {
        let table = &self.state.table;
        let known = &self.state.spaces[usize::from(deepest.question.space)];

        let mut blocks = ancestry.hashes[..deepest.depth].iter().zip(&ancestry.keys);
        blocks.all(|(hash, key)| match known.space.profile {
            Profile::Engine => known.scope.engine_key(*hash) == *key,
            Profile::Content => table.find(hash.0).is_none_or(|id| table.key(id) == key.0),
        })
    }

    /// Counts stay as they are until the sweep, because a hole in this chain could not be repaired.
    fn confirm_by_keys(&mut self, ancestry: &Ancestry, answered: &[Answered], deepest: &Answered) {
        if !self.state.healing.sweeps(GPU) {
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
                    table.set_doubts(id, GPU, table.doubts(id, GPU).without(Doubts::UNCONFIRMED));
                }
            }
        }
    }

    fn link(&mut self, ancestry: &Ancestry, answered: &[Answered], deepest: &Answered) {
        let linked_before = self.context.counters.blocks_linked;
        let blocks = self.link_blocks(ancestry, deepest);

        // Where events of a chain were missed, so may be those of second copies and of markers.
        let was_missing = self.context.counters.blocks_linked > linked_before;
        let round = self.state.healing.round(GPU);
        let is_uncounted = was_missing || round.is_some_and(Round::doubts_counts);

        // A block above an uncounted one may have lost its doubt in a hole that a store has filled.
        let table = &self.state.table;
        let has_doubt = |id: &SlotId| table.doubts(*id, GPU).contains(Doubts::UNCOUNTED);
        if let Some(last) = blocks.iter().rposition(|id| is_uncounted || has_doubt(id)) {
            for id in &blocks[..=last] {
                self.state.confirm_uncounted(*id);
            }
        }

        if was_missing {
            self.state.trust = self.state.trust.min(Trust::Partial);
            self.state.ensure_round(self.context);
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
    fn link_blocks(&mut self, ancestry: &Ancestry, deepest: &Answered) -> Vec<SlotId> {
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

pub(super) fn inferred(space: u16, group: u16) -> CopyTarget {
    CopyTarget {
        space,
        medium: GPU,
        group,
        decides_alone: false,
        origin: CopyOrigin::Answer,
    }
}
