//! How long an engine may take for a prompt.
//!
//! This is not the cost function's `PrefillSpeed`, which is a mean of streamed prompts that met no queue. A
//! timeout needs a rate from the first answer on, also where clients never stream. Nor may that rate depend on a
//! setting.

use std::time::Duration;

use super::{PoolHealthBaseline, PromptProfile};

/// Prompt tokens a second, as a slowly falling maximum of all answers.
#[derive(Debug, Default)]
pub(crate) struct PrefillRate(Option<f64>);

impl PrefillRate {
    /// Learns from a request that has got its first token, and returns the new rate.
    pub(crate) fn measure(&mut self, prompt: PromptProfile, took: Duration) -> Option<f64> {
        /// The shortest prompt whose time says how fast an engine computes.
        const MEASURED_TOKENS_MIN: u32 = 256;

        if prompt.tokens < MEASURED_TOKENS_MIN {
            return None;
        }
        let measured = f64::from(prompt.tokens) / took.as_secs_f64().max(1e-3);

        // Queueing and an unstreamed reply only make an engine seem slower.
        let kept_share = if prompt.is_streamed { 0.9 } else { 1.0 };
        self.0 = Some(measured.max(self.0.unwrap_or(0.0) * kept_share));
        self.0
    }

    /// The longest that a prompt may take. An engine without a measured rate goes by another engine's.
    pub(crate) fn time_for(&self, tokens: u32, pool: &PoolHealthBaseline) -> Duration {
        /// Each token of a long prompt may be this many times slower than the measured ones.
        const SLOWDOWN: f64 = 4.0;
        /// The expected rate before any engine was measured.
        const RATE_UNKNOWN: f64 = 25.0;
        /// No higher rate is expected of any engine.
        const RATE_MAX: f64 = 1_000.0;

        let measured = self.0.or(pool.rate);
        let expected = measured.map_or(RATE_UNKNOWN, |rate| rate / SLOWDOWN);
        Duration::from_secs_f64(f64::from(tokens) / expected.clamp(1.0, RATE_MAX))
    }
}
