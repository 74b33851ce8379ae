//! The sums of the requests in a span of time.

use proto_api::v1::{Decision, DecisionResult};
use serde::Serialize;

use crate::counters::{CountedAndRoutedSums, EngineCounterIncrease};

#[derive(Debug, Default, Serialize)]
pub(super) struct TrafficSums {
    pub(super) requests: u64,
    /// Status 429 or 5xx, or an answer that its engine broke off.
    pub(super) failed: u64,
    /// Other 4xx.
    pub(super) rejected: u64,
    /// Only for an engine: requests that went to it first, and ended at another engine.
    pub(super) retried: u64,
    pub(super) prompt_tokens: u64,
    pub(super) cached_tokens: u64,
    /// The part of `prompt_tokens` of which no response said how much it reused.
    pub(super) unreported_tokens: u64,
    /// The part of `unreported_tokens` whose cached tokens are an estimate.
    pub(super) estimated_tokens: u64,
    /// The part of `unreported_tokens` whose cached tokens are from the engines' counters.
    pub(super) from_metrics_tokens: u64,
    pub(super) saved_seconds: f64,
    pub(super) first_token: LatencyBuckets,
    /// Whole answers that were not streamed.
    pub(super) answer: LatencyBuckets,
    /// Requests with a TTFT objective whose outcome is known, and those of them that met it.
    pub(super) objective_requests: u64,
    pub(super) objective_met: u64,

    #[serde(skip)]
    pub(super) counters: CountedAndRoutedSums,
    /// The time that the prompts of `counters.estimated` would take without any hit.
    #[serde(skip)]
    estimated_prompt_seconds: f64,
    /// The part of `saved_seconds` that belongs to them.
    #[serde(skip)]
    estimated_saved_seconds: f64,
}

impl TrafficSums {
    /// The requests of another router. `prefill_rate` is in tokens per second.
    pub(super) fn of_gain(gain: &EngineCounterIncrease, prefill_rate: f64) -> Self {
        Self {
            requests: gain.requests,
            prompt_tokens: gain.tokens.prompt,
            cached_tokens: gain.tokens.cached,
            saved_seconds: gain.tokens.cached as f64 / prefill_rate,
            first_token: LatencyBuckets {
                count: gain.requests,
                seconds: gain.first_token_seconds,
                buckets: Vec::new(),
            },
            ..Self::default()
        }
    }

    /// Counters that only correct the estimates of routed requests.
    pub(super) fn of_counters(counters: CountedAndRoutedSums) -> Self {
        Self {
            counters,
            ..Self::default()
        }
    }

    pub(super) fn count(&mut self, decision: &Decision, is_new: bool, is_counted: bool) {
        if is_new {
            self.requests += 1;
        }
        self.count_result(decision, is_counted);
    }

    /// `is_counted` says whether the engine's own counters are read too.
    pub(super) fn count_result(&mut self, decision: &Decision, is_counted: bool) {
        let Some(result) = &decision.result else {
            return;
        };
        self.count_tokens(decision, is_counted);
        if let Some(is_met) = result.objective_met {
            self.objective_requests += 1;
            self.objective_met += u64::from(is_met);
        }

        match result.status {
            Some(429 | 500..) => self.failed += 1,
            Some(400..) => self.rejected += 1,
            _ if result.refusal.is_some() => self.failed += 1,
            Some(200) => self.count_latency(result),
            _ => {}
        }
    }

    fn count_tokens(&mut self, decision: &Decision, is_counted: bool) {
        // A request whose cached tokens nobody knows is no miss.
        let Some(tokens) = decision.count_tokens() else {
            return;
        };
        let Some(cached) = tokens.cached else {
            return;
        };

        self.prompt_tokens += u64::from(tokens.prompt);
        self.cached_tokens += u64::from(cached);
        if !tokens.reported {
            self.unreported_tokens += u64::from(tokens.prompt);
        }
        if tokens.estimated {
            self.estimated_tokens += u64::from(tokens.prompt);
        }

        let token_seconds = Some(f64::from(decision.token_seconds))
            .filter(|seconds| seconds.is_normal())
            .unwrap_or(0.0);
        let saved_seconds = f64::from(cached) * token_seconds;
        self.saved_seconds += saved_seconds;

        if is_counted {
            self.counters += CountedAndRoutedSums::of_request(tokens);
        }
        if is_counted && tokens.estimated {
            self.estimated_prompt_seconds += f64::from(tokens.prompt) * token_seconds;
            self.estimated_saved_seconds += saved_seconds;
        }
    }

