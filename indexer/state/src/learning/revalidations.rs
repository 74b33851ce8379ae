//! Begins and ends revalidations: the periods after missed events in which the state checks a cache
//! tier's older index entries against new traffic.
//!
//! A revalidation ends once a block that was stored in it has been evicted, and half as many blocks
//! have been evicted as were listed at its start. The first condition alone would do for LRU, but
//! other policies evict new blocks early.
//!
//! A block that is swept by mistake can be added again only on the GPU, and only once a scorer has
//! reproduced the engine's hashes. Otherwise the revalidation waits for twice as many evictions. It
//! also waits while listed blocks are in use and no scorer answers at all, as where none may write.
//! The sweep would take the system prompt, and with it every later match.

use std::collections::BTreeSet;

use proto_model::{EngineHash, Medium, Trust, tier_hash};

use crate::learning_state::{LearningState, QuestionKind, Revalidation, RevalidationKind};
use crate::limits::StateLimits;
use crate::publisher::{BorrowedIndexFields, PublisherState};
use crate::table::UncertaintyFlags;

impl LearningState {
    fn take_finished_revalidation(&mut self) -> Option<Revalidation> {
        let index = self.revalidations.iter().position(|revalidation| {
            revalidation.has_wrapped
                && revalidation.evicted >= revalidation.evictions_needed(self.has_proven_hashes)
                && !self.awaits_first_answer(revalidation)
        })?;
        Some(self.revalidations.remove(index))
    }

    fn awaits_first_answer(&self, revalidation: &Revalidation) -> bool {
        let is_unanswered = !revalidation.has_answers && !self.has_proven_hashes;
        is_unanswered
            && revalidation.sweeps()
            && revalidation.medium == Medium::Gpu
            && self
                .questions
                .iter()
                .any(|(_, open)| open.key.is_some() || open.subject == QuestionKind::Hit)
    }

    /// The next store below any old parent opens a question.
    pub(super) fn forget_answers(&mut self) {
        if let Some(revalidation) = self.revalidation_mut(Medium::Gpu) {
            revalidation.answered.clear();
            revalidation.has_answers = false;
        }
    }

    pub(crate) fn note_message(&mut self) {
        for revalidation in &mut self.revalidations {
            revalidation.has_messages = true;
        }
    }

    /// A copy was refused or dropped. Its eviction cannot be recognised, so no revalidation waits
    /// for it.
    pub(crate) fn note_forgotten(&mut self, medium: Medium) {
        if let Some(revalidation) = self.revalidation_mut(medium) {
            revalidation.has_wrapped = true;
        }
    }
}

impl PublisherState {
    /// Begins and ends the revalidations that are due after a message or a command.
    #[inline]
    pub(crate) fn advance_revalidations(&mut self, context: &mut BorrowedIndexFields<'_>) {
        if let Some(trust) = self.learning.loss.take()
            && context.limits.supports_learning()
        {
            self.recover_from(trust, context);
        }

        while let Some(revalidation) = self.learning.take_finished_revalidation() {
            self.end_revalidation(&revalidation, context);
        }
    }

    fn recover_from(&mut self, trust: Trust, context: &mut BorrowedIndexFields<'_>) {
        match trust {
            Trust::Exact => {}
            Trust::Partial => {
                self.require_revalidation(Medium::Gpu, RevalidationKind::Linking, context)
            }
            _ if context.limits.sweeps_on_command() => {
                // The removal of a proof block may have been missed.
                self.close_all_questions(context);
                self.require_revalidation(Medium::Gpu, RevalidationKind::Linking, context);
            }
            _ => self.sweep_all_media(context),
        }
    }

    /// Makes sure that a whole revalidation of this kind is still to come. A running revalidation
    /// is finished first, or steady losses would keep every revalidation from ending.
    pub(super) fn require_revalidation(
        &mut self,
        medium: Medium,
        kind: RevalidationKind,
        context: &mut BorrowedIndexFields<'_>,
    ) {
        match self.learning.revalidation_mut(medium) {
            Some(revalidation) if revalidation.kind >= kind => {
                revalidation.answered.clear();
                if revalidation.has_messages {
                    revalidation.next = revalidation.next.max(Some(kind));
                }
            }
            _ => self.begin_revalidation(medium, kind, context),
        }
    }

    /// Begins a revalidation on the GPU, unless one is running.
    pub(super) fn ensure_revalidation(&mut self, context: &mut BorrowedIndexFields<'_>) {
        if self.learning.revalidation(Medium::Gpu).is_none() {
            self.begin_revalidation(Medium::Gpu, RevalidationKind::Mending, context);
        }
    }

