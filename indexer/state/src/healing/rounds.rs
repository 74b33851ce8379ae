//! When a round begins and ends.
//!
//! A round ends once a block that was stored in it has been evicted, and half as many blocks have
//! been evicted as were listed at its start. The first condition alone would do for LRU, but other
//! policies evict new blocks early.
//!
//! A block that is swept by mistake can be added again only on the GPU, and only once a scorer has
//! reproduced the engine's hashes. Otherwise the round waits for twice as many evictions. It also
//! waits while listed blocks are in use and no scorer answers at all, as where none may write. The
//! sweep would take the system prompt, and with it every later match.

use std::collections::BTreeSet;

use proto_model::{EngineHash, Medium, Trust, tier_hash};

use crate::healing_state::{Healing, Round, RoundKind, Subject};
use crate::limits::StateLimits;
use crate::publisher::{ApplyContext, PublisherState};
use crate::table::Doubts;

impl Healing {
    fn take_finished_round(&mut self) -> Option<Round> {
        let index = self.rounds.iter().position(|round| {
            round.has_wrapped
                && round.evicted >= round.evictions_needed(self.has_proven_hashes)
                && !self.awaits_first_answer(round)
        })?;
        Some(self.rounds.remove(index))
    }

    fn awaits_first_answer(&self, round: &Round) -> bool {
        let is_unanswered = !round.has_answers && !self.has_proven_hashes;
        is_unanswered
            && round.sweeps()
            && round.medium == Medium::Gpu
            && self
                .questions
                .iter()
                .any(|(_, open)| open.key.is_some() || open.subject == Subject::Hit)
    }

    /// The next store below any old parent opens a question.
    pub(super) fn forget_answers(&mut self) {
        if let Some(round) = self.round_mut(Medium::Gpu) {
            round.answered.clear();
            round.has_answers = false;
        }
    }

    pub(crate) fn note_message(&mut self) {
        for round in &mut self.rounds {
            round.has_messages = true;
        }
    }

    /// A copy was refused or dropped. Its eviction cannot be recognised, so no round waits for it.
    pub(crate) fn note_forgotten(&mut self, medium: Medium) {
        if let Some(round) = self.round_mut(medium) {
            round.has_wrapped = true;
        }
    }
}

impl PublisherState {
    /// Begins and ends the rounds that are due after a message or a command.
    #[inline]
    pub(crate) fn advance_rounds(&mut self, context: &mut ApplyContext<'_>) {
        if let Some(trust) = self.healing.loss.take()
            && context.limits.heals()
        {
            self.recover_from(trust, context);
        }

        while let Some(round) = self.healing.take_finished_round() {
            self.end_round(&round, context);
        }
    }

    fn recover_from(&mut self, trust: Trust, context: &mut ApplyContext<'_>) {
        match trust {
            Trust::Exact => {}
            Trust::Partial => self.require_round(Medium::Gpu, RoundKind::Linking, context),
            _ if context.limits.sweeps_on_command() => {
                // The removal of a witness may have been missed.
                self.close_all_questions(context);
                self.require_round(Medium::Gpu, RoundKind::Linking, context);
            }
            _ => self.sweep_all_media(context),
        }
    }

    /// Makes sure that a whole round of this kind is still to come. A running round is finished
    /// first, or steady losses would keep every round from ending.
    pub(super) fn require_round(
        &mut self,
        medium: Medium,
        kind: RoundKind,
        context: &mut ApplyContext<'_>,
    ) {
        match self.healing.round_mut(medium) {
            Some(round) if round.kind >= kind => {
                round.answered.clear();
                if round.has_messages {
                    round.next = round.next.max(Some(kind));
                }
            }
            _ => self.begin_round(medium, kind, context),
        }
    }

    /// Begins a round on the GPU, unless one is running.
    pub(super) fn ensure_round(&mut self, context: &mut ApplyContext<'_>) {
        if self.healing.round(Medium::Gpu).is_none() {
            self.begin_round(Medium::Gpu, RoundKind::Mending, context);
        }
    }

