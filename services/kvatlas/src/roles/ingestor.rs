//! `kvatlas ingestor`: its start, readiness, upkeep and drain.

mod pool_engines;

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use axum::Router;
use common_server::admin::ReadinessConditionHandle;
use common_server::metrics::Registry;
use indexer_ingest::{ExpiryTracker, IngestSettings, Ingestor, IngestorMonitor};
use indexer_store::MonitoredWriter;
use proto_model::Publisher;
use scorer_server::Replica;
use services_config::{Config, Role};
use tokio_util::sync::CancellationToken;

pub(super) use self::pool_engines::follow_engines;
use super::open_store::OpenStore;
use super::overview::{self, OverviewRoleHandles};
use super::process::READINESS_TICK;
use super::process::ports::{bind_http, bound_url};
use super::{Process, ReloadedConfigReceiver, open_files};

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
    let settings = services_config::ingest_settings(config)?;
    let http = bind_http(config, process, &config.ingest.http).await?;
    let http_url = bound_url(&http)?;

    let gate = process.readiness.gate("ingestor");
    let store = OpenStore::remote(&config.store.source(), &process.metrics).await?;
    let ingestor = IngestorRole::start(settings, store, None, process, gate).await?;

    let parts = OverviewRoleHandles {
        ingestor: Some(ingestor.monitor()),
        ..OverviewRoleHandles::default()
    };
    let overview = overview::join(
        config,
        process,
        Role::Ingestor,
        http.address()?.port(),
        parts,
    );

    let page = overview::routes(config, process, &overview);
    let routes = ingestor.routes();
    process.serve_http(config, http, routes.merge(page));
    if config.epp.is_used() {
        let following = pool_engines::follow_pool(
            config.clone(),
            ingestor.monitor(),
            overview,
            process.reloads(),
        );
        process.spawn_until_stop("engines' event sources", following);
    }

    let events = ingestor.events();
    ingestor.spawn(config, process);
    process.stop_after_drain(std::future::ready(()));
    tracing::info!(events, http = http_url, "ingestor is up");
    Ok(())
}

pub(super) struct IngestorRole {
    ingestor: Ingestor,
    store: OpenStore,
    writer: Arc<MonitoredWriter>,
    replica: Option<Arc<Replica>>,
    gate: ReadinessConditionHandle,
}

impl IngestorRole {
    /// Binds the sockets and starts receiving messages.
    ///
    /// Pass `replica` if no other process writes to the store. Every publisher in it then expires
    /// without a connection. Otherwise only publishers that this ingestor has seen or adopted expire.
    pub(super) async fn start(
        mut settings: IngestSettings,
        store: OpenStore,
        replica: Option<Arc<Replica>>,
        process: &Process,
        gate: ReadinessConditionHandle,
    ) -> Result<Self> {
        settings.senders = process.callers.events.clone();
        settings.connections = open_files::for_engines(settings.connections);
        let writer = MonitoredWriter::new(Arc::clone(&store.writer), store.is_embedded());

        let mut registry = Registry::default();
        let ingestor = Ingestor::start(settings, Arc::clone(&writer) as _, &mut registry)
            .await
            .context("ingestor")?;
        process.metrics.attach(registry);

        Ok(Self {
            ingestor,
            store,
            writer,
            replica,
            gate,
        })
    }

    /// The address bound for engines, as `tcp://ip:port`; empty if nothing is bound.
    pub(super) fn events(&self) -> String {
        match self.ingestor.bound_addresses().first() {
            Some(address) => format!("tcp://{address}"),
            None => String::new(),
        }
    }

    pub(super) fn monitor(&self) -> IngestorMonitor {
        self.ingestor.monitor()
    }

    pub(super) fn routes(&self) -> Router {
        indexer_ingest::http_routes(self.monitor(), Arc::clone(&self.writer) as _)
    }

    /// At shutdown the ingestor stops before the store, so that received messages are appended and
    /// appended batches are flushed.
    pub(super) fn spawn(self, config: &Config, process: &mut Process) {
        let list_stored = self
            .replica
            .clone()
            .map(|replica| Box::new(move || stored_publishers(&replica)) as _);
        let expiry = ExpiryTracker::new(config.ingest.forget_after, list_stored);
        let is_remote = !self.store.is_embedded();
        let upkeep = upkeep(self.monitor(), Arc::clone(&self.writer), is_remote, expiry);
        process.spawn_until_stop("ingestor's upkeep", upkeep);

        let following = follow_models(self.monitor(), process.reloads());
        process.spawn_until_stop("ingestor's models", following);

        let running = self.run(config.drain_timeout.duration(), process.roles.stop());
        process.roles.spawn("ingestor", running);
    }

    /// Reports readiness until `stop`, then drains.
    async fn run(
        self,
        drain_timeout: Duration,
        stop: CancellationToken,
    ) -> Result<(), IngestorError> {
        // A standalone's start may still wait for its index, which a failed store never sends.
        let _stop_on_failure = stop.clone().drop_guard();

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
                None if !self.ingestor.ready() => {
                    self.gate.not_ready("the store accepts no writes")
                }
                None => self.gate.ready(),
            }
        }

        let is_drained = self.ingestor.shutdown(drain_timeout).await;
        self.store.close().await;
        if !is_drained {
            return Err(IngestorError::NotDrained(drain_timeout));
        }
        Ok(())
    }
}

async fn follow_models(monitor: IngestorMonitor, mut reloads: ReloadedConfigReceiver) {
    loop {
        let config = reloads.next().await;
        match services_config::ingest_settings(&config) {
            Ok(settings) => monitor.set_models(settings.models).await,
            Err(error) => tracing::error!(error = format!("{error:#}"), "models not reloaded"),
        }
    }
}

/// The replica's publishers, except those known only from routes, which never have a connection.
fn stored_publishers(replica: &Replica) -> Vec<Publisher> {
    let content = replica.content();
    let directory = content.directory();
    directory
        .publishers()
        .filter(|publisher| !publisher.is_routed_only())
        .map(|publisher| Publisher::clone(&publisher.name))
        .collect()
}

/// Probes a quiet store and expires absent publishers. Both may wait for the store, so they run
/// outside the readiness loop. Never returns.
async fn upkeep(
    monitor: IngestorMonitor,
    writer: Arc<MonitoredWriter>,
    is_remote: bool,
    mut expiry: ExpiryTracker,
) {
    let mut tick = tokio::time::interval(UPKEEP_TICK);
    tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

    loop {
        tick.tick().await;
        if is_remote {
            writer.probe(PROBE_AFTER).await;
        }
        expiry.remove_expired(&monitor, &*writer).await;
    }
}
