//! The engines and peers as the page lists them, and their counts for the history.

use std::collections::{BTreeMap, BTreeSet};

use parking_lot::Mutex;
use pool_monitor::EndpointListing;
use proto_api::Candidate;
use proto_api::v1::EndpointInfo;
use scorer_analytics::history::{History, SeriesScope, UpAndTotalEngines, WaitingRunningCounts};
use serde::Serialize;

use crate::cluster::InFlightFigures;
use crate::findings::ClusterDiagnosticSnapshot;
use crate::names::{address_of, publisher_name};

/// An engine, a peer or a store's node, as the page shows it.
#[derive(Debug, Clone, Serialize)]
pub(crate) struct ComponentStatus {
    name: String,
    pub(crate) address: String,
    state: String,
    models: Vec<String>,
    /// The states that different pickers see.
    #[serde(skip_serializing_if = "Option::is_none")]
    disagreement: Option<String>,
    /// Of a store's node: the store's name in `scorer.stores`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) cluster: Option<String>,
}

impl ComponentStatus {
    pub(crate) fn new(address: &str, state: &str) -> Self {
        Self {
            name: address.to_owned(),
            address: address.to_owned(),
            state: state.to_owned(),
            models: Vec::new(),
            disagreement: None,
            cluster: None,
        }
    }

    fn of(endpoint: &EndpointListing) -> Self {
        let has_no_engines = endpoint.peer.as_ref().is_some_and(|peer| peer.ranks == 0);
        let state = if endpoint.state == "up" && has_no_engines {
            "without engines"
        } else {
            &endpoint.state
        };

        Self {
            name: endpoint.qualified_name(),
            models: endpoint.base_models.clone(),
            disagreement: endpoint.disagreement.clone(),
            ..Self::new(&endpoint.address.to_string(), state)
        }
    }
}

pub(crate) struct FleetStatusBuilder<'a> {
    pub(crate) engines: Vec<ComponentStatus>,
    pub(crate) peers: Vec<ComponentStatus>,
    evidence: &'a ClusterDiagnosticSnapshot,
    /// The pools' engines, each once.
    pooled: Vec<&'a EndpointListing>,
}

impl<'a> FleetStatusBuilder<'a> {
    pub(crate) fn of(evidence: &'a ClusterDiagnosticSnapshot) -> Self {
        let endpoints = evidence
            .pool
            .iter()
            .flat_map(|pool| pool.distinct_endpoints());
        let (pooled, peers): (Vec<_>, Vec<_>) = endpoints
            .filter(|endpoint| endpoint.state != "removed" && !endpoint.is_worker())
            .partition(|endpoint| endpoint.peer.is_none());

        let mut engines: Vec<_> = pooled.iter().copied().map(ComponentStatus::of).collect();
        engines.extend(indexed_engines(evidence, &pooled));
        add_unindexed_engines(evidence, &mut engines);

        let sampled = sampled_peers(evidence, &peers);

        Self {
            engines,
            peers: peers
                .into_iter()
                .map(ComponentStatus::of)
                .chain(sampled)
                .collect(),
            evidence,
            pooled,
        }
    }

    /// The requests under way. Only pickers know them.
    pub(crate) fn requests(&self, subject: SeriesScope<'_>) -> Option<InFlightFigures> {
        let pool = self.evidence.pool.as_ref()?;
        let backlog = &self.evidence.backlog;

        match subject {
            SeriesScope::Fleet => Some(backlog.figures(&self.pooled, None)),
            SeriesScope::Model(model) => Some(backlog.figures(&self.pooled, Some(model))),
            SeriesScope::Engine(address) => {
                let address = address.parse().ok()?;
                let engine = pool
                    .endpoints
                    .iter()
                    .find(|engine| engine.address == address)?;
                requests_in(engine)
            }
        }
    }

