//! Plain counters of scoring and decisions. Services turn them into metrics.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use crate::ask::ScoredPrompt;

/// Bounds the label values, because clients choose model names. Further models count as [`OTHER`].
const MODELS_MAX: usize = 256;
const OTHER: &str = "other";

/// A number that only grows.
#[derive(Debug, Default)]
pub struct Count(AtomicU64);

impl Count {
    pub fn inc(&self) {
        self.add(1);
    }

    pub fn add(&self, more: u64) {
        self.0.fetch_add(more, Ordering::Relaxed);
    }

    #[must_use]
    pub fn get(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Counts of one [`Scorers`](crate::Scorers).
#[derive(Debug, Default)]
pub struct ScorerStats {
    /// Requests sent to scorers, including hedges and failovers.
    pub requests: Count,
    /// Requests sent to a second scorer because the first was slow.
    pub hedges: Count,
    /// Hedges that answered first.
    pub hedges_won: Count,
    /// Requests sent to another scorer because one failed or kept silent.
    pub failovers: Count,
    /// Times that a scorer was left out.
    pub left_out: Count,
    pub recorded: Count,
    /// Routes given up: the queue was full, no scorer took them in their lifetime,
    /// or a scorer refused them.
    pub records_lost: Count,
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

/// Why the first choice is the first; [`DecisionStats::reasons`] counts in this
/// order.
pub const PICK_REASONS: [&str; 4] = ["prefix", "load", "spill", "only"];

/// Upper bounds of a [`Histogram`]'s buckets, in microseconds.
pub const BUCKETS_US: [u64; 17] = [
    100, 250, 500, 1_000, 2_500, 5_000, 10_000, 25_000, 50_000, 100_000, 250_000, 500_000,
    1_000_000, 2_500_000, 10_000_000, 25_000_000, 60_000_000,
];

/// Durations by bucket.
#[derive(Debug, Default)]
pub struct Histogram {
    buckets: [AtomicU64; BUCKETS_US.len() + 1],
    sum_us: AtomicU64,
}

impl Histogram {
    pub fn observe(&self, took: Duration) {
        let micros = u64::try_from(took.as_micros()).unwrap_or(u64::MAX);
        let bucket = BUCKETS_US.partition_point(|bound| *bound < micros);
        self.buckets[bucket].fetch_add(1, Ordering::Relaxed);
        self.sum_us.fetch_add(micros, Ordering::Relaxed);
    }

    /// How many fell into each bucket, the last one beyond all bounds.
    #[must_use]
    pub fn counts(&self) -> [u64; BUCKETS_US.len() + 1] {
        std::array::from_fn(|at| self.buckets[at].load(Ordering::Relaxed))
    }

    #[must_use]
    pub fn sum_us(&self) -> u64 {
        self.sum_us.load(Ordering::Relaxed)
    }
}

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
#[derive(Debug, Default)]
pub struct QueueStats {
    begun: Count,
    begun_bytes: Count,
    ended_bytes: Count,
    /// By [`QueueOutcome::ALL`].
    pub outcomes: [Count; QueueOutcome::ALL.len()],
    pub waits: Histogram,
}

impl QueueStats {
    /// Requests that wait now, and the bytes of their bodies.
    #[must_use]
    pub fn waiting(&self) -> (u64, u64) {
        let ended = self.outcomes.iter().map(Count::get).sum();
        let ended_bytes = self.ended_bytes.get();
        (
            self.begun.get().saturating_sub(ended),
            self.begun_bytes.get().saturating_sub(ended_bytes),
        )
    }

    pub(crate) fn entered(&self, bytes: usize) {
        self.begun.inc();
        self.begun_bytes.add(bytes as u64);
    }

    pub(crate) fn left(&self, outcome: QueueOutcome, bytes: usize, waited: Duration) {
        self.outcomes[outcome as usize].inc();
        self.ended_bytes.add(bytes as u64);
        self.waits.observe(waited);
    }
}

/// Counts of one decider.
#[derive(Debug, Default)]
pub struct DecisionStats {
    /// Requests routed, by [`Mode::ALL`].
    pub modes: [Count; Mode::ALL.len()],
    /// By [`FALLBACK_REASONS`].
    pub fallbacks: [Count; FALLBACK_REASONS.len()],
    /// By [`PICK_REASONS`].
    pub reasons: [Count; PICK_REASONS.len()],
    /// The duration of a decision, without the time in the queue.
    pub decision: Histogram,
    /// The wait for scorers, if they answered.
    pub scoring: Histogram,
    /// Estimated: decisions whose matching ratio was above the threshold.
    pub prefix_routed: Count,
    /// Answers in which an engine's block size differed from the policy's.
    pub block_size_differs: Count,
    /// Decisions that could not be recorded: the endpoint's keys are not known.
    pub not_recorded: Count,
    /// Requests that were given a prefill endpoint.
    pub prefills: Count,
    pub queue: QueueStats,
    /// Routed requests. Those that have not [`ended`](Self::ended) are in flight.
    pub begun: Count,
    /// Routed requests that are over.
    pub ended: Count,
    /// Finished requests with both a predicted and a reported number of cached tokens. The token
    /// counters below cover these requests.
    pub compared: Count,
    /// Compared requests whose prediction was exact.
    pub compared_exact: Count,
    pub predicted_tokens: Count,
    pub cached_tokens: Count,
    /// The sum of the absolute differences.
    pub error_tokens: Count,
    pub by_model: StatsByModel,
}

impl DecisionStats {
    pub(crate) fn note(&self, scored: &ScoredPrompt, reason: &str, decision: Duration) {
        self.begun.inc();
        self.modes[scored.mode as usize].inc();
        count(&FALLBACK_REASONS, &self.fallbacks, scored.fallback);
        count(&PICK_REASONS, &self.reasons, Some(reason));
        self.decision.observe(decision);
        if let Some(took) = scored.scoring {
            self.scoring.observe(took);
        }
        if scored.ratio_above().is_some() {
            self.prefix_routed.inc();
        }
    }

    pub(crate) fn compare(&self, predicted: u64, cached: u64) {
        self.compared.inc();
        if predicted == cached {
            self.compared_exact.inc();
        }
        self.predicted_tokens.add(predicted);
        self.cached_tokens.add(cached);
        self.error_tokens.add(predicted.abs_diff(cached));
    }
}

fn count(names: &[&str], counts: &[Count], name: Option<&str>) {
    let mut pairs = names.iter().zip(counts);
    if let Some((_, count)) = pairs.find(|(known, _)| Some(**known) == name) {
        count.inc();
    }
}

/// Counts only responses with status 200.
#[derive(Debug, Default)]
pub struct ModelStats {
    /// Time to first token, for streamed responses.
    pub first_token: Histogram,
    /// Tokens are counted only for responses with `usage`.
    pub prompt_tokens: Count,
    pub cached_tokens: Count,
    pub completion_tokens: Count,
}

#[derive(Debug, Default)]
pub struct StatsByModel(Mutex<BTreeMap<String, Arc<ModelStats>>>);

impl StatsByModel {
    pub(crate) fn of(&self, model: &str) -> Arc<ModelStats> {
        let mut models = self.models();
        let is_known = models.contains_key(model) || models.len() < MODELS_MAX;
        let name = if is_known { model } else { OTHER };
        if let Some(stats) = models.get(name) {
            return Arc::clone(stats);
        }
        Arc::clone(models.entry(name.to_owned()).or_default())
    }

    /// In the order of their names.
    pub fn all(&self) -> Vec<(String, Arc<ModelStats>)> {
        let models = self.models();
        let all = models.iter();
        all.map(|(name, stats)| (name.clone(), Arc::clone(stats)))
            .collect()
    }

    fn models(&self) -> MutexGuard<'_, BTreeMap<String, Arc<ModelStats>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_fall_into_their_buckets() {
        let histogram = Histogram::default();
        for micros in [0, 100, 101, 999_999, 1_000_000, 60_000_001, u64::MAX / 4] {
            histogram.observe(Duration::from_micros(micros));
        }
        let counts = histogram.counts();
        assert_eq!((counts[0], counts[1], counts[12], counts[17]), (2, 1, 2, 2));
    }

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
        let stats = StatsByModel::default();
        for number in 0..2 * MODELS_MAX {
            stats.of(&format!("{number:04}")).prompt_tokens.inc();
        }
        stats.of("0000").prompt_tokens.inc();
        let all = stats.all();
        assert_eq!(all.len(), MODELS_MAX + 1);
        assert_eq!(all[0].1.prompt_tokens.get(), 2);
        let (name, others) = &all[MODELS_MAX];
        assert_eq!(name, OTHER);
        assert_eq!(others.prompt_tokens.get(), MODELS_MAX as u64);
    }
}
