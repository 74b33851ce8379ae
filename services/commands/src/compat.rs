//! What commands need in order to read the answers of processes of older releases.

use router_admin::EndpointListing;

/// Whether this status of `GET /v1/process` means that the process has no such route. The first
/// release has none.
pub(crate) fn lacks_process_report(status: u16) -> bool {
    status == 404
}

/// What is said of a picker up to 0.1.0 (Raft 4), which cannot share a drain.
pub(crate) const DRAINS_ONLY_ITSELF: &str =
    "only this picker obeys the drain, because it is of an older release";

/// Whether this status of `POST /v1/pool/drain` means that the field `this_picker` is not known. Up to
/// 0.1.0 (Raft 4), every drain is one picker's.
pub(crate) fn lacks_this_picker(status: u16) -> bool {
    status == 422
}

/// The state of an endpoint in the pool of 0.1.0 (Raft 3), which has no engine monitor and so
/// lists no state. `None` for later releases.
pub(crate) fn endpoint_state(endpoint: &EndpointListing) -> Option<&'static str> {
    if !endpoint.state.is_empty() {
        return None;
    }
    Some(if endpoint.drained { "draining" } else { "open" })
}

/// Whether the answer to `POST /v1/pool/administer` is that of 0.5.0 to `pool reset --offloaded`.
pub(crate) fn lacks_offloaded_reset(status: u16, text: &str) -> bool {
    status == 422 && text.contains("unknown variant `reset_offloaded`")
}
