//! The gateways of one cluster, and the scorer through which they share the live view.

use std::fmt::Write;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use common_live::LiveViewHub;
use pool_discovery::{Discovery, PoolEndpoint, PoolView, Strategy};
use pool_monitor::{Engines, MonitorSettings};
use proto_api::{Failure, FailureKind, v1};
use router_decision::{Decider, PickerSettings, ScorerApi, ScorerRequest, Scorers};
use router_gateway::{Gateway, GatewaySettings, Keys};
use tokio::time::Instant;

use super::scenario::{PickerId, Scenario, Tenant};
use crate::cluster::{PEER_KEY, Port, name_of, peer_endpoints};
use crate::recordings::PROMPT_TOKENS;

/// The key of the conversations that fill the caches.
pub(super) const RESIDENT_KEY: &str = "sk-resident";

const SCRAPE_INTERVAL: Duration = Duration::from_millis(500);

/// Knows no cached prefix.
struct EmptyScorer {
    hub: Arc<LiveViewHub>,
    lost_at: Option<Instant>,
}

pub(super) fn start(scenario: &Scenario, cluster: usize, folder: &Path) -> Vec<(PickerId, Port)> {
    let scorer: Arc<dyn ScorerApi> = Arc::new(EmptyScorer {
        hub: LiveViewHub::new(drop),
        lost_at: scenario.scorers_lost_at.map(|time| Instant::now() + time),
    });

    let start_picker = |id| (id, start_gateway(scenario, cluster, &scorer, folder));
    scenario.pickers_of(cluster).map(start_picker).collect()
}

fn start_gateway(
    scenario: &Scenario,
    cluster: usize,
    scorer: &Arc<dyn ScorerApi>,
    folder: &Path,
) -> Port {
    let pool = Discovery::fixed(pool_view(scenario, cluster, folder));
    let monitor = MonitorSettings {
        interval: SCRAPE_INTERVAL,
        ..MonitorSettings::default()
    };
    let engines = Arc::new(Engines::new(monitor, pool.views()).unwrap());
    tokio::spawn(Arc::clone(&engines).run());

    let mut picker = PickerSettings {
        flow_control: scenario.flow_control.clone(),
        ..PickerSettings::default()
    };
    if picker.flow_control.by_cache {
        // So slow that the engines cannot afford evictions.
        picker.policy.prefill_rate = 10;
    }
    let scorers = Arc::new(Scorers::in_process(Arc::clone(scorer), &picker));
    let decider = Arc::new(Decider::new(Arc::clone(&engines), scorers, picker));

    let settings = GatewaySettings {
        cluster: name_of(cluster),
        keys: Some(write_keys(&scenario.tenants, folder)),
        ..GatewaySettings::default()
    };
    let keys = Arc::new(Keys::read(settings.keys.clone(), None).unwrap());
    Port::serving(Gateway::new(decider, engines, keys, || true, settings))
}

fn pool_view(scenario: &Scenario, cluster: usize, folder: &Path) -> PoolView {
    let mut view = PoolView {
        synced: true,
        strategy: Strategy::Tracking(Default::default()),
        ..PoolView::default()
    };

    for engine in &scenario.engines {
        if engine.cluster == cluster {
            let endpoint = PoolEndpoint::new(engine.address.to_string(), engine.address);
            view.endpoints.push(Arc::new(endpoint));
        }
    }
    for peer in (0..scenario.clusters).filter(|peer| *peer != cluster) {
        view.peers
            .extend(peer_endpoints(peer, scenario.pickers, folder));
    }
    view
}

fn write_keys(tenants: &[Tenant], folder: &Path) -> PathBuf {
    let mut keys = format!("{PEER_KEY} peer=other\n{RESIDENT_KEY} tenant=resident priority=-1");
    for Tenant {
        id,
        priority,
        key_limit,
    } in tenants
    {
        write!(keys, "\nsk-{id} tenant=t{id} priority={priority}").unwrap();
        if let Some(limit) = key_limit {
            write!(keys, " requests={limit}").unwrap();
        }
    }

    let path = folder.join("keys");
    std::fs::write(&path, keys).unwrap();
    path
}

#[async_trait]
impl ScorerApi for EmptyScorer {
    async fn score(&self, _: &ScorerRequest, _: Duration) -> Result<v1::ScoreResponse, Failure> {
        if !self.is_serving().await {
            return Err(Failure::new(FailureKind::Unavailable, "the scorer is lost"));
        }

        Ok(v1::ScoreResponse {
            prompt_tokens: PROMPT_TOKENS,
            ..Default::default()
        })
    }

    async fn is_serving(&self) -> bool {
        self.lost_at.is_none_or(|time| Instant::now() < time)
    }

    fn hub(&self) -> Option<Arc<LiveViewHub>> {
        Some(Arc::clone(&self.hub))
    }

    async fn record(&self, _: v1::RecordRouteRequest, _: Duration) -> Result<(), Failure> {
        Ok(())
    }

    async fn remove_endpoint(
        &self,
        _: v1::RemoveEndpointRequest,
        _: Duration,
    ) -> Result<(), Failure> {
        Ok(())
    }
}
