//! Learns the sliding-window blocks and Mamba states of a hybrid model after missed events. A cache
//! hit proves that the engine had those that the hit needs. Their index entries, the *markers*, are
//! added or confirmed, unless they have been evicted since.
//!
//! A store that continues a running request looks like a hit, though the engine may have kept no window
//! or Mamba state at its parent. A request continues below a block only once, so a missing marker is
//! added only after a second store there.
//!
//! An answer has the hashes of the index's blocks. A group with inner markers needs a second question.

use proto_model::{
    AT_BLOCK_END, Ancestry, BlockKey, CacheLayout, EngineHash, GroupNeeds, KeySpace, LayoutGroup,
    Medium, Profile, marker_hash,
};

use super::answers::{AnsweredQuestion, inferred};
use crate::changes::ChangeApplier;
use crate::learning_state::{OpenQuestion, QuestionKind, Revalidation};
use crate::stored::BlockDestination;

/// A cache hit that a store has shown.
#[derive(Clone, Copy)]
struct ObservedCacheHit<'a> {
    question: &'a OpenQuestion,
    /// Whether its markers may have more copies than are counted.
    is_uncounted: bool,
}

impl ChangeApplier<'_, '_> {
    /// For a hit at the last of these blocks of `space`.
    pub(super) fn link_markers(
        &mut self,
        space: &KeySpace,
        blocks: &[EngineHash],
        answered: &AnsweredQuestion,
        is_uncounted: bool,
    ) {
        let layout = self.state.layout();
        let anchor = space.block_size.max(1);
        let length = blocks.len() * anchor as usize;
        let hit = ObservedCacheHit {
            question: &answered.question,
            is_uncounted,
        };

        let mut is_complete = true;
        for group in layout
            .known_groups()
            .filter(|group| group.needs != GroupNeeds::Tail)
        {
            // A state summarizes the prompt, whatever its block size.
            let size = if group.needs == GroupNeeds::State {
                anchor
            } else {
                group.block_size
            };

            if size.is_multiple_of(anchor) {
                let stride = (size / anchor) as usize;
                let needed = group.needs.blocks(blocks.len() / stride, size);
                let needed = needed.map(|index| (blocks[(index + 1) * stride - 1], AT_BLOCK_END));
                is_complete &= self.link_group(group, needed, hit);
            } else if length.is_multiple_of(size as usize)
                && space.profile == Profile::Content
                && let Some(inner) = self.inner_space(space, size)
            {
                self.ask_for_inner_markers(
                    hit.question,
                    BlockDestination::of_marker(inner, group.number),
                );
            }
        }

        if !is_complete {
            self.state
                .learning
                .questions
                .await_branch(hit.question, answered.proof_block);
        }
    }

    pub(super) fn answer_in_inner_space(
        &mut self,
        ancestry: &Ancestry,
        answered: &[AnsweredQuestion],
    ) {
        let Some(deepest) = answered.last() else {
            return;
        };
        let layout = self.state.layout();
        let hashes = ancestry.hashes[..deepest.depth]
            .iter()
            .map(|name| ancestry.scope.inner_name(*name));
        let blocks: Vec<_> = hashes.zip(ancestry.keys.iter().copied()).collect();

        for group in layout.known_groups() {
            let target = BlockDestination::of_marker(deepest.question.space, group.number);
            for (hash, key) in &blocks {
                self.place_answered(*hash, *key, target);
            }
        }

        for one in answered
            .iter()
            .filter(|one| one.question.subject == QuestionKind::Hit)
        {
            self.link_inner_markers(&layout, &blocks[..one.depth], one);
        }
    }

    fn link_inner_markers(
        &mut self,
        layout: &CacheLayout,
        blocks: &[(EngineHash, BlockKey)],
        answered: &AnsweredQuestion,
    ) {
        let mut question = answered.question;
        let known = &self.state.spaces[usize::from(question.space)];
        let size = known.space.block_size;
        if self.state.sizes.anchor() > 0 {
            // The next store of full attention is to ask again.
            question.parent = known.scope.inner_name(question.parent);
        }

        let revalidation = self.state.learning.revalidation(Medium::Gpu);
        let hit = ObservedCacheHit {
            question: &question,
            is_uncounted: revalidation.is_some_and(Revalidation::may_undercount),
        };

        let mut is_complete = true;
        for group in layout
            .known_groups()
            .filter(|group| group.block_size == size)
        {
            let needed = &blocks[group.needs.blocks(blocks.len(), size)];
            is_complete &= self.link_group(group, needed.iter().copied(), hit);
        }

        if !is_complete {
            self.state
                .learning
                .questions
                .await_branch(&question, answered.proof_block);
        }
    }

    /// Returns false if a marker has to wait for the next store.
    fn link_group(
        &mut self,
        group: &LayoutGroup,
        needed: impl Iterator<Item = (EngineHash, BlockKey)>,
        hit: ObservedCacheHit<'_>,
    ) -> bool {
        let evicted = self
            .state
            .learning
            .questions
            .markers_evicted_since(hit.question);
        let is_proven = hit.question.is_branch || group.needs == GroupNeeds::Prefix;

        let mut is_complete = true;
        for (block, key) in needed {
            let marker = marker_hash(group.number, block);
            let is_missing = !self.has_copy(marker, group.number);
            let may_be_evicted = evicted.as_ref().is_none_or(|all| all.contains(&marker));
            if may_be_evicted || (is_missing && !is_proven) {
                is_complete = false;
                continue;
            }

            if is_missing {
                self.add_answered(block, key, inferred(hit.question.space, group.number));
            }
            if (is_missing || hit.is_uncounted)
                && let Some(id) = self.state.table.find(marker.0)
            {
                self.state.confirm_uncounted(id);
            }
        }
        is_complete
    }
}
