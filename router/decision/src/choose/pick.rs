//! Collects scores and load of the eligible endpoints and calls the picker.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use router_cost::{
    AdapterId, Ask, Candidate, Cost, PickError, Reason, SentRequest, share_of_others,
};
use router_monitor::{Attempt, Engine};

use crate::choose::ranks::{Target, beats_engine, targets};
use crate::history::in_flight::{InFlightGuard, LockedRecords};
use crate::history::memory::PendingPrefix;
use crate::prefix::scored::ScoredPrompt;
use crate::request::ReadRequest;
use crate::stable_hash;
use crate::{Decider, Mode, P2pSource, Prefill};
use router_openai::{Refused, RefusedKind};

/// Where a request goes, and why.
pub(crate) struct Choice<'a> {
    pub(crate) engine: &'a Arc<Engine>,
    /// The rank, and its number in the header, if the request names one.
    pub(crate) rank: Option<(u32, u32)>,
    /// One of `PICK_REASONS` in `stats`.
    pub(crate) reason: &'static str,
    /// The engine, then fallbacks, each with the tokens that it need not compute, unless that depends
    /// on a rank that the engine chooses.
    pub(crate) predicted: Vec<(Arc<Engine>, Option<u32>)>,
    /// The endpoint, the next best one, and some more.
    pub(crate) considered: Vec<Considered>,
    pub(crate) eligible: usize,
    /// Tokens of the prompt that the endpoint neither holds nor fetches.
    pub(crate) missing_tokens: u32,
    /// `None` if the engine's model does not compute the request.
    pub(crate) attempt: Option<Attempt>,
    pub(crate) in_flight: InFlightGuard,
    pub(crate) intent: PendingPrefix,
    pub(crate) prefill: Option<Prefill>,
    /// For the engine that computes the prompt.
    pub(crate) source: Option<P2pSource>,
}

/// An endpoint that the request could have gone to.
pub(crate) struct Considered {
    pub(crate) address: SocketAddr,
    pub(crate) candidate: Candidate,
    pub(crate) cost: Cost,
    pub(crate) peer: Option<proto_api::v1::ConsideredPeer>,
}

