//! Optional complications of a simulated fleet, such as slow engines, missing metrics, or traffic that
//! bypasses the router.

use std::ops::Range;

use simulator::engine::EngineConfig;

use super::SCRAPE_SECONDS;
use super::setup::ReplaySetup;
use crate::fleet::engines::engine::{Engine, Role};
use crate::fleet::engines::models::{slowed, with_prefill};
use crate::fleet::traffic::trace::{Request, Trace, hash_of, uniform};

/// The time of a slow engine relative to the others: about an A100 beside an H100.
const SLOWNESS: f64 = 2.5;

#[derive(Debug, Clone)]
pub(crate) struct FleetConditions {
    /// These three count engines from the first on.
    pub(crate) slow_engines: usize,
    pub(crate) engines_without_metrics: usize,
    /// They compute all prompts. The others fetch the KV cache from them, and answer.
    pub(crate) prefill_engines: usize,

    /// The model has Mamba layers, so a hit must end where an engine has kept their state.
    pub(crate) is_hybrid: bool,
    /// The time between two readings of an engine's metrics.
    pub(crate) scrape_seconds: f64,
    /// From an engine's step to the index.
    pub(crate) event_seconds: f64,
    pub(crate) absences: Vec<EngineDowntime>,
    pub(crate) bypass: Option<BypassTraffic>,
    /// With this many requests under way, a proxy refuses the next.
    pub(crate) requests_under_way_max: usize,
}

/// A time out of the pool. The engine finishes its requests, and returns as a new pod with an empty cache.
#[derive(Debug, Clone)]
pub(crate) struct EngineDowntime {
    pub(crate) engine: usize,
    /// As shares of all requests that have been sent.
    pub(crate) during: Range<f64>,
}

/// Traffic that reaches the engines without passing the router.
#[derive(Debug, Clone, Copy)]
pub(crate) enum BypassTraffic {
    /// This share of the requests is spread over the engines by chance.
    SecondScheduler(f64),
    /// This share of the conversations calls one engine each.
    DirectClients(f64),
}

impl Default for FleetConditions {
    fn default() -> Self {
        Self {
            slow_engines: 0,
            engines_without_metrics: 0,
            prefill_engines: 0,
            is_hybrid: false,
            scrape_seconds: SCRAPE_SECONDS,
            event_seconds: 0.0,
            absences: Vec::new(),
            bypass: None,
            requests_under_way_max: usize::MAX,
        }
    }
}

impl FleetConditions {
    /// Takes engines out of the pool for the same time.
    pub(crate) fn take_out(&mut self, engines: Range<usize>, during: Range<f64>) {
        self.absences.extend(engines.map(|engine| EngineDowntime {
            engine,
            during: during.clone(),
        }));
    }

    /// Whether an engine should be out of the pool when this share of the requests has been sent.
    pub(crate) fn is_absent(&self, engine: usize, progress: f64) -> bool {
        let mut absences = self.absences.iter();
        absences.any(|absence| absence.engine == engine && absence.during.contains(&progress))
    }

    fn role(&self, engine: usize) -> Role {
        match self.prefill_engines {
            0 => Role::Both,
            count if engine < count => Role::Prefill,
            _ => Role::Decode,
        }
    }
}

impl ReplaySetup {
    pub(crate) fn engine_config(&self, engine: usize) -> EngineConfig {
        let mut config = self.engine.clone();
        if engine < self.conditions.slow_engines {
            config.calibration = slowed(config.calibration, SLOWNESS);
        }
        if self.conditions.role(engine) == Role::Decode {
            config.calibration = with_prefill(config.calibration, 0.0);
        }
        config
    }

    pub(crate) fn start_engine<'a>(&self, number: usize, trace: &Trace) -> Engine<'a> {
        let mut engine = Engine::new(&self.engine_config(number), trace);
        engine.role = self.conditions.role(number);
        if self.conditions.is_hybrid {
            engine.cache.require_states();
        }
        if self.conditions.event_seconds > 0.0 {
            engine.cache.note_changes();
        }
        engine
    }

    /// The engine of a request that does not pass the router.
    pub(crate) fn bypassed_to(&self, number: usize, request: &Request) -> Option<usize> {
        let (share, sender) = match self.conditions.bypass? {
            BypassTraffic::SecondScheduler(share) => (share, number as u64),
            BypassTraffic::DirectClients(share) => (share, request.conversation),
        };
        let bypasses = uniform((self.seed, "bypass", sender)) < share;
        bypasses.then(|| hash_of((self.seed, "engine", sender)) as usize % self.engines)
    }
}
