//! A snapshot of a pool's endpoints, with the monitor's record of each. With several pools it also has a
//! snapshot of each pool.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::net::SocketAddr;
use std::sync::Arc;

use hashbrown::{HashMap, HashSet};
use pool_discovery::{PoolEndpoint, PoolView, UniqueEndpointKey};

use super::SharedPoolState;
use crate::{Engine, EngineId};

/// A view of the pool, with the record of each endpoint.
#[derive(Default)]
pub struct PoolSnapshot {
    pub view: Arc<PoolView>,
    /// The records of `view.endpoints`, in the same order.
    pub engines: Vec<Arc<Engine>>,
    /// The records of `view.prefill_endpoints`.
    pub prefill: Vec<Arc<Engine>>,
    /// The records of `view.drained`.
    pub drained: Vec<Arc<Engine>>,
    /// The records of `view.peers`.
    pub peers: Vec<Arc<Engine>>,
    /// The snapshots of `view.pools`.
    pub pools: Vec<Arc<PoolSnapshot>>,
    /// Has drained engines too, except in the snapshots of `pools`.
    by_id: HashMap<EngineId, Arc<Engine>>,
}

impl PoolSnapshot {
    /// Every engine once, in no order: of all roles, peers and drained ones too.
    pub fn all(&self) -> impl Iterator<Item = &Arc<Engine>> {
        self.by_id.values()
    }

    /// The snapshots of `pools`, or this one if there is only one pool.
    pub fn each_pool(self: &Arc<Self>) -> &[Arc<Self>] {
        if self.pools.is_empty() {
            std::slice::from_ref(self)
        } else {
            &self.pools
        }
    }

    /// Where a client's request may be sent: this cluster's engines, then its peers.
    pub fn destinations(&self) -> impl Iterator<Item = &Arc<Engine>> {
        self.engines.iter().chain(&self.peers)
    }

    #[must_use]
    pub fn get(&self, id: EngineId) -> Option<&Arc<Engine>> {
        self.by_id.get(&id)
    }

    #[must_use]
    pub fn of(&self, endpoint: &PoolEndpoint) -> Option<&Arc<Engine>> {
        self.get(id_by_address(endpoint))
            .or_else(|| self.get(id_by_url(endpoint)))
    }

    /// The snapshot of the next view. Engines that remain keep their records.
    pub(super) fn next(&self, view: Arc<PoolView>, shared: &Arc<SharedPoolState>) -> Self {
        let shared_addresses = addresses_with_several_urls(&view);
        let mut by_id = HashMap::new();
        let mut records = |endpoints: &[Arc<PoolEndpoint>], is_drained| {
            let mut engines = Vec::with_capacity(endpoints.len());
            for endpoint in endpoints {
                let id = if shared_addresses.contains(&endpoint.address) {
                    id_by_url(endpoint)
                } else {
                    id_by_address(endpoint)
                };
                let engine = by_id
                    .entry(id)
                    .or_insert_with(|| self.kept_or_new(id, endpoint, shared));
                engine.set_drained(is_drained);
                engine.follow_revision_label(endpoint);
                engine.follow_nodes(endpoint);
                engines.push(Arc::clone(engine));
            }
            engines
        };

        let drained = records(&view.drained, true);
        let engines = records(&view.endpoints, false);
        let prefill = records(&view.prefill_endpoints, false);
        let peers = records(&view.peers, false);

        let mut snapshot = Self {
            view,
            engines,
            prefill,
            drained,
            peers,
            pools: Vec::new(),
            by_id,
        };
        snapshot.assign_candidate_ids(self);
        snapshot.pools = snapshot.split_by_pool();
        snapshot
    }

    fn kept_or_new(
        &self,
        id: EngineId,
        endpoint: &Arc<PoolEndpoint>,
        shared: &Arc<SharedPoolState>,
    ) -> Arc<Engine> {
        match self.get(id) {
            Some(kept) if is_same_engine(&kept.endpoint, endpoint) => Arc::clone(kept),
            _ => Arc::new(Engine::new(id, Arc::clone(endpoint), Arc::clone(shared))),
        }
    }

    /// Endpoints that operators have added belong to the first pool, and peers to all pools.
    fn split_by_pool(&self) -> Vec<Arc<Self>> {
        let pools = &self.view.pools;
        let in_any_pool: HashSet<_> = pools.iter().flat_map(|pool| pool.member_keys()).collect();

        let mut snapshots = Vec::new();
        for (index, pool) in pools.iter().enumerate() {
            let in_this_pool: HashSet<_> = pool.member_keys().collect();
            let is_member = |key: &UniqueEndpointKey| {
                in_this_pool.contains(key) || (index == 0 && !in_any_pool.contains(key))
            };
            snapshots.push(Arc::new(self.part(pool, is_member)));
        }
        snapshots
    }

    fn part(&self, pool: &PoolView, is_member: impl Fn(&UniqueEndpointKey) -> bool) -> Self {
        let members = |endpoints: &[Arc<PoolEndpoint>], records: &[Arc<Engine>]| -> Vec<_> {
            let all = endpoints.iter().zip(records);
            all.filter(|(endpoint, _)| is_member(&endpoint.member_key()))
                .map(|(_, engine)| Arc::clone(engine))
                .collect()
        };
        let engines = members(&self.view.endpoints, &self.engines);
        let prefill = members(&self.view.prefill_endpoints, &self.prefill);
        let drained = members(&self.view.drained, &self.drained);

        let view = PoolView {
            endpoints: endpoints(&engines),
            prefill_endpoints: endpoints(&prefill),
            peers: self.view.peers.clone(),
            ..pool.clone()
        };
        let serving = engines.iter().chain(&prefill).chain(&self.peers);
        Self {
            view: Arc::new(view),
            by_id: serving
                .map(|engine| (engine.id, Arc::clone(engine)))
                .collect(),
            engines,
            prefill,
            drained,
            peers: self.peers.clone(),
            pools: Vec::new(),
        }
    }
}

fn id_by_address(endpoint: &PoolEndpoint) -> EngineId {
    EngineId {
        address: endpoint.address,
        url: 0,
    }
}

fn id_by_url(endpoint: &PoolEndpoint) -> EngineId {
    let mut hasher = DefaultHasher::new();
    endpoint.url.hash(&mut hasher);
    EngineId {
        address: endpoint.address,
        // The hash is never 0, which stands for an address with one engine.
        url: hasher.finish() | 1,
    }
}

fn addresses_with_several_urls(view: &PoolView) -> HashSet<SocketAddr> {
    let mut first_urls = HashMap::new();
    let mut addresses = HashSet::new();
    for endpoint in view.all_endpoints().chain(&view.drained).chain(&view.peers) {
        let first_url = first_urls.entry(endpoint.address).or_insert(&endpoint.url);
        if **first_url != endpoint.url {
            addresses.insert(endpoint.address);
        }
    }
    addresses
}

fn is_same_engine(old: &PoolEndpoint, new: &PoolEndpoint) -> bool {
    old.name == new.name
        && old.url == new.url
        && old.peer == new.peer
        && old.role() == new.role()
        && old.configured_bootstrap_port() == new.configured_bootstrap_port()
}

fn endpoints(engines: &[Arc<Engine>]) -> Vec<Arc<PoolEndpoint>> {
    engines
        .iter()
        .map(|engine| Arc::clone(&engine.endpoint))
        .collect()
}
