//! Sums of tokens by model: since the start for metrics, and of the last hour for reports.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Index, IndexMut};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{array, fmt};

use parking_lot::Mutex;
use prometheus_client::collector::Collector;
use prometheus_client::encoding::{DescriptorEncoder, EncodeMetric};
use prometheus_client::metrics::MetricType;
use prometheus_client::metrics::counter::ConstCounter;

use super::{CAUSES, StoredBlocks, TIMES};

/// Further models are summed under [`OTHERS`].
pub(super) const MODELS_MAX: usize = 64;
const OTHERS: &str = "(others)";

/// An hour takes 55 kB for each model.
const STEP: Duration = Duration::from_secs(10);
const STEPS: usize = 361;

#[derive(Debug, Clone, Copy)]
pub(super) enum Sum {
    Requests,
    Prompt,
    Cached,
    New,
    HeldElsewhere,
    Evicted,
    Changed,
    ChangedInTools,
    ChangedInSystem,
    ChangedInMessages,
    /// Evicted tokens whose last use is known, and each times the seconds since.
    UnusedTokens,
    UnusedTokenSeconds,
    /// The rest is from events.
    Stored,
    StoredElsewhere,
    /// Stored tokens that so many times the cache would have kept.
    Within2,
    Within4,
    Within8,
    EvictedTokenSeconds,
}

type Values = [u64; Sum::EvictedTokenSeconds as usize + 1];

#[derive(Debug, Default)]
pub(super) struct Sums {
    values: Values,
    /// A request's id, or nothing, by the [`Sum`] of its cause or of the place of its change.
    pub(super) examples: [String; Sum::ChangedInMessages as usize + 1],
}

impl Index<Sum> for Sums {
    type Output = u64;

    fn index(&self, sum: Sum) -> &u64 {
        &self.values[sum as usize]
    }
}

impl IndexMut<Sum> for Sums {
    fn index_mut(&mut self, sum: Sum) -> &mut u64 {
        &mut self.values[sum as usize]
    }
}

impl Sums {
    pub(super) fn merge(&mut self, other: &Self) {
        self.values = array::from_fn(|at| self.values[at] + other.values[at]);
        let examples = self.examples.iter_mut().zip(&other.examples);
        let missing = examples.filter(|(own, _)| own.is_empty());
        missing.for_each(|(own, other)| own.clone_from(other));
    }
}

#[derive(Debug)]
pub struct Tally {
    began: Instant,
    models: Mutex<BTreeMap<String, ModelTally>>,
}

#[derive(Debug, Default)]
struct ModelTally {
    total: Sums,
    /// The totals at the start of each step in which something was added.
    steps: VecDeque<(Instant, Values)>,
}

impl Default for Tally {
    fn default() -> Self {
        Self {
            began: Instant::now(),
            models: Mutex::default(),
        }
    }
}

impl Tally {
    pub(super) fn add(&self, model: &str, now: Instant, add: impl FnOnce(&mut Sums)) {
        let mut models = self.models.lock();
        let is_full = models.len() >= MODELS_MAX;
        let tally = match models.get_mut(model) {
            Some(tally) => tally,
            None => {
                let name = if is_full { OTHERS } else { model };
                models.entry(name.to_owned()).or_default()
            }
        };
        if tally.steps.back().is_none_or(|(at, _)| now - *at >= STEP) {
            if tally.steps.len() == STEPS {
                tally.steps.pop_front();
            }
            tally.steps.push_back((now, tally.total.values));
        }
        add(&mut tally.total);
    }

    /// The sums of each model that has any in `period`, or up to a step before it.
    pub(super) fn last(&self, period: Duration, now: Instant) -> Vec<(String, Sums)> {
        let of_model = |(name, tally): (&String, &ModelTally)| {
            let mut steps = tally.steps.iter();
            let (_, before) = steps.find(|(at, _)| now - *at < period + STEP)?;
            let values = array::from_fn(|at| tally.total.values[at] - before[at]);
            let examples = tally.total.examples.clone();
            Some((name.clone(), Sums { values, examples }))
        };
        self.models.lock().iter().filter_map(of_model).collect()
    }

    pub(super) fn age(&self, now: Instant) -> Duration {
        now - self.began
    }
}

/// The fleet's sums since the start, as metrics.
#[derive(Debug)]
pub struct SavingsCollector {
    tallies: Vec<Arc<Tally>>,
}

impl SavingsCollector {
    /// `requests` is the tally that [`Decisions::new`](crate::Decisions::new) gets.
    pub fn new<'a>(requests: Arc<Tally>, stores: impl Iterator<Item = &'a StoredBlocks>) -> Self {
        let of_stores = stores.map(|store| Arc::clone(&store.tally));
        Self {
            tallies: of_stores.chain([requests]).collect(),
        }
    }
}

impl Collector for SavingsCollector {
    fn encode(&self, mut encoder: DescriptorEncoder<'_>) -> fmt::Result {
        let mut sums = Sums::default();
        for tally in &self.tallies {
            let models = tally.models.lock();
            models.values().for_each(|model| sums.merge(&model.total));
        }
        let mut write = |name, help, label: &str, series: &[(String, u64)]| {
            let mut family = encoder.encode_descriptor(name, help, None, MetricType::Counter)?;
            series.iter().try_for_each(|(value, tokens)| {
                let labels = [(label, value.as_str())];
                ConstCounter::new(*tokens).encode(family.encode_family(&labels)?)
            })
        };
        write(
            "kvatlas_scorer_computed_tokens",
            "Prompt tokens of routed requests that no cache saved, by cause",
            "cause",
            &CAUSES.map(|(name, _, sum)| (name.to_owned(), sums[sum])),
        )?;
        let elsewhere = sums[Sum::StoredElsewhere];
        let held = [
            ("elsewhere", elsewhere),
            ("nowhere", sums[Sum::Stored] - elsewhere),
        ];
        write(
            "kvatlas_scorer_stored_tokens",
            "Tokens that engines computed, by their events, and by where they were held already",
            "held",
            &held.map(|(name, tokens)| (name.to_owned(), tokens)),
        )?;
        write(
            "kvatlas_scorer_avoidable_tokens",
            "Computed tokens that so many times the cache would have kept",
            "times",
            &TIMES.map(|(times, sum)| (times.to_string(), sums[sum])),
        )
    }
}
