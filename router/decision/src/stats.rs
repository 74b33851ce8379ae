//! The metrics of scoring and decisions.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use common_server::metrics::{
    Counter, Declare, Family, Gauge, Histogram, Registry, seconds_histogram,
};

use parking_lot::Mutex;

/// Bounds the label values, because clients choose model names. Further models count as [`OTHER`].
const MODELS_MAX: usize = 256;
const OTHER: &str = "other";

/// Counts of one [`Scorers`](crate::Scorers).
#[derive(Debug)]
pub struct ScorerStats {
    pub requests: Counter,
    pub hedges: Counter,
    pub hedges_won: Counter,
    pub failovers: Counter,
    pub left_out: Counter,
    pub recorded: Counter,
    pub records_lost: Counter,
    pub registry: Arc<Registry>,
}

impl Default for ScorerStats {
    fn default() -> Self {
        let mut all = Registry::default();
        Self {
            requests: all.declare(
                "kvatlas_epp_scorer_requests",
                "Requests to scorers, second ones too",
            ),
            hedges: all.declare(
                "kvatlas_epp_scorer_hedges",
                "Second requests because the first was slow",
            ),
            hedges_won: all.declare("kvatlas_epp_scorer_hedges_won", "Of those, answered first"),
            failovers: all.declare(
                "kvatlas_epp_scorer_failovers",
                "Requests to another scorer because one failed or kept silent",
            ),
            left_out: all.declare(
                "kvatlas_epp_scorers_left_out",
                "Times that a scorer was left out",
            ),
            recorded: all.declare(
                "kvatlas_epp_routes_recorded",
                "Routes recorded through a scorer",
            ),
            records_lost: all.declare(
                "kvatlas_epp_routes_lost",
                "Routes that no scorer took in time",
            ),
            registry: all.into(),
        }
    }
}

/// How a decision came about.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Mode {
    /// By what engines announced.
    Tracking,
    /// By where requests went before.
    Estimated,
    /// By load, because nothing else was asked for or the path is not scored.
    Load,
    /// By load, because scorers gave no answer that can be used.
    Fallback,
}

impl Mode {
    /// Every mode, in the order of [`DecisionStats::modes`].
    pub const ALL: [Self; 4] = [Self::Tracking, Self::Estimated, Self::Load, Self::Fallback];

    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Tracking => "tracking",
            Self::Estimated => "estimated",
            Self::Load => "load",
            Self::Fallback => "fallback",
        }
    }
}

/// Why there were no exact scores; [`DecisionStats::fallbacks`] counts in this order.
pub const FALLBACK_REASONS: [&str; 15] = [
    "no_scorer",
    "left_out",
    "busy",
    "late",
    "stale",
    "refused",
    "unknown_model",
    "not_configured",
    "too_large",
    "scorer_busy",
    "unavailable",
    "internal",
    "deadline",
    "unread",
    "media",
];

/// Why the first choice is the first.
const PICK_REASONS: [&str; 4] = ["prefix", "load", "spill", "only"];

/// How a wait for saturated endpoints has ended.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum QueueOutcome {
    /// An endpoint had room.
    Admitted,
    /// Refused: the queue is full.
    Full,
    /// Refused: the wait timed out.
    Expired,
    ClientLeft,
}

impl QueueOutcome {
    /// Every outcome, in the order of [`QueueStats::outcomes`].
    pub const ALL: [Self; 4] = [Self::Admitted, Self::Full, Self::Expired, Self::ClientLeft];

    #[must_use]
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Admitted => "admitted",
            Self::Full => "full",
            Self::Expired => "expired",
            Self::ClientLeft => "client_left",
        }
    }
}

/// Counts of requests that found all endpoints saturated, and had to wait.
#[derive(Debug)]
pub struct QueueStats {
    requests: Gauge,
    bytes: Gauge,
    pub outcomes: [Counter; QueueOutcome::ALL.len()],
    waits: Histogram,
}

impl QueueStats {
    fn new(all: &mut Registry) -> Self {
        Self {
            requests: all.declare(
                "kvatlas_epp_queue_requests",
                "Requests that wait because all endpoints are saturated",
            ),
            bytes: all.declare("kvatlas_epp_queue_bytes", "Bytes of their bodies"),
            outcomes: all.declare_each(
                "kvatlas_epp_queued",
                "Requests that have waited, by how that ended",
                ("outcome", QueueOutcome::ALL.map(QueueOutcome::as_str)),
            ),
            waits: all.declare_as(
                "kvatlas_epp_queue_seconds",
                "How long requests waited",
                seconds_histogram(),
            ),
        }
    }

