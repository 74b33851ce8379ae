//! The pool that a picker routes to: from manifests, or as it is configured.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result};
use common_engine::Descriptions;
use indexer_ingest::Monitor;
use router_decision::{PickerSettings, StrategyKind};
use router_discovery::{
    Departure, Discovery, EndpointLists, EstimatedRouting, FileSettings, KubernetesSettings,
    PoolControl, PoolView, Strategy, SystemResolver, TrackingRouting, follow_files,
    follow_kubernetes, follow_several,
};
use router_monitor::Engines;
use tokio::sync::mpsc;
use tokio_util::task::AbortOnDropHandle;

use crate::config::Config;

/// The name of a pool without manifests.
const FIXED: &str = "default/fixed";

/// A pool that has been read once.
pub(crate) struct Pool {
    /// Its endpoints and rules, as they change.
    pub(crate) discovery: Discovery,
    /// Endpoints that have left permanently; `None` if the source reports no departures.
    pub(crate) departures: Option<mpsc::Receiver<Departure>>,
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
        let named = section.named_endpoints().collect::<Result<Vec<_>, _>>();
        let mut named = named.context("epp.endpoints")?;
        let (mut lists, manifests) =
            EndpointLists::among(&section.manifests).context("epp.manifests")?;
        lists.add_to(&mut named);
        named.extend(section.endpoints_apart().context("epp.prefill_endpoints")?);
        for peer in config.peers() {
            named.push(peer.endpoint().context("epp.peers")?);
        }
        let strategy = strategy(section.strategy);
        let (discovery, departures) = if section.is_in_kubernetes() {
            let mut pools = Vec::new();
            for name in pool_names(section) {
                let settings = kubernetes_settings(section, name.unwrap_or("pods"));
                pools.push(
                    follow_kubernetes(settings)
                        .await
                        .context("epp.kubernetes")?,
                );
            }
            let (discovery, departures) = follow_several(pools);
            (discovery, Some(departures))
        } else if manifests.is_empty() {
            let view = PoolView {
                pool: FIXED.to_owned(),
                synced: true,
                strategy,
                ..PoolView::default()
            };
            (Discovery::fixed(view), None)
        } else {
            let followed = follow_manifests(section, manifests).await;
            let (discovery, departures) = followed.context("epp.manifests")?;
            (discovery, Some(departures))
        };
        let resolver = Arc::new(SystemResolver);
        let (mut discovery, control) = PoolControl::start(discovery, named, resolver).await;
        lists.follow(control.clone(), &mut discovery);
        let settings = section.monitor(config.gateway.engine_key.clone());
        let engines = Arc::new(Engines::new(settings, discovery.views()).context("epp.scrape")?);
        Ok(Self {
            monitor: AbortOnDropHandle::new(tokio::spawn(Arc::clone(&engines).run())),
            engines,
            discovery,
            departures,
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

/// `epp.pool.name`, then those of `epp.pools`.
fn pool_names(section: &PickerSettings) -> Vec<Option<&str>> {
    let further = section.pools.keys().map(|name| Some(name.as_str()));
    let first = std::iter::once(section.pool.name.as_deref());
    first.chain(further).collect()
}

fn kubernetes_settings(section: &PickerSettings, name: &str) -> KubernetesSettings {
    let ports = Some(section.pool.ports.clone()).filter(|ports| !ports.is_empty());
    let pods = (
        section.pool.selector.clone(),
        ports.unwrap_or_else(|| vec![8000]),
    );
    KubernetesSettings {
        pods: Some(pods).filter(|(labels, _)| !labels.is_empty()),
        pool_namespace: section.pool.namespace.clone(),
        pool_group: section.pool.group,
        strategy: strategy(section.strategy),
        departure_grace: section.departure_grace,
        ..KubernetesSettings::new(name)
    }
}

async fn follow_manifests(
    section: &PickerSettings,
    paths: Vec<PathBuf>,
) -> Result<(Discovery, mpsc::Receiver<Departure>)> {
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
