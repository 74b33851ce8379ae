//! How pools and engines are named to operators.

use proto_api::v1::EndpointInfo;

/// The name of a pool without manifests.
pub const FIXED_POOL: &str = "default/fixed";

/// `cluster/address#rank`, as in the reports of ingestors.
pub(crate) fn publisher_name(endpoint: &EndpointInfo) -> String {
    format!(
        "{}/{}#{}",
        endpoint.cluster, endpoint.address, endpoint.rank
    )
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
