//! Compares engines for one request.
//!
//! The cost itself is a pure function in `router/cost`. This file gathers its input, a [`Candidate`] for
//! each rank of each engine. A new input of the cost is a field there, which
//! [`Comparison::candidates`] sets.

use std::sync::Arc;

use common_openai::{Refused, RefusedKind};
use pool_monitor::{Attempt, Engine, EngineId};
use router_cost::{
    Candidate, ConversationHash, Selection, SelectionError, SelectionRequest, SentRequest,
    SharedPrefix, WaitLimit, share_of_others,
};

use super::assignment::{Assignment, ComparedEndpoint};
use super::cached_prefix::CachedPrefixEstimator;
use super::p2p::P2pSources;
use super::ranks::{self, EngineOrRank, Rank};
use super::{Chooser, peers};
use crate::admit::AdmittedRequest;
use crate::memory::Placement;
use crate::memory::in_flight::LockedLedger;
use crate::memory::multimodal::MultimodalItemIds;
use crate::objective::TtftObjective;
use crate::prefix::{ScoredPrompt, ScoredPromptWithEngines};
use crate::{DecisionMode, stable_hash};

pub(super) struct Comparison<'a> {
    chooser: &'a Chooser,
    request: &'a AdmittedRequest<'a>,
    prompt: &'a ScoredPrompt,
    /// The request as the in-flight records know it.
    sent: SentRequest,
    cached: CachedPrefixEstimator<'a>,
    sources: P2pSources<'a>,
    drained: &'a [Arc<Engine>],
    /// The engines that must be sent another name for the request's model.
    renaming: hashbrown::HashMap<EngineId, String>,
}

/// The candidates of one comparison. A target and its candidate have the same position.
struct CandidateTable<'a> {
    targets: Vec<EngineOrRank<'a>>,
    candidates: Vec<Candidate>,
}

impl CandidateTable<'_> {
    /// The tokens that a request for this target need not compute, whichever rank the engine gives it to.
    fn assured_tokens(&self, position: usize) -> u32 {
        let own = self.candidates[position].cached_tokens();
        if !self.targets[position].ignores_rank {
            return own;
        }

        let siblings = &self.candidates[ranks::of_same_engine(&self.targets, position)];
        siblings
            .iter()
            .map(Candidate::cached_tokens)
            .fold(own, u32::min)
    }
}

impl<'a> Comparison<'a> {
    pub(super) fn new(
        chooser: &'a Chooser,
        request: &'a AdmittedRequest<'a>,
        matched: &'a ScoredPromptWithEngines,
    ) -> Self {
        let prompt = &matched.prompt;
        let sent = SentRequest {
            prompt_tokens: prompt.prompt_tokens,
            conversation: request.hashes.conversation.map(ConversationHash),
            adapter: matched.eligible.adapter,
            is_streamed: request.parsed.is_streamed(),
            priority: Some(request.parsed.model.priority),
            last_keys: request.hashes.last_keys(),
            ..SentRequest::default()
        };

        let renaming = matched
            .eligible
            .decode
            .iter()
            .filter_map(|engine| Some((engine.id, request.requirements.model_at(engine)?)))
            .collect();

        Self {
            chooser,
            request,
            prompt,
            sent,
            drained: &matched.eligible.drained,
            renaming,
            cached: CachedPrefixEstimator::new(prompt, &request.hashes, &chooser.memory.prefixes),
            sources: P2pSources::find(&chooser.fetch, request, matched),
        }
    }

