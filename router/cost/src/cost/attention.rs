//! A hybrid model's attention blocks that lack a state or a window.
//!
//! The choice counts them as nearly a hit, for the reason at [`ATTENTION_ONLY_WEIGHT`]. The engine still
//! computes their tokens, so predictions of time and the reported costs include that work.

use proto_model::ATTENTION_ONLY_WEIGHT;

use super::{Cost, RequestCostModel};
use crate::candidate::Candidate;
use crate::share::share;

/// Takes the worth of each candidate's attention blocks off the tokens that it lacks.
pub(super) fn deduct(missing: &mut [f64], candidates: &[Candidate], prompt_tokens: f64) {
    if candidates.iter().all(|one| one.attention_only_tokens == 0) {
        return;
    }

    // Loading a hit from a slower cache tier is still better than computing it again.
    let weight = ATTENTION_ONLY_WEIGHT * tier_weight_of_longest_hit(candidates, prompt_tokens);

    for (missing, candidate) in missing.iter_mut().zip(candidates) {
        // Fetched tokens come with their state.
        let tokens = candidate
            .attention_only_tokens
            .saturating_sub(candidate.fetched_tokens);
        *missing -= weight * f64::from(tokens).min(*missing);
    }
}

/// 1 if no candidate has a hit.
fn tier_weight_of_longest_hit(candidates: &[Candidate], prompt_tokens: f64) -> f64 {
    let longest = candidates.iter().map(|one| one.reusable_tokens).max();
    let Some(tokens) = longest.filter(|tokens| *tokens > 0) else {
        return 1.0;
    };

    let holders = candidates
        .iter()
        .filter(|one| one.reusable_tokens == tokens);
    let prefix = holders.map(|one| share(one.prefix)).fold(0.0, f64::max);
    share(prefix * prompt_tokens / f64::from(tokens))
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
