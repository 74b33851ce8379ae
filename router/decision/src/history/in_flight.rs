//! The requests that this picker has in flight at each endpoint.
//!
//! [`SentRequests`] of `router/cost` does the accounting. This file gives it a clock, a lock and guards.

use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use hashbrown::HashMap;
use parking_lot::{Mutex, MutexGuard};
use router_cost::{Candidate, InFlight, Load, Policy, SentId, SentRequest, SentRequests};
use router_monitor::Engine;

use super::Placement;

/// From this many records on, those of idle endpoints are dropped.
const IDLE_ENDPOINTS_MAX: usize = 16_384;

/// Below that number, a record is dropped after this time without a request.
const IDLE_TTL: Duration = Duration::from_secs(600);

/// Idle records are searched for once for this many new ones.
const SWEEP_AFTER: usize = 64;

#[derive(Default)]
pub(crate) struct InFlightTracker {
    endpoints: Mutex<HashMap<Placement, SentRequests>>,
    policy: Policy,
    /// Whether front ends have shown the first token of any stream, and whether they have hidden any.
    /// If they have only hidden them, no request waits for one.
    has_seen_token: AtomicBool,
    has_missed_token: AtomicBool,
}

/// The records, locked during a pick so that the next pick sees its result.
pub(crate) struct LockedRecords<'a> {
    tracker: &'a Arc<InFlightTracker>,
    endpoints: MutexGuard<'a, HashMap<Placement, SentRequests>>,
    now: Instant,
    /// A candidate has another request of the conversation in flight.
    pub(crate) is_conversation_running: bool,
}

/// Counts one request as in flight until it is dropped.
pub(crate) struct InFlightGuard {
    tracker: Arc<InFlightTracker>,
    endpoint: Placement,
    id: SentId,
    request: SentRequest,
    /// Its first token has not been seen.
    is_prefilling: bool,
    /// The request was tried elsewhere first, so its time says nothing about this engine.
    has_moved: bool,
    /// Counts the request at one rank of the engine too.
    at_rank: Option<(Placement, SentId)>,
}

impl InFlightTracker {
    pub(crate) fn new(policy: Policy) -> Arc<Self> {
        Arc::new(Self {
            policy,
            ..Self::default()
        })
    }

    pub(crate) fn lock(self: &Arc<Self>) -> LockedRecords<'_> {
        LockedRecords {
            tracker: self,
            endpoints: self.endpoints.lock(),
            now: Instant::now(),
            is_conversation_running: false,
        }
    }
}

