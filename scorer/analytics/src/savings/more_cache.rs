//! Estimates the hit rate that larger KV caches would give, and judges whether the sample of
//! evicted blocks is large enough for that estimate.

use serde::{Deserialize, Serialize};

use super::hits;
use super::reasons::CacheMissReason;
use super::shares::{is_routed_here, share};
use super::tally::{SavingsCounterKind, SavingsSums};

/// The multiples of today's caches that are estimated.
pub(super) const TIMES: [(u32, SavingsCounterKind); 3] = [
    (2, SavingsCounterKind::Within2),
    (4, SavingsCounterKind::Within4),
    (8, SavingsCounterKind::Within8),
];

/// The blocks of one prompt share their fate, so an estimate needs many prompts.
const RECOMPUTATIONS_MIN: u64 = 10;

/// This many sampled blocks show whether a gain is below 1 %.
const SAMPLED_ENOUGH: u64 = 3_000;

#[derive(Debug, Serialize, Deserialize)]
pub struct LargerCacheEstimate {
    pub times: u32,
    pub saved_tokens: u64,
    /// `None` if another router sends the requests, or today's hit rate is an estimate.
    pub hit_rate: Option<f64>,
}

/// The one judgement on which all of a report's sentences about more cache rest.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum MoreCacheVerdict {
    /// No event has stored a block.
    NothingStored,
    TooFewSamples,
    NoGain,
    LittleGain,
    /// Evicted prefixes came back, but mostly too late for eight times the cache.
    OutOfReach,
    Gain,
}

impl MoreCacheVerdict {
    pub(super) fn of(sums: &SavingsSums) -> Self {
        let stored = sums[SavingsCounterKind::Stored];
        let saved = sums[SavingsCounterKind::Within8];
        let evicted = sums[CacheMissReason::Removed];
        let is_sample_large = sums[SavingsCounterKind::SampledBlocks] >= SAMPLED_ENOUGH;
        let is_sample_whole = sums[SavingsCounterKind::UnsampledBlocks] == 0;

        if stored == 0 {
            Self::NothingStored
        } else if saved == 0 && evicted == 0 && is_sample_whole {
            Self::NoGain
        } else if is_sample_large && saved < stored / 100 {
            if evicted > stored / 50 {
                Self::OutOfReach
            } else {
                Self::LittleGain
            }
        } else if sums[SavingsCounterKind::Recomputations] >= RECOMPUTATIONS_MIN {
            Self::Gain
        } else {
            Self::TooFewSamples
        }
    }

    /// The sentence that takes the place of the figures.
    pub(super) fn note(self) -> Option<&'static str> {
        Some(match self {
            Self::NothingStored => {
                "No KV event has shown a newly computed block in this time, so the gain from a \
                 larger cache is unknown."
            }
            Self::TooFewSamples => {
                "There are too few evictions to estimate the gain from a larger cache."
            }
            Self::NoGain => "Eight times the cache would have saved nothing in this time.",
            Self::LittleGain => {
                "Eight times the cache would have saved less than 1% of the computed tokens."
            }
            Self::OutOfReach => "The evicted prefixes need more than eight times the cache.",
            Self::Gain => return None,
        })
    }
}

impl LargerCacheEstimate {
    /// Empty without events.
    pub(super) fn all(sums: &SavingsSums) -> Vec<Self> {
        if sums[SavingsCounterKind::Stored] == 0 {
            return Vec::new();
        }

        let prompt = sums[SavingsCounterKind::Prompt];
        let has_hit_rate = is_routed_here(sums) && !hits::rest_on_estimates(sums);
        let estimate = |(times, sum): (u32, SavingsCounterKind)| {
            let cached = (sums[SavingsCounterKind::Cached] + sums[sum]).min(prompt);
            Self {
                times,
                saved_tokens: sums[sum],
                hit_rate: share(cached, prompt).filter(|_| has_hit_rate),
            }
        };
        TIMES.map(estimate).into()
    }
}
