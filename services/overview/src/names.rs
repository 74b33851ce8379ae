//! How pools and lists of processes or engines are named to operators.

use proto_api::v1::EndpointInfo;

/// The name of a pool without manifests.
pub const FIXED_POOL: &str = "default/fixed";

/// A longer list of names in a finding is cut.
pub(crate) const NAMES_MAX: usize = 3;

/// Such as `a, b, c and 14 more`.
pub(crate) fn some_names(names: &[&str]) -> String {
    let (named, rest) = names.split_at(names.len().min(NAMES_MAX));
    match rest.len() {
        0 => named.join(", "),
        more => format!("{} and {more} more", named.join(", ")),
    }
}

/// `cluster/address#rank`, as in the reports of ingestors.
pub(crate) fn publisher_name(endpoint: &EndpointInfo) -> String {
    format!(
        "{}/{}#{}",
        endpoint.cluster, endpoint.address, endpoint.rank
    )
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
