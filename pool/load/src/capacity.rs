//! How much an engine can take. It has three limits:
//!
//! | limit | known from |
//! |---|---|
//! | places in the batch | the number of running requests at which a queue stands |
//! | KV cache | the reported size and usage |
//! | prefill speed | the first tokens of streams, or else the reported prefill times |
//!
//! `capacity/learning.rs` puts what it learns into each [`Load`]. All who ask whether an engine is full ask here:
//!
//! | who | asks |
//! |---|---|
//! | shedding, shortlists, the load told to peers | [`Policy::is_saturated`] |
//! | the queue | [`Policy::requests_until_saturated`], [`Policy::seconds_per_request`] |
//! | the predicted wait | `Load::batch_seconds`, `cache_seconds` |
//! | autoscalers | `Policy::utilization` |

mod cache_writes;
mod counters;
mod learning;

pub use self::counters::Counters;
pub use self::learning::CapacityLearner;
use crate::load::{EngineCapacity, InFlightLoad, Load};
use crate::policy::Policy;
use crate::share::share;

/// Above this usage of the KV cache a prompt may have to wait, because replies grow.
const FULL_KV_USAGE: f64 = 0.85;

/// A longer mean stay in the batch is ignored as implausible.
const REQUEST_SECONDS_MAX: f64 = 3_600.0;

/// Lower priorities leave one in so many places of a batch to higher ones.
const PLACES_PER_RESERVED: u32 = 10;

/// The share of a batch that the right number of engines uses.
pub const BATCH_SHARE_TARGET: f64 = 0.8;

/// The same for the KV cache, as a share of `saturated_kv_usage`.
const KV_SHARE_TARGET: f64 = 0.875;

/// How a new request relates to the known requests at an engine. By default it waits behind all but the
/// deferred ones.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct QueuePrecedence {
    /// The requests of lower priorities, and those of them that have no first token yet.
    pub lower_requests: u32,
    pub lower_prefills: u32,
    /// The new request must leave places in the batch to a higher priority that the engine has lately been sent.
    pub leaves_reserve: bool,
    /// No request below the highest recent priority is in flight.
    pub has_only_highest: bool,
    /// The requests that may wait for a LoRA slot, if the new one needs a slot too.
    pub without_slot: u32,
}

impl Load {
    /// The waiting requests that any new one waits behind.
    pub fn queued(&self) -> u32 {
        self.waiting.saturating_sub(self.deferred)
    }

    /// One of so many equal parts.
    #[must_use]
    pub fn per_rank(&self, ranks: u32) -> Self {
        let ranks = ranks.max(1);
        Self {
            waiting: self.waiting.div_ceil(ranks),
            deferred: self.deferred.div_ceil(ranks),
            running: self.running.div_ceil(ranks),
            kv_tokens: self.kv_tokens / ranks,
            tier_tokens: self.tier_tokens / ranks,
            capacity: EngineCapacity {
                largest_batch: self.capacity.largest_batch.div_ceil(ranks),
                ..self.capacity
            },
            ..*self
        }
    }

    /// What this stale sample would be with so many requests in flight. `None` if it shows no limit.
    pub fn extrapolated(&self, requests: u32) -> Option<Self> {
        let limit = self.capacity.batch_limit();
        let usage_each = self.kv_usage_each();
        if limit.is_none() && usage_each == 0.0 {
            return None;
        }

        let fit_into_cache = (1.0 / usage_each) as u32;
        let running = requests.min(limit.unwrap_or(u32::MAX)).min(fit_into_cache);
        Some(Self {
            waiting: requests - running,
            deferred: 0,
            running,
            kv_usage: usage_each * f64::from(running),
            ..*self
        })
    }

    /// The time until the batch has a place for a request that comes after so many others.
    pub fn batch_seconds(&self, requests: f64, reply_seconds: f64) -> f64 {
        let Some(limit) = self.capacity.batch_limit().map(f64::from) else {
            return 0.0;
        };
        if self.capacity.needs_probe && requests <= limit {
            return 0.0;
        }

        let lacking = (requests - f64::from(self.deferred) + 1.0 - limit).max(0.0);
        lacking / limit * self.request_seconds_or(reply_seconds)
    }

    fn request_seconds_or(&self, otherwise: f64) -> f64 {
        let seconds = self.capacity.request_seconds;
        if seconds > 0.0 && seconds <= REQUEST_SECONDS_MAX {
            seconds
        } else {
            otherwise
        }
    }

    /// The share of the KV cache that one running request uses.
    fn kv_usage_each(&self) -> f64 {
        match self.running {
            0 => 0.0,
            running => share(self.kv_usage) / f64::from(running),
        }
    }
}

/// The time until a prompt fits that would bring the KV cache to this `usage`. The whole cache is free again
/// after the duration of one reply.
pub fn cache_seconds(usage: f64, reply_seconds: f64) -> f64 {
    (usage - FULL_KV_USAGE).max(0.0) * reply_seconds
}

