//! How long a step takes.

use std::time::Duration;

/// What a step costs, in seconds. Linear in all of them together.
#[derive(Debug, Clone, Copy, PartialEq)]
pub struct StepCostModel {
    /// Per request, before the scheduler: HTTP, queues between processes, return of the first
    /// token.
    pub request: f64,
    /// Per prompt token, before the scheduler: template, tokenising, block hashes. Does not occupy
    /// the engine.
    pub request_per_token: f64,
    /// Per step: scheduling, kernel launches, reading the weights.
    pub step: f64,
    /// Per prompt token computed.
    pub prefill: f64,
    /// Per prompt token computed and token before it: attention.
    pub prefill_attention: f64,
    /// Per sequence that generates.
    pub decode: f64,
    /// Per token in the context of a sequence that generates: reading its KV.
    pub decode_context: f64,
}

impl StepCostModel {
    /// Fits the published figures of one engine: a prompt of 10,000 tokens has its
    /// first token after 4.3 s when nothing of it is cached, after 0.6 s when all
    /// of it is. The published fleet is faster than that and has a calibration of its
    /// own (`loadtest/benchmarks/bench/src/fleet/engines/models.rs`).
    ///
    /// - `request`, `request_per_token`: what the 0.6 s leave when nothing but 16
    ///   tokens is computed.
    /// - `step`: assumed; eager mode, weights read once per step.
    /// - `prefill`: with `prefill_attention` 3.7 s for 10,000 tokens, the difference
    ///   of the two published times.
    /// - `prefill_attention`: 16 % of the linear part at 10,000 tokens, the ratio of
    ///   the operations in a model of 32 billion parameters with 64 layers and 8,192
    ///   query dimensions.
    /// - `decode`: assumed.
    /// - `decode_context`: 256 KiB of KV per token, read at 4.4 TB/s.
    pub const PUBLISHED: Self = Self {
        request: 0.020,
        request_per_token: 54.5e-6,
        step: 0.025,
        prefill: 318.0e-6,
        prefill_attention: 10.2e-9,
        decode: 0.1e-3,
        decode_context: 60.0e-9,
    };

    /// The delay between a request's submission and its arrival at the scheduler.
    pub fn admission(&self, prompt_tokens: usize) -> Duration {
        seconds(self.request + self.request_per_token * prompt_tokens as f64)
    }

    pub(crate) fn step(&self, work: &StepWork) -> Duration {
        seconds(
            self.step
                + self.prefill * work.prefill as f64
                + self.prefill_attention * work.prefill_attention
                + self.decode * work.decodes as f64
                + self.decode_context * work.decode_context as f64,
        )
    }
}

/// What one step computes.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub(crate) struct StepWork {
    prefill: usize,
    /// Pairs of a token and one before it.
    prefill_attention: f64,
    decodes: usize,
    decode_context: usize,
}

impl StepWork {
    /// Adds `tokens` of a prompt that follow `context` computed ones.
    pub(crate) fn prefill(&mut self, tokens: usize, context: usize) {
        self.prefill += tokens;
        self.prefill_attention += tokens as f64 * (context as f64 + tokens as f64 / 2.0);
    }

    /// Adds one generated token that follows `context` computed ones.
    pub(crate) fn decode(&mut self, context: usize) {
        self.decodes += 1;
        self.decode_context += context;
    }
}

fn seconds(seconds: f64) -> Duration {
    Duration::from_secs_f64(seconds.max(0.0))
}