    /// Assigns the request to one of `engines`, and counts it as sent there. `begin_attempt` gets the engine
    /// and the tokens that it lacks.
    pub(super) fn assign(
        &self,
        engines: &[Arc<Engine>],
        priority: i32,
        limit: Option<WaitLimit<'_>>,
        begin_attempt: impl FnOnce(&Arc<Engine>, u32) -> Option<Attempt>,
    ) -> Result<Assignment, Refused> {
        let memory = &self.chooser.memory;
        let route = ranks::route_of(self.request.parsed.path);
        let multimodal = MultimodalItemIds::of(&self.request.route, &self.request.parsed);
        let targets = self.targets(engines);

        // The lock is held until the request is recorded, so that a burst does not follow its first
        // request, and a half-open engine gets only one probe.
        let mut records = memory.in_flight.lock();
        let mut table = self.table(targets, &mut records);

        let request = self.selection_request(&table, engines.len(), priority, &records);
        let selection = self.select(&table, &request, limit, &mut records)?;

        let best = selection.ranked[0];
        let target = &table.targets[best];
        let candidate = &table.candidates[best];
        let prompt_tokens = self.prompt.tokens_at(target.engine.id);
        let rank = self.rank_to_name(&table, best);
        if target.ignores_rank && self.request.parsed.is_scored() {
            target.engine.sent_without_rank(route);
        }
        let source = self.sources.source_for(target.engine, candidate);

        let mut predicted = self.predictions(&table, &selection, rank.is_some());
        if source.is_some() {
            predicted[0].1 = Some(candidate.cached_tokens());
        }

        let shared_tokens_max = self.shared_tokens_max(&records);
        let hashes = self.request.hashes.to_remember();
        let keys = self.cached.keys_to_remember(target.placement());
        let mut pending_prefix =
            memory
                .prefixes
                .add_pending(target.engine, rank.map(|rank| rank.id), hashes, keys);
        pending_prefix.multimodal = memory.multimodal.pending(multimodal.with_data);

        let hash_of = |tokens| {
            let share = f64::from(tokens) / f64::from(self.prompt.prompt_tokens.max(1));
            self.request.hashes.hash_within(share)
        };
        let sent = SentRequest {
            prompt_tokens,
            is_rank_guessed: target.rank.is_some() && rank.is_none(),
            ..self.sent
        };
        let mut sent = sent.to(best, &table.candidates, hash_of);
        if let Some(tokens) = shared_tokens_max.filter(|most| *most < sent.shared.tokens) {
            sent.shared = SharedPrefix {
                hash: hash_of(tokens),
                tokens,
            };
        }
        let in_flight = records.send(target.engine, target.placement().rank, sent);

        let engine = target.engine;
        if source.is_none() {
            self.prefer_linked_tokens(&mut table, &selection);
        }
        let missing_tokens = prompt_tokens.saturating_sub(table.assured_tokens(best));
        let attempt = begin_attempt(engine, missing_tokens);

        Ok(Assignment {
            predicted,
            rank,
            source,
            prompt_tokens,
            missing_tokens,
            reason: selection.reason.into(),
            considered: considered(&table, &selection),
            is_late_here: selection.is_late_here,
            attempt,
            in_flight,
            pending_prefix,
        })
    }

    /// The seconds that the request would wait at the cheapest of `engines`; 0 if there are none.
    pub(super) fn wait_at(&self, engines: &[Arc<Engine>]) -> f64 {
        let targets = self.targets(engines);
        if targets.is_empty() {
            return 0.0;
        }

        let mut records = self.chooser.memory.in_flight.lock();
        let table = self.table(targets, &mut records);
        let request = self.selection_request(&table, engines.len(), 0, &records);
        let selection = self.select(&table, &request, None, &mut records);
        selection.map_or(0.0, |selection| {
            let (best, cost) = selection.costs[0];
            let overtaken = self.overtaken_at(&table.targets[best], &mut records);
            cost.wait * table.candidates[best].share_ahead(overtaken)
        })
    }