    /// Requests that wait now, and the bytes of their bodies.
    #[must_use]
    pub fn waiting(&self) -> (u64, u64) {
        (self.requests.get(), self.bytes.get())
    }

    pub(crate) fn entered(&self, bytes: usize) {
        self.requests.inc();
        self.bytes.inc_by(bytes as u64);
    }

    pub(crate) fn left(&self, outcome: QueueOutcome, bytes: usize, waited: Duration) {
        self.outcomes[outcome as usize].inc();
        self.requests.dec();
        self.bytes.dec_by(bytes as u64);
        self.waits.observe(waited.as_secs_f64());
    }
}

/// Counts of one decider.
#[derive(Debug)]
pub struct DecisionStats {
    pub modes: [Counter; Mode::ALL.len()],
    pub fallbacks: [Counter; FALLBACK_REASONS.len()],
    reasons: [Counter; PICK_REASONS.len()],
    pub in_flight: Gauge,
    pub prefix_routed: Counter,
    pub block_size_differs: Counter,
    pub not_recorded: Counter,
    decision: Histogram,
    scoring: Histogram,
    pub prefills: Counter,
    pub fetches: Counter,
    pub predicted_fetched_tokens: Counter,
    pub fetched_tokens: Counter,
    pub compared: Counter,
    pub compared_exact: Counter,
    pub predicted_tokens: Counter,
    pub cached_tokens: Counter,
    pub error_tokens: Counter,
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
                "Requests routed, by how it was decided",
                ("mode", Mode::ALL.map(Mode::as_str)),
            ),
            fallbacks: all.declare_each(
                "kvatlas_epp_fallbacks",
                "Requests whose tokens could not be scored whole, by why",
                ("reason", FALLBACK_REASONS),
            ),
            reasons: all.declare_each(
                "kvatlas_epp_picks",
                "Requests routed, by why the endpoint came first",
                ("reason", PICK_REASONS),
            ),
            in_flight: all.declare(
                "kvatlas_epp_requests_in_flight",
                "Requests routed and not over",
            ),
            prefix_routed: all.declare(
                "kvatlas_epp_prefix_routed",
                "Estimated: requests whose matching ratio was above the threshold",
            ),
            block_size_differs: all.declare(
                "kvatlas_epp_block_size_differs",
                "Answers in which an engine's block size differs from the policy's",
            ),
            not_recorded: all.declare(
                "kvatlas_epp_routes_unknown",
                "Decisions that could not be recorded: the endpoint's keys are not known",
            ),
            decision: all.declare_as(
                "kvatlas_epp_decision_seconds",
                "From the whole request to the decision",
                seconds_histogram(),
            ),
            scoring: all.declare_as(
                "kvatlas_epp_scorer_seconds",
                "Of that, the wait for scorers that answered",
                seconds_histogram(),
            ),
            prefills: all.declare(
                "kvatlas_epp_prefills",
                "Requests whose prompt another endpoint computes than the one that answers",
            ),
            fetches: all.declare(
                "kvatlas_epp_fetches",
                "Requests that were given a source for their prefix",
            ),
            predicted_fetched_tokens: all.declare(
                "kvatlas_epp_predicted_fetched_tokens",
                "Tokens that they were to fetch, where the engine said how much it reused",
            ),
            fetched_tokens: all.declare(
                "kvatlas_epp_fetched_tokens",
                "Cached tokens that those engines reported beyond what they held",
            ),
            compared: all.declare(
                "kvatlas_epp_predictions",
                "Tracking: finished requests whose engine said how much it reused",
            ),
            compared_exact: all.declare(
                "kvatlas_epp_predictions_exact",
                "Of those, the ones predicted to the token",
            ),
            predicted_tokens: all.declare(
                "kvatlas_epp_predicted_cached_tokens",
                "Cached tokens that were predicted for them",
            ),
            cached_tokens: all.declare(
                "kvatlas_epp_cached_tokens",
                "Cached tokens that their engines reported",
            ),
            error_tokens: all.declare(
                "kvatlas_epp_prediction_error_tokens",
                "Sum of the differences, each without its sign",
            ),
            queue: QueueStats::new(&mut all),
            by_model: StatsByModel::new(&mut all),
            registry: all.into(),
        }
    }
}

