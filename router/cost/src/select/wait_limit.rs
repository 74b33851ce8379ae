//! Finds the candidates whose predicted wait is short enough for a request's TTFT objective.

use std::time::Duration;

use super::SelectionError;
use crate::cost::{Cost, RequestCostModel};

/// The longest wait that a request accepts.
#[derive(Debug, Clone, Copy, Default, PartialEq)]
pub struct WaitLimit<'a> {
    pub seconds: f64,
    /// The wait at a prefill engine. It counts at local candidates that lack at least `prefill_tokens_min`.
    pub prefill_seconds: f64,
    pub prefill_tokens_min: u32,
    /// By candidate: the pending prompts that the engine puts behind this one. May be empty.
    pub overtaken: &'a [u32],
}

impl WaitLimit<'_> {
    /// Keeps `first` if it is in time, and otherwise takes the cheapest candidate that is.
    pub(super) fn choose(
        &self,
        model: &RequestCostModel<'_>,
        costs: &[Cost],
        first: usize,
    ) -> Result<usize, SelectionError> {
        // Leaving a cached prefix behind delays the first token as a queue does.
        let compute_seconds = |index| model.seconds(model.really_missing(index));
        let delay = |index: usize| {
            let more_compute = (compute_seconds(index) - compute_seconds(first)).max(0.0);
            self.wait_seconds(model, index, &costs[index]) + more_compute
        };
        if delay(first) <= self.seconds {
            return Ok(first);
        }

        let in_time = (0..costs.len()).filter(|index| delay(*index) <= self.seconds);
        let cheapest = in_time.min_by(|a, b| costs[*a].total().total_cmp(&costs[*b].total()));
        cheapest.ok_or_else(|| SelectionError::Late {
            wait: Duration::try_from_secs_f64(delay(first)).unwrap_or(Duration::MAX),
        })
    }

    pub(super) fn excludes_all_local(&self, model: &RequestCostModel<'_>, costs: &[Cost]) -> bool {
        let mut local = (0..costs.len()).filter(|index| model.candidates[*index].is_local());
        local.all(|index| self.wait_seconds(model, index, &costs[index]) > self.seconds)
    }

    fn wait_seconds(&self, model: &RequestCostModel<'_>, index: usize, cost: &Cost) -> f64 {
        let candidate = &model.candidates[index];
        if !candidate.is_local() {
            return cost.wait;
        }

        // A later try would be no sooner at an idle engine, for example if an adapter has to be loaded.
        let mut seconds = 0.0;
        if candidate.requests() > 0.0 {
            let overtaken = self.overtaken.get(index).copied().unwrap_or(0);
            seconds += cost.wait * candidate.share_ahead(overtaken);
        }
        if model.really_missing(index) >= f64::from(self.prefill_tokens_min) {
            seconds += self.prefill_seconds;
        }
        seconds
    }
}
