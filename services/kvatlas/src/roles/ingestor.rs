//! The ingestor as a role: start, readiness, upkeep, drain.

mod claims;
mod pool;
mod routes;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use axum::Router;
use common_server::admin::ReadyGate;
use common_server::drain::Roles;
use common_server::metrics::Metrics;
use futures::FutureExt;
use indexer_ingest::{Expiry, IngestSettings, Ingestor, Monitor};
use indexer_store::MonitoredWriter;
use proto_model::Publisher;
use scorer_server::Replica;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use self::claims::Draw;
pub(crate) use self::pool::{follow_engines, wait_for_replays};
pub(crate) use self::routes::ingest_report;
use super::Process;
use super::backend::OpenStore;
use super::port::{bind_http, bound_url};
use crate::config::Config;
use crate::config::wiring;

const READINESS_TICK: Duration = Duration::from_millis(100);
/// How often absent publishers are expired and a quiet store is probed.
const UPKEEP_TICK: Duration = Duration::from_secs(1);
/// A store that has not answered for this long is probed.
const PROBE_AFTER: Duration = Duration::from_secs(5);

/// Why the role ended early, or with its work unfinished.
#[derive(Debug, thiserror::Error)]
enum IngestorError {
    /// The ingestor's task has ended. The index would stop changing but look complete.
    #[error("the ingestor has ended by itself; the log says where")]
    Broken,
    /// The store's disk failed. Its content is known only after a restart.
    #[error("the store has ended: {0}; make room if the disk is full, and start again")]
    StoreFailed(String),
    /// Messages were dropped at the end.
    #[error("not everything that was read could be appended within {0:?}")]
    NotDrained(Duration),
}

pub(crate) async fn start(config: &Config, process: &mut Process) -> Result<()> {
    let ingest = wiring::ingest(config)?;
    let http = bind_http(config, &config.ingest.http).await?;
    let http_url = bound_url(&http)?;
    let gate = process.readiness.gate("ingestor");
    let store = OpenStore::remote(&config.store.source(), &process.metrics).await?;
    let role = IngestorRole::start(ingest, store, None, &process.metrics, gate).await?;
    let events = role.events();
    let draw = Draw::default();
    let claims = draw.routes(role.monitor(), process.readiness.clone());
    process.serve_http(http, role.routes().merge(claims));
    if config.epp.is_used() {
        let name = config.ingest.peer_name.as_deref();
        let peers = config.ingest.peers.iter();
        let peers = peers.map(|url| config.access.peer(url, name)).collect();
        let (leave, left) = watch::channel(BTreeSet::new());
        let asking = process
            .roles
            .stop()
            .run_until_cancelled_owned(draw.ask_peers(peers, leave));
        process.roles.spawn("other ingestors", asking.map(drop));
        let follow = pool::follow_pool(config.clone(), left, role.monitor(), process.roles.stop());
        process.roles.spawn("engines' event sources", follow);
    }
    role.spawn(config, &mut process.roles);
    process.stop_after_drain(std::future::ready(()));
    tracing::info!(events, http = http_url, "ingestor is up");
    Ok(())
}

pub(crate) struct IngestorRole {
    ingestor: Ingestor,
    store: OpenStore,
    writer: Arc<MonitoredWriter>,
    replica: Option<Arc<Replica>>,
    gate: ReadyGate,
}

impl IngestorRole {
    /// Binds the sockets and starts receiving messages.
    ///
    /// Pass `replica` if no other process writes to the store. Every publisher in it then expires
    /// without a connection. Otherwise only publishers that this ingestor has seen expire.
    pub(crate) async fn start(
        config: IngestSettings,
        store: OpenStore,
        replica: Option<Arc<Replica>>,
        metrics: &Metrics,
        gate: ReadyGate,
    ) -> Result<Self> {
        let writer = MonitoredWriter::new(Arc::clone(&store.writer), store.is_embedded());
        let mut registry = prometheus_client::registry::Registry::default();
        let ingestor = Ingestor::start(config, Arc::clone(&writer) as _, &mut registry)
            .await
            .context("ingestor")?;
        metrics.attach(registry);
        Ok(Self {
            ingestor,
            store,
            writer,
            replica,
            gate,
        })
    }

    /// The address bound for engines, as `tcp://ip:port`; empty if nothing is bound.
    pub(crate) fn events(&self) -> String {
        let first = self.ingestor.bound_addresses().first();
        first.map_or_else(String::new, |address| format!("tcp://{address}"))
    }

    pub(crate) fn monitor(&self) -> Monitor {
        self.ingestor.monitor()
    }

    pub(crate) fn routes(&self) -> Router {
        routes::router(self.monitor(), Arc::clone(&self.writer) as _)
    }

    /// At shutdown the ingestor stops before the store, so that received messages are appended and
    /// appended batches are flushed.
    pub(crate) fn spawn(self, config: &Config, roles: &mut Roles) {
        let (drain, stop) = (config.drain_timeout.duration(), roles.stop());
        let forget_after = config.ingest.forget_after;
        let stored = self
            .replica
            .clone()
            .map(|replica| Box::new(move || known_to(&replica)) as _);
        let expiry = Expiry::new(forget_after, stored);
        let (monitor, writer) = (self.ingestor.monitor(), Arc::clone(&self.writer));
        let is_remote = !self.store.is_embedded();
        let upkeep = upkeep(monitor, writer, is_remote, expiry, stop.clone());
        roles.spawn("ingestor's upkeep", upkeep);
        roles.spawn("ingestor", self.run(drain, stop));
    }

    /// Reports readiness until `stop`, then drains.
    async fn run(self, drain: Duration, stop: CancellationToken) -> Result<(), IngestorError> {
        let mut tick = tokio::time::interval(READINESS_TICK);
        while stop.run_until_cancelled(tick.tick()).await.is_some() {
            if self.ingestor.broken() {
                return Err(IngestorError::Broken);
            }
            if let Some(reason) = self.store.failed() {
                return Err(IngestorError::StoreFailed(reason));
            }
            match self.writer.unavailable_reason() {
                Some(reason) => self.gate.not_ready(reason),
                None if !self.ingestor.ready() => self.gate.not_ready("the store takes no batches"),
                None => self.gate.ready(),
            }
        }
        let drained = self.ingestor.shutdown(drain).await;
        self.store.close().await;
        match drained {
            true => Ok(()),
            false => Err(IngestorError::NotDrained(drain)),
        }
    }
}

/// The replica's publishers, except those known only from routes, which never have a connection.
fn known_to(replica: &Replica) -> Vec<Publisher> {
    let content = replica.content();
    let directory = content.directory();
    let names = directory
        .publishers()
        .filter(|known| !known.is_routed_only());
    names.map(|known| Publisher::clone(&known.name)).collect()
}

/// Probes a quiet store and expires absent publishers. Both may wait for the store, so they run
/// apart from the readiness loop.
async fn upkeep(
    monitor: Monitor,
    writer: Arc<MonitoredWriter>,
    is_remote: bool,
    mut expiry: Expiry,
    stop: CancellationToken,
) {
    let mut tick = tokio::time::interval(UPKEEP_TICK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let work = async {
        loop {
            tick.tick().await;
            if is_remote {
                writer.probe(PROBE_AFTER).await;
            }
            expiry.remove_expired(&monitor, &*writer).await;
        }
    };
    let _: Option<()> = stop.run_until_cancelled(work).await;
}
