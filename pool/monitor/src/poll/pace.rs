//! Decides when an engine of a large pool can be scraped less often than the interval.
//!
//! A sample adds little while the engine is far from saturation and has only requests that the pickers
//! know. Such an engine is *steady*. A small pool keeps the interval: its scrapes cost little, and an engine
//! that was put to sleep would get many requests meanwhile.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use pool_load::{InFlightLoad, Load, Policy};
use tokio::time::{Instant, sleep};

use crate::{Engine, EngineId, EngineMetricsSample, Engines};

const STEADY_INTERVAL: Duration = Duration::from_secs(1);

/// The pause grows after this many steady samples in a row.
const STEADY_SAMPLES_MIN: u32 = 3;

/// More new requests than this need a new sample. Flow control counts them as waiting until then.
const UNSAMPLED_REQUESTS_MAX: u32 = 2;

/// The share of the KV cache that a steady engine has left before it is saturated.
const KV_USAGE_MARGIN: f64 = 0.1;

/// The requests of all pickers.
pub trait InFlightLoadSource: Send + Sync {
    fn at_engine(&self, engine: EngineId, sampled_at: Instant) -> InFlightLoad;

    /// The uncached tokens of the longest prompt that another picker awaits from the engine.
    fn longest_prompt_elsewhere(&self, _engine: EngineId) -> u32 {
        0
    }
}

pub(crate) struct ScrapePace {
    pub(crate) requests: Arc<dyn InFlightLoadSource>,
    kv_usage_max: f64,
    unsampled_max: u32,
}

impl ScrapePace {
    pub(super) fn new(requests: Arc<dyn InFlightLoadSource>, policy: &Policy) -> Self {
        Self {
            requests,
            kv_usage_max: policy.saturated_kv_usage - KV_USAGE_MARGIN,
            unsampled_max: UNSAMPLED_REQUESTS_MAX.min(policy.saturated_waiting / 2),
        }
    }
}

impl Engines {
    /// Lets steady engines be scraped less often, and has other pickers' prompts excuse an engine's silence.
    /// Only the first call counts.
    pub fn pace_scrapes(&self, requests: Arc<dyn InFlightLoadSource>, policy: &Policy) {
        self.shared
            .pace
            .get_or_init(|| ScrapePace::new(requests, policy));
    }
}

impl Engine {
    /// Waits beyond the interval while the engine stays steady. A process that closes its
    /// connections ends the wait too.
    pub(crate) async fn rest(&self, steady_samples: u32) {
        let began = Instant::now();
        loop {
            let left = self
                .scrape_delay(steady_samples)
                .saturating_sub(began.elapsed());
            if left.is_zero() || !self.client.is_connected() {
                return;
            }
            sleep(left.min(self.shared.settings.interval)).await;
        }
    }

    /// How much longer than the interval the next scrape may wait.
    pub(crate) fn scrape_delay(&self, steady_samples: u32) -> Duration {
        if steady_samples >= STEADY_SAMPLES_MIN && self.is_steady() {
            self.steady_delay()
        } else {
            Duration::ZERO
        }
    }

    /// The longest delay that the last sample allows. Pickers grant it to the engine's reader, or a few
    /// requests would make all of them scrape at once.
    pub(crate) fn longest_delay(&self) -> Duration {
        if self.sample_with_room().is_some() {
            self.steady_delay()
        } else {
            Duration::ZERO
        }
    }

    pub(crate) fn is_steady(&self) -> bool {
        let Some((pace, sample)) = self.sample_with_room() else {
            return false;
        };
        let has_failed = self.scrape_failures.load(Relaxed) > 0 || self.has_refused_lately();
        if has_failed || self.is_likely_to_fail() || self.cause().is_some() {
            return false;
        }

        // A request that was sent during the scrape may be in the sample.
        let load = &sample.load;
        let known = pace.requests.at_engine(self.id, sample.sampled_at);
        let has_unknown_requests = load.running > known.at_scrape + known.since_scrape;

        // An idle engine may have been put to sleep.
        let has_yet_to_start = load.running == 0 && known.requests > 0;

        let free_tokens = (pace.kv_usage_max - load.kv_usage) * f64::from(load.kv_tokens);
        let may_fill_cache =
            load.kv_tokens > 0 && known.prefill_context_tokens as f64 > free_tokens;

        known.since_scrape <= pace.unsampled_max
            && !(has_unknown_requests || has_yet_to_start || may_fill_cache)
    }

    /// The last sample of an engine in a large pool, if every rank is far from saturation.
    fn sample_with_room(&self) -> Option<(&ScrapePace, Arc<EngineMetricsSample>)> {
        if !self.shared.is_large.load(Relaxed) || self.peer().is_some() {
            return None;
        }
        let pace = self.shared.pace.get()?;
        let sample = self.load()?;

        let has_room = |load: &Load| {
            let running = load.running.saturating_add(pace.unsampled_max);
            let has_places = load
                .capacity
                .batch_limit()
                .is_none_or(|limit| running < limit);
            has_places && load.waiting == 0 && load.kv_usage < pace.kv_usage_max
        };
        let ranks_have_room = sample.ranks.iter().all(|(_, load)| has_room(load));
        (has_room(&sample.load) && ranks_have_room && !sample.sleeps).then_some((pace, sample))
    }

    /// The sample stays fresh even if one scrape fails.
    fn steady_delay(&self) -> Duration {
        let settings = &self.shared.settings;
        let fresh_for = settings.stale_after.saturating_sub(settings.timeout);
        STEADY_INTERVAL
            .min(fresh_for / 2)
            .saturating_sub(settings.interval)
    }
}
