//! Corrects estimated cache hits by the engines' own counters.
//!
//! A picker without exact KV events assumes that an engine keeps what it was sent. The engines' metrics
//! count the true hits, but only as sums. What remains of these sums without the requests whose hits are
//! known belongs to the requests whose hits were estimated, and to other clients.

use std::ops::AddAssign;

use hashbrown::HashSet;
use proto_api::v1::{Decision, RequestTokens};

/// Counters and decisions arrive at different times, so their sums may differ by one part in so many.
const TOLERANCE_PARTS: u64 = 50;

/// The counters must have at least one in so many of the estimated prompt tokens to correct them.
const COVERED_PARTS: u64 = 10;

/// Requests at the edges of a span of time can explain missing hits of one in so many prompt tokens.
const EDGE_PARTS: u64 = 200;

/// What the counters of one engine have gained between two readings.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct EngineCounterIncrease {
    pub address: String,
    /// The engine's base model. Empty if it lists none.
    pub model: String,
    /// False if the engine has no counter of cached tokens, or if KV transfers from a prefill engine are
    /// among them.
    pub counts_hits: bool,
    /// Requests that have had their first token.
    pub requests: u64,
    /// The sum of their TTFTs.
    pub first_token_seconds: f64,
    pub tokens: PromptTokenCounts,
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PromptTokenCounts {
    pub prompt: u64,
    pub cached: u64,
}

impl AddAssign for PromptTokenCounts {
    fn add_assign(&mut self, other: Self) {
        self.prompt += other.prompt;
        self.cached += other.cached;
    }
}

/// The addresses of the engines whose counters show their cache hits.
#[derive(Debug, Default)]
pub(crate) struct EnginesWithHitCounters(HashSet<String>);

impl EnginesWithHitCounters {
    /// `gains` has an entry for every engine whose counters are read, also for an idle one.
    pub(crate) fn of(gains: &[EngineCounterIncrease]) -> Self {
        let counted = gains.iter().filter(|gain| gain.counts_hits);
        Self(counted.map(|gain| gain.address.clone()).collect())
    }

    /// Whether the engine that has computed the request's prompt is one of them.
    pub(crate) fn have_computed(&self, decision: &Decision) -> bool {
        let served_by = decision.result.as_ref().map(|result| &result.served_by);
        let engine = decision.prefill.as_ref().or(served_by);
        engine.is_some_and(|address| self.0.contains(address))
    }
}

/// The counters of the [`EnginesWithHitCounters`], and the requests that were routed to these engines, in one
/// span of time.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct CountedAndRoutedSums {
    pub(crate) counted_requests: u64,
    pub(crate) counted: PromptTokenCounts,
    pub(crate) routed_requests: u64,
    /// Of the routed requests whose hits were reported or predicted.
    pub(crate) known: PromptTokenCounts,
    pub(crate) estimated: PromptTokenCounts,
}

/// What the counters say of the requests whose hits were estimated.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct HitEstimateCorrection {
    pub(crate) estimated: PromptTokenCounts,
    /// Takes the place of `estimated.cached`.
    pub(crate) cached: u64,
    /// The estimated hits that the engines cannot have had, even if all of their hits were these requests'.
    pub(crate) not_reused: u64,
    /// The counters have these requests and hardly any others. Otherwise only their hit rate is used.
    pub(crate) is_exact: bool,
}

impl CountedAndRoutedSums {
    pub(crate) fn of_gain(gain: &EngineCounterIncrease) -> Self {
        Self {
            counted_requests: gain.requests,
            counted: gain.tokens,
            ..Self::default()
        }
    }

    pub(crate) fn of_request(request: RequestTokens) -> Self {
        let Some(cached) = request.cached else {
            return Self::default();
        };
        let tokens = PromptTokenCounts {
            prompt: request.prompt.into(),
            cached: cached.into(),
        };

        let mut sums = Self {
            routed_requests: 1,
            ..Self::default()
        };
        if request.estimated {
            sums.estimated = tokens;
        } else {
            sums.known = tokens;
        }
        sums
    }

    /// The counted prompt tokens of other clients, and of requests that have not ended.
    ///
    /// A prompt's length may itself be an estimate, so the engines must also have counted more requests.
    pub(crate) fn other_tokens(&self) -> u64 {
        let exceeds = |counted: u64, routed: u64| counted > routed + routed / TOLERANCE_PARTS;
        let routed = self.known.prompt + self.estimated.prompt;

        if exceeds(self.counted_requests, self.routed_requests)
            && exceeds(self.counted.prompt, routed)
        {
            self.counted.prompt - routed
        } else {
            0
        }
    }

