//! The requests that all pickers have in flight at each endpoint.
//!
//! The [`Ledger`] of `router/cost` does the accounting. This file gives it a clock, a lock and guards, and
//! `live/requests.rs` connects it to the other pickers.

use std::mem::take;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};

use parking_lot::{Mutex, MutexGuard};
use router_cost::{Candidate, InFlight, Ledger, Load, Policy, PrefillEnd, SentRequest};
use router_monitor::{Engine, EngineId};
use tokio::time::Instant;

use super::Placement;
use crate::live::NewsBell;

pub(crate) struct InFlightTracker {
    ledger: Mutex<Ledger<EngineId>>,
    bell: Arc<NewsBell>,
    /// Whether front ends have shown the first token of any stream, and whether they have hidden any.
    /// If they have only hidden them, no request waits for one.
    has_seen_token: AtomicBool,
    has_missed_token: AtomicBool,
}

/// The records, locked during a pick so that the next pick sees its result.
pub(crate) struct LockedRecords<'a> {
    tracker: &'a Arc<InFlightTracker>,
    pub(crate) ledger: MutexGuard<'a, Ledger<EngineId>>,
    pub(crate) now: std::time::Instant,
    /// A candidate has another request of the conversation in flight.
    pub(crate) is_conversation_running: bool,
}

/// Counts one request as in flight until it is dropped.
pub(crate) struct InFlightGuard {
    tracker: Arc<InFlightTracker>,
    /// In the ledger.
    number: u64,
    rank: Option<u32>,
    request: SentRequest,
    /// Its first token has not been seen.
    is_prefilling: bool,
    /// The request was tried elsewhere first, so its time says nothing about this engine.
    has_moved: bool,
}

impl InFlightTracker {
    pub(crate) fn new(policy: Policy, bell: Arc<NewsBell>) -> Arc<Self> {
        Arc::new(Self {
            ledger: Mutex::new(Ledger::new(policy)),
            bell,
            has_seen_token: AtomicBool::new(false),
            has_missed_token: AtomicBool::new(false),
        })
    }

    pub(crate) fn lock(self: &Arc<Self>) -> LockedRecords<'_> {
        LockedRecords {
            tracker: self,
            ledger: self.ledger.lock(),
            now: Instant::now().into_std(),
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
        let sampled_at = sampled_at.map(Instant::into_std);
        self.ledger.in_flight(endpoint, sampled_at, self.now)
    }

    /// [`InFlight::prefill_work`] at a rank, or at its engine if no request has named the rank.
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

    /// A conversation's context stops counting at an engine, unless its request is sent there.
    pub(crate) fn resume(&mut self, engine: &Engine, conversation: u64, prompt_tokens: u32) {
        let whole = Placement::whole(engine.candidate_id());
        self.ledger
            .resume(whole, conversation, prompt_tokens, self.now);
    }

    /// An endpoint as a candidate for `request`, without its prefix. `load` is its last metrics sample.
    pub(crate) fn candidate(
        &mut self,
        engine: &Engine,
        endpoint: Placement,
        load: Option<(Load, Instant)>,
        request: &SentRequest,
    ) -> Candidate {
        if let Some(conversation) = request.conversation {
            self.is_conversation_running |=
                self.ledger
                    .resume(endpoint, conversation, request.prompt_tokens, self.now);
        }

        let (load, sampled_at) = load.unzip();
        let adapter = request.adapter.map(|adapter| match engine.load() {
            Some(sample) => self.ledger.adapter(endpoint, adapter, &sample.adapters),
            None => self.ledger.adapter(endpoint, adapter, &Default::default()),
        });

        Candidate {
            load,
            in_flight: self.in_flight(endpoint, sampled_at),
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
        let number = self.ledger.send(placement, request, self.now);
        drop(self);
        tracker.bell.ring();

        InFlightGuard {
            tracker: Arc::clone(tracker),
            number,
            rank,
            request,
            is_prefilling: true,
            has_moved: false,
        }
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
        self.resend(engine, self.rank);
    }

    /// A prefill endpoint computes the prompt, and this endpoint fetches the result.
    pub(crate) fn prefilled_elsewhere(&mut self) {
        self.note(PrefillEnd::Untimed);
    }

    /// A streamed answer has had its first token.
    pub(crate) fn first_token(&mut self) {
        if !self.has_moved && take(&mut self.is_prefilling) {
            self.note(PrefillEnd::FirstToken);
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
            self.note(PrefillEnd::Untimed);
        }
    }

    /// The engine will not compute the prompt.
    pub(crate) fn refused(&mut self) {
        if take(&mut self.is_prefilling) {
            self.note(PrefillEnd::Refused);
        }
    }

    fn resend(&mut self, engine: &Engine, rank: Option<u32>) {
        // Dropping the old guard takes the lock, so the new one must have released it.
        let resent = self.tracker.lock().send(engine, rank, self.request);
        *self = resent;
        self.has_moved = true;
    }

    fn note(&self, end: PrefillEnd) {
        let mut records = self.tracker.lock();
        records.ledger.end_prefill(self.number, end, records.now);
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.refused();

        let mut records = self.tracker.lock();
        records.ledger.end(self.number, records.now);
    }
}

#[cfg(test)]
mod tests;
