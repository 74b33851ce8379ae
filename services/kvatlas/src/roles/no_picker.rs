//! The paths of `Pick` in a process that has no picker. They answer with advice.

use axum::Router;
use axum::routing::post;
use proto_api::{Failure, FailureKind};
use scorer_server::json::HttpFailure;

pub(super) fn routes() -> Router {
    let refuse = post(async || {
        let message = "this process has no picker: give it engines (--endpoint HOST:PORT), or \
                       let callers bring them (--endpoint candidates), or ask `kvatlas epp`";
        HttpFailure::from(Failure::new(FailureKind::FailedPrecondition, message))
    });

    Router::new()
        .route("/v1/pick", refuse.clone())
        .route("/v1/pick/batch", refuse.clone())
        .route("/v1/pick/report", refuse)
}