    /// Replaces estimated hits by the counters' hit rate. If these sums lack the counters, the rate is
    /// that of a `wider` span of time.
    pub(super) fn correct_estimates(&mut self, wider: impl FnOnce() -> CountedAndRoutedSums) {
        let estimated = self.counters.estimated;
        if estimated.prompt == 0 {
            return;
        }
        let Some(correction) = self.counters.correction().or_else(|| wider().correction()) else {
            return;
        };

        let hit_rate = correction.cached as f64 / correction.estimated.prompt as f64;
        let cached = (hit_rate * estimated.prompt as f64).round() as u64;
        self.cached_tokens = self.cached_tokens - estimated.cached + cached;
        self.estimated_tokens -= estimated.prompt;
        self.from_metrics_tokens = estimated.prompt;

        let other_seconds = (self.saved_seconds - self.estimated_saved_seconds).max(0.0);
        self.saved_seconds = other_seconds + hit_rate * self.estimated_prompt_seconds;
    }

    fn count_latency(&mut self, result: &DecisionResult) {
        match (result.first_token_us, result.duration_us) {
            (Some(micros), _) => self.first_token.count(micros),
            (None, Some(micros)) if result.complete => self.answer.count(micros),
            _ => {}
        }
    }

    pub(super) fn add(&mut self, other: &Self) {
        self.requests += other.requests;
        self.failed += other.failed;
        self.rejected += other.rejected;
        self.retried += other.retried;
        self.prompt_tokens += other.prompt_tokens;
        self.cached_tokens += other.cached_tokens;
        self.unreported_tokens += other.unreported_tokens;
        self.estimated_tokens += other.estimated_tokens;
        self.saved_seconds += other.saved_seconds;
        self.first_token.add(&other.first_token);
        self.answer.add(&other.answer);
        self.objective_requests += other.objective_requests;
        self.objective_met += other.objective_met;
        self.counters += other.counters;
        self.estimated_prompt_seconds += other.estimated_prompt_seconds;
        self.estimated_saved_seconds += other.estimated_saved_seconds;
    }
}

/// A histogram of durations.
#[derive(Debug, Default)]
pub(super) struct LatencyBuckets {
    count: u64,
    /// The sum of all durations.
    seconds: f64,
    /// Bucket `n` begins at 2^(n/4) times [`Self::SHORTEST_S`]. Empty if only the sum is known.
    buckets: Vec<u32>,
}

impl LatencyBuckets {
    const SHORTEST_S: f64 = 0.004;
    /// The last one begins at 221 s.
    const BUCKETS: usize = 64;

    fn count(&mut self, micros: u64) {
        let seconds = micros as f64 / 1e6;
        let bucket = (4.0 * (seconds / Self::SHORTEST_S).log2()) as usize;
        self.buckets.resize(Self::BUCKETS, 0);
        self.buckets[bucket.min(Self::BUCKETS - 1)] += 1;

        self.count += 1;
        self.seconds += seconds;
    }

    fn add(&mut self, other: &Self) {
        let buckets = self.buckets.len().max(other.buckets.len());
        self.buckets.resize(buckets, 0);
        for (sum, count) in self.buckets.iter_mut().zip(&other.buckets) {
            *sum += count;
        }

        self.count += other.count;
        self.seconds += other.seconds;
    }

    pub(super) fn quantile(&self, share: f64) -> Option<f32> {
        // Engines' counters add to the count and to no bucket.
        let in_buckets: f64 = self.buckets.iter().copied().map(f64::from).sum();

        let mut left = share * in_buckets;
        for (bucket, count) in (0..).zip(self.buckets.iter().copied().map(f64::from)) {
            if count >= left && count > 0.0 {
                let position = f64::from(bucket) + left / count;
                return Some((Self::SHORTEST_S * (position / 4.0).exp2()) as f32);
            }
            left -= count;
        }
        None
    }
}

impl Serialize for LatencyBuckets {
    fn serialize<S: serde::Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        #[derive(Serialize)]
        struct LatencyStats {
            mean: f32,
            p50: Option<f32>,
            p95: Option<f32>,
        }

        let seconds = (self.count > 0).then(|| LatencyStats {
            mean: (self.seconds / self.count as f64) as f32,
            p50: self.quantile(0.5),
            p95: self.quantile(0.95),
        });
        seconds.serialize(serializer)
    }
}
