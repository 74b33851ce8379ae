//! The layer that lets unary queries wait for admission before they are decoded.

use std::convert::Infallible;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures::future::BoxFuture;
use http::{Request, Response};
use tonic::body::Body;
use tower::{Layer, Service, ServiceExt};

use super::failures::failed;
use super::headers;
use crate::admission::{BodyFraming, QueryArrival};
use crate::scorer::Scorer;

#[derive(Clone)]
pub(super) struct AdmissionLayer(pub(super) Arc<Scorer>);

impl<S> Layer<S> for AdmissionLayer {
    type Service = QueuedService<S>;

    fn layer(&self, inner: S) -> QueuedService<S> {
        let scorer = Arc::clone(&self.0);
        QueuedService { inner, scorer }
    }
}

#[derive(Clone)]
pub(super) struct QueuedService<S> {
    inner: S,
    scorer: Arc<Scorer>,
}

impl<S> Service<Request<Body>> for QueuedService<S>
where
    S: Service<axum::extract::Request, Response = Response<Body>, Error = Infallible, Future: Send>
        + Clone
        + Send
        + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<'static, Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let request = request.map(axum::body::Body::new);
        let inner = self.inner.clone();
        // A stream queues each of its messages.
        if request.uri().path().ends_with("/ScoreStream") {
            return Box::pin(inner.oneshot(request));
        }

        let scorer = Arc::clone(&self.scorer);
        Box::pin(async move {
            let timeout = headers::timeout_in(request.headers());
            let handler = |request| inner.oneshot(request);
            let handled = scorer
                .admission()
                .handle(request, BodyFraming::Grpc, timeout, handler);
            handled
                .await
                .unwrap_or_else(|refusal| Ok(failed(refusal.into())))
        })
    }
}

/// The arrival of a request that has passed [`AdmissionLayer`].
pub(super) fn arrival_of<T>(request: &tonic::Request<T>) -> QueryArrival {
    let arrival = request.extensions().get().copied();
    arrival.unwrap_or_else(|| QueryArrival::now(None))
}
