//! One list of the engines that ingestors and pickers were given.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;

use indexer_ingest::{EventSocketAvailability, IngestReport, ReportedEngine};
use pool_monitor::{EndpointListing, PoolListing};

use crate::names::{address_of, cluster_of};

pub(super) struct PooledEngine<'a> {
    /// `None` matches every cluster. Pickers name theirs only where addresses overlap.
    pub(super) cluster: Option<&'a str>,
    pub(super) address: SocketAddr,
    /// From an ingestor that reaches the engine, if any does.
    pub(super) at_ingestor: Option<&'a ReportedEngine>,
    pub(super) at_picker: Option<&'a EndpointListing>,
    /// An ingestor has seen in the store that another one hears the engine.
    pub(super) is_left_to_other: bool,
}

impl PooledEngine<'_> {
    pub(super) fn name(&self) -> String {
        let at_picker = self.at_picker.map(EndpointListing::qualified_name);
        at_picker
            .or_else(|| self.at_ingestor?.condition.name.clone())
            .unwrap_or_else(|| self.address.to_string())
    }

    /// With its cluster, unless a picker's findings name the engine too.
    pub(super) fn qualified_name(&self) -> String {
        match (self.cluster, self.at_picker) {
            (Some(cluster), None) => format!("{cluster}/{}", self.name()),
            _ => self.name(),
        }
    }

    pub(super) fn model(&self) -> Option<&str> {
        let at_ingestor = self.at_ingestor.and_then(|engine| engine.model.as_deref());
        at_ingestor.or_else(|| Some(self.at_picker?.base_models.first()?))
    }

    pub(super) fn names_event_port(&self) -> bool {
        self.at_ingestor
            .is_some_and(|engine| engine.condition.event_socket == EventSocketAvailability::Own)
    }

    /// The addresses that its events may have. A topic may leave out the port, or have the name of its
    /// host or pod.
    pub(super) fn published_names(&self) -> [String; 3] {
        let host = self.address.ip().to_canonical();
        let address = SocketAddr::new(host, self.address.port());
        [address.to_string(), host.to_string(), self.name()]
    }

    fn is_in_service(&self) -> bool {
        match (self.at_picker, self.at_ingestor) {
            (Some(listed), _) => {
                let is_engine = listed.peer.is_none() && !listed.is_worker();
                is_engine && !listed.drained && listed.state != "removed"
            }
            (None, reported) => reported.is_some_and(|engine| !engine.condition.is_draining),
        }
    }
}

/// Each engine once, without peers, workers, and engines that are being taken out of service.
pub(super) fn pooled_engines<'a>(
    reports: &'a [Arc<IngestReport>],
    pool: Option<&'a PoolListing>,
) -> Vec<PooledEngine<'a>> {
    let mut by_address = BTreeMap::new();

    for report in reports {
        for reported in &report.engines {
            let engine = entry(&mut by_address, report.cluster.as_deref(), reported.address);
            engine.is_left_to_other |= reported.is_left_to_other;
            if engine.at_ingestor.is_none() || reported.condition.outage.is_none() {
                engine.at_ingestor = Some(reported);
            }
        }
    }

    let endpoints = pool.into_iter().flat_map(PoolListing::distinct_endpoints);
    for listed in endpoints {
        let engine = entry(&mut by_address, listed.cluster.as_deref(), listed.address);
        engine.at_picker.get_or_insert(listed);
    }

    let engines = by_address.into_values().flatten();
    engines.filter(PooledEngine::is_in_service).collect()
}

fn entry<'list, 'a>(
    by_address: &'list mut BTreeMap<SocketAddr, Vec<PooledEngine<'a>>>,
    cluster: Option<&'a str>,
    address: SocketAddr,
) -> &'list mut PooledEngine<'a> {
    let engines = by_address.entry(address).or_default();
    let known = engines
        .iter()
        .position(|known| cluster.is_none() || known.cluster.is_none() || known.cluster == cluster);

    let index = known.unwrap_or_else(|| {
        engines.push(PooledEngine {
            cluster,
            address,
            at_ingestor: None,
            at_picker: None,
            is_left_to_other: false,
        });
        engines.len() - 1
    });
    &mut engines[index]
}

/// Endpoints, under the names that their events have.
#[derive(Default)]
pub(super) struct EndpointSet<'a> {
    clusters_by_address: HashMap<&'a str, BTreeSet<&'a str>>,
}

impl<'a> EndpointSet<'a> {
    pub(super) fn insert(&mut self, cluster: &'a str, address: &'a str) {
        let clusters = self.clusters_by_address.entry(address).or_default();
        clusters.insert(cluster);
    }

    /// Takes `cluster/address#rank`.
    pub(super) fn insert_publisher(&mut self, publisher: &'a str) {
        self.insert(cluster_of(publisher), address_of(publisher));
    }

    /// In any cluster.
    pub(super) fn has_address(&self, address: &str) -> bool {
        self.clusters_by_address.contains_key(address)
    }

    pub(super) fn contains(&self, engine: &PooledEngine<'_>) -> bool {
        engine.published_names().iter().any(|address| {
            let clusters = self.clusters_by_address.get(address.as_str());
            clusters.is_some_and(|all| engine.cluster.is_none_or(|own| all.contains(own)))
        })
    }
}
