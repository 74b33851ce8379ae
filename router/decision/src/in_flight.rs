//! The requests and prompts that this picker has sent to each endpoint.
//!
//! Engines' metrics and events always lag. Without these records, a whole burst would follow its
//! first request, and a conversation's next turn could go anywhere. Records are kept by address, so
//! they survive when an endpoint leaves the pool and returns.

use std::collections::VecDeque;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use hashbrown::HashMap;
use router_discovery::Engine;
use router_picker::InFlight;
use tokio::sync::mpsc;

use crate::prefills::{PrefillId, Prefills};
use crate::ranks::Slot;
use crate::saved_prompts::ComputedPrompt;
use crate::sent_prompts::{PROMPT_TTL, PrefixHash, SentPrompts};

/// From this many records on, those of idle endpoints are dropped.
const IDLE_ENDPOINTS_MAX: usize = 8192;

/// Limits of the timestamps per endpoint. No usable load sample is older.
const TIMESTAMPS_MAX: usize = 1024;
const TIMESTAMP_TTL: Duration = Duration::from_secs(10);

/// Hashes of computed prompts that are remembered for all endpoints together: some 20,000
/// prompts of 10 KB, in 40 MB at most.
const PROMPT_HASHES_MAX: usize = 1 << 19;

pub(crate) struct InFlightTracker {
    endpoints: Mutex<HashMap<Slot, EndpointRecord>>,
    /// How long after its first token a prompt may be missing in an exact index.
    announced_within: Duration,
    /// Set where computed prompts are saved.
    unsaved: OnceLock<mpsc::Sender<ComputedPrompt>>,
}

/// The records, locked during a pick so that the next pick sees its result.
pub(crate) struct LockedRecords<'a> {
    tracker: &'a Arc<InFlightTracker>,
    endpoints: MutexGuard<'a, HashMap<Slot, EndpointRecord>>,
    now: Instant,
}

/// Recent timestamps, oldest first.
#[derive(Debug, Default)]
struct Timestamps(VecDeque<Instant>);

#[derive(Debug, Default)]
struct EndpointRecord {
    requests: u32,
    sent: Timestamps,
    ended: Timestamps,
    prefills: Prefills,
    prompts: SentPrompts,
}

/// Counts one request as in flight until it is dropped.
pub(crate) struct InFlightGuard {
    tracker: Arc<InFlightTracker>,
    pub(crate) endpoint: Slot,
    prefill: PrefillId,
    prefill_tokens: u64,
    prompt: Vec<u64>,
    /// Its first token has not been seen.
    is_prefilling: bool,
    /// Counts the request at one rank of the engine too.
    at_rank: Option<Box<Self>>,
}

impl InFlightTracker {
    pub(crate) fn new(announced_within: Duration) -> Arc<Self> {
        Arc::new(Self {
            endpoints: Mutex::default(),
            announced_within,
            unsaved: OnceLock::new(),
        })
    }

    /// Restores the prompts of an earlier process. New ones are sent to `unsaved`.
    pub(crate) fn restore(
        &self,
        prompts: Vec<ComputedPrompt>,
        unsaved: mpsc::Sender<ComputedPrompt>,
    ) {
        let mut endpoints = self.endpoints();
        for prompt in prompts {
            let hashes_max = PROMPT_HASHES_MAX / endpoints.len().max(1);
            let known = &mut endpoints.entry(prompt.endpoint).or_default().prompts;
            known.note_process(prompt.process_start_ms, prompt.at);
            known.sent(&prompt.hashes);
            known.computed(prompt.hashes, prompt.at, hashes_max);
        }
        self.unsaved.get_or_init(|| unsaved);
    }

