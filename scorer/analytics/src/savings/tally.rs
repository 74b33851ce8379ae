//! Sums of tokens by model: since the start for metrics, and of the last hour for reports.

use std::collections::{BTreeMap, VecDeque};
use std::ops::{Index, IndexMut};
use std::sync::Arc;
use std::time::{Duration, Instant};
use std::{array, mem};

use parking_lot::Mutex;

use super::reasons::{CacheMissCategory, CacheMissReason};
use super::requesters::{RequesterTokensEntry, TokensByRequester};
use crate::counters::{CountedAndRoutedSums, EngineCounterIncrease, PromptTokenCounts};

/// The most models with sums of their own in one hour. Further models are summed under [`OTHERS`].
pub(super) const MODELS_MAX: usize = 64;
const OTHERS: &str = "(others)";

/// An hour of sums takes 160 kB for each model.
const STEP: Duration = Duration::from_secs(10);
const STEPS: usize = 361;

/// No report covers a step of this age.
const STEP_TTL: Duration = STEP.saturating_mul(STEPS as u32);

/// The names that a finished step keeps for each cause and attribute. The models share them, which
/// bounds an hour of names to a million entries.
const STORED_NAMES: usize = 64;
const STORED_NAMES_OF_MODEL_MIN: usize = 2;

#[derive(Debug, Clone, Copy)]
pub(super) enum SavingsCounterKind {
    Requests,
    Prompt,
    Cached,
    /// The parts of those two sums, by their [`HitCountBasis`](super::HitCountBasis).
    ReportedPrompt,
    ReportedCached,
    PredictedPrompt,
    PredictedCached,
    EstimatedPrompt,
    EstimatedCached,
    /// The gains of the engines' own counters.
    CounterRequests,
    CounterPrompt,
    CounterCached,
    /// The routed requests that those counters cover, as in [`CountedAndRoutedSums`](crate::counters::CountedAndRoutedSums).
    CoveredRequests,
    CoveredKnownPrompt,
    CoveredKnownCached,
    CoveredEstimatedPrompt,
    CoveredEstimatedCached,
    /// Evicted tokens whose last use is known.
    UnusedTokens,
    /// The sum of those tokens' times since their last use.
    UnusedTokenSeconds,
    /// The requests with [`CacheMissReason::PartialBlock`], and the sum of their block sizes.
    PartialBlocks,
    PartialBlockSizes,
    /// This sum and all that follow come from events.
    Stored,
    StoredElsewhere,
    /// The part of `Stored` from engines that announce states or windows.
    StoredByHybrids,
    /// Stored blocks that are in the sample for larger caches, and those that are not.
    SampledBlocks,
    UnsampledBlocks,
    /// The runs of stored blocks with a sampled one that eight times the cache would have kept.
    Recomputations,
    /// Stored tokens that so many times the cache would have kept.
    Within2,
    Within4,
    Within8,
    EvictedTokenSeconds,
}

const SUMS: usize = SavingsCounterKind::EvictedTokenSeconds as usize + 1;

/// Each [`SavingsCounterKind`], and then the computed tokens of each [`CacheMissReason`].
type Values = [u64; SUMS + CacheMissReason::ALL.len()];

#[derive(Debug)]
pub(super) struct SavingsSums {
    values: Values,
    /// The id of a recent request, by its largest [`CacheMissReason`]. Empty where there is none.
    pub(super) examples: [String; CacheMissReason::ALL.len()],
    pub(super) requesters: TokensByRequester,
}

impl Default for SavingsSums {
    fn default() -> Self {
        Self {
            values: [0; _],
            examples: Default::default(),
            requesters: TokensByRequester::default(),
        }
    }
}

impl Index<SavingsCounterKind> for SavingsSums {
    type Output = u64;

    fn index(&self, sum: SavingsCounterKind) -> &u64 {
        &self.values[sum as usize]
    }
}

impl IndexMut<SavingsCounterKind> for SavingsSums {
    fn index_mut(&mut self, sum: SavingsCounterKind) -> &mut u64 {
        &mut self.values[sum as usize]
    }
}

