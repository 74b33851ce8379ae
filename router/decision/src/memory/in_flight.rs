//! The requests that all pickers have in flight at each endpoint.
//!
//! The [`RequestLedger`] of `router/cost` does the accounting. This file gives it a clock, a lock and guards, and
//! `live/requests.rs` connects it to the other pickers.

mod hidden;

use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;

use parking_lot::{Mutex, MutexGuard};
use pool_load::{AdapterId, InFlightLoad, Load, Policy, QueuePrecedence};
use pool_monitor::{Engine, EngineId, InFlightLoadSource, KeepPollingGuard};
use router_cost::{
    Candidate, PrefillEndReason, RequestLedger, SelectionRequest, SentRequest, select,
    share_of_others,
};
use tokio::sync::{Notify, Semaphore};
use tokio::time::Instant;

use super::Placement;
use crate::updates::UpdateNotifier;

pub(crate) struct InFlightTracker {
    ledger: Mutex<RequestLedger<EngineId>>,
    policy: Policy,
    notifier: Arc<UpdateNotifier>,
    /// Wakes the queue when a request or its prefill has ended.
    pub(crate) changes: Arc<Notify>,
    /// Whether front ends have shown the first token of any stream, and whether they have hidden any.
    /// If they have only hidden them, no request waits for one.
    has_seen_token: AtomicBool,
    has_missed_token: AtomicBool,
    /// One for each request that outlives its guard.
    hidden_permits: Arc<Semaphore>,
}

/// The records, locked during a pick so that the next pick sees its result.
pub(crate) struct LockedLedger<'a> {
    tracker: &'a Arc<InFlightTracker>,
    pub(crate) ledger: MutexGuard<'a, RequestLedger<EngineId>>,
    pub(crate) now: std::time::Instant,
    /// A candidate has another request of the conversation in flight.
    pub(crate) is_conversation_running: bool,
    /// Where the conversation has a paused context, which stops counting once its request is sent.
    pub(crate) paused_at: Vec<Placement>,
}

/// Counts one request as in flight until it is dropped.
pub(crate) struct InFlightGuard {
    tracker: Arc<InFlightTracker>,
    /// In the ledger.
    number: u64,
    rank: Option<u32>,
    /// Its first token has not been seen.
    is_prefilling: bool,
    /// The request was tried elsewhere first, so its time says nothing about this engine.
    has_moved: bool,
    /// [`count_until_sampled`](Self::count_until_sampled) ends the request.
    is_detached: bool,
    _polling: KeepPollingGuard,
}

impl InFlightTracker {
    pub(crate) fn new(policy: Policy, notifier: Arc<UpdateNotifier>) -> Arc<Self> {
        Arc::new(Self {
            ledger: Mutex::new(RequestLedger::new(policy)),
            policy,
            notifier,
            changes: Arc::default(),
            has_seen_token: AtomicBool::new(false),
            has_missed_token: AtomicBool::new(false),
            hidden_permits: Arc::new(Semaphore::new(hidden::REQUESTS_MAX)),
        })
    }

    pub(crate) fn lock(self: &Arc<Self>) -> LockedLedger<'_> {
        LockedLedger {
            tracker: self,
            ledger: self.ledger.lock(),
            now: Instant::now().into_std(),
            is_conversation_running: false,
            paused_at: Vec::new(),
        }
    }
}

impl InFlightLoadSource for InFlightTracker {
    fn at_engine(&self, engine: EngineId, sampled_at: Instant) -> InFlightLoad {
        let placement = Placement::whole(engine);
        let now = Instant::now().into_std();
        let mut ledger = self.ledger.lock();
        ledger.in_flight(placement, Some(sampled_at.into_std()), now)
    }

    fn longest_prompt_elsewhere(&self, engine: EngineId) -> u32 {
        self.ledger.lock().longest_prompt_of_others(engine)
    }
}

