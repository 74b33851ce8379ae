//! Splits the cache hit rate by its source: hits that engines reported, hits predicted from KV
//! events, and estimated hits.
//!
//! A request has the first of these that applies:
//!
//! - *Reported*: its response has `usage` with cached tokens.
//! - *Predicted*: its engine is `exact` or learned, and KV events confirm that the engine has the blocks.
//! - *Reported* by the engines' counters, less the requests above. Their hit rate is only an *estimate* if the
//!   counters do not match the finished requests, as when other clients use the engine.
//! - *Estimated* from the prompts that were sent to the engine before, or from events that give only a bound.
//!
//! In the mode `load` nothing is predicted, so a request counts only if its engine reports cached tokens.

use proto_api::v1::RequestTokens;
use serde::{Deserialize, Serialize};

use super::tally::{SavingsCounterKind, SavingsSums};
use crate::counters::HitEstimateCorrection;

/// How the cached tokens of a request are known, from the most reliable to the least.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum HitCountBasis {
    Reported,
    Predicted,
    Estimated,
}

/// The requests whose cached tokens are known in one way.
#[derive(Debug, Serialize, Deserialize)]
pub struct CacheHitsOfBasis {
    pub basis: HitCountBasis,
    /// The cached tokens are from the engines' counters, and not from the single requests.
    #[serde(default)]
    pub from_metrics: bool,
    pub label: String,
    pub prompt_tokens: u64,
    pub cached_tokens: u64,
}

impl HitCountBasis {
    const ALL: [Self; 3] = [Self::Reported, Self::Predicted, Self::Estimated];

    pub(super) fn of(tokens: RequestTokens) -> Self {
        if tokens.reported {
            Self::Reported
        } else if tokens.estimated {
            Self::Estimated
        } else {
            Self::Predicted
        }
    }

    pub(super) fn count(self, sums: &mut SavingsSums, prompt: u32, cached: u32) {
        for (prompt_sum, cached_sum) in [
            self.sums(),
            (SavingsCounterKind::Prompt, SavingsCounterKind::Cached),
        ] {
            sums[prompt_sum] += u64::from(prompt);
            sums[cached_sum] += u64::from(cached);
        }
    }

    fn sums(self) -> (SavingsCounterKind, SavingsCounterKind) {
        match self {
            Self::Reported => (
                SavingsCounterKind::ReportedPrompt,
                SavingsCounterKind::ReportedCached,
            ),
            Self::Predicted => (
                SavingsCounterKind::PredictedPrompt,
                SavingsCounterKind::PredictedCached,
            ),
            Self::Estimated => (
                SavingsCounterKind::EstimatedPrompt,
                SavingsCounterKind::EstimatedCached,
            ),
        }
    }

    fn label(self) -> &'static str {
        match self {
            Self::Reported => "as engines reported",
            Self::Predicted => "predicted from exact KV events",
            Self::Estimated => "estimated from where prompts were sent",
        }
    }
}

impl CacheHitsOfBasis {
    /// The parts of [corrected](SavingsSums::corrected) sums that have tokens.
    pub(super) fn all(sums: &SavingsSums) -> Vec<Self> {
        let of_basis = |basis: HitCountBasis| {
            let (prompt, cached) = basis.sums();
            (sums[prompt] > 0).then(|| Self {
                basis,
                from_metrics: false,
                label: basis.label().to_owned(),
                prompt_tokens: sums[prompt],
                cached_tokens: sums[cached],
            })
        };

        let of_counters = sums.counters().correction().map(Self::of_counters);
        let of_requests = HitCountBasis::ALL.into_iter().filter_map(of_basis);
        of_counters.into_iter().chain(of_requests).collect()
    }

    fn of_counters(correction: HitEstimateCorrection) -> Self {
        let (basis, label) = if correction.is_exact {
            (HitCountBasis::Reported, "as the engines' metrics report")
        } else {
            (
                HitCountBasis::Estimated,
                "estimated from the hit rate in the engines' metrics",
            )
        };
        Self {
            basis,
            from_metrics: true,
            label: label.to_owned(),
            prompt_tokens: correction.estimated.prompt,
            cached_tokens: correction.cached,
        }
    }
}

/// Whether estimates can make the hit rate wrong by more than one percentage point.
pub(super) fn rest_on_estimates(sums: &SavingsSums) -> bool {
    sums[SavingsCounterKind::EstimatedCached] > sums[SavingsCounterKind::Prompt] / 100
}
