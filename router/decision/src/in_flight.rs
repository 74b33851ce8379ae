//! The requests and prompts that this picker has sent to each endpoint.
//!
//! Engines' metrics and events always lag. Without these records, a whole burst would follow its
//! first request, and a conversation's next turn could go anywhere. Records are kept by address, so
//! they survive when an endpoint leaves the pool and returns.

use std::collections::VecDeque;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex, MutexGuard, OnceLock, PoisonError};
use std::time::{Duration, Instant};

use hashbrown::HashMap;
use router_picker::InFlight;
use tokio::sync::mpsc;

use crate::SampledLoads;
use crate::prefills::{PrefillId, Prefills};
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
    endpoints: Mutex<HashMap<SocketAddr, EndpointRecord>>,
    loads: Arc<dyn SampledLoads>,
    /// How long after its first token a prompt may be missing in an exact index.
    announced_within: Duration,
    /// Set where computed prompts are saved.
    unsaved: OnceLock<mpsc::Sender<ComputedPrompt>>,
}

/// The records, locked during a pick so that the next pick sees its result.
pub(crate) struct LockedRecords<'a> {
    tracker: &'a Arc<InFlightTracker>,
    endpoints: MutexGuard<'a, HashMap<SocketAddr, EndpointRecord>>,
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
    pub(crate) endpoint: SocketAddr,
    prefill: PrefillId,
    prefill_tokens: u64,
    prompt: Vec<u64>,
    /// Its first token has not been seen.
    is_prefilling: bool,
}

impl InFlightTracker {
    pub(crate) fn new(loads: Arc<dyn SampledLoads>, announced_within: Duration) -> Arc<Self> {
        Arc::new(Self {
            endpoints: Mutex::default(),
            loads,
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

    fn endpoints(&self) -> MutexGuard<'_, HashMap<SocketAddr, EndpointRecord>> {
        self.endpoints
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
    }
}

impl LockedRecords<'_> {
    /// What is in flight at an endpoint whose load was sampled at `sampled_at`.
    pub(crate) fn in_flight(
        &mut self,
        endpoint: SocketAddr,
        sampled_at: Option<Instant>,
    ) -> InFlight {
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
    pub(crate) fn prefilling(&self, endpoint: SocketAddr) -> u32 {
        let record = self.endpoints.get(&endpoint);
        record.map_or(0, |record| record.prefills.len() as u32)
    }

    /// The share of a prompt that an endpoint should hold because it was sent there. If the index
    /// has all of the endpoint's events, only prompts too recent for the index count.
    pub(crate) fn sent_share(
        &mut self,
        endpoint: SocketAddr,
        prompt: &[PrefixHash],
        is_indexed: impl FnOnce() -> bool,
    ) -> f64 {
        let known = self.endpoints.get_mut(&endpoint);
        let Some(record) = known.filter(|record| record.prompts.may_know(prompt)) else {
            return 0.0;
        };
        let process = self.tracker.loads.process_start_ms(&endpoint);
        record.prompts.note_process(process, self.now);
        let age = match is_indexed() {
            true => self.tracker.announced_within,
            false => PROMPT_TTL,
        };
        record.prompts.share(prompt, self.now, age)
    }

    /// Records one request that is sent now.
    pub(crate) fn send(
        mut self,
        endpoint: SocketAddr,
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
        let process = self.tracker.loads.process_start_ms(&endpoint);
        record.prompts.note_process(process, self.now);
        record.prompts.sent(&prompt);
        InFlightGuard {
            tracker: Arc::clone(self.tracker),
            endpoint,
            prefill: record.prefills.begin(prefill_tokens, self.now),
            prefill_tokens,
            prompt,
            is_prefilling: true,
        }
    }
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
    /// The same request at another endpoint.
    pub(crate) fn moved(&self, endpoint: SocketAddr) -> Self {
        let records = self.tracker.lock();
        records.send(endpoint, self.prefill_tokens, self.prompt.clone())
    }

    /// A prefill endpoint computes the prompt, and this endpoint fetches the result.
    pub(crate) fn prefilled_elsewhere(&mut self) {
        self.prefill_tokens = 0;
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
mod tests {
    use super::*;
    use crate::NoLoads;
    use crate::sent_prompts::{hashes_of, prefix_hashes};

    const AGE: Duration = Duration::from_secs(5);

    fn address(port: u16) -> SocketAddr {
        SocketAddr::from(([10, 0, 0, 1], port))
    }

    #[test]
    fn requests_come_and_go() {
        let tracker = InFlightTracker::new(Arc::new(NoLoads), AGE);
        let at = |port| tracker.lock().in_flight(address(port), None);
        assert_eq!(at(1), InFlight::default());
        let mut first = tracker.lock().send(address(1), 10_000_000, Vec::new());
        let second = tracker.lock().send(address(1), 50_000_000, Vec::new());
        assert_eq!((at(1).requests, at(1).prefill_tokens), (2, 60_000_000));
        first.computed();
        first.computed();
        assert_eq!((at(1).requests, at(1).prefill_tokens), (2, 50_000_000));
        drop(second);
        drop(first);
        assert_eq!(at(1), InFlight::default());
        assert_eq!(at(2), InFlight::default());
    }

    #[test]
    fn what_was_there_at_a_sample_is_known() {
        let tracker = InFlightTracker::new(Arc::new(NoLoads), AGE);
        let before = Instant::now();
        let pause = || std::thread::sleep(Duration::from_millis(2));
        let send = || tracker.lock().send(address(1), 0, Vec::new());
        pause();
        let _first = send();
        pause();
        let between = Instant::now();
        pause();
        let second = send();
        pause();
        let both = Instant::now();
        let at = |moment| {
            let in_flight = tracker.lock().in_flight(address(1), Some(moment));
            in_flight.at_scrape
        };
        assert_eq!([before, between, both].map(at), [0, 1, 2]);
        pause();
        drop(second);
        assert_eq!([before, between, both].map(at), [0, 1, 2]);
        assert_eq!(at(Instant::now()), 1);
    }

    #[test]
    fn idle_endpoints_are_bounded_and_those_in_use_are_kept() {
        let tracker = InFlightTracker::new(Arc::new(NoLoads), AGE);
        let kept = tracker.lock().send(address(1), 7, Vec::new());
        for n in 0..3 * IDLE_ENDPOINTS_MAX {
            let n = u32::try_from(n).unwrap();
            let address = SocketAddr::from((std::net::Ipv4Addr::from(n), 9));
            drop(tracker.lock().send(address, 0, Vec::new()));
        }
        assert!(tracker.endpoints().len() <= IDLE_ENDPOINTS_MAX);
        assert_eq!(tracker.lock().in_flight(address(1), None).requests, 1);
        drop(kept);
    }

    #[test]
    fn an_exact_index_need_not_show_the_newest_prompts() {
        let text = "x".repeat(600);
        let prompt = || prefix_hashes("m", text.as_bytes(), &(0..600), &[]);
        for (announced_within, indexed) in [(AGE, 1.0), (Duration::ZERO, 0.0)] {
            let tracker = InFlightTracker::new(Arc::new(NoLoads), announced_within);
            let share = |is_indexed: bool| {
                let mut records = tracker.lock();
                records.sent_share(address(1), &prompt(), || is_indexed)
            };
            assert_eq!(share(false), 0.0);
            let mut guard = tracker.lock().send(address(1), 9, hashes_of(&prompt()));
            assert_eq!(share(true), 1.0);
            guard.computed();
            drop(guard);
            std::thread::sleep(Duration::from_millis(1));
            assert_eq!((share(true), share(false)), (indexed, 1.0));
        }
    }
}
