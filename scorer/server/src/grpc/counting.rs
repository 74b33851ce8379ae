//! A tower layer that passes a gRPC port's calls to [`FailedCallCounters`], which counts the failures.

use std::task::{Context, Poll};

use common_server::failed_calls::{CallFailure, FailedCallCounters};
use common_server::http::FailureReason;
use futures::future::BoxFuture;
use http::{Request, Response};
use proto_api::{Failure, FailureKind};
use tonic::body::Body;
use tonic::{Code, Status};
use tower::{Layer, Service};

use super::headers;

#[derive(Clone)]
pub(super) struct FailureCountLayer(pub(super) FailedCallCounters);

impl<S> Layer<S> for FailureCountLayer {
    type Service = CountedService<S>;

    fn layer(&self, inner: S) -> CountedService<S> {
        let calls = self.0.clone();
        CountedService { inner, calls }
    }
}

#[derive(Clone)]
pub(super) struct CountedService<S> {
    inner: S,
    calls: FailedCallCounters,
}

impl<S> Service<Request<Body>> for CountedService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error: 'static, Future: Send + 'static>,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        self.inner.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let timeout = headers::timeout_in(request.headers());
        let call = self.calls.watch(&request, timeout);
        Box::pin(
            call.run(self.inner.call(request), |response| match response {
                Ok(response) => failure_in(response),
                Err(_) => Some((500, "the call ended without a response".to_owned())),
            }),
        )
    }
}

/// A call that fails before its first message has its status in the headers.
fn failure_in(response: &Response<Body>) -> Option<CallFailure> {
    let status = Status::from_header_map(response.headers())?;

    let http_status = match (response.extensions().get::<FailureKind>(), status.code()) {
        (Some(kind), _) => kind.http_status(),
        (None, Code::Ok) => return None,
        (None, Code::Unauthenticated) => 401,
        (None, Code::PermissionDenied) => 403,
        (None, _) => Failure::from(&status).kind.http_status(),
    };
    let reason = FailureReason::of(response.extensions()).unwrap_or_else(|| status.message());
    Some((http_status, reason.to_owned()))
}
