//! Opens the pool that section `epp` describes: from Kubernetes, from manifests, or as a fixed list.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use common_engine::{Descriptions, EngineApiKey};
use indexer_ingest::IngestorMonitor;
use pool_discovery::{
    DeletionCosts, Departure, Discovery, EndpointLists, PoolControl, PoolView, SystemResolver,
    follow_files, follow_kubernetes, follow_several,
};
use pool_monitor::Engines;
use services_config::{
    Config, configured_endpoints, kubernetes_pools, manifest_pools, pool_strategy,
};
use services_overview::FIXED_POOL;
use tokio::sync::{mpsc, watch};
use tokio_util::task::AbortOnDropHandle;

/// A pool's source, and the endpoints that leave it permanently.
type FollowedSource = (Discovery, mpsc::Receiver<Departure>);

/// A pool that has been read once.
pub(crate) struct Pool {
    /// Its endpoints and rules, as they change.
    pub(crate) discovery: Discovery,
    /// Endpoints that have left permanently; `None` if the source reports no departures.
    pub(crate) departures: Option<mpsc::Receiver<Departure>>,
    /// Takes the costs that pods are annotated with; `None` without `epp.pool.deletion_cost`.
    pub(crate) deletion_costs: Option<watch::Sender<DeletionCosts>>,
    /// What is known about each endpoint's engine.
    pub(crate) engines: Arc<Engines>,
    /// Keeps `engines` current until it is dropped.
    pub(crate) monitor: AbortOnDropHandle<()>,
    /// Adds, drains and removes endpoints.
    pub(crate) control: PoolControl,
    /// The ingestor of this process, if it has one.
    pub(crate) ingestor: Option<IngestorMonitor>,
    /// Where the prompts of its endpoints are saved, if the index does not outlive the process.
    pub(crate) prompts_file: Option<PathBuf>,
}

impl Pool {
    /// Reads the pool. If manifests are invalid, the error lists all their mistakes.
    pub(crate) async fn open(config: &Config) -> Result<Self> {
        let section = &config.epp;

        let configured = configured_endpoints(config)?;
        let (lists, manifests) =
            EndpointLists::among(&section.manifests).context("epp.manifests")?;
        let named = lists.endpoints().chain(configured.clone()).collect();

        let deletion_costs = section.pool.deletion_cost.then(watch::Sender::default);
        let (discovery, departures) =
            follow_source(config, manifests, deletion_costs.as_ref()).await?;
        let resolver = Arc::new(SystemResolver);
        let (mut discovery, control) = PoolControl::start(discovery, named, resolver).await;
        control.set_scheme(section.pool.scheme);
        control.configure(configured).await;
        control.set_rewrites(&section.rewrites);
        lists.follow(control.clone(), &mut discovery);

        let mut settings = section.monitor(config.gateway.engine_key.clone());
        let admin_key_file = config.gateway.engine_admin_key.clone();
        settings.admin_key = EngineApiKey::from_file("gateway.engine_admin_key", admin_key_file);
        let engines = Arc::new(Engines::new(settings, discovery.views()).context("epp.scrape")?);
        Ok(Self {
            monitor: AbortOnDropHandle::new(tokio::spawn(Arc::clone(&engines).run())),
            engines,
            discovery,
            departures,
            deletion_costs,
            control,
            ingestor: None,
            prompts_file: None,
        })
    }

    /// The listed endpoints that are not peers.
    pub(crate) fn engine_count(&self) -> usize {
        let endpoints = self.control.list();
        endpoints
            .iter()
            .filter(|listed| listed.endpoint.peer.is_none())
            .count()
    }

    /// What the engines say about themselves.
    pub(crate) fn descriptions(&self) -> Descriptions {
        self.engines.descriptions()
    }

    /// The pool once it has synced, or as it is after `timeout`.
    pub(crate) async fn view_within(&self, timeout: Duration) -> Arc<PoolView> {
        let mut views = self.discovery.views();
        let synced = views.wait_for(|view| view.synced);
        // After a timeout, the incomplete view is used.
        let _ = tokio::time::timeout(timeout, synced).await.map(drop);
        Arc::clone(&views.borrow())
    }
}

/// Gives a pool the reloaded endpoints, peers and rewrites.
pub(crate) async fn reload_pool(control: &PoolControl, config: &Config) {
    match configured_endpoints(config) {
        Ok(endpoints) => control.configure(endpoints).await,
        Err(error) => tracing::error!(error = format!("{error:#}"), "endpoints not reloaded"),
    }
    control.set_rewrites(&config.epp.rewrites);
}

/// A fixed pool has no departures.
async fn follow_source(
    config: &Config,
    manifests: Vec<PathBuf>,
    deletion_costs: Option<&watch::Sender<DeletionCosts>>,
) -> Result<(Discovery, Option<mpsc::Receiver<Departure>>)> {
    let (discovery, departures) = if config.epp.is_in_kubernetes() {
        follow_cluster(config, deletion_costs)
            .await
            .context("epp.kubernetes")?
    } else if !manifests.is_empty() {
        follow_manifests(config, &manifests)
            .await
            .context("epp.manifests")?
    } else {
        let view = PoolView {
            pool: FIXED_POOL.to_owned(),
            synced: true,
            strategy: pool_strategy(config.epp.strategy),
            ..PoolView::default()
        };
        return Ok((Discovery::fixed(view), None));
    };
    Ok((discovery, Some(departures)))
}

async fn follow_cluster(
    config: &Config,
    deletion_costs: Option<&watch::Sender<DeletionCosts>>,
) -> Result<FollowedSource> {
    let mut pools = Vec::new();
    for mut settings in kubernetes_pools(&config.epp) {
        settings.deletion_costs = deletion_costs.map(watch::Sender::subscribe);
        pools.push(follow_kubernetes(settings).await?);
    }
    Ok(follow_several(pools))
}

async fn follow_manifests(config: &Config, paths: &[PathBuf]) -> Result<FollowedSource> {
    let mut pools = Vec::new();
    for settings in manifest_pools(&config.epp, paths) {
        pools.push(follow_files(settings).await?);
    }
    Ok(follow_several(pools))
}
