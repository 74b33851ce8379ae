//! The ingestor as a role: start, readiness, upkeep, drain.

mod expiry;
mod routes;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use axum::Router;
use indexer_ingest::{IngestSettings, Ingestor, Monitor};
use scorer_server::Replica;
use services_edge::admin::ReadyGate;
use services_edge::drain::Roles;
use services_edge::metrics::Metrics;
use tokio_util::sync::CancellationToken;

use self::expiry::Expiry;
use super::Process;
use super::backend::OpenStore;
use super::port::{bind_http, local_url};
use super::reach::Reach;
use crate::config::Config;
use crate::wiring;

/// How often readiness is looked at.
const READINESS_TICK: Duration = Duration::from_millis(100);
/// How often publishers that are gone, and a quiet store, are looked for.
const UPKEEP_TICK: Duration = Duration::from_secs(1);
/// A store that has not been heard for so long is asked.
const QUIET: Duration = Duration::from_secs(5);

/// Why the role ended before it was asked to, or without its work done.
#[derive(Debug, thiserror::Error)]
enum IngestorError {
    /// The ingestor's own task is gone: the index would stand still and look whole.
    #[error("the ingestor has ended by itself; the log says where")]
    Broken,
    /// Its disk failed. What the disk holds is known only after a new start.
    #[error("the store has ended: {0}; make room if the disk is full, and start again")]
    StoreFailed(String),
    /// Messages were dropped at the end.
    #[error("not everything that was read could be appended within {0:?}")]
    NotDrained(Duration),
}

pub(crate) async fn start(config: &Config, process: &mut Process) -> Result<()> {
    let ingest = wiring::ingest(config)?;
    let http = bind_http(config, &config.ingest.http).await?;
    let http_url = local_url(&http)?;
    let gate = process.readiness.gate("ingestor");
    let store = OpenStore::remote(&config.store.source(), &process.metrics).await?;
    let role = IngestorRole::start(ingest, store, None, &process.metrics, gate).await?;
    let events = role.events();
    process.serve_http(http, role.routes());
    role.spawn(config, &mut process.roles);
    process.spawn_between(std::future::ready(()));
    tracing::info!(events, http = http_url, "ingestor is up");
    Ok(())
}

/// A started ingestor with what belongs to it.
pub(crate) struct IngestorRole {
    ingestor: Ingestor,
    store: OpenStore,
    reach: Arc<Reach>,
    replica: Option<Arc<Replica>>,
    gate: ReadyGate,
}

impl IngestorRole {
    /// Binds the sockets and starts taking messages in. With a replica of a store
    /// that nobody else writes to, everybody whom it knows and who has no
    /// connection counts as gone in time; otherwise only who was heard here.
    pub(crate) async fn start(
        config: IngestSettings,
        store: OpenStore,
        replica: Option<Arc<Replica>>,
        metrics: &Metrics,
        gate: ReadyGate,
    ) -> Result<Self> {
        let reach = Reach::new(Arc::clone(&store.writer), store.is_own());
        let mut registry = prometheus_client::registry::Registry::default();
        let ingestor = Ingestor::start(config, Arc::clone(&reach) as _, &mut registry)
            .await
            .context("ingestor")?;
        metrics.attach(registry);
        Ok(Self {
            ingestor,
            store,
            reach,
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
        routes::router(self.monitor(), Arc::clone(&self.reach) as _)
    }

    /// Runs. It ends first, then the store, so that what was read is appended and
    /// what was appended is where it belongs.
    pub(crate) fn spawn(self, config: &Config, roles: &mut Roles) {
        let (drain, stop) = (config.drain_timeout.duration(), roles.stop());
        let forget_after = config.ingest.forget_after.duration();
        let expiry = Expiry::new(forget_after, self.replica.clone());
        let (monitor, reach) = (self.ingestor.monitor(), Arc::clone(&self.reach));
        let upkeep = upkeep(monitor, reach, !self.store.is_own(), expiry, stop.clone());
        roles.spawn("ingestor's upkeep", upkeep);
        roles.spawn("ingestor", self.run(drain, stop));
    }

    /// Keeps readiness up to date until the end; then drains.
    async fn run(self, drain: Duration, stop: CancellationToken) -> Result<(), IngestorError> {
        let mut tick = tokio::time::interval(READINESS_TICK);
        while stop.run_until_cancelled(tick.tick()).await.is_some() {
            if self.ingestor.broken() {
                return Err(IngestorError::Broken);
            }
            if let Some(reason) = self.store.failed() {
                return Err(IngestorError::StoreFailed(reason));
            }
            match self.reach.awaited() {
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

/// Asks a quiet store whether it is there, and forgets who is gone. Both may wait
/// for the store; readiness does not.
async fn upkeep(
    monitor: Monitor,
    reach: Arc<Reach>,
    probed: bool,
    mut expiry: Expiry,
    stop: CancellationToken,
) {
    let mut tick = tokio::time::interval(UPKEEP_TICK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
    let work = async {
        loop {
            tick.tick().await;
            if probed {
                reach.probe(QUIET).await;
            }
            expiry.look(&monitor, &*reach).await;
        }
    };
    let _: Option<()> = stop.run_until_cancelled(work).await;
}
