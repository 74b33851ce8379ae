//! Engines with sockets, driven by the wall clock.

mod adapters;
mod answer;
mod body;
mod chat;
mod clock;
mod development;
mod disaggregation;
mod driver;
mod messages;
mod metrics;
mod nodes;
mod ongoing;
mod rank;
mod render;
mod responses;
mod routes;
mod shared;
mod template;
mod tiers;
mod tokens;
mod warm;

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, Result, ensure};
use futures::future::BoxFuture;
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

pub use answer::MULTIMODAL_DELAY_HEADER;
pub use clock::unix_time;
pub use disaggregation::DisaggregationMode;
pub use shared::{ActualCacheHit, EngineCoreState, Faults, Stats};
pub use tiers::SecondaryTiersConfig;
pub use tokens::Tokenizer;

use crate::engine::{Engine, EngineConfig, Lora, VllmVersion};
use crate::publisher::{EventsEndpoint, Publisher, PublisherConfig};
use driver::Driver;
pub use nodes::start_worker;
use rank::Rank;
use shared::SharedEngineState;

/// Capacity of the driver's queue. Further requests wait in their connections.
const COMMANDS: usize = 1_024;

/// One engine with its sockets.
#[derive(Clone)]
pub struct SimConfig {
    /// Sent as `x-engine` and `system_fingerprint`.
    pub name: String,
    /// The HTTP address. Port 0 takes any.
    pub listen: SocketAddr,
    /// The model's names. Topics and metrics use the first.
    pub models: Vec<String>,
    pub loras: Vec<Lora>,
    /// The cache and scheduler of each rank.
    pub engine: EngineConfig,
    pub tiers: SecondaryTiersConfig,
    pub disaggregation: Option<DisaggregationMode>,
    /// `--data-parallel-size`. Each rank binds the ports for events and replays plus its number.
    pub ranks: u16,
    /// So many of the last ranks are heard only at a [worker](start_worker).
    pub worker_ranks: u16,
    /// `VLLM_SERVER_DEV_MODE`: the routes that pause the engine and put it to sleep.
    pub development: bool,
    /// Otherwise `/metrics` is empty.
    pub logs_stats: bool,
    pub tokenizer: Arc<Tokenizer>,
    /// How much faster than the calibration time passes; 0: nothing is waited for.
    pub speed: f64,
    pub events: Option<EventsEndpoint>,
    pub replay: Option<SocketAddr>,
    /// Whether messages have the topic `kv@ADDRESS@MODEL`, or an empty one.
    pub has_topic: bool,
    /// Messages kept for replays.
    pub replay_steps: usize,
    /// If there are any, the engine starts with a full cache of chats behind these system prompts, and
    /// with a replay that has lost their beginning. A restart empties it.
    pub warm_system_prompts: Vec<String>,
    /// The reply's length where the request does not limit it, in tokens.
    pub reply_tokens: usize,
    /// Replies end with a stop token at this length, unless the request has `ignore_eos`.
    pub natural_tokens: Option<usize>,
    /// The longest body, in bytes.
    pub body_bytes: usize,
    pub on_step: Option<StepObserver>,
}

/// Gets the engine's name and the changes of its cache, when a step begins.
pub type StepObserver = Arc<dyn Fn(&str, &[crate::engine::CacheEvent]) + Send + Sync>;

impl Default for SimConfig {
    fn default() -> Self {
        Self {
            name: "engine-0".to_owned(),
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            models: vec!["Qwen3-32B".to_owned()],
            loras: Vec::new(),
            engine: EngineConfig::default(),
            tiers: SecondaryTiersConfig::default(),
            disaggregation: None,
            ranks: 1,
            worker_ranks: 0,
            development: false,
            logs_stats: true,
            tokenizer: Arc::new(Tokenizer::plain()),
            speed: 1.0,
            events: None,
            replay: None,
            has_topic: true,
            replay_steps: 10_000,
            warm_system_prompts: Vec::new(),
            reply_tokens: 128,
            natural_tokens: None,
            body_bytes: 64 << 20,
            on_step: None,
        }
    }
}

/// A running engine. It stops when it is dropped; connections are cut.
pub struct EngineSim {
    shared: Arc<SharedEngineState>,
    tasks: JoinSet<()>,
}

