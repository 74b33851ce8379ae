//! The index that a picker asks, `kvatlas standalone`, and simulated engines that publish to it.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;

use anyhow::Result;
use loadtest_testbed::{Port, Role, Server, Testbed, eventually, loopback};
use serde_json::json;
use simulator::engine::VllmVersion;
use simulator::{EngineSim, EventsEndpoint, SimConfig, Tokenizer};

use crate::gateway::Programs;

/// The tokenizer and chat template of this project's test model.
pub(crate) const TOKENIZER: &str =
    concat!(env!("CARGO_MANIFEST_DIR"), "/../../../testdata/vllm/model");

/// Starts ingestor, store and scorer in one process.
pub async fn start_index(programs: &Programs, model: &str) -> Result<Server> {
    start_index_on(&Testbed::new(&programs.kvatlas)?, model).await
}

/// Block keys match the suite's manifests: blocks of 64 tokens, hashed by the engines with seed 42.
pub(crate) async fn start_index_on(bed: &Testbed, model: &str) -> Result<Server> {
    let mut index = bed.server("index", Role::Standalone).await?;
    index.set(json!({"models": [{
        "name": model, "source": TOKENIZER, "block_size": 64, "profile": "engine",
        "engine": {"algorithm": "sha256_cbor_64bit", "hash_seed": 42},
    }]}));

    index.start().await?;
    Ok(index)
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
        index: &Server,
        change: impl Fn(&mut SimConfig),
    ) -> Result<Self> {
        let engines = start_engines(count, model, |config| {
            config.events = Some(EventsEndpoint::Connect(index.url(Port::Events)));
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

    pub fn engines(&self) -> &[EngineSim] {
        &self.engines
    }
}

/// Waits until the index has every engine's last message.
pub(crate) async fn caught_up(index: &Server, engines: &[EngineSim]) -> Result<()> {
    eventually("the engines' last messages", async || {
        let listing = index.get_json("/v1/endpoints").await?;
        let rows = listing["endpoints"].as_array().into_iter().flatten();
        let seen: u64 = rows.filter_map(|row| row["next_sequence"].as_u64()).sum();
        let sent: u64 = engines.iter().map(|engine| engine.stats().sequence).sum();
        Ok((seen == sent).then_some(()))
    })
    .await
}

/// As [`start_engines`], but like vLLM 0.32, which tells a gateway where it publishes KV events.
pub(crate) async fn start_discoverable_engines(
    count: usize,
    model: &str,
    change: impl Fn(&mut SimConfig),
) -> Result<Vec<EngineSim>> {
    start_engines(count, model, |config| {
        config.engine.generation = VllmVersion::V0_32;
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