    /// Notes the engines and the requests under way, for every subject.
    pub(crate) fn note(&self, second: u64, history: &Mutex<History>) {
        // Requests take the history's lock too, so it is not held while figures are added up.
        let note_requests = |subject: SeriesScope<'_>, figures: Option<InFlightFigures>| {
            if let Some(figures) = figures {
                let count = WaitingRunningCounts {
                    waiting: figures.waiting_at_pickers + figures.waiting_in_engines,
                    running: figures.running,
                };
                history.lock().note_requests(second, subject, count);
            }
        };

        for (subject, engines) in self.engine_counts() {
            history.lock().note_engines(second, subject, engines);
            note_requests(subject, self.requests(subject));
        }
        for engine in self.evidence.pool.iter().flat_map(|pool| &pool.endpoints) {
            let address = engine.address.to_string();
            note_requests(SeriesScope::Engine(&address), requests_in(engine));
        }
    }

    /// The engines of the fleet and of each model, without drained ones.
    fn engine_counts(&self) -> BTreeMap<SeriesScope<'_>, UpAndTotalEngines> {
        let mut counts = BTreeMap::from([(SeriesScope::Fleet, UpAndTotalEngines::default())]);
        for engine in self
            .engines
            .iter()
            .filter(|engine| engine.state != "draining")
        {
            let is_up = matches!(engine.state.as_str(), "up" | "indexed" | "idle");
            let models = engine.models.iter().map(|model| SeriesScope::Model(model));
            for subject in models.chain([SeriesScope::Fleet]) {
                let count = counts.entry(subject).or_default();
                count.all += 1;
                if is_up {
                    count.up += 1;
                }
            }
        }
        counts
    }
}

/// The peers that only scorers know. They get no requests, and so have no address.
fn sampled_peers(
    evidence: &ClusterDiagnosticSnapshot,
    pooled: &[&EndpointListing],
) -> Vec<ComponentStatus> {
    evidence
        .peers()
        .iter()
        .filter(|peer| pooled.iter().all(|known| known.name != peer.cluster))
        .map(|peer| ComponentStatus {
            name: peer.cluster.clone(),
            models: peer.models.clone(),
            ..ComponentStatus::new("", peer.state().as_str())
        })
        .collect()
}

fn requests_in(engine: &EndpointListing) -> Option<InFlightFigures> {
    engine.load.as_ref().map(|load| InFlightFigures {
        waiting_in_engines: load.waiting.into(),
        running: load.running.into(),
        ..InFlightFigures::default()
    })
}

/// The index's endpoints that no picker speaks for. Nobody probes them, so none is `up`.
fn indexed_engines(
    evidence: &ClusterDiagnosticSnapshot,
    pooled: &[&EndpointListing],
) -> Vec<ComponentStatus> {
    let Some((endpoints, stats)) = &evidence.index else {
        return Vec::new();
    };
    let has_several_stores = stats.stores.len() > 1;
    if evidence.pool.is_some() && !has_several_stores {
        return Vec::new();
    }

    let with_picker = clusters_with_picker(endpoints, pooled);
    let disconnected = disconnected_addresses(evidence);
    let departures = evidence.departures();

    // The index lists each rank, and the page shows each engine once.
    let mut engines = BTreeMap::new();
    for endpoint in endpoints {
        if with_picker.contains(endpoint.cluster.as_str()) {
            continue;
        }

        let is_disconnected = disconnected.contains(endpoint.address.as_str());
        let is_silent = is_disconnected || endpoint.unheard_ms > 0;
        if is_silent && departures.contains(&publisher_name(endpoint)) {
            continue;
        }

        let state = if is_disconnected {
            "disconnected"
        } else {
            "indexed"
        };
        let mut engine = ComponentStatus::new(&endpoint.address, state);
        if !endpoint.model.is_empty() {
            engine.models.push(endpoint.model.clone());
        }

        let key = (&endpoint.cluster, &endpoint.address);
        engines.entry(key).or_insert(engine);
    }
    engines.into_values().collect()
}

