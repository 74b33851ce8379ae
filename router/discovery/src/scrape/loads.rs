//! The last sample of every endpoint.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use arc_swap::ArcSwap;
use hashbrown::HashMap;
use parking_lot::Mutex;
use router_picker::Load;

use super::LoadMistake;
use super::mistake::KINDS;

/// How busy every endpoint of the pool is. Readers never wait for a scrape.
#[derive(Debug)]
pub struct Loads {
    slots: ArcSwap<HashMap<SocketAddr, Arc<LoadSlot>>>,
    stale_after: Duration,
    answered: AtomicU64,
    failed: [AtomicU64; KINDS.len()],
}

/// One engine's last sample.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct EngineLoad {
    /// Requests of all data-parallel ranks together, and the mean of their caches' usage.
    pub load: Load,
    /// The lowest data-parallel rank behind this address, if reported.
    pub first_rank: Option<u32>,
    /// When the engine's process started, in Unix milliseconds, if reported.
    pub process_start_ms: Option<u64>,
    /// When the scrape began. Requests sent later may be missing from the sample.
    pub sampled_at: Instant,
    /// Output tokens since the engine's start, without the first of each request; 0 if not
    /// reported.
    pub(super) tokens: f64,
    /// The sum of the inter-token latencies of `tokens`.
    pub(super) token_seconds: f64,
}

impl EngineLoad {
    /// Adds the decode speed since the previous sample.
    fn after(mut self, before: Option<&Self>) -> Self {
        // A counter that decreases means that the engine has restarted.
        if let Some(before) = before.filter(|before| before.tokens <= self.tokens) {
            let tokens = self.tokens - before.tokens;
            let seconds = self.token_seconds - before.token_seconds;
            let decoding = before.load.decoding;
            self.load.decoding = decoding.after(tokens, seconds, self.load.running);
        }
        self
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct LoadCounters {
    /// Scrapes that gave a load, since the start.
    pub answered: u64,
    /// Failed scrapes since the start, by [`LoadMistake::kind`].
    pub failed: [(&'static str, u64); KINDS.len()],
    /// Endpoints of the pool.
    pub endpoints: usize,
    /// Endpoints whose load is known.
    pub fresh: usize,
    /// Endpoints whose last sample is too old.
    pub stale: usize,
    /// Endpoints that have never reported a load.
    pub silent: usize,
}

#[derive(Debug, Default)]
pub(super) struct LoadSlot {
    sample: Mutex<Option<EngineLoad>>,
    failures: AtomicU32,
    is_unreachable: AtomicBool,
}

impl LoadSlot {
    pub(super) fn failures(&self) -> u32 {
        self.failures.load(Ordering::Relaxed)
    }

    pub(super) fn sampled_at(&self) -> Option<Instant> {
        self.sample.lock().map(|sample| sample.sampled_at)
    }
}

impl Loads {
    pub(super) fn new(stale_after: Duration) -> Self {
        Self {
            slots: ArcSwap::default(),
            stale_after,
            answered: AtomicU64::new(0),
            failed: Default::default(),
        }
    }

    /// `None` if the endpoint is not in the pool, has never reported its load, or its sample is
    /// stale.
    pub fn get(&self, address: &SocketAddr) -> Option<EngineLoad> {
        self.get_at(address, Instant::now())
    }

    pub(super) fn get_at(&self, address: &SocketAddr, now: Instant) -> Option<EngineLoad> {
        let slots = self.slots.load();
        let slot = slots.get(address)?;
        let sample = (*slot.sample.lock())?;
        self.is_fresh(sample.sampled_at, now).then_some(sample)
    }

    /// Whether an endpoint is so new that its first scrape has not ended.
    pub fn is_pending(&self, address: &SocketAddr) -> bool {
        let slot = self.slot(address);
        slot.is_none_or(|slot| slot.failures() == 0 && slot.sampled_at().is_none())
    }

    /// Whether the last scrape of an endpoint failed to connect.
    pub fn is_unreachable(&self, address: &SocketAddr) -> bool {
        let slot = self.slot(address);
        slot.is_some_and(|slot| slot.is_unreachable.load(Ordering::Relaxed))
    }

    /// Scrapes of an endpoint that have failed in a row; 0 if it is not in the pool.
    #[cfg(test)]
    pub(super) fn failures(&self, address: &SocketAddr) -> u32 {
        self.slots.load().get(address).map_or(0, |s| s.failures())
    }

    pub fn counters(&self) -> LoadCounters {
        let now = Instant::now();
        let slots = self.slots.load();
        let (mut fresh, mut stale) = (0, 0);
        for sampled_at in slots.values().filter_map(|slot| slot.sampled_at()) {
            if self.is_fresh(sampled_at, now) {
                fresh += 1;
            } else {
                stale += 1;
            }
        }
        LoadCounters {
            answered: self.answered.load(Ordering::Relaxed),
            failed: std::array::from_fn(|at| (KINDS[at], self.failed[at].load(Ordering::Relaxed))),
            endpoints: slots.len(),
            fresh,
            stale,
            silent: slots.len() - fresh - stale,
        }
    }

    pub(super) fn is_fresh(&self, sampled_at: Instant, now: Instant) -> bool {
        now.saturating_duration_since(sampled_at) <= self.stale_after
    }

    /// Replaces the set of endpoints. Those that remain keep their samples.
    pub(super) fn keep(&self, addresses: impl Iterator<Item = SocketAddr>) {
        let held = self.slots.load();
        let slots = addresses
            .map(|address| (address, held.get(&address).cloned().unwrap_or_default()))
            .collect();
        self.slots.store(Arc::new(slots));
    }

    pub(super) fn slot(&self, address: &SocketAddr) -> Option<Arc<LoadSlot>> {
        self.slots.load().get(address).cloned()
    }

    pub(super) fn record(&self, slot: &LoadSlot, outcome: &Result<EngineLoad, LoadMistake>) {
        let is_unreachable = matches!(outcome, Err(LoadMistake::Connect(_)));
        slot.is_unreachable.store(is_unreachable, Ordering::Relaxed);
        match outcome {
            Ok(sample) => {
                self.answered.fetch_add(1, Ordering::Relaxed);
                let mut last = slot.sample.lock();
                *last = Some(sample.after(last.as_ref()));
                slot.failures.store(0, Ordering::Relaxed);
            }
            Err(mistake) => {
                self.failed[mistake.number()].fetch_add(1, Ordering::Relaxed);
                let failures = slot.failures().saturating_add(1);
                slot.failures.store(failures, Ordering::Relaxed);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use router_picker::DecodeSpeed;

    use super::*;

    #[test]
    fn an_engine_that_restarts_begins_anew() {
        let sample = |tokens: f64, before: Option<&EngineLoad>| {
            let sample = EngineLoad {
                load: Load {
                    running: 4,
                    ..Load::default()
                },
                first_rank: None,
                process_start_ms: None,
                sampled_at: Instant::now(),
                tokens,
                token_seconds: tokens / 50.0,
            };
            sample.after(before)
        };
        let first = sample(1_000.0, None);
        assert_eq!(first.load.decoding, DecodeSpeed::default());
        let second = sample(1_100.0, Some(&first));
        let expected = DecodeSpeed::default().after(100.0, 2.0, 4);
        assert_ne!(second.load.decoding, DecodeSpeed::default());
        assert_eq!(second.load.decoding, expected);
        let restarted = sample(10.0, Some(&second));
        assert_eq!(restarted.load.decoding, DecodeSpeed::default());
    }
}