impl EngineSim {
    pub fn start(mut config: SimConfig) -> BoxFuture<'static, Result<Self>> {
        Box::pin(async move {
            let connects = matches!(config.events, Some(EventsEndpoint::Connect(_)));
            ensure!(config.ranks > 0, "ranks is 0; give at least 1");
            ensure!(
                config.ranks == 1 || !connects,
                "the events of several ranks need an endpoint that binds"
            );
            let listener = TcpListener::bind(config.listen).await;
            let listener = listener.with_context(|| format!("listen on {}", config.listen))?;
            config.listen = listener.local_addr()?;
            let mut bootstrap = None;
            if let Some(DisaggregationMode::SglangPrefill { bootstrap_port }) =
                &mut config.disaggregation
            {
                let bound = TcpListener::bind((config.listen.ip(), *bootstrap_port)).await;
                let bound = bound.with_context(|| format!("listen on port {bootstrap_port}"))?;
                *bootstrap_port = bootstrap.insert(bound).local_addr()?.port();
            }
            let mut ranks = Vec::new();
            let mut cores = Vec::new();
            for number in 0..config.ranks {
                let mut engine = Engine::new(&config.engine)?;
                let mut publisher = match publisher_config(&config, number)? {
                    Some(config) => Some(Publisher::open(config).await?),
                    None => None,
                };
                warm::fill(&config, number.into(), &mut engine, publisher.as_mut()).await?;

                let (commands, queue) = mpsc::channel(COMMANDS);
                let (p2p, peers) = tiers::open(&config, number).await?.unzip();
                ranks.push(Rank::new(commands, publisher.as_ref(), p2p));
                cores.push((queue, engine, publisher, peers));
            }
            let shared = Arc::new(SharedEngineState::new(config, ranks));
            let mut tasks = JoinSet::new();
            for listener in bootstrap.into_iter().chain([listener]) {
                tasks.spawn(routes::serve(listener, Arc::clone(&shared)));
            }
            for (rank, (queue, engine, publisher, peers)) in cores.into_iter().enumerate() {
                if let Some(peers) = peers {
                    tasks.spawn(tiers::serve(peers, Arc::clone(&shared), rank));
                }
                tasks.spawn(Driver::new(Arc::clone(&shared), rank, queue, engine, publisher).run());
            }
            Ok(Self { shared, tasks })
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.shared.config.listen
    }

    /// Of rank 0. `None` unless the events socket binds.
    pub fn events_address(&self) -> Option<SocketAddr> {
        match self.shared.ranks[0].sockets.as_ref()?.events {
            EventsEndpoint::Bind(address) => Some(address),
            EventsEndpoint::Connect(_) => None,
        }
    }

    /// Of rank 0.
    pub fn replay_address(&self) -> Option<SocketAddr> {
        self.shared.ranks[0].sockets.as_ref()?.replay
    }

    /// Of rank 0.
    pub fn p2p_address(&self) -> Option<SocketAddr> {
        Some(self.shared.ranks[0].p2p.as_ref()?.address)
    }

    pub fn bootstrap_port(&self) -> Option<u16> {
        match self.shared.config.disaggregation? {
            DisaggregationMode::SglangPrefill { bootstrap_port } => Some(bootstrap_port),
            _ => None,
        }
    }

    /// Replaces all faults, as `PUT /debug/faults` does.
    pub fn set_faults(&self, faults: Faults) {
        self.shared.faults.send_replace(faults);
    }

    /// Cuts all connections, empties the cache and revives a dead core, as `POST /debug/restart` does.
    pub async fn restart(&self) -> Result<()> {
        self.shared.restart().await
    }

    /// Waits for the subscriber's subscription, after which no event is lost. Never returns for an
    /// engine that binds.
    pub async fn subscribed(&self) {
        let mut subscribed = self.shared.ranks[0].subscribed.subscribe();
        // The sender lives as long as the engine, so waiting cannot fail.
        let _ = subscribed.wait_for(|now| *now).await;
    }

    pub fn stats(&self) -> Stats {
        self.shared.stats()
    }

    /// What requests with this id really found in the cache.
    pub fn truth(&self, request_id: &str) -> Vec<ActualCacheHit> {
        self.shared.truth(Some(request_id))
    }

    /// On return the ports are free.
    pub async fn stop(mut self) {
        self.tasks.shutdown().await;
    }
}

fn publisher_config(config: &SimConfig, rank: u16) -> Result<Option<PublisherConfig>> {
    let events = match &config.events {
        None => return Ok(None),
        Some(EventsEndpoint::Bind(first)) => {
            EventsEndpoint::Bind(config.bound_socket(*first, rank)?)
        }
        Some(subscriber) => subscriber.clone(),
    };
    let model = config.models.first().map_or("", String::as_str);
    let topic = config
        .has_topic
        .then(|| format!("kv@{}@{model}", config.listen));
    Ok(Some(PublisherConfig {
        events,
        replay: config
            .replay
            .map(|first| config.bound_socket(first, rank))
            .transpose()?,
        replay_steps: config.replay_steps,
        topic: topic.unwrap_or_default().into(),
        topic_in_replays: config.engine.generation == VllmVersion::V0_32,
    }))
}

/// The address `step` ports above `first`. Port 0 stays 0.
pub fn port_above(first: SocketAddr, step: u16) -> Result<SocketAddr> {
    let mut address = first;
    if first.port() > 0 {
        let port = first.port().checked_add(step);
        address.set_port(port.with_context(|| format!("no port {step} above {first}"))?);
    }
    Ok(address)
}
