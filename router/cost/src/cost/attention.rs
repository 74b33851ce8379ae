//! A hybrid model's attention blocks that lack a state or a window.
//!
//! The choice counts them as nearly a hit, for the reason at [`ATTENTION_ONLY_WEIGHT`]. The engine still
//! computes their tokens, so predictions of time and the reported costs include that work.
//!
//! A prediction can still be too optimistic for a second prompt that arrives before the first one's first
//! token, or just after it.

use proto_model::ATTENTION_ONLY_WEIGHT;

use super::pool_means::PoolMeans;
use super::{Cost, RequestCostModel};
use crate::candidate::Candidate;

/// What an attention-only token is worth if another engine has a hit on it. That engine serves the later
/// requests too, so these blocks only make their engine the best place for a second copy. The weight is below
/// that of every cache tier by default.
const REDUNDANT_WEIGHT: f64 = 0.25;

/// Takes the worth of each candidate's attention blocks off the tokens that it lacks.
pub(super) fn deduct(missing: &mut [f64], candidates: &[Candidate], pool: &PoolMeans) {
    if candidates.iter().all(|one| one.attention_only_tokens == 0) {
        return;
    }

    let hits = candidates.iter().map(|one| one.reusable_tokens);
    let longest_hit = hits.fold(0, u32::max);
    for (missing, candidate) in missing.iter_mut().zip(candidates) {
        // Fetched tokens come with their state.
        let start = candidate.cached_tokens();
        let end = candidate.matched_tokens().max(start);
        let redundant_end = longest_hit.clamp(start, end);

        let worth = REDUNDANT_WEIGHT * f64::from(redundant_end - start)
            + ATTENTION_ONLY_WEIGHT * f64::from(end - redundant_end);

        // A crowded engine may evict the new state before it is used.
        let survival = 1.0 - pool.eviction_chance(candidate);
        *missing = (*missing - survival * worth).max(0.0);
    }
}

impl RequestCostModel<'_> {
    /// The tokens that a candidate must really compute or fetch. Predictions of time rest on these.
    pub(crate) fn really_missing(&self, index: usize) -> f64 {
        let candidate = &self.candidates[index];
        if candidate.attention_only_tokens == 0 {
            return self.missing(index);
        }

        let not_reusable = self.prompt_tokens - f64::from(candidate.reusable_tokens);
        self.missing(index).max(not_reusable)
    }

    /// Adds the computing that the choice has left out to the `reported` costs. The other candidates get as
    /// much under `displace`, so the differences between the totals stay those that decided.
    pub(crate) fn add_recomputation(&self, reported: &mut [(usize, Cost)]) {
        let delay_at = |index: usize| {
            let seconds =
                self.seconds(self.really_missing(index)) - self.seconds(self.missing(index));
            if seconds > 0.0 {
                self.terms(index, 0.0).delay_of_computing(seconds)
            } else {
                0.0
            }
        };
        let delays = reported.iter().map(|(index, _)| delay_at(*index));
        let longest = delays.fold(0.0, f64::max);

        for (index, cost) in reported {
            let delay = delay_at(*index);
            cost.compute += delay;
            cost.displace += longest - delay;
        }
    }
}
