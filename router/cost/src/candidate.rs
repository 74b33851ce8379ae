//! What is known of the endpoints that may serve a request.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::adapters::AdapterState;
use crate::capacity::EngineCapacity;
use crate::speed::{DecodeSpeed, PrefillSpeed};

/// One endpoint that may serve the request.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Candidate {
    /// The engine's own metrics; `None` without a fresh sample.
    pub load: Option<Load>,
    /// What this picker and those of its live view have sent there.
    pub in_flight: InFlight,
    /// Tokens of the prompt that need not be computed there. They decide only where the
    /// prompt's length is unknown.
    pub reusable_tokens: u32,
    /// The same as a share of the prompt, weighted by medium: 0 to 1.
    pub prefix: f64,
    /// The endpoint has computed most of that prefix already, and has done so for another conversation.
    pub has_shared_prefix: bool,
    /// Tokens after `reusable_tokens` that it would fetch from another engine: see
    /// [`offer_source`](Self::offer_source).
    pub fetched_tokens: u32,
    /// The time that fetching them takes.
    pub fetch_seconds: f64,
    pub adapter: AdapterState,
    /// The time that the way to a peer takes. Zero marks an engine of this picker's cluster.
    pub delay: Duration,
}

impl Candidate {
    /// All requests there, whoever has sent them.
    pub(crate) fn requests(&self) -> f64 {
        self.others() as f64 + f64::from(self.in_flight.requests)
    }

    /// The share of the wait that is left for a request that overtakes so many pending prompts.
    pub fn share_ahead(&self, overtaken: u32) -> f64 {
        1.0 - share(f64::from(overtaken) / (f64::from(self.in_flight.prefills) + 1.0))
    }

    /// The sampled usage of the KV cache, less the share of the requests that have ended since.
    pub(crate) fn remaining_usage(&self) -> f64 {
        let load = self.load.unwrap_or_default();
        let remaining = self.requests() - f64::from(self.in_flight.since_scrape);
        share(load.kv_usage) * share(remaining / load.requests() as f64)
    }

    /// Requests there that only the engine's metrics show. They come from pickers outside the live view, or
    /// from clients that call the engine directly.
    pub(crate) fn others(&self) -> u64 {
        let reported = self.load.as_ref().map_or(0, Load::requests);
        reported.saturating_sub(u64::from(self.in_flight.at_scrape))
    }

    /// Those of [`Self::others`] that wait, assuming that all requests wait equally often.
    pub(crate) fn others_waiting(&self) -> f64 {
        let load = self.load.unwrap_or_default();
        let share = self.others() as f64 / load.requests().max(1) as f64;
        f64::from(load.queued()) * share
    }
}

/// The load that an engine's metrics report.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Load {
    /// Requests that wait to enter the batch.
    pub waiting: u32,
    /// Those of them that the engine passes over, because they wait for a LoRA slot or a KV transfer.
    pub deferred: u32,
    /// Requests in the batch.
    pub running: u32,
    /// Share of the KV cache that running requests use: 0 to 1.
    pub kv_usage: f64,
    /// The capacity of the KV cache in tokens; 0: unknown.
    pub kv_tokens: u32,
    /// The capacity of the CPU tier in tokens; 0: unknown.
    pub tier_tokens: u32,
    /// This field and the next are written by a [`CapacityLearner`](crate::CapacityLearner).
    #[serde(skip)]
    pub decoding: DecodeSpeed,
    #[serde(skip)]
    pub capacity: EngineCapacity,
    /// The mean length of the engine's replies; 0: unknown.
    pub reply_tokens: f64,
}

impl Load {
    /// [`reply_tokens`](Self::reply_tokens) from an engine's counters. `tokens` lack the first of each
    /// reply, and include those of the running requests.
    pub fn mean_reply(tokens: f64, finished: f64, running: u32) -> f64 {
        const FINISHED_MIN: f64 = 16.0;
        if finished < FINISHED_MIN || tokens == 0.0 {
            return 0.0;
        }
        1.0 + tokens / (finished + f64::from(running))
    }

    fn requests(&self) -> u64 {
        u64::from(self.waiting) + u64::from(self.running)
    }
}

/// The known requests at one endpoint, including those that no metric shows yet.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct InFlight {
    /// Requests sent and not finished.
    pub requests: u32,
    /// The tokens of their prompts.
    pub context_tokens: u64,
    /// Requests that were there when the load was sampled: the load contains them.
    pub at_scrape: u32,
    /// Requests that were sent since.
    pub since_scrape: u32,
    /// Requests that have no first token yet.
    pub prefills: u32,
    /// The tokens of their prompts.
    pub prefill_context_tokens: u64,
    /// Those of the tokens that the endpoint has to compute.
    pub prefill_tokens: u64,
    /// The same, with tokens late in a prompt counted as more.
    pub prefill_work: u64,
    /// For how long the endpoint has computed the first of those prompts.
    pub prefill_time: Duration,
    pub speed: PrefillSpeed,
    /// The contexts of the conversations there that are likely to go on, running or paused.
    pub live_tokens: f64,
    /// Tokens of the last prompts, and those of them that some endpoint held. Only their ratio counts.
    pub recent_tokens: f64,
    pub repeated_tokens: f64,
    /// The mean number of requests that other pickers have sent there, and whose news is still on its way.
    pub unheard: f64,
}

/// The share of the endpoints' requests that only their metrics show, for
/// [`SelectionRequest::others`](crate::SelectionRequest::others).
pub fn share_of_others(candidates: &[Candidate]) -> f64 {
    let mut reported = 0;
    let mut others = 0;
    for candidate in candidates {
        if let Some(load) = &candidate.load {
            reported += load.requests();
            others += candidate.others();
        }
    }
    share(others as f64 / reported as f64)
}

/// Clamps to 0 to 1. NaN becomes 0.
pub(crate) fn share(value: f64) -> f64 {
    if value.is_nan() {
        0.0
    } else {
        value.clamp(0.0, 1.0)
    }
}
