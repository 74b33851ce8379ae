//! Why a port cannot be served, and the responses of calls that fail before their service.

use std::time::Duration;

use proto_api::{Failure, FailureKind};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::http::Response;

#[derive(Debug, thiserror::Error)]
pub enum GrpcSetupError {
    #[error("reflection descriptors cannot be read")]
    Reflection(#[from] tonic_reflection::server::Error),
    #[error("{stores} stores given for {replicas} replicas; give one for each, in the same order")]
    Stores { stores: usize, replicas: usize },
}

/// The response keeps the kind, because "too large" and "busy" have one gRPC status.
pub(crate) fn failed(failure: Failure) -> Response<Body> {
    let kind = failure.kind;
    let mut response = Status::from(failure).into_http();
    response.extensions_mut().insert(kind);
    response
}

/// Without this timeout, a client that sends only part of a message would hold its permit for as
/// long as its connection lives.
pub(super) fn timed_out(limit: Duration) -> Failure {
    let text = format!(
        "the request was not there as a whole, and answered, within {} ms, waiting for others \
         included; send it in one go, or ask another scorer",
        limit.as_millis()
    );
    Failure::new(FailureKind::DeadlineExceeded, text)
}