/// Adds the engines that only ingestors list, and that the index does not follow.
fn add_unindexed_engines(evidence: &ClusterDiagnosticSnapshot, engines: &mut Vec<ComponentStatus>) {
    let unindexed = evidence.coverage.unindexed.iter();

    for engine in unindexed.filter(|engine| !engine.has_picker) {
        let address = engine.address.to_string();
        let component = ComponentStatus {
            name: engine.name.clone(),
            models: Vec::from_iter(engine.model.clone()),
            ..ComponentStatus::new(&address, engine.state())
        };

        // The index keeps an engine for a while after its last connection, and one that routes name.
        match engines.iter_mut().find(|known| known.address == address) {
            Some(known) if known.state == "disconnected" => {}
            Some(known) => *known = component,
            None => engines.push(component),
        }
    }
}

/// A picker names its cluster only where addresses overlap. Otherwise its engines' hosts tell the cluster.
fn clusters_with_picker<'a>(
    indexed: &'a [EndpointInfo],
    pooled: &[&'a EndpointListing],
) -> BTreeSet<&'a str> {
    let mut clusters = BTreeSet::new();
    let mut hosts = BTreeSet::new();
    for engine in pooled {
        match &engine.cluster {
            Some(cluster) => clusters.insert(cluster.as_str()),
            None => hosts.insert(engine.address.ip()),
        };
    }

    for endpoint in indexed {
        let host = Candidate::host_of(&endpoint.address).parse();
        if host.is_ok_and(|host| hosts.contains(&host)) {
            clusters.insert(&endpoint.cluster);
        }
    }
    clusters
}

/// The engines that were connected to an ingestor, and are to none.
fn disconnected_addresses(evidence: &ClusterDiagnosticSnapshot) -> BTreeSet<&str> {
    let publishers = evidence.disconnected_publishers().into_iter();
    publishers.map(address_of).collect()
}

#[cfg(test)]
mod tests {
    use proto_api::v1::{StatsResponse, StoreStats};
    use serde_json::json;

    use super::*;

    #[test]
    fn an_engine_of_two_pools_counts_once_and_a_store_without_pickers_keeps_its_engines() {
        let pooled = |pool: &str, state: &str| {
            json!({"name": "e", "address": "10.0.0.1:8000", "url": "", "listed_by": "pool", "pool": pool,
                "drained": state == "draining", "requests": 0, "state": state,
                "load": {"waiting": 2, "running": 3, "kv_usage": 0.0}})
        };
        let indexed = |cluster: &str, address: &str| EndpointInfo {
            cluster: cluster.to_owned(),
            address: address.to_owned(),
            ..EndpointInfo::default()
        };

        let pool =
            json!({"endpoints": [pooled("a", "draining"), pooled("b", "up")], "troubles": []});
        let stats = StatsResponse {
            stores: vec![StoreStats::default(); 2],
            ..StatsResponse::default()
        };
        let endpoints = vec![
            indexed("east", "10.0.0.1"),
            indexed("west", "10.1.0.1:8000"),
        ];
        let evidence = ClusterDiagnosticSnapshot {
            index: Some((endpoints, stats)),
            pool: Some(serde_json::from_value(pool).unwrap()),
            ..ClusterDiagnosticSnapshot::default()
        };

        let fleet = FleetStatusBuilder::of(&evidence);
        let engines = fleet.engines.iter();
        let engines: Vec<_> = engines
            .map(|engine| (&*engine.name, &*engine.state))
            .collect();
        assert_eq!(engines, [("e", "up"), ("10.1.0.1:8000", "indexed")]);
        for subject in [SeriesScope::Fleet, SeriesScope::Engine("10.0.0.1:8000")] {
            assert_eq!(fleet.requests(subject).unwrap().waiting_in_engines, 2);
        }
        assert!(
            fleet
                .requests(SeriesScope::Engine("10.1.0.1:8000"))
                .is_none()
        );
    }
}
