//! How fast an engine computes prompts and generates tokens.

use crate::policy::Policy;

/// Attention makes a prompt token at this position take twice as long as the first.
const ATTENTION_TOKENS: f64 = 30_000.0;

/// The work of computing a prompt from token `from` to token `to`, in tokens at a prompt's start.
pub fn work(from: f64, to: f64) -> f64 {
    (to - from) * (1.0 + (from + to) / 2.0 / ATTENTION_TOKENS)
}

/// The time per token of [`work`]. From first tokens it is learnt as a moving geometric mean.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct PrefillSpeed {
    samples: f64,
    log_seconds: f64,
}

impl PrefillSpeed {
    /// The time of a shorter prompt is mostly the network and the wait for the engine's next step.
    pub const WORK_MIN: f64 = 512.0;
    pub const SAMPLES_MAX: f64 = 32.0;

    /// Queues only ever make an engine seem slower, so a sample counts as at most this much slower
    /// than the mean, as a logarithm.
    const SLOWER_MAX: f64 = 0.3;

    /// How many times faster than the setting an engine may count. A server that begins its stream
    /// before it computes would otherwise make caches look worthless.
    const FASTER_MAX: f64 = 10.0;

    pub fn of(token_seconds: f64, samples: f64) -> Self {
        if !token_seconds.is_normal() {
            return Self::default();
        }
        Self {
            samples: samples.min(Self::SAMPLES_MAX),
            log_seconds: token_seconds.ln(),
        }
    }

    pub fn is_measured(&self) -> bool {
        self.samples > 0.0
    }

    /// Takes the samples that this speed lacks from another source.
    #[must_use]
    pub fn completed_by(self, mut other: Self) -> Self {
        other.samples = other.samples.min(Self::SAMPLES_MAX - self.samples);
        Self::mean([self, other].into_iter())
    }

    #[must_use]
    pub fn after(self, work: f64, seconds: f64) -> Self {
        if work < Self::WORK_MIN || seconds <= 0.0 {
            return self;
        }

        let samples = (self.samples + 1.0).min(Self::SAMPLES_MAX);
        let slower = (seconds / work).ln() - self.log_seconds;
        // The first samples may come from caches that the picker did not know of.
        let slower_max = Self::SLOWER_MAX * (Self::SAMPLES_MAX / samples).powi(2);
        Self {
            samples,
            log_seconds: self.log_seconds + slower.min(slower_max) / samples,
        }
    }

    /// The mean of several engines, weighted by their samples.
    pub fn mean(speeds: impl Iterator<Item = Self>) -> Self {
        let mut samples = 0.0;
        let mut sum = 0.0;
        for speed in speeds {
            samples += speed.samples;
            sum += speed.samples * speed.log_seconds;
        }
        Self {
            samples,
            log_seconds: sum / samples.max(1.0),
        }
    }

    /// The setting counts as one more sample.
    #[must_use]
    pub fn token_seconds(&self, policy: &Policy) -> f64 {
        let set = 1.0 / f64::from(policy.prefill_rate.max(1));
        let learnt = self.samples / (self.samples + 1.0);
        let slower = ((self.log_seconds - set.ln()) * learnt).exp();
        set * slower.max(1.0 / Self::FASTER_MAX)
    }
}

/// The work that an engine gets through while it has prompts. Unlike [`PrefillSpeed`] it is also learnt
/// from an engine that always has a queue, but only sums over many prompts mean anything.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct PrefillThroughput {
    work: f64,
    seconds: f64,
}

impl PrefillThroughput {
    /// `seconds` have passed since the first token before, or since the prompt came.
    #[must_use]
    pub fn after(self, work: f64, seconds: f64) -> Self {
        if work < PrefillSpeed::WORK_MIN {
            return self;
        }

        let kept = 1.0 - 1.0 / PrefillSpeed::SAMPLES_MAX;
        Self {
            work: kept * self.work + work,
            seconds: kept * self.seconds + seconds,
        }
    }

    /// The time per token of [`work`] at several engines; 0 if nothing is known.
    pub fn token_seconds(engines: impl Iterator<Item = Self> + Clone) -> f64 {
        let work: f64 = engines.clone().map(|engine| engine.work).sum();
        let seconds: f64 = engines.map(|engine| engine.seconds).sum();
        seconds / work.max(1.0)
    }
}

/// How fast an engine has decoded lately.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct DecodeSpeed {
    /// Tokens that the figures stand for; 0: nothing is known.
    pub tokens: f64,
    /// The mean inter-token latency.
    pub token_seconds: f64,
    /// The shortest inter-token latency, which contains no prefill. It grows until it is met again.
    pub fastest_seconds: f64,
    /// Requests that ran at that time.
    pub running: f64,
}

impl DecodeSpeed {
    /// The window of the moving average. An engine generates this many tokens in a few seconds.
    pub const TOKENS_MAX: f64 = 2_000.0;

    /// A longer inter-token latency, in seconds, is ignored as implausible.
    const GAP_MAX: f64 = 60.0;

    /// The share by which the shortest latency grows in one window.
    const FORGETTING: f64 = 0.05;

    /// Fewer tokens lower the shortest latency only in part.
    const SAMPLE_TOKENS: f64 = 32.0;

    /// Adds `tokens` that were generated while `running` requests ran. `seconds` is the sum of
    /// their inter-token latencies.
    #[must_use]
    pub fn after(self, tokens: f64, seconds: f64, running: u32) -> Self {
        let gap = seconds / tokens;
        if !(tokens >= 1.0 && gap > 0.0 && gap <= Self::GAP_MAX) {
            return self;
        }

        let window = (self.tokens + tokens).min(Self::TOKENS_MAX);
        let newer_share = (tokens / window).min(1.0);
        let mut next = Self {
            tokens: window,
            token_seconds: self.token_seconds + newer_share * (gap - self.token_seconds),
            fastest_seconds: self.fastest_seconds * (1.0 + Self::FORGETTING * newer_share),
            running: self.running,
        };

        if self.tokens < Self::SAMPLE_TOKENS {
            // Too few tokens were seen to tell the shortest latency from the mean.
            next.fastest_seconds = next.token_seconds;
            next.running = f64::from(running);
        } else if gap < next.fastest_seconds {
            let weight = (tokens / Self::SAMPLE_TOKENS).min(1.0);
            next.fastest_seconds += weight * (gap - next.fastest_seconds);
            next.running += weight * (f64::from(running) - next.running);
        }
        next
    }

    /// How long the engine takes for a step without prefill, as a multiple of what the settings say.
    pub fn slowness(&self, policy: &Policy) -> f64 {
        let delay_us = self.running * f64::from(policy.sequence_delay_us);
        self.fastest_seconds * 1e6 / (f64::from(policy.step_us) + delay_us).max(1.0)
    }
}