impl Decider {
    /// Chooses, and counts the request as sent there.
    pub(crate) fn pick<'a>(
        &self,
        request_id: &str,
        priority: i32,
        scored: &ScoredPrompt,
        eligible: &[&'a Arc<Engine>],
        attempt: impl FnOnce(&Arc<Engine>, u32) -> Option<Attempt>,
    ) -> Result<Choice<'a>, Refused> {
        let targets = eligible.iter().flat_map(|engine| targets(engine, scored));
        let targets: Vec<_> = targets.collect();
        let mut records = self.in_flight.lock();
        let candidates = self.candidates(&targets, scored, &mut records);
        let decision = self.decisions.fetch_add(1, Ordering::Relaxed);
        let random_seed = || stable_hash(&(request_id, decision.wrapping_add(1)));
        // Concurrent requests under one id must not all break their ties alike.
        let seed = scored.hashes.conversation;
        let seed = seed.filter(|_| !records.is_conversation_running);
        let seed = seed.unwrap_or_else(random_seed);
        let ask = Ask {
            prompt_tokens: scored.prompt_tokens,
            priority,
            seed,
            // Ranks of one engine are no fallbacks for each other.
            choices: self
                .settings
                .choices
                .saturating_mul(targets.len().div_ceil(eligible.len().max(1))),
            others: share_of_others(&candidates),
        };
        let pick = router_cost::pick(&self.settings.policy, &ask, &candidates);
        let pick = pick.map_err(|refusal| {
            let kind = match refusal {
                PickError::NoCandidates => RefusedKind::NoEndpoint,
                PickError::Saturated => RefusedKind::Saturated,
            };
            Refused::new(kind, refusal.to_string())
        })?;
        let first = pick.ranked[0];
        let Target {
            engine,
            slot,
            number,
            ..
        } = targets[first];
        let missing_tokens = scored
            .prompt_tokens
            .saturating_sub(candidates[first].cached_tokens());
        // The ranks of an engine are neighbours.
        let ranks_of = |at: usize| {
            let is_same = |other: &&Target<'_>| other.slot.engine == targets[at].slot.engine;
            let before = targets[..at].iter().rev().take_while(is_same).count();
            at - before..at + targets[at..].iter().take_while(is_same).count()
        };
        let rank = slot.rank.zip(number).filter(|_| {
            let ranks = ranks_of(first);
            let slots = targets[ranks.clone()].iter().map(|at| at.slot);
            let is_indexed = self.events_tell_rank(scored, engine, slots);
            beats_engine(&candidates[ranks], is_indexed, &self.settings.policy)
        });
        let mut predicted = Vec::<(Arc<Engine>, _)>::new();
        for at in pick.ranked.iter().copied() {
            let next = targets[at].engine;
            let is_new = predicted.iter().all(|(known, _)| known != next);
            // A fallback is no trial.
            let is_fallback = || !next.is_half_open();
            if predicted.len() < self.settings.choices.max(1)
                && is_new
                && (at == first || is_fallback())
            {
                let held = |at: usize| match scored.mode {
                    Mode::Tracking => scored.evidence(targets[at].slot).indexed.tokens,
                    _ => candidates[at].reusable_tokens,
                };
                let is_named = at == first && rank.is_some();
                let is_known = is_named || ranks_of(at).all(|other| held(other) == held(at));
                predicted.push((Arc::clone(next), is_known.then(|| held(at))));
            }
        }
        let source = self.source_of(scored, engine, &candidates[first]);
        if source.is_some() {
            predicted[0].1 = Some(candidates[first].cached_tokens());
        }
        let considered = pick.costs.into_iter().map(|(at, cost)| Considered {
            address: targets[at].slot.engine.address,
            candidate: candidates[at],
            cost,
            peer: crate::filter::peers::considered(targets[at].engine, &candidates[at]),
        });
        Ok(Choice {
            engine,
            rank,
            reason: match pick.reason {
                Reason::Prefix => "prefix",
                Reason::Load => "load",
                Reason::Spill { .. } => "spill",
                Reason::Only => "only",
            },
            predicted,
            considered: considered.collect(),
            eligible: eligible.len(),
            missing_tokens,
            // Under the lock, so that an engine on trial gets one request.
            attempt: attempt(engine, missing_tokens),
            intent: self
                .memory
                .intend(engine, rank.map(|(at, _)| at), scored.hashes.to_remember()),
            in_flight: records.send(
                engine,
                slot.rank,
                sent_request(scored).to(first, &candidates),
            ),
            prefill: None,
            source,
        })
    }

    /// The prefix and the requests in flight at each target.
    fn candidates(
        &self,
        targets: &[Target<'_>],
        scored: &ScoredPrompt,
        records: &mut LockedRecords<'_>,
    ) -> Vec<Candidate> {
        let request = sent_request(scored);
        let candidate = |target| records.candidate(target, &request);
        let mut candidates: Vec<_> = targets.iter().map(candidate).collect();
        self.set_prefixes(scored, targets, &mut candidates);
        scored.adjust_for_peers(targets, &mut candidates);
        self.offer_sources(scored, targets, &mut candidates, records);
        candidates
    }
}

fn sent_request(scored: &ScoredPrompt) -> SentRequest {
    SentRequest {
        prompt_tokens: scored.prompt_tokens,
        conversation: scored.hashes.conversation,
        adapter: scored.adapter,
        is_streamed: scored.is_streamed,
        ..SentRequest::default()
    }
}

/// The LoRA adapter that a request names as its model, or beside it.
pub(crate) fn adapter(request: &ReadRequest<'_>, eligible: &[&Arc<Engine>]) -> Option<AdapterId> {
    let model = request.target_model();
    let is_adapter = |engine: &&&Arc<Engine>| engine.is_secondary_model(model);
    let listing = eligible.iter().find(|engine| engine.models().is_some());
    let name = request.adapter();
    let name = name.or_else(|| listing.filter(is_adapter).map(|_| model));
    name.map(|name| AdapterId::of(name.as_bytes()))
}
