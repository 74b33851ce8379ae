//! How pools, engines and stores are named to operators.

use std::collections::BTreeSet;

use proto_api::v1::{EndpointInfo, ReplicaState, StatsResponse};

/// The name of a pool without manifests.
pub const FIXED_POOL: &str = "default/fixed";

/// `cluster/address#rank`, as in the reports of ingestors.
pub(crate) fn publisher_name(endpoint: &EndpointInfo) -> String {
    format!(
        "{}/{}#{}",
        endpoint.cluster, endpoint.address, endpoint.rank
    )
}

/// Their names. Empty for a scorer with one store.
pub(crate) fn stores_in_state(stats: &StatsResponse, state: ReplicaState) -> BTreeSet<&str> {
    let stores = stats
        .stores
        .iter()
        .filter_map(|store| store.standing.as_ref());
    stores
        .filter(|store| store.state() == state)
        .map(|store| store.cluster.as_str())
        .collect()
}

/// The cluster in `cluster/address#rank`.
pub(crate) fn cluster_of(publisher: &str) -> &str {
    publisher
        .split_once('/')
        .map_or("", |(cluster, _rest)| cluster)
}

/// The address in `cluster/address#rank`.
pub(crate) fn address_of(publisher: &str) -> &str {
    let without_cluster = publisher
        .split_once('/')
        .map_or(publisher, |(_cluster, rest)| rest);
    without_cluster
        .split_once('#')
        .map_or(without_cluster, |(address, _rank)| address)
}
