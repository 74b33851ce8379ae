//! An engine's load, as one sample of its metrics shows it.

mod capacity;
mod error;
mod series;
mod served;
mod text;

use common_engine::{EngineKind, KvConnector};
use router_cost::{Adapters, Load};
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

pub use self::error::ScrapeTrouble;
pub(crate) use self::error::{SCRAPE_ERROR_KINDS, ScrapeError};
pub use self::served::Served;
pub(crate) use self::text::read;

/// The most ranks that are read of one engine.
pub(crate) const RANKS_MAX: usize = 1024;

/// One sample of an engine's metrics. Another field needs another `SampleExchange::FORMAT`.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
pub struct EngineLoad {
    /// Requests of all data-parallel ranks together, and the mean of their caches' usage.
    pub load: Load,
    /// The data-parallel ranks that the metrics name, in order, each with its own load.
    pub ranks: Vec<(u32, Load)>,
    pub adapters: Adapters,
    /// When the engine's process started, in Unix milliseconds, if reported.
    pub process_start_ms: Option<u64>,
    /// When the scrape began. Requests sent later may be missing from the sample.
    #[serde(skip, default = "Instant::now")]
    pub sampled_at: Instant,
    /// `None` also in a sample that another picker has read.
    #[serde(skip)]
    pub served: Option<Served>,
    pub(crate) kind: Option<EngineKind>,
    /// As far as the names of the metrics tell.
    pub connector: KvConnector,
    /// A connector keeps blocks where another engine may find them.
    pub(crate) has_kv_store: bool,
    /// SGLang uses a pool of Mamba states or windows. False also in a sample that another picker has read.
    #[serde(skip)]
    pub(crate) shows_hybrid_cache: bool,
    /// The prompt tokens that connectors have brought since the engine's start, if reported.
    pub(crate) external_hit_tokens: Option<u64>,
    pub(crate) sleeps: bool,
    /// Generating shows in `work` or `tokens` before a request ends.
    pub(crate) counts_tokens: bool,
    /// The sum of the counters that grow while the engine computes.
    pub(crate) work: f64,
    /// Output tokens since the engine's start, without the first of each request; 0 if not
    /// reported.
    pub(crate) tokens: f64,
    /// The sum of the inter-token latencies of `tokens`.
    pub(crate) token_seconds: f64,
}

impl EngineLoad {
    /// A sample of this moment that has nothing but the load.
    #[must_use]
    pub fn of(load: Load) -> Self {
        Self {
            load,
            ranks: Vec::new(),
            adapters: Adapters::default(),
            process_start_ms: None,
            sampled_at: Instant::now(),
            served: None,
            kind: None,
            connector: KvConnector::Unknown,
            has_kv_store: false,
            shows_hybrid_cache: false,
            external_hit_tokens: None,
            sleeps: false,
            counts_tokens: false,
            work: 0.0,
            tokens: 0.0,
            token_seconds: 0.0,
        }
    }

    pub fn rank_numbers(&self) -> impl Iterator<Item = u32> {
        self.ranks.iter().map(|(rank, _)| *rank)
    }

    /// Adds the decode speed since the previous sample.
    pub(crate) fn after(mut self, before: Option<&Self>) -> Self {
        // A counter that decreases means that the engine has restarted.
        let Some(before) = before.filter(|before| before.tokens <= self.tokens) else {
            return self;
        };

        let tokens = self.tokens - before.tokens;
        let seconds = self.token_seconds - before.token_seconds;
        let running_per_rank = self.load.running.div_ceil(self.ranks.len().max(1) as u32);
        self.load.decoding = before
            .load
            .decoding
            .after(tokens, seconds, running_per_rank);

        for (_, load) in &mut self.ranks {
            load.decoding = self.load.decoding;
        }
        self
    }

    pub(crate) fn shows_work_since(&self, before: &Self) -> bool {
        let signs = |sample: &Self| (sample.work, sample.tokens, sample.load.kv_usage);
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
