//! Code that only pickers of 0.1.0 (Raft 3) need.

use proto_api::v1::Decision;

/// Whether this is the first report of a decision. Pickers of 0.1.0 (Raft 3) never set `reported_before`,
/// so their second report is recognised only while the log has the first one.
pub(crate) fn is_first_report(decision: &Decision, is_in_log: bool) -> bool {
    !decision.reported_before && !is_in_log
}