impl LockedLedger<'_> {
    /// What is in flight at an endpoint whose load was sampled at `sampled_at`.
    pub(crate) fn in_flight(
        &mut self,
        endpoint: Placement,
        sampled_at: Option<Instant>,
    ) -> InFlightLoad {
        let sampled_at = sampled_at.map(Instant::into_std);
        self.ledger.in_flight(endpoint, sampled_at, self.now)
    }

    /// As [`Self::in_flight`], and the sample shows which prompts the engine has begun.
    pub(crate) fn in_flight_under(
        &mut self,
        endpoint: Placement,
        load: &Load,
        sampled_at: Instant,
    ) -> InFlightLoad {
        self.ledger
            .in_flight_under(endpoint, load, sampled_at.into_std(), self.now)
    }

    pub(crate) fn precedence(
        &mut self,
        endpoint: Placement,
        priority: i32,
        adapter: Option<AdapterId>,
    ) -> QueuePrecedence {
        match self.ledger.record(endpoint) {
            Some(record) => record.precedence(priority, adapter, self.now),
            None => QueuePrecedence::default(),
        }
    }

    /// [`InFlightLoad::prefill_work`] at a rank, or at its engine if no request has named the rank.
    pub(crate) fn prefill_work(&mut self, engine: &Engine, rank: u32) -> u64 {
        let whole = Placement::whole(engine.candidate_id());
        let at_rank = Placement {
            rank: Some(rank),
            ..whole
        };

        let placement = if self.ledger.record(at_rank).is_some() {
            at_rank
        } else {
            whole
        };
        self.in_flight(placement, None).prefill_work
    }

    /// See [`router_cost::SentRequests::conversations`].
    pub(crate) fn conversations(&mut self, engine: &Engine) -> (u32, f64) {
        let record = self.ledger.record(Placement::whole(engine.candidate_id()));
        record.map_or((0, 0.0), |record| record.conversations(self.now))
    }

    /// Looks for the request's conversation at an endpoint. Returns the live tokens there that the request
    /// replaces, wherever it is sent.
    pub(crate) fn find_context(&mut self, endpoint: Placement, request: &SentRequest) -> f64 {
        let (Some(conversation), Some(record)) =
            (request.conversation, self.ledger.record(endpoint))
        else {
            return 0.0;
        };

        let found = record.find_context(conversation, request.prompt_tokens, self.now);
        self.is_conversation_running |= found.is_running;
        self.paused_at.extend(found.paused_tokens.map(|_| endpoint));
        found.paused_tokens.unwrap_or(0.0)
    }

    /// An endpoint as a candidate for `request`, without its prefix. `load` is its last metrics sample.
    pub(crate) fn candidate(
        &mut self,
        engine: &Engine,
        endpoint: Placement,
        load: Option<(Load, Instant)>,
        request: &SentRequest,
    ) -> Candidate {
        let adapter = request.adapter.map(|adapter| match engine.load() {
            Some(sample) => self.ledger.adapter(endpoint, adapter, &sample.adapters),
            None => self.ledger.adapter(endpoint, adapter, &Default::default()),
        });

        let mut in_flight = match &load {
            Some((load, sampled_at)) => self.in_flight_under(endpoint, load, *sampled_at),
            None => self.in_flight(endpoint, None),
        };
        let replaced_tokens = self.find_context(endpoint, request);
        in_flight.live_tokens = (in_flight.live_tokens - replaced_tokens).max(0.0);

        // The engine does not pass over the requests without a LoRA slot for one that needs a slot too.
        let mut load = load.map(|(load, _)| load);
        if let Some(load) = load.as_mut().filter(|load| load.deferred > 0) {
            let precedence = self.precedence(endpoint, i32::MIN, request.adapter);
            load.deferred = load.deferred.saturating_sub(precedence.without_slot);
        }

        Candidate {
            load,
            in_flight,
            adapter: adapter.unwrap_or_default(),
            ..Candidate::default()
        }
    }

    /// Records one request that is sent now, and releases the lock. It counts at `rank` too.
    pub(crate) fn send(
        mut self,
        engine: &Engine,
        rank: Option<u32>,
        mut request: SentRequest,
    ) -> InFlightGuard {
        // A stream whose first token is never shown must not count as prefilling for ever.
        let tracker = self.tracker;
        request.is_streamed &=
            tracker.has_seen_token.load(Relaxed) || !tracker.has_missed_token.load(Relaxed);

        let placement = Placement {
            engine: engine.candidate_id(),
            rank,
        };
        if let Some(conversation) = request.conversation {
            for paused_at in take(&mut self.paused_at) {
                self.ledger
                    .resume(paused_at, conversation, request.prompt_tokens, self.now);
            }
        }

        let number = self.ledger.send(placement, request, self.now);
        drop(self);
        tracker.notifier.notify();

        InFlightGuard {
            tracker: Arc::clone(tracker),
            number,
            rank,
            is_prefilling: true,
            has_moved: false,
            is_detached: false,
            _polling: engine.keep_polled(),
        }
    }
}

