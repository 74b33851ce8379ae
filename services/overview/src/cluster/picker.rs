//! A picker's part of its process's status: its pools, their loads, and its queue.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use pool_monitor::{EndpointListing, Engine, EngineState, ListedLoad, PoolSnapshot};
use router_admin::PoolAdmin;

use super::status::{
    EndpointLoad, PickerPool, PickerPools, PickerQueueStatus, SaturatedModel, Status,
    ThrashingModel,
};

pub struct PickerStatusSources {
    pub admin: Arc<PoolAdmin>,
    /// `epp.policy.prefill_rate`.
    pub prefill_rate: u32,
    /// Callers of `Pick` bring the engines.
    pub takes_candidates: bool,
}

/// A picker's pools at one moment.
pub(crate) struct PickerPoolsSnapshot {
    pub(crate) pools: Arc<PickerPools>,
    loads: Arc<Vec<EndpointLoad>>,
}

impl PickerStatusSources {
    /// Takes the lock of the in-flight requests for each endpoint.
    pub(crate) fn list(&self) -> PickerPoolsSnapshot {
        let snapshot = self.admin.engines.current();
        let listing = self.admin.listing();

        let mut pools = split_by_pool(listing.endpoints, &snapshot);
        let endpoints = pools.iter_mut().flat_map(|pool| &mut pool.endpoints);
        let loads = endpoints.map(EndpointLoad::take_from).collect();

        PickerPoolsSnapshot {
            pools: Arc::new(PickerPools {
                cluster: self.admin.decider.settings().cluster.clone(),
                pools,
                problems: listing.problems,
                takes_candidates: self.takes_candidates,
            }),
            loads: Arc::new(loads),
        }
    }

    pub(crate) fn queue(&self) -> PickerQueueStatus {
        PickerQueueStatus {
            waiting: self.admin.decider.queued(),
            saturated: self.saturated_models(&self.admin.engines.current()),
            thrashing: self.thrashing_models(),
        }
    }

    fn thrashing_models(&self) -> Vec<ThrashingModel> {
        let decider = &self.admin.decider;
        if decider.settings().flow_control.by_cache {
            return Vec::new();
        }

        let percent = |share: f64| (100.0 * share).round() as u32;
        let needs = decider.needs().into_iter();
        needs
            .filter(|need| need.demand.is_thrashing())
            .map(|need| ThrashingModel {
                live_percent: percent(need.demand.live_share()),
                lost_percent: percent(need.demand.lost_share()),
                model: need.model,
            })
            .collect()
    }

    fn saturated_models(&self, snapshot: &Arc<PoolSnapshot>) -> Vec<SaturatedModel> {
        let mut saturated = Vec::new();

        for pool in snapshot.each_pool() {
            // A request may need an engine of each role.
            for engines in [&pool.engines, &pool.prefill] {
                let models = self.saturated_among(engines).into_iter();
                saturated.extend(models.map(|model| SaturatedModel {
                    model,
                    pool: pool.view.pool.clone(),
                }));
            }
        }
        saturated
    }

    /// The models that have engines which are up, and none with capacity among them.
    fn saturated_among(&self, engines: &[Arc<Engine>]) -> Vec<String> {
        let mut has_capacity: BTreeMap<String, bool> = BTreeMap::new();

        for engine in engines {
            if engine.state() != EngineState::Up {
                continue;
            }

            let list = engine.models();
            let base_models = list.iter().flat_map(|list| list.base_models());
            let mut names: Vec<_> = base_models.map(|model| model.id.clone()).collect();
            if names.is_empty() {
                names.push(String::new());
            }

            let is_saturated = self.is_saturated(engine);
            for name in names {
                *has_capacity.entry(name).or_default() |= !is_saturated;
            }
        }

        has_capacity.retain(|_, has_capacity| !*has_capacity);
        has_capacity.into_keys().collect()
    }

    fn is_saturated(&self, engine: &Engine) -> bool {
        let policy = &self.admin.decider.settings().policy;
        engine
            .load()
            .is_some_and(|sample| sample.is_saturated(policy))
    }
}

impl PickerPoolsSnapshot {
    pub(crate) fn add_to(&self, status: &mut Status) {
        status.pools = Some(Arc::clone(&self.pools));
        status.loads = Some(Arc::clone(&self.loads));
    }
}

/// An engine is listed in each of its pools. Peers are listed once, in the first pool.
fn split_by_pool(endpoints: Vec<EndpointListing>, snapshot: &Arc<PoolSnapshot>) -> Vec<PickerPool> {
    let mut pools = Vec::new();
    let mut members = Vec::new();
    for pool in snapshot.each_pool() {
        let engines = pool
            .engines
            .iter()
            .chain(&pool.prefill)
            .chain(&pool.drained);
        let addresses: HashSet<_> = engines.map(|engine| engine.id.address).collect();
        members.push(addresses);
        pools.push(PickerPool {
            name: pool.view.pool.clone(),
            endpoints: Vec::new(),
        });
    }

    for endpoint in endpoints {
        let mut indexes = (0..members.len())
            .filter(|index| endpoint.peer.is_none() && members[*index].contains(&endpoint.address));
        let first = indexes.next().unwrap_or(0);
        for index in indexes {
            pools[index].endpoints.push(endpoint.clone());
        }
        pools[first].endpoints.push(endpoint);
    }
    pools
}

impl EndpointLoad {
    /// Moves the figures out of a listing, which then changes only with the endpoint's state.
    fn take_from(endpoint: &mut EndpointListing) -> Self {
        let metrics = endpoint.load.take();
        let peer = endpoint.peer.as_mut();

        Self {
            usage: (
                std::mem::take(&mut endpoint.requests),
                std::mem::take(&mut endpoint.conversations),
                std::mem::take(&mut endpoint.live_tokens),
            ),
            metrics: metrics.map(|load| (load.waiting, load.running, load.kv_usage)),
            round_trip_ms: peer.and_then(|peer| peer.round_trip_ms.take()),
        }
    }

    pub(super) fn put_into(self, endpoint: &mut EndpointListing) {
        (
            endpoint.requests,
            endpoint.conversations,
            endpoint.live_tokens,
        ) = self.usage;

        endpoint.load = self.metrics.map(|(waiting, running, kv_usage)| ListedLoad {
            waiting,
            running,
            kv_usage,
        });
        if let Some(peer) = &mut endpoint.peer {
            peer.round_trip_ms = self.round_trip_ms;
        }
    }
}
