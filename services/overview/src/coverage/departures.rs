//! Tells the engines that were taken out of service from those that are lost.
//!
//! The index keeps an engine until `ingest.forget_after` has passed. Where a pool says which engines
//! should run, the silence of any other is a planned change. It does not matter how that engine was
//! connected, or which ingestor had it. The same holds for a rank that its engine has removed.
//!
//! A pool that could not be read completely says nothing of the engines that it lacks.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use indexer_ingest::IngestReport;
use pool_monitor::PoolListing;
use proto_api::Candidate;

use super::pooled::pooled_engines;
use crate::names::{address_of, cluster_of};

#[derive(Debug, Default)]
pub(crate) struct Departures {
    clusters_with_pool: BTreeSet<String>,
    /// The cluster, if it is known, and each address that the engine's events may have.
    in_service: BTreeSet<(Option<String>, String)>,
    /// By `cluster/address`, for the engines that have told all their ranks.
    ranks: BTreeMap<String, BTreeSet<u32>>,
}

impl Departures {
    pub(crate) fn of(reports: &[Arc<IngestReport>], pool: Option<&PoolListing>) -> Self {
        let mut in_service = BTreeSet::new();
        for engine in pooled_engines(reports, pool) {
            for address in engine.published_names() {
                in_service.insert((engine.cluster.map(str::to_owned), address));
            }
        }

        Self {
            clusters_with_pool: clusters_with_pool(reports, pool),
            in_service,
            ranks: present_ranks(reports),
        }
    }

    /// Whether there is a pool, and no pool has an engine in service.
    pub(crate) fn have_all_left(&self) -> bool {
        !self.clusters_with_pool.is_empty() && self.in_service.is_empty()
    }

    /// Whether the cluster of `cluster/address#rank` has a pool, in which that engine or rank is not in service.
    pub(crate) fn contains(&self, publisher: &str) -> bool {
        if let Some((engine, rank)) = publisher.rsplit_once('#')
            && let Some(present) = self.ranks.get(engine)
            && rank.parse().is_ok_and(|rank| !present.contains(&rank))
        {
            return true;
        }

        let cluster = cluster_of(publisher);
        let is_in_service = |cluster: Option<&str>| {
            let engine = (cluster.map(str::to_owned), address_of(publisher).to_owned());
            self.in_service.contains(&engine)
        };

        self.clusters_with_pool.contains(cluster)
            && !is_in_service(Some(cluster))
            && !is_in_service(None)
    }
}

fn present_ranks(reports: &[Arc<IngestReport>]) -> BTreeMap<String, BTreeSet<u32>> {
    let mut ranks = BTreeMap::<_, BTreeSet<_>>::new();
    for report in reports {
        let Some(cluster) = &report.cluster else {
            continue;
        };

        for engine in report
            .engines
            .iter()
            .filter(|engine| !engine.ranks.is_empty())
        {
            let name = format!("{cluster}/{}", engine.address);
            ranks.entry(name).or_default().extend(&engine.ranks);
        }
    }
    ranks
}

/// An ingestor with a pool names its cluster. The cluster of a picker is that of its engines' events.
fn clusters_with_pool(
    reports: &[Arc<IngestReport>],
    pool: Option<&PoolListing>,
) -> BTreeSet<String> {
    let read_pool = pool.filter(|pool| pool.problems.is_empty());
    let routed = read_pool.iter().flat_map(|pool| &pool.endpoints);
    let routed_hosts: BTreeSet<IpAddr> = routed.map(|endpoint| endpoint.address.ip()).collect();
    let is_routed = |publisher: &str| {
        let host = Candidate::host_of(address_of(publisher)).parse();
        host.is_ok_and(|host| routed_hosts.contains(&host))
    };

    let mut clusters = BTreeSet::new();
    for report in reports {
        let is_read = !report.is_pool_in_doubt;
        clusters.extend(report.cluster.as_deref().filter(|_| is_read));
        for reported in &report.publishers {
            if (is_read && reported.is_pooled) || is_routed(&reported.publisher) {
                clusters.insert(cluster_of(&reported.publisher));
            }
        }
    }
    clusters.into_iter().map(str::to_owned).collect()
}
