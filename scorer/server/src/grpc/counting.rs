//! A tower layer that passes a gRPC port's calls to [`FailedCallCounters`], which counts the failures.

use std::task::{Context, Poll};

use common_server::failed_calls::FailedCallCounters;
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
        let call = self.calls.watch(request.uri().path(), timeout);
        Box::pin(call.run(self.inner.call(request), |response| {
            response.as_ref().map_or(500, http_status)
        }))
    }
}

/// A call that fails before its first message has its status in the headers.
fn http_status(response: &Response<Body>) -> u16 {
    if let Some(kind) = response.extensions().get::<FailureKind>() {
        return kind.http_status();
    }
    let Some(status) = Status::from_header_map(response.headers()) else {
        return 200;
    };

    match status.code() {
        Code::Ok => 200,
        Code::Unauthenticated => 401,
        Code::PermissionDenied => 403,
        _ => Failure::from(&status).kind.http_status(),
    }
}