    pub(super) fn begin_round(
        &mut self,
        medium: Medium,
        kind: RoundKind,
        context: &mut ApplyContext<'_>,
    ) {
        let (added, removed) = if kind == RoundKind::Sweeping {
            (Doubts::OLD | Doubts::UNCONFIRMED, Doubts::UNCOUNTED)
        } else {
            (Doubts::OLD, Doubts::NONE)
        };
        self.table.change_all_doubts(medium, added, removed);

        // The removal of a witness may have been missed.
        if kind == RoundKind::Sweeping && medium == Medium::Gpu {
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

        self.healing.rounds.retain(|round| round.medium != medium);
        self.healing.rounds.push(Round {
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
        let Some(round) = self.healing.round(medium) else {
            return;
        };
        if !self.measures_turnover(group, medium) {
            return;
        }

        let is_new = |hash: &EngineHash| {
            self.is_stored_in(round, *hash, group) && !self.is_tail(*hash, group, medium)
        };
        let has_wrapped = round.has_wrapped || hashes.iter().any(is_new);
        if let Some(round) = self.healing.round_mut(medium) {
            round.has_wrapped = has_wrapped;
            round.evicted = round.evicted.saturating_add(hashes.len() as u64);
        }
    }

    /// vLLM removes the tail of a prompt when its block grows, long before its turn.
    fn is_tail(&self, hash: EngineHash, group: u16, medium: Medium) -> bool {
        let held = self.table.find(hash.0).map(|id| self.table.space(id));
        let space = held.or_else(|| self.parked.space_of(hash, group, medium));
        space.is_some_and(|index| {
            self.spaces[usize::from(index)].space.block_size < self.healing.block_size
        })
    }

    /// Only the medium's first group of full attention counts. Markers are evicted out of turn.
    fn measures_turnover(&self, group: u16, medium: Medium) -> bool {
        self.groups.index(group) == self.groups.on(medium).next()
    }

    /// Whether the block is held or parked, and was stored during the round.
    pub(super) fn is_stored_in(&self, round: &Round, hash: EngineHash, group: u16) -> bool {
        let find = |hash: EngineHash| self.table.find_on(hash.0, round.medium);
        if let Some(id) = find(hash).or_else(|| find(tier_hash(round.medium, hash))) {
            return !self.table.doubts(id, round.medium).contains(Doubts::OLD);
        }

        let oldest = self.parked.oldest_copy(hash, group, round.medium);
        oldest.is_some_and(|id| id >= round.first_parked)
    }

    pub(super) fn holds_any(&self, medium: Medium) -> bool {
        self.table.has_copies_on(medium) || self.parked.has_copies_on(medium)
    }

    /// The medium is known to be empty, so nothing there is missing or in doubt.
    pub(crate) fn cancel_round(&mut self, medium: Medium, context: &mut ApplyContext<'_>) {
        if medium == Medium::Gpu {
            self.close_all_questions(context);
        }

        let round = self.healing.round(medium);
        let was_check = round.is_some_and(|round| round.is_check(context.limits));
        self.healing.rounds.retain(|round| round.medium != medium);
        if was_check {
            self.raise_trust(context.limits);
        }
    }

    fn end_round(&mut self, round: &Round, context: &mut ApplyContext<'_>) {
        let medium = round.medium;
        if round.sweeps() {
            self.sweep(round, context);
        }

        self.table
            .change_all_doubts(medium, Doubts::NONE, Doubts::OLD);
        if let Some(kind) = round.successor() {
            self.begin_round(medium, kind, context);
        }
        if round.is_check(context.limits) {
            self.raise_trust(context.limits);
        }
    }

    /// Raises the trust to `partial` unless another check is under way.
    fn raise_trust(&mut self, limits: &StateLimits) {
        let is_awaited = |round: &Round| round.is_check(limits) && self.holds_any(round.medium);
        let has_new_loss = self
            .healing
            .loss
            .is_some_and(|trust| trust < Trust::Partial);
        if !has_new_loss && !self.healing.rounds.iter().any(is_awaited) {
            self.trust = self.trust.max(Trust::Partial);
        }
    }
}