impl Index<CacheMissReason> for SavingsSums {
    type Output = u64;

    fn index(&self, reason: CacheMissReason) -> &u64 {
        &self.values[SUMS + reason as usize]
    }
}

impl IndexMut<CacheMissReason> for SavingsSums {
    fn index_mut(&mut self, reason: CacheMissReason) -> &mut u64 {
        &mut self.values[SUMS + reason as usize]
    }
}

impl SavingsSums {
    pub(super) fn computed(&self) -> u64 {
        self[SavingsCounterKind::Prompt] - self[SavingsCounterKind::Cached]
    }

    /// The computed tokens of the requests that were routed by their prefix.
    pub(super) fn compared(&self) -> u64 {
        self.computed() - self[CacheMissReason::NotCompared]
    }

    pub(super) fn of_cause(&self, kind: CacheMissCategory) -> u64 {
        kind.reasons().map(|reason| self[reason]).sum()
    }

    pub(super) fn merge(&mut self, other: &Self) {
        self.add_values(other);
        self.requesters.merge(&other.requesters);
        for (own, other) in self.examples.iter_mut().zip(&other.examples) {
            if own.is_empty() {
                own.clone_from(other);
            }
        }
    }

    fn add_values(&mut self, other: &Self) {
        for (own, other) in self.values.iter_mut().zip(other.values) {
            *own += other;
        }
    }
}

/// The sums of requests, or those of one store's events.
#[derive(Debug)]
pub struct SavingsTally {
    began: Instant,
    models: Mutex<TalliesByModel>,
}

#[derive(Debug, Default)]
struct TalliesByModel {
    by_name: BTreeMap<String, ModelTally>,
    /// The totals of the models that were removed. The metrics are counters, and must not fall.
    removed: SavingsSums,
}

#[derive(Debug, Default)]
struct ModelTally {
    /// Its requesters are only those of the latest step.
    total: SavingsSums,
    /// The steps in which something was added.
    steps: VecDeque<TallyTimeBucket>,
}

#[derive(Debug)]
struct TallyTimeBucket {
    began: Instant,
    totals_before: Values,
    /// Empty until the next step begins.
    requesters: Arc<[RequesterTokensEntry]>,
}

/// A model's sums of a period, before the requesters of its finished steps are merged into them.
struct UnmergedSums {
    sums: SavingsSums,
    finished_steps: Vec<Arc<[RequesterTokensEntry]>>,
}

impl Default for SavingsTally {
    fn default() -> Self {
        Self {
            began: Instant::now(),
            models: Mutex::default(),
        }
    }
}

impl SavingsTally {
    pub(super) fn add(&self, model: &str, now: Instant, add: impl FnOnce(&mut SavingsSums)) {
        let mut models = self.models.lock();
        let share_of_names = STORED_NAMES / models.by_name.len().max(1);
        let tally = match models.by_name.get_mut(model) {
            Some(tally) => tally,
            None => models.insert(model, now),
        };

        tally.begin_step_if_due(now, share_of_names.max(STORED_NAMES_OF_MODEL_MIN));
        add(&mut tally.total);
    }

    /// Adds the gains of the engines that show their cache hits, each to its model.
    pub(crate) fn add_gains(&self, gains: &[EngineCounterIncrease], now: Instant) {
        for gain in gains {
            if gain.counts_hits && gain.tokens != PromptTokenCounts::default() {
                let counters = CountedAndRoutedSums::of_gain(gain);
                self.add(&gain.model, now, |sums| sums.add_counters(counters));
            }
        }
    }

    /// The sums of each model that has any in `period`, or up to a step before it.
    pub(super) fn last(&self, period: Duration, now: Instant) -> Vec<(String, SavingsSums)> {
        // Merging up to a million names must not hold the lock, which events and decisions need.
        let unmerged = self.models.lock().last(period, now);
        unmerged
            .into_iter()
            .map(|(name, sums)| (name, sums.merged()))
            .collect()
    }

