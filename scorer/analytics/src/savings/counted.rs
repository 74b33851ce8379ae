//! The part of the savings report that comes from the token counters in the engines' own metrics.

use serde::{Deserialize, Serialize};

use super::reasons::CacheMissReason;
use super::shares::share;
use super::tally::{SavingsCounterKind, SavingsSums};
use crate::counters::{CountedAndRoutedSums, PromptTokenCounts};

/// The sums that hold a [`CountedAndRoutedSums`].
const STORED: [SavingsCounterKind; 8] = [
    SavingsCounterKind::CounterRequests,
    SavingsCounterKind::CounterPrompt,
    SavingsCounterKind::CounterCached,
    SavingsCounterKind::CoveredRequests,
    SavingsCounterKind::CoveredKnownPrompt,
    SavingsCounterKind::CoveredKnownCached,
    SavingsCounterKind::CoveredEstimatedPrompt,
    SavingsCounterKind::CoveredEstimatedCached,
];

/// Where hits that no picker expected most likely were. All other reasons follow.
const UNEXPECTED_HITS: [CacheMissReason; 3] = [
    CacheMissReason::NoEvents,
    CacheMissReason::SentElsewhere,
    CacheMissReason::New,
];

/// What the engines' metrics tell, whoever routes.
#[derive(Debug, Serialize, Deserialize)]
pub struct EngineReportedHitTotals {
    pub requests: u64,
    pub prompt_tokens: u64,
    pub cached_tokens: u64,
    pub hit_rate: f64,
    /// The part of `prompt_tokens` from other clients, and from requests that have not ended.
    pub other_tokens: u64,
}

impl EngineReportedHitTotals {
    /// `None` if no engine has counted a prompt.
    pub(super) fn of(sums: &SavingsSums) -> Option<Self> {
        let counters = sums.counters();
        let PromptTokenCounts { prompt, cached } = counters.counted;
        Some(Self {
            requests: counters.counted_requests,
            prompt_tokens: prompt,
            cached_tokens: cached,
            hit_rate: share(cached, prompt)?.min(1.0),
            other_tokens: counters.other_tokens(),
        })
    }
}

impl SavingsSums {
    pub(super) fn add_counters(&mut self, counters: CountedAndRoutedSums) {
        let values = [
            counters.counted_requests,
            counters.counted.prompt,
            counters.counted.cached,
            counters.routed_requests,
            counters.known.prompt,
            counters.known.cached,
            counters.estimated.prompt,
            counters.estimated.cached,
        ];
        for (sum, value) in STORED.into_iter().zip(values) {
            self[sum] += value;
        }
    }

    pub(super) fn counters(&self) -> CountedAndRoutedSums {
        let tokens = |prompt: SavingsCounterKind, cached: SavingsCounterKind| PromptTokenCounts {
            prompt: self[prompt],
            cached: self[cached],
        };
        CountedAndRoutedSums {
            counted_requests: self[SavingsCounterKind::CounterRequests],
            counted: tokens(
                SavingsCounterKind::CounterPrompt,
                SavingsCounterKind::CounterCached,
            ),
            routed_requests: self[SavingsCounterKind::CoveredRequests],
            known: tokens(
                SavingsCounterKind::CoveredKnownPrompt,
                SavingsCounterKind::CoveredKnownCached,
            ),
            estimated: tokens(
                SavingsCounterKind::CoveredEstimatedPrompt,
                SavingsCounterKind::CoveredEstimatedCached,
            ),
        }
    }

    /// The sums with the counters' hits in place of estimated ones, and without predicted hits that the
    /// counters lack. The reasons still add up to the computed tokens.
    pub(super) fn corrected(&self) -> Self {
        let mut sums = Self::default();
        sums.merge(self);

        let missed = self
            .counters()
            .missed_hits()
            .min(sums[SavingsCounterKind::PredictedCached]);
        sums[SavingsCounterKind::PredictedCached] -= missed;
        sums[SavingsCounterKind::Cached] -= missed;
        sums[CacheMissReason::MissedHit] += missed;

        let Some(correction) = self.counters().correction() else {
            return sums;
        };
        let estimated = correction.estimated;

        sums[SavingsCounterKind::EstimatedPrompt] -= estimated.prompt;
        sums[SavingsCounterKind::EstimatedCached] -= estimated.cached;
        sums[SavingsCounterKind::Cached] =
            sums[SavingsCounterKind::Cached] - estimated.cached + correction.cached;

        let overestimated = estimated.cached.saturating_sub(correction.cached);
        sums[CacheMissReason::NotReused] = correction.not_reused;
        sums[CacheMissReason::AmongOthers] = overestimated - correction.not_reused;

        let mut unexpected = correction.cached.saturating_sub(estimated.cached);
        for reason in UNEXPECTED_HITS.into_iter().chain(CacheMissReason::ALL) {
            let taken = unexpected.min(sums[reason]);
            sums[reason] -= taken;
            unexpected -= taken;
        }
        sums
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::savings::hits::HitCountBasis;

    #[test]
    fn predicted_hits_that_the_counters_rule_out_are_not_reported() {
        for (case, prompt, cached, expected) in [
            ("evicted while waiting", 1_000, 530, 530),
            ("as predicted", 1_000, 600, 600),
            ("late counters", 500, 200, 600),
            ("other clients", 2_000, 700, 600),
        ] {
            let mut sums = SavingsSums::default();
            HitCountBasis::Predicted.count(&mut sums, 1_000, 600);
            sums.add_counters(CountedAndRoutedSums {
                counted: PromptTokenCounts { prompt, cached },
                known: PromptTokenCounts {
                    prompt: 1_000,
                    cached: 600,
                },
                ..CountedAndRoutedSums::default()
            });

            let corrected = sums.corrected();

            assert_eq!(corrected[SavingsCounterKind::Cached], expected, "{case}");
            assert_eq!(
                corrected[CacheMissReason::MissedHit],
                600 - expected,
                "{case}"
            );
        }
    }
}
