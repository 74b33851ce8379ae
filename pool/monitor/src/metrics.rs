//! An engine's load, as one sample of its metrics shows it.

mod adapter_series;
mod capacity;
mod error;
mod layout;
mod rank_loads;
mod series;
mod served;
mod text;

use std::time::Duration;

pub(crate) use common_engine::RANKS_MAX;
use common_engine::{CacheSize, EngineKind, KvConnector};
use pool_load::{Adapters, CapacityLearner, Counters, Load, Policy};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

pub(crate) use self::adapter_series::without_old_adapter_series;
pub use self::error::UnusableMetricsReason;
pub(crate) use self::error::{SCRAPE_ERROR_KINDS, ScrapeError};
pub(crate) use self::rank_loads::RankLoads;
pub use self::served::{LocalCacheTotals, ServedTotals};
pub(crate) use self::text::read;

/// An older sample's KV usage says nothing about the sizes of the present requests.
const KV_USAGE_TTL: Duration = Duration::from_secs(60);

/// One sample of an engine's metrics. Another field needs another `SampleExchange::FORMAT`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EngineMetricsSample {
    /// Requests of all data-parallel ranks together, and the mean of their caches' usage.
    pub load: Load,
    /// The data-parallel ranks behind the engine's address, in order, each with its own load.
    pub ranks: Vec<(u32, Load)>,
    /// vLLM's blocks, of all ranks together.
    pub(crate) gpu_blocks: u32,
    pub adapters: Adapters,
    /// When the engine's process started, in Unix milliseconds, if reported.
    pub process_start_ms: Option<u64>,
    /// When the scrape began. Requests sent later may be missing from the sample.
    #[serde(skip, default = "Instant::now")]
    pub sampled_at: Instant,
    /// `None` also in a sample that another picker has read.
    #[serde(skip)]
    pub served: Option<ServedTotals>,
    pub(crate) kind: Option<EngineKind>,
    /// As far as the names of the metrics tell.
    pub connector: KvConnector,
    /// A connector keeps blocks where another engine may find them.
    pub(crate) has_kv_store: bool,
    pub(crate) has_lmcache: bool,
    /// SGLang uses a pool of Mamba states or windows. False also in a sample that another picker has read.
    #[serde(skip)]
    pub(crate) shows_hybrid_cache: bool,
    /// The prompt tokens that connectors have brought since the engine's start, if reported.
    pub(crate) external_hit_tokens: Option<u64>,
    pub(crate) sleeps: bool,
    /// Generating shows in `work` or `counters` before a request ends.
    pub(crate) counts_tokens: bool,
    /// The sum of the counters that grow while the engine computes.
    pub(crate) work: f64,
    pub(crate) counters: Counters,
    /// With this sample, once an engine has taken it.
    pub(crate) learner: CapacityLearner,
}

impl EngineMetricsSample {
    /// A sample of this moment that has nothing but the load.
    #[must_use]
    pub fn of(load: Load) -> Self {
        Self {
            load,
            ranks: Vec::new(),
            gpu_blocks: 0,
            adapters: Adapters::default(),
            process_start_ms: None,
            sampled_at: Instant::now(),
            served: None,
            kind: None,
            connector: KvConnector::Unknown,
            has_kv_store: false,
            has_lmcache: false,
            shows_hybrid_cache: false,
            external_hit_tokens: None,
            sleeps: false,
            counts_tokens: false,
            work: 0.0,
            counters: Counters::default(),
            learner: CapacityLearner::default(),
        }
    }

    /// A sample of this moment, from the text of an engine's `/metrics`. `None` if it shows no load.
    #[must_use]
    pub fn parse(text: &str) -> Option<Self> {
        read(text.as_bytes(), Instant::now()).ok()
    }

    #[must_use]
    pub fn with_counters(self, counters: Counters) -> Self {
        Self { counters, ..self }
    }

    /// Whether every rank is saturated.
    #[must_use]
    pub fn is_saturated(&self, limits: &Policy) -> bool {
        if self.ranks.is_empty() {
            return limits.is_saturated(&self.load);
        }
        self.ranks.iter().all(|(_, load)| limits.is_saturated(load))
    }

    /// See [`Load::extrapolated`].
    #[must_use]
    pub fn extrapolated(&self, requests: u32) -> Option<Load> {
        let mut load = self.load;
        if self.sampled_at.elapsed() > KV_USAGE_TTL {
            load.kv_usage = 0.0;
        }
        load.extrapolated(requests)
    }

    /// See [`CapacityLearner::turnover`]. `None` also if the engine may keep blocks in a tier, which only
    /// vLLM's metrics rule out.
    #[must_use]
    pub fn turnover(&self) -> Option<Duration> {
        let has_tier = self.has_kv_store || self.external_hit_tokens.is_some_and(|hits| hits > 0);
        let is_gpu_only = self.kind == Some(EngineKind::Vllm) && !has_tier;
        self.learner.turnover().filter(|_| is_gpu_only)
    }

    /// At least 1.
    #[must_use]
    pub fn rank_count(&self) -> u32 {
        self.ranks.len().max(1) as u32
    }

    pub(crate) fn cache_size(&self) -> CacheSize {
        let ranks = self.rank_count();
        CacheSize {
            gpu_tokens: self.load.kv_tokens / ranks,
            gpu_blocks: self.gpu_blocks / ranks,
            cpu_tokens: self.load.tier_tokens / ranks,
        }
    }

    pub fn rank_numbers(&self) -> impl Iterator<Item = u32> {
        self.ranks.iter().map(|(rank, _)| *rank)
    }

    /// Adds what this sample and those before it show of the engine's capacity. `before` is the previous sample
    /// of the same process.
    pub(crate) fn after(mut self, before: Option<&Self>) -> Self {
        // A counter that decreases means that the engine has restarted.
        let before =
            before.filter(|before| before.counters.output_tokens <= self.counters.output_tokens);

        if let Some(before) = before {
            let gained = self.counters.since(&before.counters);
            let elapsed = self.sampled_at.duration_since(before.sampled_at);
            let whole = self.ranks.is_empty().then_some(&self.load);
            let ranks = self.ranks.iter().map(|(_, load)| load).chain(whole);

            let of_reader = std::mem::replace(&mut self.learner, before.learner);
            self.learner.note(ranks, self.gpu_blocks, &gained, elapsed);
            self.learner.adopt(&of_reader);
        }

        let ranks = self.rank_count();
        self.learner.describe(&mut self.load, ranks);
        for (_, load) in &mut self.ranks {
            self.learner.describe(load, 1);
        }
        self
    }

    pub(crate) fn shows_work_since(&self, before: &Self) -> bool {
        let signs = |sample: &Self| {
            (
                sample.work,
                sample.counters.output_tokens,
                sample.load.kv_usage,
            )
        };
        signs(self) != signs(before)
    }

    /// `was_refused`: the engine's port was closed in between.
    pub(crate) fn follows_restart(&self, before: &Self, was_refused: bool) -> bool {
        if let Some(start) = self.process_start_ms
            && let Some(start_before) = before.process_start_ms
        {
            return start != start_before;
        }

        let counters_were_reset = self.work == 0.0 && before.work > 0.0;
        counters_were_reset || (was_refused && self.work <= before.work)
    }
}