    /// The known hits that the engines cannot have had, even if the prompts that they have yet to count are all
    /// hits. An engine may evict a prefix while the request for it waits.
    pub(crate) fn missed_hits(&self) -> u64 {
        let routed = self.known.prompt + self.estimated.prompt;
        let possible = self.counted.cached + routed.saturating_sub(self.counted.prompt);
        let missed = self.known.cached.saturating_sub(possible);
        if missed > routed / EDGE_PARTS {
            missed
        } else {
            0
        }
    }

    /// `None` if hardly any hits were estimated, or if the counters lack nearly all of these requests.
    pub(crate) fn correction(&self) -> Option<HitEstimateCorrection> {
        let rest = PromptTokenCounts {
            prompt: self.counted.prompt.saturating_sub(self.known.prompt),
            cached: self.counted.cached.saturating_sub(self.known.cached),
        };
        let estimated = self.estimated;
        if estimated.prompt <= self.known.prompt / 100
            || rest.prompt <= estimated.prompt / COVERED_PARTS
        {
            return None;
        }

        let hit_rate = (rest.cached as f64 / rest.prompt as f64).min(1.0);
        let cached = (hit_rate * estimated.prompt as f64).round() as u64;

        let has_others = self.other_tokens() > 0;
        let cached_max = if has_others { rest.cached } else { cached };
        let missing_requests = self.routed_requests.saturating_sub(self.counted_requests);
        let lacks_requests = missing_requests > self.routed_requests / TOLERANCE_PARTS
            && rest.prompt < estimated.prompt - estimated.prompt / TOLERANCE_PARTS;

        Some(HitEstimateCorrection {
            estimated,
            cached,
            not_reused: estimated.cached.saturating_sub(cached_max.max(cached)),
            is_exact: !has_others && !lacks_requests,
        })
    }
}

impl AddAssign for CountedAndRoutedSums {
    fn add_assign(&mut self, other: Self) {
        self.counted_requests += other.counted_requests;
        self.counted += other.counted;
        self.routed_requests += other.routed_requests;
        self.known += other.known;
        self.estimated += other.estimated;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Each request has 100 tokens. The arguments are requests and cached tokens.
    fn sums(counted: (u64, u64), known: (u64, u64), estimated: (u64, u64)) -> CountedAndRoutedSums {
        let tokens = |(requests, cached): (u64, u64)| PromptTokenCounts {
            prompt: 100 * requests,
            cached,
        };
        CountedAndRoutedSums {
            counted_requests: counted.0,
            counted: tokens(counted),
            routed_requests: known.0 + estimated.0,
            known: tokens(known),
            estimated: tokens(estimated),
        }
    }

    fn corrected(sums: CountedAndRoutedSums) -> Option<(u64, u64, bool)> {
        let correction = sums.correction()?;
        Some((
            correction.cached,
            correction.not_reused,
            correction.is_exact,
        ))
    }

    #[test]
    fn estimated_hits_are_corrected_by_engine_counters_minus_known_hits() {
        #[rustfmt::skip]
        let table = [
            ("evictions", (10, 300), (0, 0), (10, 800), Some((300, 500, true))),
            ("warm engines", (10, 900), (0, 0), (10, 800), Some((900, 0, true))),
            ("some engines report", (20, 1000), (10, 700), (10, 800), Some((300, 500, true))),
            ("other clients may have all misses", (20, 800), (0, 0), (10, 800), Some((400, 0, false))),
            ("other clients and evictions", (20, 200), (0, 0), (10, 800), Some((100, 600, false))),
            ("late counters", (5, 150), (0, 0), (10, 800), Some((300, 500, false))),
            ("more hits than tokens", (10, 5000), (0, 0), (10, 800), Some((1000, 0, true))),
            ("no counters yet", (0, 0), (0, 0), (10, 800), None),
            ("all hits are known", (30, 0), (10, 700), (0, 0), None),
        ];

        for (name, counted, known, estimated, expected) in table {
            let found = corrected(sums(counted, known, estimated));
            assert_eq!(found, expected, "{name}");
        }
    }

    #[test]
    fn counter_correction_tolerates_misestimated_prompt_lengths() {
        for counted_prompt in [500, 2000] {
            let mut sums = sums((10, counted_prompt / 4), (0, 0), (10, 800));
            sums.counted.prompt = counted_prompt;
            assert_eq!(corrected(sums), Some((250, 550, true)));
        }
    }
}