    pub(crate) fn lock(self: &Arc<Self>) -> LockedRecords<'_> {
        LockedRecords {
            tracker: self,
            endpoints: self.endpoints(),
            now: Instant::now(),
        }
    }

    fn endpoints(&self) -> MutexGuard<'_, HashMap<Slot, EndpointRecord>> {
        self.endpoints
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl LockedRecords<'_> {
    /// What is in flight at an endpoint whose load was sampled at `sampled_at`.
    pub(crate) fn in_flight(&mut self, endpoint: Slot, sampled_at: Option<Instant>) -> InFlight {
        let Some(record) = self.endpoints.get_mut(&endpoint) else {
            return InFlight::default();
        };
        let at_scrape = sampled_at.map_or(0, |at| record.requests_at(at));
        InFlight {
            requests: record.requests,
            prefill_tokens: record.prefills.pending_tokens(self.now),
            prefill_time: record.prefills.running_for(self.now),
            at_scrape,
        }
    }

    /// Requests without a first token, as of the last [`in_flight`](Self::in_flight).
    pub(crate) fn prefilling(&self, endpoint: Slot) -> u32 {
        let record = self.endpoints.get(&endpoint);
        record.map_or(0, |record| record.prefills.len() as u32)
    }

    /// The share of a prompt that an endpoint should hold because it was sent there. If the index
    /// has all of the endpoint's events, only prompts too recent for the index count.
    pub(crate) fn sent_share(
        &mut self,
        endpoint: Slot,
        prompt: &[PrefixHash],
        process: impl FnOnce() -> Option<u64>,
        is_indexed: impl FnOnce() -> bool,
    ) -> f64 {
        let known = self.endpoints.get_mut(&endpoint);
        let Some(record) = known.filter(|record| record.prompts.may_know(prompt)) else {
            return 0.0;
        };
        record.prompts.note_process(process(), self.now);
        let age = match is_indexed() {
            true => self.tracker.announced_within,
            false => PROMPT_TTL,
        };
        record.prompts.share(prompt, self.now, age)
    }

    /// Records one request that is sent now. It counts at `rank` too. The prompt is remembered there
    /// if the request names the rank, and otherwise for the engine as a whole.
    pub(crate) fn send(
        mut self,
        engine: &Engine,
        rank: Option<(u32, bool)>,
        tokens: u64,
        prompt: Vec<u64>,
    ) -> InFlightGuard {
        let (whole, process) = (Slot::whole(engine.id), process_start_ms(engine));
        let (own, of_rank) = match rank {
            Some((_, true)) => (Vec::new(), prompt),
            _ => (prompt, Vec::new()),
        };
        let mut guard = self.add(whole, process, tokens, own);
        if let Some((rank, _)) = rank {
            let rank = Some(rank);
            guard.at_rank = Some(
                self.add(Slot { rank, ..whole }, process, tokens, of_rank)
                    .into(),
            );
        }
        guard
    }

    fn add(
        &mut self,
        endpoint: Slot,
        process: Option<u64>,
        prefill_tokens: u64,
        prompt: Vec<u64>,
    ) -> InFlightGuard {
        if !self.endpoints.contains_key(&endpoint) {
            let is_full = self.endpoints.len() >= IDLE_ENDPOINTS_MAX;
            self.endpoints.retain(|_, record| {
                record.requests > 0 || !is_full && record.prompts.remembers_any(self.now)
            });
        }
        let record = self.endpoints.entry(endpoint).or_default();
        record.requests += 1;
        record.sent.note(self.now);
        record.prompts.note_process(process, self.now);
        record.prompts.sent(&prompt);
        InFlightGuard {
            tracker: Arc::clone(self.tracker),
            endpoint,
            prefill: record.prefills.begin(prefill_tokens, self.now),
            prefill_tokens,
            prompt,
            is_prefilling: true,
            at_rank: None,
        }
    }
}

pub(crate) fn process_start_ms(engine: &Engine) -> Option<u64> {
    engine.last_load()?.process_start_ms
}

impl Timestamps {
    fn note(&mut self, now: Instant) {
        let old = |at: &Instant| now.duration_since(*at) > TIMESTAMP_TTL;
        while self.0.len() >= TIMESTAMPS_MAX || self.0.front().is_some_and(old) {
            self.0.pop_front();
        }
        self.0.push_back(now);
    }

    fn since(&self, moment: Instant) -> u32 {
        // Loads are sampled several times a second, so few timestamps are newer.
        let newer = self.0.iter().rev().take_while(|at| **at > moment);
        newer.count() as u32
    }
}

impl EndpointRecord {
    /// Requests that were in flight at a moment of the last seconds.
    fn requests_at(&self, moment: Instant) -> u32 {
        let with_ended = self.requests.saturating_add(self.ended.since(moment));
        with_ended.saturating_sub(self.sent.since(moment))
    }
}

impl InFlightGuard {
    /// The same request at another engine, or without its rank.
    pub(crate) fn moved(&self, engine: &Engine) -> Self {
        let of_rank = self.at_rank.iter().flat_map(|rank| &rank.prompt);
        let prompt = self.prompt.iter().chain(of_rank).copied().collect();
        let records = self.tracker.lock();
        records.send(engine, None, self.prefill_tokens, prompt)
    }

    /// A prefill endpoint computes the prompt, and this endpoint fetches the result.
    pub(crate) fn prefilled_elsewhere(&mut self) {
        self.prefill_tokens = 0;
        if let Some(rank) = &mut self.at_rank {
            rank.prefilled_elsewhere();
        }
        if let Some(record) = self.tracker.endpoints().get_mut(&self.endpoint) {
            record.prefills.end(self.prefill);
        }
    }

    /// The engine has computed the prompt, and its events will soon say so. Cheap after the
    /// first time.
    pub(crate) fn computed(&mut self) {
        self.end_prefill(true);
    }

    /// The engine will not compute the prompt.
    pub(crate) fn refused(&mut self) {
        self.end_prefill(false);
    }

    fn end_prefill(&mut self, computed: bool) {
        if !std::mem::take(&mut self.is_prefilling) {
            return;
        }
        if let Some(rank) = &mut self.at_rank {
            rank.end_prefill(computed);
        }
        let prompt = std::mem::take(&mut self.prompt);
        let mut endpoints = self.tracker.endpoints();
        let hashes_max = PROMPT_HASHES_MAX / endpoints.len().max(1);
        let Some(record) = endpoints.get_mut(&self.endpoint) else {
            return;
        };
        record.prefills.end(self.prefill);
        if !computed || prompt.is_empty() {
            return record.prompts.refused(&prompt);
        }
        let now = Instant::now();
        if let Some(Ok(permit)) = self.tracker.unsaved.get().map(mpsc::Sender::try_reserve) {
            permit.send(ComputedPrompt {
                at: now,
                endpoint: self.endpoint,
                process_start_ms: record.prompts.process_start_ms(),
                hashes: prompt.clone(),
            });
        }
        record.prompts.computed(prompt, now, hashes_max);
    }
}

impl Drop for InFlightGuard {
    fn drop(&mut self) {
        self.end_prefill(false);
        if let Some(record) = self.tracker.endpoints().get_mut(&self.endpoint) {
            record.requests -= 1;
            record.ended.note(Instant::now());
        }
    }
}

#[cfg(test)]
mod tests;