impl InFlightGuard {
    /// Orders the engines to which the request could move, the cheapest first.
    pub(crate) fn sort_by_cost(
        &self,
        engines: &mut [Arc<Engine>],
        reusable_at: impl Fn(&Arc<Engine>) -> u32,
    ) {
        let sent = self.request();
        let prompt_tokens = sent.prompt_tokens;
        let mut records = self.tracker.lock();
        let candidates = Vec::from_iter(engines.iter().map(|engine| {
            let load = engine.load().map(|sample| (sample.load, sample.sampled_at));
            let placement = Placement::whole(engine.candidate_id());
            let reusable_tokens = reusable_at(engine);
            Candidate {
                reusable_tokens,
                prefix: f64::from(reusable_tokens) / f64::from(prompt_tokens.max(1)),
                ..records.candidate(engine, placement, load, &sent)
            }
        }));
        drop(records);

        let request = SelectionRequest {
            prompt_tokens,
            // A request that was admitted is not shed.
            priority: 0,
            seed: self.number,
            choices: engines.len(),
            others: share_of_others(&candidates),
        };
        if let Ok(selection) = select(&self.tracker.policy, &request, &candidates) {
            let ranked = Vec::from_iter(
                selection
                    .ranked
                    .iter()
                    .map(|&position| engines[position].id),
            );
            engines.sort_by_key(|engine| ranked.iter().take_while(|id| **id != engine.id).count());
        }
    }

    /// Moves the request to an engine that holds `cached_tokens` of it, without naming a rank.
    pub(crate) fn move_to(&mut self, engine: &Engine, cached_tokens: u32) {
        self.resend(engine, None, cached_tokens);
    }

    /// The same engine and rank get the request again, and compute its prompt.
    pub(crate) fn send_again(&mut self, engine: &Engine) {
        let sent = self.request();
        let local_tokens = sent.cached_tokens.saturating_sub(sent.fetched_tokens);
        self.resend(engine, self.rank, local_tokens);
    }

    /// A prefill endpoint computes the prompt, and this endpoint fetches the result.
    pub(crate) fn prefilled_elsewhere(&mut self) {
        self.note(PrefillEndReason::Untimed);
    }

    /// A streamed answer has had its first token.
    pub(crate) fn first_token(&mut self) {
        if !self.has_moved && take(&mut self.is_prefilling) {
            self.note(PrefillEndReason::FirstToken);
        }
        self.end_prefill();
    }

    /// Notes whether the front end has shown a token of a streamed answer.
    pub(crate) fn note_stream(&self, has_token: bool) {
        if has_token {
            self.tracker.has_seen_token.store(true, Relaxed);
        } else {
            self.tracker.has_missed_token.store(true, Relaxed);
        }
    }

    /// The prompt has been computed, at an unknown time. Cheap after the first call.
    pub(crate) fn end_prefill(&mut self) {
        if take(&mut self.is_prefilling) {
            self.note(PrefillEndReason::Untimed);
        }
    }

    /// The engine will not compute the prompt.
    pub(crate) fn refused(&mut self) {
        if take(&mut self.is_prefilling) {
            self.note(PrefillEndReason::Refused);
        }
    }

    /// Takes the lock.
    fn request(&self) -> SentRequest {
        self.tracker.lock().ledger.sent_request(self.number)
    }

    fn resend(&mut self, engine: &Engine, rank: Option<u32>, cached_tokens: u32) {
        let request = SentRequest {
            cached_tokens,
            fetched_tokens: 0,
            // The first attempt has counted the work for the previous turn's context.
            continued_tokens: 0,
            ..self.request()
        };

        // Dropping the old guard takes the lock, so the new one must have released it.
        let resent = self.tracker.lock().send(engine, rank, request);
        *self = resent;
        self.has_moved = true;
    }

    fn note(&self, end: PrefillEndReason) {
        let mut records = self.tracker.lock();
        records.ledger.end_prefill(self.number, end, records.now);
        self.tracker.changes.notify_one();
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        if self.is_detached {
            return;
        }
        self.refused();

        let mut records = self.tracker.lock();
        records.ledger.end(self.number, records.now);
        self.tracker.changes.notify_one();
    }
}

#[cfg(test)]
mod tests;
