//! Reports the picks that fail before their decision as refusals, like those that the decider refuses.

use std::sync::Arc;

use common_openai::RefusedKind;
use common_server::failed_calls::{CANCELLED, CallKind, FailedCallCounters, note_counted};
use proto_api::Failure;
use router_decision::Decide;

use crate::PickHandler;

const PATHS: [&str; 4] = [
    "/kvatlas.v1.Picker/Pick",
    "/kvatlas.v1.Picker/PickBatch",
    "/v1/pick",
    "/v1/pick/batch",
];

impl PickHandler {
    pub fn count_failures_of(&self, calls: &FailedCallCounters) {
        for path in PATHS {
            let decider = Arc::clone(&self.decider);
            calls.register(path, CallKind::Pick, move |call| {
                if let Some(kind) = refusal_of(call.status) {
                    decider.refused("", None, kind);
                }
            });
        }
    }

    /// Counts a failure that no decision has seen. In a batch, the call's status does not show it.
    pub(crate) fn counted(&self, failure: Failure) -> Failure {
        if let Some(kind) = refusal_of(failure.kind.http_status()) {
            self.decider.refused("", None, kind);
            note_counted(CallKind::Pick);
        }
        failure
    }
}

fn refusal_of(status: u16) -> Option<RefusedKind> {
    Some(match status {
        // Access control counts strangers, whose calls must not displace the recent decisions.
        401 | 403 | CANCELLED => return None,
        409 => RefusedKind::NoEndpoint,
        413 => RefusedKind::TooLarge,
        429 => RefusedKind::Crowded,
        503 => RefusedKind::Unavailable,
        504 => RefusedKind::Deadline,
        500.. => RefusedKind::Internal,
        _ => RefusedKind::BadRequest,
    })
}
