//! The fleet, the load and the clients of one replay.

use std::time::Duration;

use anyhow::{Result, ensure};
use pool_discovery::Strategy;
use simulator::engine::EngineConfig;

use super::SCRAPE_SECONDS;
use super::conditions::FleetConditions;
use crate::fleet::pickers::{PICKERS_MAX, RelayOptions, RouterDeploymentSetup};
use crate::fleet::results::figures::WARM_UP;
use crate::fleet::traffic::trace::{ArrivalTiming, Request, Trace, hash_of};

/// Requests of one replay of sessions, unless a number is given.
const SESSION_REQUESTS: usize = 6_000;

/// Seconds to which the pauses of sessions are cut, unless another limit is given.
pub(crate) const PAUSE_MAX: f64 = 60.0;

#[derive(Debug, Clone)]
pub(crate) struct ReplaySetup {
    pub(crate) engine: EngineConfig,
    pub(crate) engines: usize,
    /// Users if the trace consists of sessions, and otherwise requests per second.
    pub(crate) load: f64,
    /// Longer pauses in a session are cut to this many seconds. With 0, a turn follows its answer at once.
    pub(crate) pause_max: f64,
    /// Only so many requests are sent.
    pub(crate) requests_max: Option<usize>,
    /// The share of the requests that come first, and are not measured.
    pub(crate) warm_up: f64,
    /// The load swells and falls again within this many seconds, and then ends.
    pub(crate) wave_seconds: Option<f64>,
    /// No new request is sent after this time.
    pub(crate) end_seconds: f64,
    pub(crate) conditions: FleetConditions,
    pub(crate) clients: ClientOptions,
    pub(crate) pickers: PickerOptions,
    pub(crate) seed: u64,
}

#[derive(Debug, Clone, Copy, Default, clap::Args)]
pub(crate) struct ClientOptions {
    /// With a trace: a client gives up after so many seconds without a first token, and tries again with
    /// twice the patience. Default: it never gives up.
    #[arg(long)]
    pub(crate) patience: Option<f64>,
    /// With a trace: how often a client tries again after a refusal or a timeout. Default: without end.
    #[arg(long)]
    pub(crate) retries: Option<u32>,
    /// With a trace: the share of the conversations whose answers are not streamed, so that KVAtlas does
    /// not see their first tokens. Rivals still do.
    #[arg(long, default_value_t = 0.0)]
    pub(crate) unstreamed: f64,
    #[arg(skip)]
    pub(crate) form: RequestForm,
}

/// What tells a router that two requests belong to one conversation.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) enum RequestForm {
    /// A plain completion with a header that names its conversation.
    #[default]
    SessionHeader,
    /// A list of messages. Only for generated traffic, whose conversations have their turns in a row.
    Chat,
    /// A plain completion.
    Text,
}

/// How KVAtlas is deployed. A rival is always a single router without a queue.
#[derive(Debug, Clone, Copy, PartialEq, clap::Args)]
pub(crate) struct PickerOptions {
    /// With a trace: how many pickers of KVAtlas get the requests in turn.
    #[arg(long = "pickers", value_name = "PICKERS", default_value_t = 1)]
    pub(crate) count: usize,
    /// With a trace: the engines publish no KV events, so KVAtlas estimates their caches. Rivals still
    /// know them.
    #[arg(long)]
    pub(crate) no_events: bool,
    /// KVAtlas ignores the caches.
    #[arg(skip)]
    pub(crate) by_load: bool,
    /// KVAtlas makes no shortlist of a large pool.
    #[arg(skip)]
    pub(crate) all_candidates: bool,
    #[command(flatten)]
    pub(crate) news: RelayOptions,
    /// With a trace: requests wait in KVAtlas while all engines are saturated.
    #[arg(long)]
    pub(crate) flow_control: bool,
    /// With a trace: new and evicted conversations wait in KVAtlas while live contexts fill the caches.
    #[arg(long)]
    pub(crate) admit_by_cache: bool,
    /// With a trace: KVAtlas refuses requests that would wait longer for their first token.
    #[arg(long, value_name = "SECONDS")]
    pub(crate) ttft_objective: Option<f64>,
}

impl Default for PickerOptions {
    fn default() -> Self {
        Self {
            count: 1,
            no_events: false,
            by_load: false,
            all_candidates: false,
            news: RelayOptions::default(),
            flow_control: false,
            admit_by_cache: false,
            ttft_objective: None,
        }
    }
}