    pub(super) fn begin_revalidation(
        &mut self,
        medium: Medium,
        kind: RevalidationKind,
        context: &mut BorrowedIndexFields<'_>,
    ) {
        let (added, removed) = if kind == RevalidationKind::Sweeping {
            (
                UncertaintyFlags::OLD | UncertaintyFlags::UNCONFIRMED,
                UncertaintyFlags::UNCOUNTED,
            )
        } else {
            (UncertaintyFlags::OLD, UncertaintyFlags::NONE)
        };
        self.table.change_all_uncertainty(medium, added, removed);

        // The removal of a proof block may have been missed.
        if kind == RevalidationKind::Sweeping && medium == Medium::Gpu {
            self.close_all_questions(context);
        }

        let parked = self.parked.iter().filter(|copy| copy.medium == medium);
        let parked_blocks = parked.filter(|copy| self.measures_turnover(copy.group, medium));
        // A model without full attention has only markers.
        let members = if self.groups.list().is_empty() {
            self.table.members(medium)
        } else {
            self.member_blocks(medium)
        };
        let listed = members + parked_blocks.count() as u64;

        self.learning
            .revalidations
            .retain(|revalidation| revalidation.medium != medium);
        self.learning.revalidations.push(Revalidation {
            medium,
            kind,
            next: None,
            has_messages: false,
            listed,
            evicted: 0,
            has_wrapped: false,
            first_parked: self.parked.next_id(),
            answered: BTreeSet::new(),
            has_answers: false,
        });
    }

    /// Counts copies that are about to be removed.
    pub(crate) fn count_evictions(&mut self, hashes: &[EngineHash], medium: Medium, group: u16) {
        let Some(revalidation) = self.learning.revalidation(medium) else {
            return;
        };
        if !self.measures_turnover(group, medium) {
            return;
        }

        let is_new = |hash: &EngineHash| {
            self.is_stored_in(revalidation, *hash, group) && !self.is_tail(*hash, group, medium)
        };
        let has_wrapped = revalidation.has_wrapped || hashes.iter().any(is_new);
        if let Some(revalidation) = self.learning.revalidation_mut(medium) {
            revalidation.has_wrapped = has_wrapped;
            revalidation.evicted = revalidation.evicted.saturating_add(hashes.len() as u64);
        }
    }

    /// vLLM removes the tail of a prompt when its block grows, long before its turn.
    fn is_tail(&self, hash: EngineHash, group: u16, medium: Medium) -> bool {
        let held = self.table.find(hash.0).map(|id| self.table.space(id));
        let space = held.or_else(|| self.parked.space_of(hash, group, medium));
        space.is_some_and(|index| {
            self.spaces[usize::from(index)].space.block_size < self.learning.block_size
        })
    }

    /// Only the medium's first group of full attention counts. Markers are evicted out of turn.
    fn measures_turnover(&self, group: u16, medium: Medium) -> bool {
        self.groups.index(group) == self.groups.on(medium).next()
    }

    /// Whether the block is held or parked, and was stored during the revalidation.
    pub(super) fn is_stored_in(
        &self,
        revalidation: &Revalidation,
        hash: EngineHash,
        group: u16,
    ) -> bool {
        let find = |hash: EngineHash| self.table.find_on(hash.0, revalidation.medium);
        if let Some(id) = find(hash).or_else(|| find(tier_hash(revalidation.medium, hash))) {
            return !self
                .table
                .uncertainty(id, revalidation.medium)
                .contains(UncertaintyFlags::OLD);
        }

        let oldest = self.parked.oldest_copy(hash, group, revalidation.medium);
        oldest.is_some_and(|id| id >= revalidation.first_parked)
    }

    pub(super) fn holds_any(&self, medium: Medium) -> bool {
        self.table.has_copies_on(medium) || self.parked.has_copies_on(medium)
    }

    /// The medium is known to be empty, so nothing there is missing or unconfirmed.
    pub(crate) fn cancel_revalidation(
        &mut self,
        medium: Medium,
        context: &mut BorrowedIndexFields<'_>,
    ) {
        if medium == Medium::Gpu {
            self.close_all_questions(context);
        }

        let revalidation = self.learning.revalidation(medium);
        let was_check =
            revalidation.is_some_and(|revalidation| revalidation.is_check(context.limits));
        self.learning
            .revalidations
            .retain(|revalidation| revalidation.medium != medium);
        if was_check {
            self.raise_trust(context.limits);
        }
    }

    fn end_revalidation(
        &mut self,
        revalidation: &Revalidation,
        context: &mut BorrowedIndexFields<'_>,
    ) {
        let medium = revalidation.medium;
        if revalidation.sweeps() {
            self.sweep(revalidation, context);
        }

        self.table
            .change_all_uncertainty(medium, UncertaintyFlags::NONE, UncertaintyFlags::OLD);
        if let Some(kind) = revalidation.successor() {
            self.begin_revalidation(medium, kind, context);
        }
        if revalidation.is_check(context.limits) {
            self.raise_trust(context.limits);
        }
    }

    /// Raises the trust to `partial` unless another check is under way.
    fn raise_trust(&mut self, limits: &StateLimits) {
        let is_awaited = |revalidation: &Revalidation| {
            revalidation.is_check(limits) && self.holds_any(revalidation.medium)
        };
        let has_new_loss = self
            .learning
            .loss
            .is_some_and(|trust| trust < Trust::Partial);
        if !has_new_loss && !self.learning.revalidations.iter().any(is_awaited) {
            self.trust = self.trust.max(Trust::Partial);
        }
    }
}