impl Policy {
    /// The tokens that an engine can keep. Its tier has a copy of what is in its KV cache. `None` if it does
    /// not report its size.
    pub fn cache_tokens(&self, load: &Load) -> Option<u32> {
        (load.kv_tokens > 0).then(|| load.kv_tokens.max(self.tier_tokens_at(Some(load))))
    }

    /// The size of an engine's CPU tier: the setting, or else the engine's report. 0: unknown.
    pub fn tier_tokens_at(&self, load: Option<&Load>) -> u32 {
        match load {
            Some(load) if self.tier_tokens == 0 => load.tier_tokens,
            _ => self.tier_tokens,
        }
    }

    /// Whether a load is beyond `saturated_waiting` or `saturated_kv_usage`.
    pub fn is_saturated(&self, load: &Load) -> bool {
        load.queued() > self.saturated_waiting || share(load.kv_usage) > self.saturated_kv_usage
    }

    /// How many more requests an engine takes before it is saturated for them. Requests of lower priorities
    /// do not saturate it. `load` and `sent` are those of all its `ranks` together.
    pub fn requests_until_saturated(
        &self,
        load: &Load,
        sent: &InFlightLoad,
        ranks: u32,
        precedence: QueuePrecedence,
    ) -> u32 {
        let reported = load.waiting.saturating_add(load.running);
        let unknown = reported.saturating_sub(sent.at_scrape);
        let requests = unknown.saturating_add(sent.requests);

        let lower_share = share(f64::from(precedence.lower_requests) / f64::from(requests));
        if share(load.kv_usage) * (1.0 - lower_share) > self.saturated_kv_usage {
            return 0;
        }

        let passed_over = load.deferred.saturating_sub(precedence.without_slot);
        let mut waiting = waiting_now(load, sent).saturating_sub(passed_over);
        if precedence.lower_requests > 0 {
            let not_lower = sent.prefills.saturating_sub(precedence.lower_prefills);
            waiting = waiting.min(not_lower.saturating_add(unknown));
        }
        let waiting_max = self.saturated_waiting.saturating_add(1);
        let in_queue = waiting_max.saturating_mul(ranks).saturating_sub(waiting);

        // An engine does not take a running request's place away for a waiting one.
        match load.capacity.batch_limit() {
            Some(limit) if precedence.leaves_reserve => {
                let open_places = if load.capacity.needs_probe {
                    limit.saturating_add(1)
                } else {
                    unreserved(limit)
                };
                let taken = requests.saturating_sub(passed_over);
                let not_lower = taken.saturating_sub(precedence.lower_requests);

                // The lower priorities together may always have one request, or a small batch would be closed to them.
                let at_least = u32::from(precedence.has_only_highest);
                in_queue.min(open_places.saturating_sub(not_lower).max(at_least))
            }
            _ => in_queue,
        }
    }

    /// The time after which an engine of so many `ranks` takes one more request from a queue, by the tightest of
    /// its limits. 0 if it is at none.
    pub fn seconds_per_request(&self, load: &Load, sent: &InFlightLoad, ranks: u32) -> f64 {
        let work_each = sent.prefill_work as f64 / f64::from(sent.prefills.max(1));
        let by_prefill = work_each * sent.speed.token_seconds(self) / f64::from(ranks.max(1));

        let requests = load.running.saturating_add(load.queued());
        let is_batch_full = load
            .capacity
            .batch_limit()
            .is_some_and(|limit| requests >= unreserved(limit));
        if !is_batch_full && share(load.kv_usage) <= self.saturated_kv_usage {
            return by_prefill;
        }

        // A request can begin whenever another ends.
        let reply_seconds = f64::from(self.reply_tokens) * f64::from(self.step_us) / 1e6;
        by_prefill.max(load.request_seconds_or(reply_seconds) / f64::from(load.running.max(1)))
    }

    /// The engines that the running requests of one engine need, with headroom. Its batch has so many `places`.
    pub fn utilization(&self, load: &Load, places: f64) -> f64 {
        let running = f64::from(load.running);
        let by_batch = share(running / places) / BATCH_SHARE_TARGET;

        // Some engines count a reserved block as used.
        let kv_usage = load.kv_usage.min(running);
        let by_cache = share(kv_usage / self.saturated_kv_usage) / KV_SHARE_TARGET;

        let by_queue = share(f64::from(load.queued()) / f64::from(self.saturated_waiting.max(1)));
        by_batch.max(by_cache).max(by_queue)
    }
}

/// The places of a batch that any priority may take.
fn unreserved(limit: u32) -> u32 {
    (limit - limit.div_ceil(PLACES_PER_RESERVED)).max(1)
}

/// The requests that wait at an engine, with those that its sample lacks.
fn waiting_now(load: &Load, sent: &InFlightLoad) -> u32 {
    // All requests that were sent after the sample are assumed to wait.
    let waiting = load
        .waiting
        .saturating_add(sent.requests)
        .saturating_sub(sent.at_scrape);

    // Metrics change once a step, and a step with long prompts outlasts many samples.
    let not_running = sent.requests.saturating_sub(load.running);
    waiting.max(not_running.min(sent.prefills))
}
