//! Opens the pool that section `epp` describes: from Kubernetes, from manifests, or as a fixed list.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use common_engine::{Descriptions, EngineKey};
use indexer_ingest::Monitor;
use router_decision::{PickerSettings, StrategyKind};
use router_discovery::{
    DeletionCosts, Departure, Discovery, EndpointLists, EstimatedRouting, FileSettings,
    KubernetesSettings, PoolControl, PoolView, Strategy, SystemResolver, TrackingRouting,
    follow_files, follow_kubernetes, follow_several,
};
use router_monitor::Engines;
use tokio::sync::{mpsc, watch};
use tokio_util::task::AbortOnDropHandle;

use crate::config::Config;

/// The name of a pool without manifests.
pub(crate) const FIXED_POOL: &str = "default/fixed";

/// The engines' port if `epp.pool.selector` is set and `epp.pool.ports` is not.
const DEFAULT_ENGINE_PORT: u16 = 8000;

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
    pub(crate) ingestor: Option<Monitor>,
    /// Where the prompts of its endpoints are saved, if the index does not outlive the process.
    pub(crate) prompts_file: Option<PathBuf>,
}

impl Pool {
    /// Reads the pool. If manifests are invalid, the error lists all their mistakes.
    pub(crate) async fn open(config: &Config) -> Result<Self> {
        let section = &config.epp;

        let mut named = section
            .named_endpoints()
            .collect::<Result<Vec<_>, _>>()
            .context("epp.endpoints")?;
        let (mut lists, manifests) =
            EndpointLists::among(&section.manifests).context("epp.manifests")?;
        lists.add_to(&mut named);
        named.extend(
            section
                .disaggregated_endpoints()
                .context("epp.prefill_endpoints")?,
        );
        for peer in config.peers() {
            named.push(peer.endpoint().context("epp.peers")?);
        }

        let deletion_costs = section.pool.deletion_cost.then(watch::Sender::default);
        let (discovery, departures) =
            follow_source(section, manifests, deletion_costs.as_ref()).await?;
        let resolver = Arc::new(SystemResolver);
        let (mut discovery, control) = PoolControl::start(discovery, named, resolver).await;
        lists.follow(control.clone(), &mut discovery);

        let mut settings = section.monitor(config.gateway.engine_key.clone());
        let admin_key_file = config.gateway.engine_admin_key.clone();
        settings.admin_key = EngineKey::from_file("gateway.engine_admin_key", admin_key_file);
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

    /// Reads the files of `epp.manifests` as [`open`](Self::open) does, and asks no engine.
    pub(crate) async fn check_files(section: &PickerSettings) -> Result<()> {
        let (_, manifests) = EndpointLists::among(&section.manifests)?;
        if !manifests.is_empty() {
            follow_manifests(section, manifests).await?;
        }
        Ok(())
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

/// A fixed pool has no departures.
async fn follow_source(
    section: &PickerSettings,
    manifests: Vec<PathBuf>,
    deletion_costs: Option<&watch::Sender<DeletionCosts>>,
) -> Result<(Discovery, Option<mpsc::Receiver<Departure>>)> {
    let (discovery, departures) = if section.is_in_kubernetes() {
        follow_cluster(section, deletion_costs)
            .await
            .context("epp.kubernetes")?
    } else if !manifests.is_empty() {
        follow_manifests(section, manifests)
            .await
            .context("epp.manifests")?
    } else {
        let view = PoolView {
            pool: FIXED_POOL.to_owned(),
            synced: true,
            strategy: strategy(section.strategy),
            ..PoolView::default()
        };
        return Ok((Discovery::fixed(view), None));
    };
    Ok((discovery, Some(departures)))
}

/// `epp.pool.name`, then those of `epp.pools`.
fn pool_names(section: &PickerSettings) -> Vec<Option<&str>> {
    let mut names = vec![section.pool.name.as_deref()];
    names.extend(section.pools.keys().map(|name| Some(name.as_str())));
    names
}

async fn follow_cluster(
    section: &PickerSettings,
    deletion_costs: Option<&watch::Sender<DeletionCosts>>,
) -> Result<FollowedSource> {
    let mut pools = Vec::new();
    for name in pool_names(section) {
        let settings = KubernetesSettings {
            deletion_costs: deletion_costs.map(watch::Sender::subscribe),
            ..kubernetes_settings(section, name.unwrap_or("pods"))
        };
        pools.push(follow_kubernetes(settings).await?);
    }
    Ok(follow_several(pools))
}

fn kubernetes_settings(section: &PickerSettings, name: &str) -> KubernetesSettings {
    let pool = &section.pool;
    let ports = if pool.ports.is_empty() {
        vec![DEFAULT_ENGINE_PORT]
    } else {
        pool.ports.clone()
    };
    let pods = if pool.selector.is_empty() {
        None
    } else {
        Some((pool.selector.clone(), ports))
    };

    KubernetesSettings {
        pods,
        pool_namespace: pool.namespace.clone(),
        pool_group: pool.group,
        strategy: strategy(section.strategy),
        departure_grace: section.departure_grace,
        ..KubernetesSettings::new(name)
    }
}

async fn follow_manifests(section: &PickerSettings, paths: Vec<PathBuf>) -> Result<FollowedSource> {
    let mut pools = Vec::new();
    for name in pool_names(section) {
        let settings = FileSettings {
            paths: paths.clone(),
            pool_name: name.map(str::to_owned),
            pool_namespace: section.pool.namespace.clone(),
            strategy: strategy(section.strategy),
            departure_grace: section.departure_grace,
            ..Default::default()
        };
        pools.push(follow_files(settings).await?);
    }
    Ok(follow_several(pools))
}

fn strategy(kind: StrategyKind) -> Strategy {
    match kind {
        StrategyKind::Tracking => Strategy::Tracking(TrackingRouting::default()),
        StrategyKind::Estimated => Strategy::Estimated(EstimatedRouting::default()),
        StrategyKind::Load => Strategy::LoadOnly,
    }
}
