//! How busy an endpoint is: by its metrics, and by the requests that pickers have sent it.
//!
//! An engine that reports no cache usage is assumed to have an empty cache.

use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::speed::{DecodeSpeed, PrefillSpeed};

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

    pub fn requests(&self) -> u64 {
        u64::from(self.waiting) + u64::from(self.running)
    }
}

/// What has been learnt of an engine, or of one of its ranks. The default is that nothing is known.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct EngineCapacity {
    /// The most requests that have run at once.
    pub largest_batch: u32,
    /// Further requests wait, even if the KV cache has room.
    pub is_batch_limited: bool,
    /// No queue has confirmed the limit lately. One request more may be sent, or a wrong limit would never show.
    pub needs_probe: bool,
    /// For how long a request stays in the batch; 0: unknown.
    pub request_seconds: f64,
    /// The running requests of the last minutes, as a moving mean; 0: unknown.
    pub mean_running: f32,
    /// Of one rank, by the engine's own times.
    pub prefill: PrefillSpeed,
}

impl EngineCapacity {
    pub fn batch_limit(&self) -> Option<u32> {
        (self.is_batch_limited && self.largest_batch > 0).then_some(self.largest_batch)
    }
}

/// The known requests at one endpoint, including those that no metric shows yet.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct InFlightLoad {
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
    /// The mean number of requests that other pickers have sent there, and whose updates are still
    /// on their way.
    pub unheard: f64,
}
