//! The index that a picker asks, `kvatlas standalone`, and simulated engines that publish to it.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use loadtest_engines::{Process, Program, free_ports, loopback};
use serde_json::json;
use simulator::engine::Generation;
use simulator::{EngineSim, EventsEndpoint, SimConfig, Tokenizer};
use tempfile::TempDir;

use crate::credentials::{self, Credentials};
use crate::gateway::{LIMIT, Programs, eventually};
use crate::usage::is_stopped;

/// The tokenizer and chat template of this project's test model.
pub(crate) const TOKENIZER: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../testdata/vllm/model");

/// Ingestor, store and scorer in one process; killed when dropped.
#[derive(Debug)]
pub struct Index {
    pub process: Process,
    events: SocketAddr,
    pub grpc: SocketAddr,
    pub http: SocketAddr,
    _folder: TempDir,
}

impl Index {
    /// Block keys match the suite's manifests: blocks of 64 tokens, hashed by the engines with seed
    /// 42. Returns when the index is ready.
    pub async fn start(programs: &Programs, model: &str) -> Result<Self> {
        Self::start_with(programs, model, None).await
    }

    /// With credentials, the ports have TLS and accept known clients only.
    pub(crate) async fn start_with(
        programs: &Programs,
        model: &str,
        credentials: Option<&Credentials>,
    ) -> Result<Self> {
        let folder = tempfile::tempdir()?;
        let [events, grpc, http] = free_ports().await?.map(loopback);
        let mut settings = json!({
            "ingest": {"bind": [{"address": format!("tcp://{events}")}]},
            "scorer": {"grpc": grpc, "http": http},
            "models": [{
                "name": model, "source": TOKENIZER, "block_size": 64, "profile": "engine",
                "engine": {"algorithm": "sha256_cbor_64bit", "hash_seed": 42},
            }],
        });
        if let Some(credentials) = credentials {
            credentials.protect(&mut settings);
        }
        let kvatlas = &programs.kvatlas;
        let program = Program::role(kvatlas, folder.path(), "index", "standalone", &settings)?;
        let mut index = Self {
            process: program.start()?,
            events,
            grpc,
            http,
            _folder: folder,
        };
        match credentials {
            None => index.process.ready(http.port(), LIMIT).await?,
            Some(_) => credentials::ready(&mut index.process, http.port()).await?,
        }
        Ok(index)
    }

    /// Sends SIGSTOP and waits until every thread has stopped.
    pub async fn freeze(&self) -> Result<()> {
        self.process.signal("STOP").await?;
        let stopped = async || Ok(is_stopped(self.process.id())?.then_some(()));
        eventually("a stopped index", stopped).await
    }

    pub async fn thaw(&self) -> Result<()> {
        self.process.signal("CONT").await
    }

    /// Starts an empty index on the same ports, after the process was killed.
    pub async fn start_again(&mut self) -> Result<()> {
        self.process.start_again()?;
        self.process.ready(self.http.port(), LIMIT).await
    }
}

/// Simulated engines in this process; they end when dropped.
pub struct Fleet {
    engines: Vec<EngineSim>,
}

impl Fleet {
    /// Engines answer without delay unless `change` sets a speed. Returns when the index has
    /// subscribed to all of them.
    pub async fn start(
        count: usize,
        model: &str,
        index: &Index,
        change: impl Fn(&mut SimConfig),
    ) -> Result<Self> {
        let engines = start_engines(count, model, |config| {
            config.events = Some(EventsEndpoint::Connect(format!("tcp://{}", index.events)));
            change(config);
        });
        let engines = engines.await?;
        for engine in &engines {
            engine.subscribed().await;
        }
        Ok(Self { engines })
    }

    pub fn addresses(&self) -> Vec<SocketAddr> {
        self.engines.iter().map(EngineSim::address).collect()
    }
}

/// As [`start_engines`], but like vLLM 0.32, which tells a gateway where it publishes KV events.
pub(crate) async fn start_discoverable_engines(
    count: usize,
    model: &str,
    change: impl Fn(&mut SimConfig),
) -> Result<Vec<EngineSim>> {
    start_engines(count, model, |config| {
        config.engine.generation = Generation::V0_32;
        config.events = Some(EventsEndpoint::Bind(loopback(0)));
        config.replay = Some(loopback(0));
        config.has_topic = false;
        change(config);
    })
    .await
}

/// Engines with the test model's tokenizer that answer without delay, but for what `change` sets.
pub(crate) async fn start_engines(
    count: usize,
    model: &str,
    change: impl Fn(&mut SimConfig),
) -> Result<Vec<EngineSim>> {
    let tokenizer = Path::new(TOKENIZER).join("tokenizer.json");
    let tokenizer = Arc::new(Tokenizer::from_file(&tokenizer)?);
    let mut engines = Vec::new();
    for number in 0..count {
        let mut config = SimConfig {
            name: format!("engine-{number}"),
            models: vec![model.to_owned()],
            tokenizer: Arc::clone(&tokenizer),
            speed: 0.0,
            ..SimConfig::default()
        };
        change(&mut config);
        engines.push(EngineSim::start(config).await?);
    }
    Ok(engines)
}