    /// The sums of all models since the start.
    pub(super) fn total(&self) -> SavingsSums {
        let models = self.models.lock();
        let mut total = SavingsSums::default();
        total.add_values(&models.removed);
        for tally in models.by_name.values() {
            total.add_values(&tally.total);
        }
        total
    }

    pub(super) fn age(&self, now: Instant) -> Duration {
        now - self.began
    }
}

impl TalliesByModel {
    fn last(&self, period: Duration, now: Instant) -> Vec<(String, UnmergedSums)> {
        self.by_name
            .iter()
            .filter_map(|(name, tally)| Some((name.clone(), tally.last(period, now)?)))
            .collect()
    }

    /// The tally of a model that has none yet: its own, or that of [`OTHERS`].
    fn insert(&mut self, model: &str, now: Instant) -> &mut ModelTally {
        if self.is_full() {
            self.remove_idle(now);
        }
        let name = if self.is_full() { OTHERS } else { model };
        self.by_name.entry(name.to_owned()).or_default()
    }

    fn is_full(&self) -> bool {
        let shared = usize::from(self.by_name.contains_key(OTHERS));
        self.by_name.len() - shared >= MODELS_MAX
    }

    fn remove_idle(&mut self, now: Instant) {
        self.by_name.retain(|_, tally| {
            let last_step = tally.steps.back();
            let is_used = last_step.is_some_and(|step| now - step.began < STEP_TTL);
            if !is_used {
                self.removed.add_values(&tally.total);
            }
            is_used
        });
    }
}

impl ModelTally {
    /// The step that ends keeps `stored_names` names for each cause and attribute.
    fn begin_step_if_due(&mut self, now: Instant, stored_names: usize) {
        if let Some(last) = self.steps.back_mut() {
            if now - last.began < STEP {
                return;
            }
            last.requesters = mem::take(&mut self.total.requesters).into_stored(stored_names);
        }

        if self.steps.len() == STEPS {
            self.steps.pop_front();
        }
        self.steps.push_back(TallyTimeBucket {
            began: now,
            totals_before: self.total.values,
            requesters: Arc::default(),
        });
    }

    fn last(&self, period: Duration, now: Instant) -> Option<UnmergedSums> {
        let is_within = |step: &TallyTimeBucket| now - step.began < period + STEP;
        let first = self.steps.iter().position(is_within)?;
        let before = &self.steps[first].totals_before;

        let mut requesters = TokensByRequester::default();
        requesters.merge(&self.total.requesters);
        let steps = self.steps.range(first..);

        Some(UnmergedSums {
            sums: SavingsSums {
                requesters,
                values: array::from_fn(|sum| self.total.values[sum] - before[sum]),
                examples: self.total.examples.clone(),
            },
            finished_steps: steps.map(|step| Arc::clone(&step.requesters)).collect(),
        })
    }
}

impl UnmergedSums {
    fn merged(mut self) -> SavingsSums {
        for requesters in &self.finished_steps {
            self.sums.requesters.merge_stored(requesters);
        }
        self.sums
    }
}

/// Collects the values of consecutive messages of one model, which then take a tally's lock once.
#[derive(Debug, Default)]
pub(super) struct PendingSums {
    model: Option<Arc<str>>,
    sums: SavingsSums,
}

impl PendingSums {
    /// The sums to add a message's values to. Those of another model go to `tally` first.
    #[inline]
    pub(super) fn of(
        &mut self,
        model: &Arc<str>,
        tally: &SavingsTally,
        now: Instant,
    ) -> &mut SavingsSums {
        if !self
            .model
            .as_ref()
            .is_some_and(|own| Arc::ptr_eq(own, model))
        {
            self.flush(tally, now);
            self.model = Some(Arc::clone(model));
        }
        &mut self.sums
    }

    pub(super) fn flush(&mut self, tally: &SavingsTally, now: Instant) {
        if let Some(model) = self.model.take() {
            tally.add(&model, now, |sums| sums.add_values(&self.sums));
            self.sums.values = [0; _];
        }
    }
}
