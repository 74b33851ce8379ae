//! The router's own code for one cluster: monitor, decider and gateway.

use std::future::pending;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use loadtest_scripted_engine::wire;
use pool_discovery::{Discovery, PeerSettings, PoolEndpoint, PoolView, Strategy};
use pool_monitor::{Engines, MonitorSettings};
use router_decision::{Decide, Decider, PickerSettings, Scorers};
use router_gateway::{Gateway, GatewaySettings, Keys, serve_connections};
use tokio::io::DuplexStream;
use tokio::sync::mpsc;

use crate::faults::{FaultKind, Part};
use crate::fleet::{Fleet, HOME, Role, Setup, link_address};
use crate::scenario::Scenario;
use crate::scorer::FixedScorer;

/// Ten times the default, because polling takes most of a seed's time.
pub(crate) const SCRAPE_INTERVAL: Duration = Duration::from_secs(2);
/// As in `kvatlas gateway`.
const CHOICES: usize = 16;
const BACKLOG: usize = 256;
pub(crate) const PEER_KEY: &str = "old-key";

/// Where a gateway accepts connections.
#[derive(Clone)]
pub(crate) struct Port(mpsc::Sender<(SocketAddr, DuplexStream)>);

impl Port {
    pub(crate) fn connect(&self) -> DuplexStream {
        let (near, far) = wire::pipe();
        self.0.try_send((([127, 0, 0, 1], 1).into(), far)).unwrap();
        near
    }

    pub(crate) fn serving(gateway: Gateway) -> Self {
        let (sender, mut accepted) = mpsc::channel(BACKLOG);
        let listen = |_| futures::stream::poll_fn(move |cx| accepted.poll_recv(cx));
        tokio::spawn(serve_connections(listen, Arc::new(gateway), pending()));
        Self(sender)
    }
}

pub(crate) struct Gateways {
    pub(crate) usual: Port,
    /// Gateways with other settings, which replace the usual one during a fault.
    pub(crate) misconfigured: Vec<(FaultKind, Port)>,
}

impl Gateways {
    /// `folder` is for the files of keys.
    pub(crate) fn start(scenario: &Scenario, cluster: usize, folder: &Path) -> Self {
        let fleet = &scenario.fleet;
        let pool = Discovery::fixed(pool_view(fleet, cluster, folder));
        let monitor = MonitorSettings {
            interval: SCRAPE_INTERVAL,
            ..MonitorSettings::default()
        };
        let engines = Arc::new(Engines::new(monitor, pool.views()).unwrap());
        tokio::spawn(Arc::clone(&engines).run());

        let picker = picker_settings(fleet.clusters[cluster].setup);
        let scorers = Scorers::in_process(Arc::new(FixedScorer::new(fleet, cluster)), &picker);
        let decider: Arc<dyn Decide> = Arc::new(Decider::new(
            Arc::clone(&engines),
            Arc::new(scorers),
            picker,
        ));

        let start_gateway = |fault: Option<FaultKind>| {
            let mut settings = GatewaySettings {
                cluster: name_of(cluster),
                ..GatewaySettings::default()
            };
            match fault {
                Some(FaultKind::SmallBodyLimit) => settings.body_bytes_max = 16,
                Some(FaultKind::KeyRevoked) => settings.keys = Some(key_file(folder, "new-key")),
                _ => {}
            }
            let keys = Arc::new(Keys::read(settings.keys.clone(), None).unwrap());
            Port::serving(Gateway::new(
                Arc::clone(&decider),
                Arc::clone(&engines),
                keys,
                || true,
                settings,
            ))
        };

        let misconfigured = scenario
            .faults
            .iter()
            .filter(|fault| fault.part == Part::Cluster(cluster))
            .filter(|fault| {
                matches!(
                    fault.kind,
                    FaultKind::SmallBodyLimit | FaultKind::KeyRevoked
                )
            })
            .map(|fault| (fault.kind, start_gateway(Some(fault.kind))));
        Self {
            usual: start_gateway(None),
            misconfigured: misconfigured.collect(),
        }
    }
}

fn picker_settings(setup: Setup) -> PickerSettings {
    let mut settings = PickerSettings {
        choices: CHOICES,
        transfers_kv: setup.is_disaggregated(),
        prefill_threshold: u32::from(setup == Setup::VllmDisaggregated),
        ..PickerSettings::default()
    };
    settings.fetch.enabled = setup == Setup::VllmP2p;
    // So slow that fetching a prefix is worthwhile.
    settings.policy.prefill_rate = 2_000;
    settings
}

fn pool_view(fleet: &Fleet, cluster: usize, folder: &Path) -> PoolView {
    let mut view = PoolView {
        synced: true,
        strategy: Strategy::Tracking(Default::default()),
        ..PoolView::default()
    };

    for engine in fleet.engines_of(cluster) {
        let (list, role) = match engine.role {
            Role::Whole => (&mut view.endpoints, None),
            Role::Decode => (&mut view.endpoints, Some("decode")),
            Role::Prefill => (&mut view.prefill_endpoints, Some("prefill")),
        };
        let mut endpoint = PoolEndpoint::new(format!("engine-{}", engine.id), engine.address());
        endpoint
            .labels
            .extend(role.map(|role| ("llm-d.ai/role".to_owned(), role.to_owned())));
        list.push(Arc::new(endpoint));
    }

    if cluster == HOME {
        for (peer, spec) in fleet.clusters.iter().enumerate().skip(1) {
            view.peers.extend(peer_endpoints(peer, spec.links, folder));
        }
    }
    view
}

/// As discovery lists a host name with several addresses.
pub(crate) fn peer_endpoints(
    cluster: usize,
    links: usize,
    folder: &Path,
) -> Vec<Arc<PoolEndpoint>> {
    let settings = Arc::new(PeerSettings {
        name: name_of(cluster),
        url: format!("{}.invalid:8080", name_of(cluster)),
        region: None,
        key_file: Some(key_file(folder, PEER_KEY)),
    });

    let endpoints = (0..links).map(|link| {
        let mut endpoint = PoolEndpoint::new(name_of(cluster), link_address(cluster, link));
        endpoint.url.authority = settings.url.parse().unwrap();
        endpoint.peer = Some(Arc::clone(&settings));
        Arc::new(endpoint)
    });
    endpoints.collect()
}

pub(crate) fn name_of(cluster: usize) -> String {
    format!("cluster-{cluster}")
}

fn key_file(folder: &Path, key: &str) -> PathBuf {
    let path = folder.join(key);
    std::fs::write(&path, key).unwrap();
    path
}
