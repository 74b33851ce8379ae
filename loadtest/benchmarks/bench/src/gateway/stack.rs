//! Starts simulated engines behind the gateway or Envoy. KVAtlas is configured only with their
//! addresses and the tokenizer.

use std::net::SocketAddr;

use anyhow::{Context, Result, ensure};
use http::Request;
use loadtest_testbed::{Port, Role, Server, Testbed};
use serde_json::{Value, json};
use simulator::{EngineCoreState, EngineSim, Faults, SimConfig};

use crate::gateway::command::world::{CHAT, HOST, MODEL};
use crate::gateway::index::{TOKENIZER, start_discoverable_engines};
use crate::gateway::programs::wait_for_ok;
use crate::gateway::{
    Body, Client, Envoy, EnvoyClusterKind, GatewaySetup, Manifests, PickingMode, Programs, post,
    post_bytes,
};

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum FrontEnd {
    /// `kvatlas gateway`.
    Gateway,
    /// Envoy, which asks `kvatlas standalone`.
    Envoy,
}

/// A way in which an engine stops serving while its HTTP server answers.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum InjectedOutage {
    /// `/health` answers 503, and requests get 500.
    DeadCore,
    /// `/health` answers 200, and requests get 500.
    Failing,
    Asleep,
    Paused,
    /// Requests wait, and the engine looks idle.
    Stalled,
}

/// Everything ends when it is dropped.
pub struct Stack {
    pub engines: Vec<EngineSim>,
    /// Where clients connect.
    pub address: SocketAddr,
    pub kvatlas: Server,
    _envoy: Option<Envoy>,
}

impl Stack {
    /// The engines are like vLLM 0.32, publish without a topic on free ports, and answer without
    /// delay unless `change` sets a speed. Returns when a request has been answered.
    pub async fn start(
        programs: &Programs,
        front_end: FrontEnd,
        engines: usize,
        change: impl Fn(&mut SimConfig),
    ) -> Result<Self> {
        let engines = start_discoverable_engines(engines, MODEL, change).await?;
        let addresses: Vec<_> = engines.iter().map(EngineSim::address).collect();

        let bed = Testbed::new(&programs.kvatlas)?;
        let (role, port) = match front_end {
            FrontEnd::Gateway => (Role::Gateway, Port::Listen),
            FrontEnd::Envoy => (Role::StandaloneWithPicker, Port::ExtProc),
        };
        let mut kvatlas = bed.server("kvatlas", role).await?;
        kvatlas
            .args((front_end == FrontEnd::Envoy).then_some("--health-checking"))
            .args([format!("--model={MODEL}={TOKENIZER}")])
            .flags("--endpoint", &addresses);
        kvatlas.start().await?;

        let listen = kvatlas.address(port);
        let mut envoy = None;
        if front_end == FrontEnd::Envoy {
            let manifests = Manifests::new(&addresses, PickingMode::Tracking);
            let setup = GatewaySetup::new(EnvoyClusterKind::OriginalDst, manifests);
            envoy = Some(Envoy::start(programs, &setup, listen.port(), &bed).await?);
        }

        let address = envoy.as_ref().map_or(listen, |envoy| envoy.inference);
        wait_for_ok(&mut kvatlas, address, || Self::question("Hi")).await?;
        Ok(Self {
            engines,
            address,
            kvatlas,
            _envoy: envoy,
        })
    }

    /// A chat of one message, for a short answer in one piece.
    pub fn question(text: &str) -> Request<Body> {
        let messages = json!([{"role": "user", "content": text}]);
        let body = json!({"model": MODEL, "max_tokens": 4, "messages": messages});
        post(HOST, CHAT, &body)
    }

    /// The state that `/v1/pool` gives for an engine.
    pub async fn state(&self, engine: &EngineSim) -> Result<String> {
        let pool = self.kvatlas.get_json("/v1/pool").await?;
        let address = json!(engine.address());
        let mut endpoints = pool["endpoints"].as_array().into_iter().flatten();
        let endpoint = endpoints.find(|endpoint| endpoint["address"] == address);
        let state = endpoint.map_or(&Value::Null, |endpoint| &endpoint["state"]);
        let state = state.as_str().map(str::to_owned);
        state.with_context(|| format!("no state of {address} in {pool}"))
    }
}

impl InjectedOutage {
    /// Whether the engine needs [`SimConfig::development`].
    pub fn needs_development(self) -> bool {
        matches!(self, Self::Asleep | Self::Paused)
    }

    /// Whether the engine says that it is out, and that it is back, without being sent a request.
    pub fn is_announced(self) -> bool {
        !matches!(self, Self::Failing | Self::Stalled)
    }

    pub async fn begin(self, engine: &EngineSim) -> Result<()> {
        let mut faults = Faults::default();
        match self {
            Self::DeadCore => faults.core = EngineCoreState::Dead,
            Self::Stalled => faults.core = EngineCoreState::Stalled,
            Self::Failing => faults.fail_containing = Some(String::new()),
            Self::Asleep => administer(engine, "/sleep?mode=keep").await?,
            Self::Paused => administer(engine, "/pause?mode=keep").await?,
        }
        engine.set_faults(faults);
        Ok(())
    }

    pub async fn end(self, engine: &EngineSim) -> Result<()> {
        engine.set_faults(Faults::default());
        match self {
            Self::Asleep => administer(engine, "/wake_up").await,
            Self::Paused => administer(engine, "/resume").await,
            Self::DeadCore | Self::Failing | Self::Stalled => Ok(()),
        }
    }
}

async fn administer(engine: &EngineSim, path: &str) -> Result<()> {
    let answer = Client::once(engine.address(), post_bytes(HOST, path, "")).await?;
    ensure!(answer.status == 200, "{path}: {}", answer.status);
    Ok(())
}
