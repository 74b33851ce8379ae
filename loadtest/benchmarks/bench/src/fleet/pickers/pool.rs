//! The engines and peers of one cluster, as discovery would list them.

use std::collections::BTreeMap;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use common_engine::ModelList;
use pool_discovery::{PeerSettings, PoolEndpoint, PoolView};
use pool_monitor::{EngineId, Engines};
use router_decision::{Decide as _, Decider};
use serde_json::json;
use tokio::sync::watch;

use super::RouterDeploymentSetup;

pub(crate) const MODEL: &str = "Qwen3-32B";

/// Addresses are never dialled. They are in the range for benchmarks, and end with a number of 16 bits.
const FIRST_ENGINE: Ipv4Addr = Ipv4Addr::new(198, 18, 0, 0);
const FIRST_PEER: Ipv4Addr = Ipv4Addr::new(198, 19, 0, 0);
const FIRST_PORT: u16 = 8000;

/// How often a gateway asks each peer for its load.
const PEER_INTERVAL: Duration = Duration::from_millis(500);

pub(super) struct Pool {
    /// By the engine's number, also while it is absent. An endpoint's name is its address.
    endpoints: BTreeMap<usize, Arc<PoolEndpoint>>,
    view: watch::Sender<Arc<PoolView>>,
    models: ModelList,
}

impl Pool {
    pub(super) fn new(topology: &RouterDeploymentSetup, cluster: usize) -> Self {
        let numbers = (cluster * topology.engines..).take(topology.engines);
        let endpoints: BTreeMap<_, _> = numbers
            .map(|engine| (engine, engine_endpoint(engine, FIRST_PORT)))
            .collect();

        let all = || endpoints.values().cloned();
        let mut view = PoolView {
            synced: true,
            strategy: topology.strategy.clone(),
            prefill_endpoints: all().take(topology.prefill_engines).collect(),
            endpoints: all().skip(topology.prefill_engines).collect(),
            ..PoolView::default()
        };
        if topology.peer_round_trip.is_some() {
            let others = (0..topology.clusters).filter(|other| *other != cluster);
            view.peers = others.map(peer_endpoint).collect();
        }

        Self {
            endpoints,
            view: watch::Sender::new(Arc::new(view)),
            models: model_list(&topology.adapters),
        }
    }

    pub(super) fn views(&self) -> watch::Receiver<Arc<PoolView>> {
        self.view.subscribe()
    }

    pub(super) fn id_of(&self, engine: usize) -> EngineId {
        let address = self.endpoints[&engine].address;
        EngineId { address, url: 0 }
    }

    pub(super) fn address_of(&self, engine: usize) -> &str {
        &self.endpoints[&engine].name
    }

    /// False for the address of a peer, or of an engine's predecessor.
    pub(super) fn has(&self, engine: usize, address: &str) -> bool {
        let endpoint = self.endpoints.get(&engine);
        endpoint.is_some_and(|endpoint| endpoint.name == address)
    }

    /// The numbers of the engines that are in the pool.
    pub(super) fn present(&self) -> Vec<usize> {
        let view = self.view.borrow();
        let all = view.prefill_endpoints.iter().chain(&view.endpoints);
        all.map(|endpoint| number_at(endpoint.address)).collect()
    }

    /// An engine returns at another port, as a new pod has another address.
    pub(super) fn set_present(&mut self, engine: usize, is_present: bool) {
        let old = self.endpoints[&engine].address;
        let mut view = PoolView::clone(&self.view.borrow());
        view.endpoints.retain(|endpoint| endpoint.address != old);

        if is_present {
            let endpoint = engine_endpoint(engine, old.port().wrapping_add(1));
            view.endpoints.push(Arc::clone(&endpoint));
            self.endpoints.insert(engine, endpoint);
        }
        self.view.send_replace(Arc::new(view));
    }

    /// Gives a picker's monitor what its first check of each engine would find.
    pub(super) fn list_models(&self, engines: &Engines) {
        for engine in engines.current().all() {
            engine.listed(self.models.clone());
        }
        engines.publish();
    }
}

/// The number of the engine, or of the peer's cluster.
pub(super) fn number_at(address: SocketAddr) -> usize {
    match address.ip() {
        IpAddr::V4(ip) => usize::from(ip.to_bits() as u16),
        IpAddr::V6(_) => unreachable!("all addresses are made here"),
    }
}

pub(super) fn number_in(address: &str) -> usize {
    number_at(
        address
            .parse()
            .expect("pickers repeat the pool's addresses"),
    )
}

pub(super) fn peer_name(cluster: usize) -> String {
    format!("cluster-{cluster}")
}

/// Gives each picker the loads that the first pickers of its peers report. A cluster has `pickers`.
pub(super) async fn exchange_loads(
    deciders: Arc<[Arc<Decider>]>,
    pickers: usize,
    round_trip: Duration,
) {
    let report = |decider: &Arc<Decider>| decider.engines().cluster_load(&decider.picker_load());
    loop {
        let loads: Vec<_> = deciders.iter().step_by(pickers).map(report).collect();
        tokio::time::sleep(round_trip / 2).await;

        for decider in deciders.iter() {
            for peer in &decider.engines().current().peers {
                peer.peer_sampled(loads[number_at(peer.id.address)].clone(), round_trip);
            }
        }
        tokio::time::sleep(PEER_INTERVAL + round_trip / 2).await;
    }
}

fn address(first: Ipv4Addr, number: usize, port: u16) -> SocketAddr {
    (Ipv4Addr::from_bits(first.to_bits() + number as u32), port).into()
}

fn engine_endpoint(engine: usize, port: u16) -> Arc<PoolEndpoint> {
    let address = address(FIRST_ENGINE, engine, port);
    Arc::new(PoolEndpoint::new(address.to_string(), address))
}

fn peer_endpoint(cluster: usize) -> Arc<PoolEndpoint> {
    let address = address(FIRST_PEER, cluster, FIRST_PORT);
    let mut endpoint = PoolEndpoint::new(peer_name(cluster), address);
    endpoint.peer = Some(Arc::new(PeerSettings {
        name: peer_name(cluster),
        url: address.to_string(),
        region: None,
        key_file: None,
    }));
    Arc::new(endpoint)
}

fn model_list(adapters: &[String]) -> ModelList {
    let mut models = vec![json!({"id": MODEL, "owned_by": "vllm"})];
    models.extend(
        adapters
            .iter()
            .map(|name| json!({"id": name, "parent": MODEL})),
    );

    let body = json!({"data": models}).to_string();
    ModelList::read(body.as_bytes()).expect("it is a list of models")
}
