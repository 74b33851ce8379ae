//! What findings need in order to read the pools of older releases.

use router_admin::EndpointListing;

/// The path from which 0.1.0 (Raft 3) reads the load of every kind of engine. `None` for later
/// releases.
pub(crate) fn metrics_path(endpoint: &EndpointListing) -> Option<&'static str> {
    endpoint.state.is_empty().then_some("/metrics")
}
