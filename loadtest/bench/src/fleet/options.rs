//! What is simulated, and how long everything takes.
//!
//! | input | source |
//! |---|---|
//! | KV cache, blocks; batches | the published benchmark; vLLM's defaults |
//! | step | the published time between tokens at 3 requests/s, precise, less what its few sequences cost |
//! | decoding | 256 KiB of KV per token, read at 90 % of two H100's 3.35 TB/s each |
//! | prefill, attention | 62.4 GFLOP a token and 2.1 MFLOP a pair, at half of 2 x 989 TFLOP/s |
//! | transfer | 256 KiB per token, at four fifths of 400 Gb/s |
//! | clients' latency | log-normal, fitted to the published precise row at 3 to 15 requests/s |
//! | requests in flight | Envoy's default limit |

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use simulator::engine::{Calibration, Engine, EngineConfig};

use crate::fleet::Workload;
use crate::fleet::pickers::PICKERS_MAX;

// Times in seconds, for Qwen3-32B on two H100 per engine.
/// The fixed part of every step of an engine.
pub const STEP_SECONDS: f64 = 0.0198;
/// Per prompt token computed.
const PREFILL: f64 = 63.1e-6;
/// Per prompt token computed and token before it.
const PREFILL_ATTENTION: f64 = 2.12e-9;
/// Per token in the context of a sequence that generates.
const DECODE_CONTEXT: f64 = 43.5e-9;
/// Per prompt token whose KV cache is fetched from another engine.
pub(super) const TRANSFER: f64 = 6.6e-6;
/// Per prompt token, between the router and the engine's queue.
pub(super) const ADMISSION: f64 = 2.5e-6;
/// Mean and P90 of the time that a first token spends outside of router and engines.
pub(super) const CLIENT_LATENCY: (f64, f64) = (0.180, 0.385);

/// The time of a slow engine relative to the others: about an A100 beside an H100.
const SLOWNESS: f64 = 2.5;

/// One simulation; every strategy is given the same.
#[derive(Debug, Clone, PartialEq)]
pub struct FleetOptions {
    /// Seeds arrivals, client latencies and tie-breaks.
    pub seed: u64,
    pub engines: usize,
    /// The number of engines, from the first on, that take 2.5 times as long for everything.
    pub slow_engines: usize,
    /// The number of engines, from the first on, that compute all prompts. The others fetch the KV
    /// cache from them and answer. 0: every engine does both.
    pub prefill_engines: usize,
    /// The number of engines, from the first on, without metrics.
    pub silent_engines: usize,
    pub absences: Vec<Absence>,
    /// Adapters that a batch may have; 0: any number.
    pub adapter_slots: usize,
    /// Pickers get requests round robin. They share recorded routes, and hear of each other's requests.
    pub pickers: usize,
    /// Pickers compare all engines of a large pool, not a shortlist as the product does.
    pub all_candidates: bool,
    /// Tokens of each engine's KV cache.
    pub kv_tokens: usize,
    /// Tokens per block.
    pub block_size: u32,
    /// The interval between scrapes of the engines' loads.
    pub scrape: Duration,
    /// From an engine's step to the index.
    pub event_delay: Duration,
    /// The TTL of a speculative route.
    pub speculation: Duration,
    /// Requests between the gateway and engines, above which the gateway answers 503;
    /// `None`: no limit.
    pub in_flight_limit: Option<usize>,
    pub workload: Workload,
}

/// A time out of the pool. The engine finishes its requests and returns with an empty cache.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Absence {
    pub engine: usize,
    /// Since the start of the run; 0: the engine joins the fleet later.
    pub from: Duration,
    /// `None`: the engine never returns.
    pub until: Option<Duration>,
}

impl Default for FleetOptions {
    fn default() -> Self {
        Self {
            seed: 42,
            engines: 8,
            slow_engines: 0,
            prefill_engines: 0,
            silent_engines: 0,
            absences: Vec::new(),
            adapter_slots: 0,
            pickers: 1,
            all_candidates: false,
            kv_tokens: 307_328,
            block_size: 64,
            scrape: Duration::from_millis(200),
            event_delay: Duration::from_millis(20),
            speculation: Duration::from_secs(5),
            in_flight_limit: Some(1_024),
            workload: Workload::published(),
        }
    }
}

impl FleetOptions {
    pub fn validate(&self) -> Result<()> {
        let load = &self.workload;
        let stages = load.stages.iter().chain([&load.warm_up]);
        let requests = stages.map(|stage| stage.requests()).max().unwrap_or(0);
        let fields = [
            ("engines", self.engines, 65_000),
            ("pickers", self.pickers, PICKERS_MAX),
            ("customers", load.customers as usize, 1_000_000),
            ("stages", load.stages.len(), 1_000),
            ("requests of a stage", requests, 10_000_000),
        ];
        for (field, value, most) in fields {
            let sensible = (1..=most).contains(&value);
            ensure!(sensible, "{field} is {value}; give 1 to {most}");
        }
        let answering = self.prefill_engines..self.engines;
        ensure!(
            !answering.is_empty(),
            "prefill_engines leave none to answer"
        );
        let mut absent = self.absences.iter().map(|absence| absence.engine);
        let are_there = absent.all(|engine| answering.contains(&engine));
        ensure!(are_there, "absences name an engine that there is not");
        Engine::new(&self.engine(0)).context("engines cannot be made")?;
        Ok(())
    }

    /// vLLM's defaults where nothing is published.
    pub(crate) fn engine(&self, number: usize) -> EngineConfig {
        let is_slow = number < self.slow_engines;
        let slowness = if is_slow { SLOWNESS } else { 1.0 };
        let computes = self.prefill_engines == 0 || number < self.prefill_engines;
        let prefill = if computes { slowness } else { 0.0 };
        EngineConfig {
            block_size: self.block_size as usize,
            kv_tokens: self.kv_tokens,
            max_model_len: self.workload.longest() as usize,
            max_loras: self.adapter_slots,
            calibration: Calibration {
                // vLLM's queue does not count requests that are still being tokenised.
                request: 0.0,
                request_per_token: 0.0,
                step: STEP_SECONDS * slowness,
                prefill: PREFILL * prefill,
                prefill_attention: PREFILL_ATTENTION * prefill,
                decode: 0.0,
                decode_context: DECODE_CONTEXT * slowness,
            },
            ..EngineConfig::default()
        }
    }
}
