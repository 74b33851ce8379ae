//! Warm engines, and two gateways that start later. The first gateway has the index.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use anyhow::{Context as _, Result};
use loadtest_testbed::{Port, Server, eventually};
use serde_json::{Value, json};
use simulator::engine::CacheEvent;
use simulator::{EngineSim, Faults, SimConfig};

use crate::gateway::command::world::MODEL;
use crate::gateway::{
    Client, TOKENIZER, caught_up, post, start_discoverable_engines, start_gateway,
};

const ENGINES: usize = 4;
const BLOCK_TOKENS: usize = 16;
const CACHE_BLOCKS: usize = 1_024;

/// Fewer messages than an outage swallows.
const REPLAY_STEPS: usize = 8;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum KvEventsMode {
    Off,
    DefaultHashes,
    RandomSeeds,
}

/// Everything ends when it is dropped.
pub(super) struct WarmFleet {
    gateways: [Server; 2],
    engines: Vec<EngineSim>,
    /// The evicted blocks of each engine.
    evictions: Vec<Arc<AtomicUsize>>,
}

impl WarmFleet {
    /// Every second engine has no replay.
    pub(super) async fn start(
        kvatlas: &Path,
        events: KvEventsMode,
        system_prompts: &[String],
    ) -> Result<Self> {
        let mut engines = Vec::new();
        let mut evictions = Vec::new();
        for number in 0..ENGINES {
            let evicted = Arc::default();
            let started = start_discoverable_engines(1, MODEL, |config| {
                config.warm_system_prompts = system_prompts.to_vec();
                config.replay = config.replay.filter(|_| number.is_multiple_of(2));
                configure(config, events, Arc::clone(&evicted));
            });
            engines.extend(started.await?);
            evictions.push(evicted);
        }

        let models = format!("models={}", json!([{"name": MODEL, "source": TOKENIZER}]));
        let settings = [
            models.as_str(),
            // These caches turn over in seconds, so the default would stand in for the index.
            "epp.speculation=300ms",
            // A busy machine then decides as an idle one.
            "epp.scorer_timeout=60s",
            "epp.serve.decision_timeout=90s",
        ];
        let addresses: Vec<_> = engines.iter().map(EngineSim::address).collect();
        let first = start_gateway(kvatlas, &addresses, &[], &settings).await?;
        let second =
            start_gateway(kvatlas, &addresses, &[first.address(Port::Grpc)], &settings).await?;

        Ok(Self {
            gateways: [first, second],
            engines,
            evictions,
        })
    }

    /// The gateways get the requests in turn.
    pub(super) fn gateway(&self, request: usize) -> SocketAddr {
        self.gateways[request % 2].address(Port::Listen)
    }

    pub(super) fn set_faults(&self, faults: &Faults) {
        for engine in &self.engines {
            engine.set_faults(faults.clone());
        }
    }

    pub(super) fn begin_counting_turnovers(&self) {
        for evicted in &self.evictions {
            evicted.store(0, Ordering::Relaxed);
        }
    }

    pub(super) fn fewest_turnovers(&self) -> usize {
        let evicted = self.evictions.iter().map(|it| it.load(Ordering::Relaxed));
        evicted.min().unwrap_or(0) / CACHE_BLOCKS
    }

    /// Waits until the index has every engine's last message.
    pub(super) async fn caught_up(&self) -> Result<()> {
        caught_up(&self.gateways[0], &self.engines).await
    }

    /// The most listed blocks of an engine over a cache's blocks, and each engine's trust.
    pub(super) async fn listed_and_trust(&self) -> Result<(f64, String)> {
        let rows = self.endpoints().await?;
        let blocks = rows.iter().filter_map(|row| row["blocks"]["gpu"].as_u64());
        let most = blocks.max().context("no endpoint is listed")?;
        let trust: Vec<_> = rows
            .iter()
            .filter_map(|row| row["trust"].as_str())
            .collect();
        Ok((most as f64 / CACHE_BLOCKS as f64, trust.join(", ")))
    }

    /// The reusable tokens of a chat, by engine.
    pub(super) async fn score(&self, chat: &Value) -> Result<HashMap<String, u64>> {
        let query = post(
            "localhost",
            "/v1/score",
            &json!({"model": MODEL, "chat": chat}),
        );
        let answer = Client::once(self.gateways[0].address(Port::Http), query)
            .await?
            .json()?;

        let rows = answer["endpoints"]
            .as_array()
            .with_context(|| format!("no scores in {answer}"))?;
        let reusable = |row: &Value| {
            Some((
                row["address"].as_str()?.to_owned(),
                row["reusable_tokens"].as_u64()?,
            ))
        };
        Ok(rows.iter().filter_map(reusable).collect())
    }

    /// The engine that has served a request, and the cached tokens that its gateway predicted.
    pub(super) async fn decision(&self, request: usize) -> Result<(String, Option<u64>)> {
        let path = format!("/v1/decisions?request_id=r{request}");
        eventually(&path, async || {
            let found = self.read(&path).await?;
            let result = &found["decisions"][0]["result"];
            let engine = result["served_by"].as_str().map(str::to_owned);
            Ok(engine.map(|engine| (engine, result["predicted_tokens"].as_u64())))
        })
        .await
    }

    async fn endpoints(&self) -> Result<Vec<Value>> {
        let mut listing = self.read("/v1/endpoints").await?;
        Ok(serde_json::from_value(listing["endpoints"].take())?)
    }

    async fn read(&self, path: &str) -> Result<Value> {
        self.gateways[0].get_json(path).await
    }
}

fn configure(config: &mut SimConfig, events: KvEventsMode, evicted: Arc<AtomicUsize>) {
    config.speed = 1.0;
    config.replay_steps = REPLAY_STEPS;
    config.engine.block_size = BLOCK_TOKENS;
    config.engine.max_model_len = CACHE_BLOCKS * BLOCK_TOKENS;
    // One block is never used.
    config.engine.kv_tokens = (CACHE_BLOCKS + 1) * BLOCK_TOKENS;

    match events {
        KvEventsMode::Off => config.events = None,
        KvEventsMode::DefaultHashes => {}
        KvEventsMode::RandomSeeds => {
            config.engine.hash_seed = Some(format!("{:?}", simulator::unix_time()))
        }
    }

    config.on_step = Some(Arc::new(move |_: &str, changes: &[CacheEvent]| {
        let removals = changes
            .iter()
            .filter(|it| matches!(it, CacheEvent::Removed(_)));
        evicted.fetch_add(removals.count(), Ordering::Relaxed);
    }));
}