    fn targets<'e>(&self, engines: &'e [Arc<Engine>]) -> Vec<EngineOrRank<'e>> {
        let route = ranks::route_of(self.request.parsed.path);
        let targets_of = |engine| ranks::targets(engine, &self.prompt.holdings, route);
        engines.iter().flat_map(targets_of).collect()
    }

    fn table<'e>(
        &self,
        targets: Vec<EngineOrRank<'e>>,
        records: &mut LockedLedger<'_>,
    ) -> CandidateTable<'e> {
        CandidateTable {
            candidates: self.candidates(&targets, records),
            targets,
        }
    }

    fn select(
        &self,
        table: &CandidateTable<'_>,
        request: &SelectionRequest,
        limit: Option<WaitLimit<'_>>,
        records: &mut LockedLedger<'_>,
    ) -> Result<Selection, Refused> {
        let mut overtaken = Vec::new();
        if limit.is_some() {
            overtaken.extend(
                table
                    .targets
                    .iter()
                    .map(|target| self.overtaken_at(target, records)),
            );
        }
        let limit = limit.map(|limit| WaitLimit {
            overtaken: &overtaken,
            ..limit
        });

        let selected = router_cost::select_within(
            &self.chooser.policy,
            request,
            &table.candidates,
            limit.as_ref(),
        );

        if matches!(selected, Err(SelectionError::Late { .. })) {
            for target in &table.targets {
                if let Some(record) = records.ledger.record(Placement::whole(target.engine.id)) {
                    record.expect_priority(self.request.parsed.model.priority, records.now);
                }
            }
        }
        selected.map_err(|error| refusal(error, self.request.objective))
    }

    /// The pending prompts that the engine puts behind this one.
    fn overtaken_at(&self, target: &EngineOrRank<'_>, records: &mut LockedLedger<'_>) -> u32 {
        if !self.chooser.passes_priority {
            return 0;
        }
        let priority = self.request.parsed.model.priority;
        records
            .precedence(target.placement(), priority, None)
            .lower_prefills
    }

    /// All that the cost knows of each target.
    fn candidates(
        &self,
        targets: &[EngineOrRank<'_>],
        records: &mut LockedLedger<'_>,
    ) -> Vec<Candidate> {
        // Load: the engine's last metrics sample, and the requests that were sent to it.
        let with_load = |target: &EngineOrRank<'_>| {
            records.candidate(target.engine, target.placement(), target.load, &self.sent)
        };
        let mut candidates: Vec<_> = targets.iter().map(with_load).collect();

        self.cached.apply(targets, &mut candidates);

        // The conversation leaves the drained engines too, which lets their drains end.
        for engine in self.drained {
            records.find_context(Placement::whole(engine.candidate_id()), &self.sent);
        }

        let is_first_turn = !records.is_conversation_running && records.paused_at.is_empty();
        if is_first_turn {
            for (target, candidate) in targets.iter().zip(&mut candidates) {
                let announced_tokens = self.cached.announced_tokens(target.placement());
                candidate.has_shared_prefix = announced_tokens > candidate.matched_tokens() / 2;
            }
        }
        self.set_sharing(targets, &mut candidates, records);
        peers::apply(self.prompt, self.request.model(), targets, &mut candidates);
        self.sources
            .apply(&self.chooser.policy, targets, &mut candidates, records);
        candidates
    }

    /// Set for a chat that the ledger has forgotten, as after a long pause. Its own history is cached, and must
    /// not be taken for a prefix that it shares with others.
    fn shared_tokens_max(&self, records: &LockedLedger<'_>) -> Option<u32> {
        let hashes = &self.request.hashes;
        let share = hashes.system_share()?;
        let is_in_ledger = records.is_conversation_running || !records.paused_at.is_empty();
        let has_returned =
            !is_in_ledger && self.chooser.memory.prefixes.knows(hashes.conversation?);
        has_returned.then(|| (share * f64::from(self.prompt.prompt_tokens)) as u32)
    }

    /// Tells each candidate how many of its conversations share the prompt's beginning. The engine with the
    /// longest match says which beginning that is.
    fn set_sharing(
        &self,
        targets: &[EngineOrRank<'_>],
        candidates: &mut [Candidate],
        records: &mut LockedLedger<'_>,
    ) {
        let holders = targets
            .iter()
            .zip(&*candidates)
            .filter(|(_, candidate)| candidate.reusable_tokens > 0);
        let longest = holders
            .max_by_key(|(_, candidate)| (candidate.reusable_tokens, candidate.in_flight.requests));
        let record = longest.and_then(|(target, _)| records.ledger.record(target.placement()));

        let steps = self.request.hashes.steps.iter().map(|step| step.hash);
        let Some(hash) = record.and_then(|record| record.most_shared(steps)) else {
            return;
        };
        for (target, candidate) in targets.iter().zip(candidates) {
            if let Some(record) = records.ledger.record(target.placement()) {
                candidate.sharing = record.sharing(hash);
            }
        }
    }

    /// Estimates count in the choice, but must not blur the figures that are reported of it.
    fn prefer_linked_tokens(&self, table: &mut CandidateTable<'_>, selection: &Selection) {
        for (position, _) in &selection.costs {
            if let Some(tokens) = self
                .cached
                .linked_tokens(table.targets[*position].placement())
            {
                let candidate = &mut table.candidates[*position];
                if candidate.attention_only_tokens > 0 {
                    candidate.attention_only_tokens =
                        candidate.matched_tokens().saturating_sub(tokens);
                }
                candidate.reusable_tokens = tokens;
            }
        }
    }

    fn selection_request(
        &self,
        table: &CandidateTable<'_>,
        engines: usize,
        priority: i32,
        records: &LockedLedger<'_>,
    ) -> SelectionRequest {
        // All pickers break the ties of a conversation alike, so that it stays together. Concurrent
        // requests of one conversation must not, or they would all go to one engine.
        let number = self.chooser.memory.count_pick();
        let seed = match self.request.hashes.conversation {
            Some(conversation) if !records.is_conversation_running => conversation,
            _ => stable_hash(&(self.request.route.request_id.as_str(), number)),
        };

        // The ranks of one engine are no fallbacks for each other.
        let ranks_per_engine = table.targets.len().div_ceil(engines.max(1));
        let choices = if self.renaming.is_empty() {
            self.chooser.choices.saturating_mul(ranks_per_engine)
        } else {
            // The next engines that take the same name may be far down the ranking.
            table.targets.len()
        };

        SelectionRequest {
            prompt_tokens: self.prompt.prompt_tokens,
            priority,
            seed,
            choices,
            others: share_of_others(&table.candidates),
        }
    }

    /// The rank of the best target, if the picker's choice of it beats the engine's own.
    fn rank_to_name(&self, table: &CandidateTable<'_>, best: usize) -> Option<Rank> {
        let target = &table.targets[best];
        let rank = target.rank.filter(|_| !target.ignores_rank)?;

        let siblings = ranks::of_same_engine(&table.targets, best);
        let placements = table.targets[siblings.clone()]
            .iter()
            .map(EngineOrRank::placement);
        let events_tell_rank = self.cached.events_tell_rank(target.engine, placements);

        let candidates = &table.candidates[siblings];
        let prompt_tokens = self.prompt.prompt_tokens;
        let policy = &self.chooser.policy;
        ranks::beats_engine(candidates, prompt_tokens, events_tell_rank, policy).then_some(rank)
    }

    /// The best engine and its fallbacks, as [`Assignment::predicted`].
    fn predictions(
        &self,
        table: &CandidateTable<'_>,
        selection: &Selection,
        names_rank: bool,
    ) -> Vec<(Arc<Engine>, Option<u32>)> {
        let cached_tokens = |position: usize| match self.prompt.mode {
            DecisionMode::Tracking => self
                .cached
                .predicted_tokens(&table.targets[position], &table.candidates[position]),
            _ => table.candidates[position].reusable_tokens,
        };

        // Envoy and the callers of `Pick` send one body to all fallbacks.
        let name_at = |position: usize| self.renaming.get(&table.targets[position].engine.id);
        let takes_same_name = |position: &usize| name_at(*position) == name_at(selection.ranked[0]);

        let mut predicted: Vec<(Arc<Engine>, Option<u32>)> = Vec::new();
        for position in selection.ranked.iter().copied().filter(takes_same_name) {
            if predicted.len() >= self.chooser.choices.max(1) {
                break;
            }

            // A half-open engine may be probed by a first try, but not by a fallback.
            let engine = table.targets[position].engine;
            let is_best = predicted.is_empty();
            let is_listed = predicted.iter().any(|(listed, _)| listed == engine);
            if is_listed || (!is_best && engine.is_half_open()) {
                continue;
            }

            let tokens = cached_tokens(position);
            let mut siblings = ranks::of_same_engine(&table.targets, position);
            let is_known =
                (is_best && names_rank) || siblings.all(|sibling| cached_tokens(sibling) == tokens);
            predicted.push((Arc::clone(engine), is_known.then_some(tokens)));
        }
        predicted
    }
}

fn considered(table: &CandidateTable<'_>, selection: &Selection) -> Vec<ComparedEndpoint> {
    let describe = |&(position, cost): &(usize, _)| {
        let engine = table.targets[position].engine;
        let candidate = table.candidates[position];
        ComparedEndpoint {
            address: engine.id.address,
            candidate,
            cost,
            peer: peers::considered(engine, &candidate),
        }
    };
    selection.costs.iter().map(describe).collect()
}

fn refusal(error: SelectionError, objective: Option<TtftObjective>) -> Refused {
    match (error, objective) {
        (SelectionError::Late { wait }, Some(objective)) => objective.refusal(wait),
        (SelectionError::NoCandidates, _) => {
            Refused::new(RefusedKind::NoEndpoint, error.to_string())
        }
        _ => Refused::new(RefusedKind::Saturated, error.to_string()),
    }
}