impl LockedRecords<'_> {
    /// What is in flight at an endpoint whose load was sampled at `sampled_at`.
    pub(crate) fn in_flight(
        &mut self,
        endpoint: Placement,
        sampled_at: Option<Instant>,
    ) -> InFlight {
        match self.endpoints.get_mut(&endpoint) {
            Some(record) => record.in_flight(sampled_at, self.now),
            None => InFlight::default(),
        }
    }

    /// [`InFlight::prefill_work`] at a rank, or at its engine if no request has named the rank.
    pub(crate) fn prefill_work(&mut self, engine: &Engine, rank: u32) -> u64 {
        let whole = Placement::whole(engine.id);
        let at_rank = Placement {
            rank: Some(rank),
            ..whole
        };

        let placement = if self.endpoints.contains_key(&at_rank) {
            at_rank
        } else {
            whole
        };
        self.in_flight(placement, None).prefill_work
    }

    /// See [`SentRequests::conversations`].
    pub(crate) fn conversations(&mut self, engine: &Engine) -> (u32, f64) {
        let record = self.endpoints.get_mut(&Placement::whole(engine.id));
        record.map_or((0, 0.0), |record| record.conversations(self.now))
    }

    /// A conversation's context stops counting at an engine, unless its request is sent there.
    pub(crate) fn resume(&mut self, engine: &Engine, conversation: u64, prompt_tokens: u32) {
        if let Some(record) = self.endpoints.get_mut(&Placement::whole(engine.id)) {
            record.resume(conversation, prompt_tokens, self.now);
        }
    }

    /// An endpoint as a candidate for `request`, without its prefix. `load` is its last metrics sample.
    pub(crate) fn candidate(
        &mut self,
        engine: &Engine,
        endpoint: Placement,
        load: Option<(Load, Instant)>,
        request: &SentRequest,
    ) -> Candidate {
        let (load, sampled_at) = load.unzip();
        let mut empty_record = SentRequests::default();
        let record = self
            .endpoints
            .get_mut(&endpoint)
            .unwrap_or(&mut empty_record);

        if let Some(conversation) = request.conversation {
            self.is_conversation_running |=
                record.resume(conversation, request.prompt_tokens, self.now);
        }

        let adapter = request.adapter.map(|adapter| match engine.load() {
            Some(sample) => record.adapter(adapter, &sample.adapters),
            None => record.adapter(adapter, &Default::default()),
        });

        Candidate {
            load,
            in_flight: record.in_flight(sampled_at, self.now),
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

        // Where ranks are the candidates, nothing has resumed the conversation at the whole engine.
        if rank.is_some()
            && let Some(conversation) = request.conversation
        {
            self.resume(engine, conversation, request.prompt_tokens);
        }

        let whole = Placement::whole(engine.id);
        let id = self.add(whole, &request);

        let mut at_rank = None;
        if rank.is_some() {
            let placement = Placement { rank, ..whole };
            at_rank = Some((placement, self.add(placement, &request)));
        }

        InFlightGuard {
            tracker: Arc::clone(tracker),
            endpoint: whole,
            id,
            request,
            is_prefilling: true,
            has_moved: false,
            at_rank,
        }
    }

    fn add(&mut self, endpoint: Placement, request: &SentRequest) -> SentId {
        let is_sweep_due = self.endpoints.len().is_multiple_of(SWEEP_AFTER);
        if is_sweep_due && !self.endpoints.contains_key(&endpoint) {
            self.drop_idle_records();
        }

        let record = self.endpoints.entry(endpoint).or_default();
        record.send(&self.tracker.policy, request, self.now)
    }

    fn drop_idle_records(&mut self) {
        let ttl = if self.endpoints.len() < IDLE_ENDPOINTS_MAX {
            IDLE_TTL
        } else {
            Duration::ZERO
        };
        self.endpoints
            .retain(|_, record| !record.is_idle_for(ttl, self.now));
    }
}

impl InFlightGuard {
    /// Moves the request to an engine that holds `cached_tokens` of it, without naming a rank.
    pub(crate) fn move_to(&mut self, engine: &Engine, cached_tokens: u32) {
        self.request.cached_tokens = cached_tokens;
        self.request.fetched_tokens = 0;
        self.resend(engine, None);
    }

    /// The same engine and rank get the request again, and compute its prompt.
    pub(crate) fn send_again(&mut self, engine: &Engine) {
        let fetched_tokens = take(&mut self.request.fetched_tokens);
        self.request.cached_tokens = self.request.cached_tokens.saturating_sub(fetched_tokens);

        let rank = self.at_rank.and_then(|(placement, _)| placement.rank);
        self.resend(engine, rank);
    }

    /// A prefill endpoint computes the prompt, and this endpoint fetches the result.
    pub(crate) fn prefilled_elsewhere(&mut self) {
        self.update(SentRequests::end_prefill);
    }

    /// A streamed answer has had its first token.
    pub(crate) fn first_token(&mut self) {
        if !self.has_moved && take(&mut self.is_prefilling) {
            self.update(SentRequests::first_token);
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
            self.update(SentRequests::end_prefill);
        }
    }

    /// The engine will not compute the prompt.
    pub(crate) fn refused(&mut self) {
        if take(&mut self.is_prefilling) {
            self.update(SentRequests::refuse);
        }
    }

    fn resend(&mut self, engine: &Engine, rank: Option<u32>) {
        // Dropping the old guard takes the lock, so the new one must have released it.
        let resent = self.tracker.lock().send(engine, rank, self.request);
        *self = resent;
        self.has_moved = true;
    }

    /// Changes the records of the engine and of the rank.
    fn update(&self, change: fn(&mut SentRequests, SentId, Instant)) {
        let mut records = self.tracker.lock();
        for (endpoint, id) in [(self.endpoint, self.id)].into_iter().chain(self.at_rank) {
            if let Some(record) = records.endpoints.get_mut(&endpoint) {
                change(record, id, records.now);
            }
        }
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.refused();
        self.update(SentRequests::end);
    }
}

#[cfg(test)]
mod tests;
