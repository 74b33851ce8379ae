//! Engines with sockets, driven by the wall clock.

mod answer;
mod body;
mod clock;
mod driver;
mod messages;
mod metrics;
mod ongoing;
mod render;
mod responses;
mod routes;
mod shared;
mod tokens;

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::{Context, Result};
use tokio::net::TcpListener;
use tokio::sync::mpsc;
use tokio::task::JoinSet;

pub use shared::{Stats, Truth};
pub use tokens::Tokenizer;

use crate::publisher::{EventsEndpoint, Publisher, PublisherConfig};
use crate::sim::engine::{Engine, EngineConfig, Generation, Lora};
use driver::Driver;
use shared::Shared;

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
    pub engine: EngineConfig,
    pub tokenizer: Arc<Tokenizer>,
    /// How much faster than the calibration time passes; 0: nothing is waited for.
    pub speed: f64,
    pub events: Option<EventsEndpoint>,
    pub replay: Option<SocketAddr>,
    /// Messages kept for replays.
    pub replay_steps: usize,
    /// The reply's length where the request does not limit it, in tokens.
    pub reply_tokens: usize,
    /// Replies end with a stop token at this length, unless the request has `ignore_eos`.
    pub natural_tokens: Option<usize>,
    /// The longest body, in bytes.
    pub body_bytes: usize,
}

impl Default for SimConfig {
    fn default() -> Self {
        Self {
            name: "engine-0".to_owned(),
            listen: SocketAddr::from(([127, 0, 0, 1], 0)),
            models: vec!["Qwen3-32B".to_owned()],
            loras: Vec::new(),
            engine: EngineConfig::default(),
            tokenizer: Arc::new(Tokenizer::plain()),
            speed: 1.0,
            events: None,
            replay: None,
            replay_steps: 10_000,
            reply_tokens: 128,
            natural_tokens: None,
            body_bytes: 64 << 20,
        }
    }
}

/// A running engine. It stops when it is dropped; connections are cut.
pub struct EngineSim {
    shared: Arc<Shared>,
    events: Option<SocketAddr>,
    replay: Option<SocketAddr>,
    tasks: JoinSet<()>,
}

impl EngineSim {
    pub async fn start(mut config: SimConfig) -> Result<Self> {
        let engine = Engine::new(&config.engine)?;
        let listener = TcpListener::bind(config.listen).await;
        let listener = listener.with_context(|| format!("listen on {}", config.listen))?;
        config.listen = listener.local_addr()?;
        let publisher = match publisher_config(&config) {
            Some(config) => Some(Publisher::open(config).await?),
            None => None,
        };
        let events = match publisher.as_ref().map(|publisher| &publisher.config.events) {
            Some(EventsEndpoint::Bind(address)) => Some(*address),
            _ => None,
        };
        let replay = publisher
            .as_ref()
            .and_then(|publisher| publisher.config.replay);
        let subscribed = publisher
            .as_ref()
            .map(|publisher| publisher.subscribed.clone());
        let (commands, queue) = mpsc::channel(COMMANDS);
        let shared = Arc::new(Shared::new(
            config,
            commands,
            subscribed.unwrap_or_default(),
        ));
        let mut tasks = JoinSet::new();
        tasks.spawn(routes::serve(listener, Arc::clone(&shared)));
        tasks.spawn(Driver::new(Arc::clone(&shared), queue, engine, publisher).run());
        Ok(Self {
            tasks,
            shared,
            events,
            replay,
        })
    }

    pub fn address(&self) -> SocketAddr {
        self.shared.config.listen
    }

    /// `None` unless the events socket binds.
    pub fn events_address(&self) -> Option<SocketAddr> {
        self.events
    }

    pub fn replay_address(&self) -> Option<SocketAddr> {
        self.replay
    }

    /// Waits for the subscriber's subscription, after which no event is lost. Never returns for an
    /// engine that binds.
    pub async fn subscribed(&self) {
        let mut subscribed = self.shared.subscribed.subscribe();
        // The sender lives as long as the engine, so waiting cannot fail.
        let _ = subscribed.wait_for(|now| *now).await;
    }

    pub fn stats(&self) -> Stats {
        self.shared.stats()
    }

    /// What requests with this id really found in the cache.
    pub fn truth(&self, request_id: &str) -> Vec<Truth> {
        self.shared.truth(Some(request_id))
    }

    /// On return the ports are free.
    pub async fn stop(mut self) {
        self.tasks.shutdown().await;
    }
}

fn publisher_config(config: &SimConfig) -> Option<PublisherConfig> {
    let model = config.models.first().map_or("", String::as_str);
    Some(PublisherConfig {
        events: config.events.clone()?,
        replay: config.replay,
        replay_steps: config.replay_steps,
        topic: format!("kv@{}@{model}", config.listen).into(),
        topic_in_replays: config.engine.generation == Generation::V0_32,
    })
}
