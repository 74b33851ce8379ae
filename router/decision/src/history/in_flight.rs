//! The requests that this picker has in flight at each endpoint.
//!
//! Engines' metrics always lag. Without these records, a whole burst would follow its first request.
//! The picker's [`SentRequests`] does the accounting; this file gives it a clock, a lock and guards.

use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use hashbrown::HashMap;
use router_cost::{Candidate, InFlight, Policy, SentId, SentRequest, SentRequests};
use router_monitor::Engine;

use crate::choose::ranks::{Slot, Target};

/// From this many records on, those of idle endpoints are dropped.
const IDLE_ENDPOINTS_MAX: usize = 16_384;

/// Below that number, a record is dropped after this time without a request. Records are searched
/// once for every `SWEEP_AFTER` new ones.
const IDLE_TTL: Duration = Duration::from_secs(600);
const SWEEP_AFTER: usize = 64;

#[derive(Default)]
pub(crate) struct InFlightTracker {
    endpoints: Mutex<HashMap<Slot, SentRequests>>,
    policy: Policy,
    /// Envoy may be set up to show no body. That is assumed once a stream has ended without a token,
    /// and until any stream has had one.
    has_seen_token: AtomicBool,
    has_missed_token: AtomicBool,
}

/// The records, locked during a pick so that the next pick sees its result.
pub(crate) struct LockedRecords<'a> {
    tracker: &'a Arc<InFlightTracker>,
    endpoints: MutexGuard<'a, HashMap<Slot, SentRequests>>,
    now: Instant,
    /// A candidate has another request of the conversation in flight.
    pub(crate) is_conversation_running: bool,
}

/// Counts one request as in flight until it is dropped.
pub(crate) struct InFlightGuard {
    tracker: Arc<InFlightTracker>,
    pub(crate) endpoint: Slot,
    id: SentId,
    request: SentRequest,
    /// Its first token has not been seen.
    is_prefilling: bool,
    /// The request was tried elsewhere first, so its time says nothing about this engine.
    has_moved: bool,
    /// Counts the request at one rank of the engine too.
    at_rank: Option<(Slot, SentId)>,
}

impl InFlightTracker {
    pub(crate) fn new(policy: Policy) -> Arc<Self> {
        Arc::new(Self {
            policy,
            ..Self::default()
        })
    }

    pub(crate) fn lock(self: &Arc<Self>) -> LockedRecords<'_> {
        let endpoints = self.endpoints.lock();
        LockedRecords {
            tracker: self,
            endpoints: endpoints.unwrap_or_else(PoisonError::into_inner),
            now: Instant::now(),
            is_conversation_running: false,
        }
    }
}

