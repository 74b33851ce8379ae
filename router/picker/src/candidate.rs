//! What is known of a request and of the endpoints that may serve it.

use std::time::Duration;

/// One request.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct Ask {
    /// Tokens of the prompt; 0: unknown.
    pub prompt_tokens: u32,
    /// Below 0 the request is shed when every endpoint is saturated.
    pub priority: i32,
    /// Decides among near-ties. Requests with the same seed break ties the same way.
    pub seed: u64,
    /// How many endpoints to rank; 0 counts as 1.
    pub choices: usize,
    /// Share of the pool's requests that other pickers have sent: 0 to 1. The larger it is,
    /// the wider requests are spread: all pickers see the same endpoint idle.
    pub others: f64,
}

/// One endpoint that may serve the request.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Candidate {
    /// The engine's own metrics; `None` without a fresh sample.
    pub load: Option<Load>,
    /// What this picker has sent there.
    pub in_flight: InFlight,
    /// Tokens of the prompt that need not be computed there. They decide only where the
    /// prompt's length is unknown.
    pub reusable_tokens: u32,
    /// The same as a share of the prompt, weighted by medium: 0 to 1.
    pub prefix: f64,
}

impl Candidate {
    /// Requests there that other pickers have sent.
    pub(crate) fn others(&self) -> u64 {
        let reported = self.load.as_ref().map_or(0, Load::requests);
        reported.saturating_sub(u64::from(self.in_flight.at_scrape))
    }

    /// The waiting requests of other pickers, assuming that all pickers' requests wait equally
    /// often.
    pub(crate) fn others_waiting(&self) -> f64 {
        let load = self.load.unwrap_or_default();
        let share = self.others() as f64 / load.requests().max(1) as f64;
        f64::from(load.waiting) * share
    }
}

/// The load that an engine's metrics report.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct Load {
    /// Requests that wait until the batch has room.
    pub waiting: u32,
    /// Requests in the batch.
    pub running: u32,
    /// Share of the KV cache that running requests use: 0 to 1.
    pub kv_usage: f64,
    pub decoding: DecodeSpeed,
    /// The mean length of the engine's replies; 0: unknown.
    pub reply_tokens: f64,
}

impl Load {
    fn requests(&self) -> u64 {
        u64::from(self.waiting) + u64::from(self.running)
    }
}

/// How fast an engine has decoded lately: means over its last tokens.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct DecodeSpeed {
    /// Tokens that the means stand for; 0: nothing is known.
    pub(crate) tokens: f64,
    /// The inter-token latency.
    pub(crate) token_seconds: f64,
    /// Requests that ran meanwhile.
    pub(crate) running: f64,
}

impl DecodeSpeed {
    /// The window of the moving averages. An engine generates this many tokens in a few seconds.
    pub(crate) const TOKENS_MAX: f64 = 2_000.0;

    /// A longer inter-token latency, in seconds, is ignored as implausible.
    const GAP_MAX: f64 = 60.0;

    /// Adds `tokens` that were generated while `running` requests ran. `seconds` is the sum of
    /// their inter-token latencies.
    #[must_use]
    pub fn after(self, tokens: f64, seconds: f64, running: u32) -> Self {
        let gap = seconds / tokens;
        if !(tokens >= 1.0 && gap > 0.0 && gap <= Self::GAP_MAX) {
            return self;
        }
        let all = (self.tokens + tokens).min(Self::TOKENS_MAX);
        let newer = (tokens / all).min(1.0);
        let mean = |old: f64, new: f64| old + newer * (new - old);
        Self {
            tokens: all,
            token_seconds: mean(self.token_seconds, gap),
            running: mean(self.running, f64::from(running)),
        }
    }
}

/// This picker's requests at one endpoint, including those that no metric shows yet.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct InFlight {
    /// Requests sent and not finished.
    pub requests: u32,
    /// Prompt tokens to compute for the requests that have no first token yet.
    pub prefill_tokens: u64,
    /// For how long the endpoint has computed the first of those prompts.
    pub prefill_time: Duration,
    /// Requests that this picker had there when the load was sampled: the load contains them.
    pub at_scrape: u32,
}

/// The share of the endpoints' requests that this picker has not sent, for [`Ask::others`].
pub fn share_of_others(candidates: &[Candidate]) -> f64 {
    let (mut reported, mut others) = (0, 0);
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
