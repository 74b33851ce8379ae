//! Two equal fleets of simulated engines, and the round robin in front of the second one.

use std::net::{Ipv4Addr, SocketAddr};
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use parking_lot::Mutex;
use services_overview::PerRouter;
use simulator::engine::{EngineConfig, VllmVersion};
use simulator::{EngineSim, EventsEndpoint, SimConfig, Tokenizer};

use crate::demo::MODEL;

/// The engines of each fleet.
pub(super) const ENGINES: usize = 6;

/// A cache holds about a third of the conversations, so the fleet has room for all and no engine does.
const CACHE_TOKENS: usize = 20_000;

pub(super) struct ComparedEngineFleets {
    engines: Vec<PerRouter<EngineSim>>,
    round_robin: Mutex<RoundRobin>,
}

/// It skips an engine from the moment of a crash, which is better than any real load balancer does.
#[derive(Default)]
struct RoundRobin {
    last: usize,
    is_skipped: [bool; ENGINES],
}

impl ComparedEngineFleets {
    pub(super) async fn start(model_files: &Path) -> Result<Self> {
        let tokenizer = Arc::new(Tokenizer::from_file(&model_files.join("tokenizer.json"))?);
        let any_port = SocketAddr::from((Ipv4Addr::LOCALHOST, 0));

        let mut engines = Vec::new();
        for index in 0..ENGINES {
            let without_events = engine_config(index, &tokenizer);
            let with_events = SimConfig {
                events: Some(EventsEndpoint::Bind(any_port)),
                replay: Some(any_port),
                replay_steps: 1_000,
                ..without_events.clone()
            };
            engines.push(PerRouter {
                kvatlas: EngineSim::start(with_events).await?,
                round_robin: EngineSim::start(without_events).await?,
            });
        }

        Ok(Self {
            engines,
            round_robin: Mutex::default(),
        })
    }

    /// The gateway's engines, as `--endpoint` takes them.
    pub(super) fn gateway_endpoints(&self) -> Vec<String> {
        let engines = self.engines.iter().enumerate();
        engines
            .map(|(index, pair)| format!("{}={}", pair.kvatlas.address(), engine_name(index)))
            .collect()
    }

    /// The engine with this index in each fleet.
    pub(super) fn both(&self, index: usize) -> [&EngineSim; 2] {
        let pair = &self.engines[index];
        [&pair.kvatlas, &pair.round_robin]
    }

    pub(super) fn next_by_round_robin(&self) -> &EngineSim {
        let mut round_robin = self.round_robin.lock();
        let next = (1..=ENGINES)
            .map(|step| (round_robin.last + step) % ENGINES)
            .find(|index| !round_robin.is_skipped[*index]);

        round_robin.last = next.unwrap_or(0);
        &self.engines[round_robin.last].round_robin
    }

    pub(super) fn skip_in_round_robin(&self, index: usize, is_skipped: bool) {
        self.round_robin.lock().is_skipped[index] = is_skipped;
    }
}

pub(super) fn engine_name(index: usize) -> String {
    format!("engine-{}", index + 1)
}

fn engine_config(index: usize, tokenizer: &Arc<Tokenizer>) -> SimConfig {
    SimConfig {
        name: engine_name(index),
        models: vec![MODEL.to_owned()],
        tokenizer: Arc::clone(tokenizer),
        engine: EngineConfig {
            kv_tokens: CACHE_TOKENS,
            max_model_len: 16_384,
            generation: VllmVersion::V0_32,
            ..EngineConfig::default()
        },
        ..SimConfig::default()
    }
}
