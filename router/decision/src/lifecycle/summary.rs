//! What metrics, scorers and the log learn of a request.

use std::sync::Arc;
use std::time::Duration;

use common_openai::{End, RefusedKind};
use pool_monitor::Engine;
use proto_api::v1;
use tokio::time::Instant;

use super::machine::RequestEnding;
use super::prediction::CacheHitPrediction;
use crate::objective::TtftObjective;
use crate::scorer_client::DecisionReport;
use crate::stats::ModelStats;
use crate::{DecisionMode, DecisionStats, LOG_TARGET, ObjectiveOutcome, Scorers};

pub(super) struct Summary {
    pub(super) request_id: String,
    /// The target model.
    pub(super) model: String,
    pub(super) is_base_model: bool,
    pub(super) mode: DecisionMode,
    pub(super) arrived: Instant,
    pub(super) objective: Option<TtftObjective>,
    pub(super) is_streamed: bool,
    /// The response is a stream whose body the front end sees.
    pub(super) shows_first_token: bool,
    pub(super) first_token: Option<Duration>,
    /// Why the front end has refused the request, or why its response has failed midway.
    pub(super) failure: Option<RefusedKind>,
    pub(super) stats: Arc<DecisionStats>,
    pub(super) report: Arc<DecisionReport>,
}

impl Summary {
    pub(super) fn note_first_token(&mut self) {
        let took = self.arrived.elapsed();
        self.first_token = Some(took);

        self.model_stats().first_token.observe(took.as_secs_f64());
    }

    /// Compares the predictions with the engine's figures, and writes the log line.
    pub(super) fn count(
        &self,
        ending: RequestEnding,
        engine: &Arc<Engine>,
        prediction: &CacheHitPrediction,
    ) {
        let RequestEnding { end, status, usage } = ending;
        let predicted = prediction.exact_at(engine);
        let cached = prediction.cached(usage);

        if let (Some(200), Some(predicted), Some(cached)) = (status, predicted, cached) {
            self.stats.predictions.compare(u64::from(predicted), cached);
        }

        if let (Some(fetch), Some(fetched)) = (prediction.fetch, prediction.fetched(usage)) {
            let expected = u64::from(fetch.predicted);
            self.stats.predicted_fetched_tokens.inc_by(expected);
            self.stats.fetched_tokens.inc_by(fetched);
        }

        tracing::debug!(
            target: LOG_TARGET,
            {
                "x-request-id" = self.request_id,
                mode = self.mode.as_str(),
                status,
                served = %engine,
                predicted_cached_tokens = predicted,
                cached_tokens = cached,
                prompt_tokens = usage.map(|usage| usage.prompt_tokens),
                completion_tokens = usage.map(|usage| usage.completion_tokens),
                end = match end {
                    End::Complete => "complete",
                    End::Failed(_) => "failed",
                    End::Cancelled => "cancelled",
                },
            },
            "Request finished"
        );
    }

    /// Reports the request's end, and counts its status and its tokens as the scorers will.
    pub(super) fn report(
        &self,
        ending: RequestEnding,
        engine: &Arc<Engine>,
        prediction: &CacheHitPrediction,
        scorers: &Scorers,
    ) {
        let RequestEnding { end, status, usage } = ending;
        let status = status.or_else(|| self.failure.map(RefusedKind::status));
        let counted_status = status.map(|status| end.counted_status(status));
        if let Some(status) = counted_status {
            self.stats.responded(status);
        }

        // A failure after the first token does not change the TTFT.
        let ttft_status = match self.first_token {
            Some(_) => status,
            None => counted_status,
        };
        let outcome = self
            .objective
            .map(|objective| self.outcome(objective, ttft_status));
        if let Some(outcome) = outcome {
            self.stats.objectives[outcome as usize].inc();
        }

        // Scorers count a refusal after a good status as a failure, which a client's own error is not.
        let status = counted_status.filter(|status| *status < 500).or(status);
        let result = v1::DecisionResult {
            served_by: engine.to_string(),
            status: status.map(u32::from),
            complete: end == End::Complete,
            predicted_tokens: prediction.exact_at(engine),
            cached_tokens: prediction.cached(usage),
            prompt_tokens: usage.map(|usage| usage.prompt_tokens),
            completion_tokens: usage.map(|usage| usage.completion_tokens),
            fetched_tokens: prediction.fetched(usage),
            duration_us: Some(self.arrived.elapsed().as_micros() as u64),
            first_token_us: self.first_token.map(|took| took.as_micros() as u64),
            refusal: self.failure.map(|kind| kind.label().to_owned()),
            objective_met: outcome.and_then(ObjectiveOutcome::is_met),
        };
        scorers.report_end(&self.report, result);

        if let Some(tokens) = self.report.tokens() {
            self.model_stats().count(tokens);
        }
    }

    fn outcome(&self, objective: TtftObjective, status: Option<u16>) -> ObjectiveOutcome {
        let is_in_time =
            objective.is_met_by(self.first_token.unwrap_or_else(|| self.arrived.elapsed()));

        match status {
            Some(429) => ObjectiveOutcome::Refused,
            Some(500..) => ObjectiveOutcome::Missed,
            Some(300..) => ObjectiveOutcome::Unknown,
            _ if !is_in_time && self.shows_first_token => ObjectiveOutcome::Missed,
            Some(_) if is_in_time && (self.first_token.is_some() || !self.is_streamed) => {
                ObjectiveOutcome::Met
            }
            _ => ObjectiveOutcome::Unknown,
        }
    }

    fn model_stats(&self) -> Arc<ModelStats> {
        if self.is_base_model {
            self.stats.by_model.of_base_model(&self.model)
        } else {
            self.stats.by_model.of(&self.model)
        }
    }
}

impl Drop for Summary {
    fn drop(&mut self) {
        self.stats.in_flight.dec();
    }
}
