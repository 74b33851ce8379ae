//! Code that only pickers of release 3e1403b need.

use proto_api::v1::Decision;

/// Whether this is the first report of a decision. Pickers of 3e1403b never set `reported_before`,
/// so their second report is recognised only while the log has the first one.
pub(crate) fn is_first_report(decision: &Decision, is_in_log: bool) -> bool {
    !decision.reported_before && !is_in_log
}