impl DecisionStats {
    /// Counts a routed request, which is in flight from now on.
    pub(crate) fn decided(&self, mode: Mode, fallback: Option<&str>, reason: &str, took: Duration) {
        self.in_flight.inc();
        self.modes[mode as usize].inc();
        self.decision.observe(took.as_secs_f64());

        count(&PICK_REASONS, &self.reasons, reason);
        if let Some(fallback) = fallback {
            count(&FALLBACK_REASONS, &self.fallbacks, fallback);
        }
    }

    pub(crate) fn scored(&self, took: Duration) {
        self.scoring.observe(took.as_secs_f64());
    }

    pub(crate) fn compare(&self, predicted: u64, cached: u64) {
        self.compared.inc();
        if predicted == cached {
            self.compared_exact.inc();
        }

        self.predicted_tokens.inc_by(predicted);
        self.cached_tokens.inc_by(cached);
        self.error_tokens.inc_by(predicted.abs_diff(cached));
    }
}

/// Increments the counter whose label is `name`.
fn count(names: &[&str], counters: &[Counter], name: &str) {
    if let Some(position) = names.iter().position(|known| *known == name) {
        counters[position].inc();
    }
}

/// Counts only responses with status 200, and tokens only of those with `usage`.
#[derive(Debug)]
pub struct ModelStats {
    pub first_token: Histogram,
    pub prompt_tokens: Counter,
    pub cached_tokens: Counter,
    pub completion_tokens: Counter,
}

type ByModel<M> = Family<[(&'static str, String); 1], M>;

#[derive(Debug)]
pub struct StatsByModel {
    prompt_tokens: ByModel<Counter>,
    cached_tokens: ByModel<Counter>,
    completion_tokens: ByModel<Counter>,
    first_token: ByModel<Histogram>,
    known: Mutex<BTreeMap<String, Arc<ModelStats>>>,
}

impl StatsByModel {
    fn new(all: &mut Registry) -> Self {
        Self {
            prompt_tokens: all.declare(
                "kvatlas_epp_prompt_tokens",
                "Tokens of prompts, as engines report them",
            ),
            cached_tokens: all.declare(
                "kvatlas_epp_prompt_cached_tokens",
                "Of those, the ones that were not computed again",
            ),
            completion_tokens: all.declare(
                "kvatlas_epp_completion_tokens",
                "Tokens of answers, as engines report them",
            ),
            first_token: all.declare_as(
                "kvatlas_epp_time_to_first_token_seconds",
                "Streamed answers: from the request to the first part",
                ByModel::new_with_constructor(seconds_histogram),
            ),
            known: Mutex::default(),
        }
    }

    pub fn of(&self, model: &str) -> Arc<ModelStats> {
        let mut known = self.known.lock();
        let has_room = known.len() < MODELS_MAX || known.contains_key(model);
        let name = if has_room { model } else { OTHER };
        if let Some(stats) = known.get(name) {
            return Arc::clone(stats);
        }

        let label = [("model", name.to_owned())];
        let stats = Arc::new(ModelStats {
            first_token: self.first_token.get_or_create_owned(&label),
            prompt_tokens: self.prompt_tokens.get_or_create_owned(&label),
            cached_tokens: self.cached_tokens.get_or_create_owned(&label),
            completion_tokens: self.completion_tokens.get_or_create_owned(&label),
        });
        known.insert(name.to_owned(), Arc::clone(&stats));
        stats
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn predictions_are_compared_without_sign() {
        let stats = DecisionStats::default();
        for (predicted, cached) in [(10, 10), (0, 16), (48, 32)] {
            stats.compare(predicted, cached);
        }
        assert_eq!((stats.compared.get(), stats.compared_exact.get()), (3, 1));
        assert_eq!(
            (stats.predicted_tokens.get(), stats.cached_tokens.get()),
            (58, 58)
        );
        assert_eq!(stats.error_tokens.get(), 32);
    }

    #[test]
    fn clients_cannot_make_up_names_without_end() {
        let stats = DecisionStats::default().by_model;
        for number in 0..2 * MODELS_MAX {
            stats.of(&format!("{number:04}")).prompt_tokens.inc();
        }
        stats.of("0000").prompt_tokens.inc();
        assert_eq!(stats.known.lock().len(), MODELS_MAX + 1);
        assert_eq!(stats.of("0000").prompt_tokens.get(), 2);
        assert_eq!(stats.of(OTHER).prompt_tokens.get(), MODELS_MAX as u64);
    }
}