impl ReplaySetup {
    pub(crate) fn new(engine: EngineConfig, engines: usize, load: f64) -> Self {
        Self {
            engine,
            engines,
            load,
            pause_max: PAUSE_MAX,
            requests_max: None,
            warm_up: WARM_UP,
            wave_seconds: None,
            end_seconds: f64::INFINITY,
            conditions: FleetConditions::default(),
            clients: ClientOptions::default(),
            pickers: PickerOptions::default(),
            seed: 0,
        }
    }

    pub(crate) fn with_seed(&self, seed: u64) -> Self {
        Self {
            seed,
            ..self.clone()
        }
    }

    pub(crate) fn topology(&self) -> RouterDeploymentSetup {
        let pickers = &self.pickers;
        let mut topology = RouterDeploymentSetup::new(self.engines, pickers.count, self.seed);
        topology.news = pickers.news;
        topology.all_candidates = pickers.all_candidates;
        topology.has_events = !pickers.no_events;
        topology.prefill_engines = self.conditions.prefill_engines;
        if pickers.by_load {
            topology.strategy = Strategy::LoadOnly;
        }

        let settings = &mut topology.settings;
        settings.always_prefill = self.conditions.prefill_engines > 0;
        settings.scrape.stale_after +=
            Duration::from_secs_f64(self.conditions.scrape_seconds - SCRAPE_SECONDS);
        settings.flow_control.enabled = pickers.flow_control;
        settings.flow_control.by_cache = pickers.admit_by_cache;
        settings.ttft_objective = pickers.ttft_objective.map(Duration::from_secs_f64);
        topology
    }

    pub(crate) fn requests(&self, trace: &Trace) -> usize {
        let usual = (trace.timing == ArrivalTiming::Sessions).then_some(SESSION_REQUESTS);
        let limit = self.requests_max.or(usual).unwrap_or(usize::MAX);
        limit.clamp(1, trace.requests.len())
    }

    pub(crate) fn validate(&self, trace: &Trace) -> Result<()> {
        let counts = [
            ("engines", self.engines, 1_000),
            ("pickers", self.pickers.count, PICKERS_MAX),
        ];
        for (name, count, most) in counts {
            let is_sensible = (1..=most).contains(&count);
            ensure!(is_sensible, "{name} is {count}; give 1 to {most}");
        }
        if let Some(seconds) = self.pickers.ttft_objective {
            let is_sensible = (0.001..=3_600.0).contains(&seconds);
            ensure!(
                is_sensible,
                "--ttft-objective is {seconds}; give 0.001 to 3600"
            );
        }
        let conditions = &self.conditions;
        ensure!(
            conditions.absences.is_empty()
                || (conditions.bypass.is_none() && self.engine.cpu_tokens == 0),
            "absent engines cannot be simulated together with a CPU tier or with other senders"
        );
        self.pickers.news.validate()?;
        self.clients.validate()?;

        let load = self.load;
        let is_sensible = (1e-3..=1e6).contains(&load);
        ensure!(is_sensible, "load is {load}; give 0.001 to 1000000");

        let tokens = |request: &Request| request.prompt_tokens + request.reply_tokens;
        let longest = trace.requests.iter().map(tokens).max().unwrap_or(0);
        let needed = (longest.div_ceil(trace.block_tokens) + 1) * trace.block_tokens;
        ensure!(
            self.engine.kv_tokens >= needed as usize,
            "the trace's longest request has {longest} tokens, and an engine's cache {}: give \
             --kv-tokens {needed} or more",
            self.engine.kv_tokens
        );
        Ok(())
    }
}

impl ClientOptions {
    pub(crate) fn is_streamed(&self, request: &Request) -> bool {
        let drawn = hash_of(("streamed", request.conversation)) as f64 / u64::MAX as f64;
        drawn >= self.unstreamed
    }

    fn validate(&self) -> Result<()> {
        if let Some(patience) = self.patience {
            let is_sensible = (0.1..=86_400.0).contains(&patience);
            ensure!(is_sensible, "--patience is {patience}; give 0.1 to 86400");
        }

        let unstreamed = self.unstreamed;
        let is_share = (0.0..=1.0).contains(&unstreamed);
        ensure!(is_share, "--unstreamed is {unstreamed}; give 0 to 1");
        Ok(())
    }
}
