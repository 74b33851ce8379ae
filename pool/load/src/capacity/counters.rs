//! The counters in an engine's metrics.

use serde::{Deserialize, Serialize};

/// An engine's sums since its start, over all ranks. Each is 0 if the engine does not report it.
#[derive(Debug, Clone, Copy, Default, PartialEq, Serialize, Deserialize)]
pub struct Counters {
    /// Output tokens without the first of each request, and the sum of their inter-token latencies.
    pub output_tokens: f64,
    pub output_seconds: f64,
    /// Requests that have entered the batch.
    pub begun_requests: f64,
    /// Timed prompts, and their time from entering the batch to the first token.
    pub prefills: f64,
    pub prefill_seconds: f64,
    /// The tokens of those prompts, and the part that was not cached.
    pub prompt_tokens: f64,
    pub computed_tokens: f64,
}

impl Counters {
    /// A larger gain between two samples is no count.
    const GAIN_MAX: f64 = 1e12;

    /// A counter that was reset has gained nothing.
    #[must_use]
    pub fn since(&self, before: &Self) -> Self {
        let gain = |counter: fn(&Self) -> f64| {
            let gain = counter(self) - counter(before);
            if (0.0..Self::GAIN_MAX).contains(&gain) {
                gain
            } else {
                0.0
            }
        };

        Self {
            output_tokens: gain(|sums| sums.output_tokens),
            output_seconds: gain(|sums| sums.output_seconds),
            begun_requests: gain(|sums| sums.begun_requests),
            prefills: gain(|sums| sums.prefills),
            prefill_seconds: gain(|sums| sums.prefill_seconds),
            prompt_tokens: gain(|sums| sums.prompt_tokens),
            computed_tokens: gain(|sums| sums.computed_tokens),
        }
    }
}