impl LockedRecords<'_> {
    /// What is in flight at an endpoint whose load was sampled at `sampled_at`.
    pub(crate) fn in_flight(&mut self, endpoint: Slot, sampled_at: Option<Instant>) -> InFlight {
        let record = self.endpoints.get_mut(&endpoint);
        record.map_or_else(InFlight::default, |it| it.in_flight(sampled_at, self.now))
    }

    /// [`InFlight::prefill_work`] at a rank, or at its engine if no request has named the rank.
    pub(crate) fn prefill_work(&mut self, engine: &Engine, rank: u32) -> u64 {
        let whole = Slot::whole(engine.id);
        let at_rank = Slot {
            rank: Some(rank),
            ..whole
        };
        let slot = if self.endpoints.contains_key(&at_rank) {
            at_rank
        } else {
            whole
        };
        self.in_flight(slot, None).prefill_work
    }

    /// See [`SentRequests::conversations`].
    pub(crate) fn conversations(&mut self, engine: &Engine) -> (u32, f64) {
        let record = self.endpoints.get_mut(&Slot::whole(engine.id));
        record.map_or((0, 0.0), |it| it.conversations(self.now))
    }

    /// A conversation's context stops counting at an engine, unless its request is sent there.
    pub(crate) fn resume(&mut self, engine: &Engine, conversation: u64, prompt_tokens: u32) {
        if let Some(record) = self.endpoints.get_mut(&Slot::whole(engine.id)) {
            record.resume(conversation, prompt_tokens, self.now);
        }
    }

    /// A target as a candidate for `request`, without its prefix.
    pub(crate) fn candidate(&mut self, target: &Target<'_>, request: &SentRequest) -> Candidate {
        let (load, sampled_at) = target.load.unzip();
        let mut unknown = SentRequests::default();
        let record = self.endpoints.get_mut(&target.slot);
        let record = record.unwrap_or(&mut unknown);
        if let Some(conversation) = request.conversation {
            self.is_conversation_running |=
                record.resume(conversation, request.prompt_tokens, self.now);
        }
        let adapter = request.adapter.map(|adapter| match target.engine.load() {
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

    /// Records one request that is sent now. It counts at `rank` too.
    pub(crate) fn send(
        mut self,
        engine: &Engine,
        rank: Option<u32>,
        mut request: SentRequest,
    ) -> InFlightGuard {
        let tracker = self.tracker;
        request.is_streamed &=
            tracker.has_seen_token.load(Relaxed) || !tracker.has_missed_token.load(Relaxed);
        let whole = Slot::whole(engine.id);
        // Where ranks are the candidates, nothing has resumed the conversation at the whole engine.
        if let (Some(conversation), Some(_)) = (request.conversation, rank) {
            self.resume(engine, conversation, request.prompt_tokens);
        }
        let at_rank = rank.map(|_| Slot { rank, ..whole });
        InFlightGuard {
            tracker: Arc::clone(tracker),
            endpoint: whole,
            id: self.add(whole, &request),
            request,
            is_prefilling: true,
            has_moved: false,
            at_rank: at_rank.map(|slot| (slot, self.add(slot, &request))),
        }
    }

    fn add(&mut self, endpoint: Slot, request: &SentRequest) -> SentId {
        let records = self.endpoints.len();
        if records.is_multiple_of(SWEEP_AFTER) && !self.endpoints.contains_key(&endpoint) {
            let ttl = IDLE_TTL * u32::from(records < IDLE_ENDPOINTS_MAX);
            self.endpoints
                .retain(|_, it| !it.is_idle_for(ttl, self.now));
        }
        let record = self.endpoints.entry(endpoint).or_default();
        record.send(&self.tracker.policy, request, self.now)
    }
}

impl InFlightGuard {
    /// Moves the request to an engine that holds `cached_tokens` of it, without naming a rank.
    pub(crate) fn move_to(&mut self, engine: &Engine, cached_tokens: u32) {
        (self.request.cached_tokens, self.request.fetched_tokens) = (cached_tokens, 0);
        let moved = self.tracker.lock().send(engine, None, self.request);
        *self = moved;
        self.has_moved = true;
    }

    /// The same engine and rank get the request again, and compute its prompt.
    pub(crate) fn send_again(&mut self, engine: &Engine) {
        let rank = self.at_rank.and_then(|(slot, _)| slot.rank);
        let fetched = std::mem::take(&mut self.request.fetched_tokens);
        self.request.cached_tokens = self.request.cached_tokens.saturating_sub(fetched);
        let again = self.tracker.lock().send(engine, rank, self.request);
        *self = again;
        self.has_moved = true;
    }

    /// A prefill endpoint computes the prompt, and this endpoint fetches the result.
    pub(crate) fn prefilled_elsewhere(&mut self) {
        self.update(SentRequests::end_prefill);
    }

    /// A streamed answer has had its first token.
    pub(crate) fn first_token(&mut self) {
        if !self.has_moved && std::mem::take(&mut self.is_prefilling) {
            self.update(SentRequests::first_token);
        }
        self.end_prefill();
    }

    /// Notes whether the front end has shown a token of a streamed answer.
    pub(crate) fn note_stream(&self, has_token: bool) {
        match has_token {
            true => self.tracker.has_seen_token.store(true, Relaxed),
            false => self.tracker.has_missed_token.store(true, Relaxed),
        }
    }

    /// The prompt has been computed, at an unknown time. Cheap after the first call.
    pub(crate) fn end_prefill(&mut self) {
        if std::mem::take(&mut self.is_prefilling) {
            self.update(SentRequests::end_prefill);
        }
    }

    /// The engine will not compute the prompt.
    pub(crate) fn refused(&mut self) {
        if std::mem::take(&mut self.is_prefilling) {
            self.update(SentRequests::refuse);
        }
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
