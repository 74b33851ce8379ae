//! The metrics of a picker.
//!
//! A new metric is a field and its declaration. List it in `services/kvatlas/tests/golden/metrics.txt`.

mod labels;
mod models;
mod objective;
mod predictions;
mod queue;
mod scorers;

use std::sync::Arc;
use std::time::Duration;

use common_server::metrics::{Counter, Gauge, Histogram, Registry, seconds_histogram};
use proto_api::FallbackReason;

pub use labels::DecisionMode;
pub(crate) use labels::PickReason;
pub use models::{ModelStats, StatsByModel};
pub use objective::ObjectiveOutcome;
pub use predictions::PredictionStats;
pub use queue::{QueueOutcome, QueueStats};
pub use scorers::ScorerStats;

/// Counts of one decider.
#[derive(Debug)]
pub struct DecisionStats {
    pub modes: [Counter; DecisionMode::ALL.len()],
    pub fallbacks: [Counter; FallbackReason::ALL.len()],
    reasons: [Counter; PickReason::ALL.len()],
    pub in_flight: Gauge,
    responses: [Counter; 5],
    pub objectives: [Counter; ObjectiveOutcome::ALL.len()],

    pub prefix_routed: Counter,
    pub block_size_differs: Counter,
    pub not_recorded: Counter,

    decision: Histogram,
    scoring: Histogram,

    pub prefills: Counter,
    pub fetches: Counter,
    pub predicted_fetched_tokens: Counter,
    pub fetched_tokens: Counter,

    pub predictions: PredictionStats,
    pub queue: QueueStats,
    pub by_model: StatsByModel,
    pub registry: Arc<Registry>,
}

impl Default for DecisionStats {
    fn default() -> Self {
        let mut all = Registry::default();

        Self {
            modes: all.declare_each(
                "kvatlas_epp_decisions",
                "Requests routed, by routing mode",
                ("mode", DecisionMode::ALL.map(DecisionMode::as_str)),
            ),
            fallbacks: all.declare_each(
                "kvatlas_epp_fallbacks",
                "Requests whose prompt could not be fully matched by tokens, by reason",
                ("reason", FallbackReason::ALL.map(FallbackReason::as_str)),
            ),
            reasons: all.declare_each(
                "kvatlas_epp_picks",
                "Requests routed, by the reason for the choice",
                ("reason", PickReason::ALL.map(PickReason::as_str)),
            ),
            in_flight: all.declare(
                "kvatlas_epp_requests_in_flight",
                "Routed requests in flight",
            ),
            responses: all.declare_each(
                "kvatlas_epp_responses",
                "Requests of all front ends that were rejected or have ended, by status",
                ("status", ["1xx", "2xx", "3xx", "4xx", "5xx"]),
            ),
            objectives: all.declare_each(
                "kvatlas_epp_ttft_objective_requests",
                "Requests with a TTFT objective that were rejected or have ended, by outcome",
                (
                    "outcome",
                    ObjectiveOutcome::ALL.map(ObjectiveOutcome::as_str),
                ),
            ),

            prefix_routed: all.declare(
                "kvatlas_epp_prefix_routed",
                "Estimated: requests whose matching ratio was above the threshold",
            ),
            block_size_differs: all.declare(
                "kvatlas_epp_block_size_differs",
                "Responses in which an engine's block size differs from the policy's",
            ),
            not_recorded: all.declare(
                "kvatlas_epp_routes_unknown",
                "Decisions that could not be recorded: the endpoint's keys are not known",
            ),

            decision: all.declare_as(
                "kvatlas_epp_decision_seconds",
                "Time from the end of the request body to the routing decision",
                seconds_histogram(),
            ),
            scoring: all.declare_as(
                "kvatlas_epp_scorer_seconds",
                "Time spent waiting for a scorer that responded",
                seconds_histogram(),
            ),

            prefills: all.declare(
                "kvatlas_epp_prefills",
                "Requests routed with disaggregated prefill",
            ),
            fetches: all.declare(
                "kvatlas_epp_fetches",
                "Requests that were given a P2P source for their prefix",
            ),
            predicted_fetched_tokens: all.declare(
                "kvatlas_epp_predicted_fetched_tokens",
                "Tokens predicted to be fetched from P2P sources, for requests with reported \
                 cached tokens",
            ),
            fetched_tokens: all.declare(
                "kvatlas_epp_fetched_tokens",
                "Tokens fetched from P2P sources: reported cached tokens beyond those that the \
                 engine held",
            ),

            predictions: PredictionStats::new(&mut all),
            queue: QueueStats::new(&mut all),
            by_model: StatsByModel::new(&mut all),
            registry: all.into(),
        }
    }
}

impl DecisionStats {
    /// Counts a routed request, which is in flight from now on.
    pub(crate) fn decided(
        &self,
        mode: DecisionMode,
        fallback: Option<FallbackReason>,
        reason: PickReason,
        took: Duration,
    ) {
        self.in_flight.inc();
        self.modes[mode as usize].inc();
        self.decision.observe(took.as_secs_f64());

        self.reasons[reason as usize].inc();
        if let Some(fallback) = fallback {
            self.fallbacks[fallback as usize].inc();
        }
    }

    /// Ignores a status that HTTP does not define.
    pub(crate) fn responded(&self, status: u16) {
        if (100..600).contains(&status) {
            self.responses[usize::from(status / 100 - 1)].inc();
        }
    }

    pub(crate) fn scored(&self, took: Duration) {
        self.scoring.observe(took.as_secs_f64());
    }
}
