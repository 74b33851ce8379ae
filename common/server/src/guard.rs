//! Tower layers that isolate requests from each other: caught panics and timeouts.
//!
//! Each server supplies the error response, because gRPC and HTTP encode errors differently.

use std::future::Future;
use std::panic::AssertUnwindSafe;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use tower::util::MapFutureLayer;
use tower::{Layer, Service, ServiceExt};

/// The work panicked. The log has the panic's message, without user input.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Panicked;

/// Runs `work` and catches its panic. An uncaught panic would end the whole task: an HTTP
/// connection without a response, or a stream with all its requests.
pub async fn catch_panic<T>(work: impl Future<Output = T>) -> Result<T, Panicked> {
    // The work is unwind safe, because it shares state only through locks and atomics.
    let ended = AssertUnwindSafe(work).catch_unwind().await;
    ended.map_err(|_| Panicked)
}

/// A layer that answers requests whose handler panics.
pub fn catch_panics<F, A: 'static, E: 'static>(
    refusal: impl Fn() -> A + Clone + Send + Sync + 'static,
) -> MapFutureLayer<impl FnMut(F) -> BoxFuture<'static, Result<A, E>> + Clone + Send + Sync + 'static>
where
    F: Future<Output = Result<A, E>> + Send + 'static,
{
    MapFutureLayer::new(move |response: F| {
        let refusal = refusal.clone();
        catch_panic(response)
            .map(move |result| result.unwrap_or_else(|Panicked| Ok(refusal())))
            .boxed()
    })
}

/// A layer that responds with `refusal` when the service exceeds `limit`. The limit includes
/// waiting for the service to be ready and reading the request. For streams it bounds the time
/// until the response begins.
#[derive(Clone, Copy)]
pub struct RequestTimeoutLayer<R> {
    pub limit: Duration,
    /// Builds the response to a request that timed out.
    pub refusal: R,
}

impl<S, R: Clone> Layer<S> for RequestTimeoutLayer<R> {
    type Service = TimeoutService<S, R>;

    fn layer(&self, inner: S) -> TimeoutService<S, R> {
        let timeout = self.clone();
        TimeoutService { inner, timeout }
    }
}

#[derive(Clone)]
pub struct TimeoutService<S, R> {
    inner: S,
    timeout: RequestTimeoutLayer<R>,
}

impl<S, R, Request> Service<Request> for TimeoutService<S, R>
where
    S: Service<Request, Error: Send, Future: Send, Response: Send> + Clone + Send + 'static,
    R: Fn(Duration) -> S::Response + Clone + Send + 'static,
    Request: Send + 'static,
{
    type Response = S::Response;
    type Error = S::Error;
    type Future = BoxFuture<'static, Result<S::Response, S::Error>>;

    /// Always ready, so that waiting for the inner service counts against the limit.
    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), S::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request) -> Self::Future {
        let RequestTimeoutLayer { limit, refusal } = self.timeout.clone();
        let response = self.inner.clone().oneshot(request);
        Box::pin(async move {
            let result = tokio::time::timeout(limit, response).await;
            result.unwrap_or_else(|_| Ok(refusal(limit)))
        })
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use futures::future::{join_all, pending};
    use tokio::time::Instant;
    use tower::limit::GlobalConcurrencyLimitLayer;
    use tower::service_fn;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn request_timeout_includes_queueing_time() {
        let limit = Duration::from_secs(20);
        let never = service_fn(|(): ()| pending::<Result<&str, Infallible>>());
        let one_at_a_time = GlobalConcurrencyLimitLayer::new(1).layer(never);
        let refusal = |_| "late";
        let service = RequestTimeoutLayer { limit, refusal }.layer(one_at_a_time);
        let began = Instant::now();
        let answers = join_all((0..3).map(|_| service.clone().oneshot(()))).await;
        assert_eq!(answers, [Ok("late"); 3]);
        assert_eq!(began.elapsed(), limit);
    }
}
