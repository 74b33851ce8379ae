//! Serves HTTP/1.1, with timeouts and size limits against slow clients.

mod body;
mod errors;

use std::convert::Infallible;
use std::error::Error;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::response::Response;
use futures::future::BoxFuture;
use hyper::Request;
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::{TokioIo, TokioTimer};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tower::{Service, ServiceExt};

use crate::listener::{Connection, ConnectionPermit, Listener};
use body::{BusyReportingResponseBody, RequestBusyReporter, TimeLimitedRequestBody};
pub use errors::{FailureReason, error_code, error_response, with_json_errors};

pub type BoxError = Box<dyn Error + Send + Sync>;

/// hyper's minimum buffer size.
const MIN_HEAD_BYTES: usize = 8 * 1024;

/// The limits for the clients of one port.
#[derive(Clone, Copy, Debug)]
pub struct HttpSettings {
    /// How long the head of a request may take, and an HTTP/1.1 connection may idle.
    pub head_timeout: Duration,
    /// How long the whole body of a request may take.
    pub body_timeout: Duration,
    /// The longest gap between two chunks of a request body.
    pub piece_timeout: Duration,
    /// During shutdown, how long a connection waits for its client to finish a request or read the
    /// response.
    pub stop_timeout: Duration,
    /// The largest head of a request, in bytes. At least 8 KiB.
    pub max_head_bytes: usize,
}

impl Default for HttpSettings {
    fn default() -> Self {
        Self {
            head_timeout: Duration::from_secs(30),
            body_timeout: Duration::from_secs(30),
            piece_timeout: Duration::from_secs(10),
            stop_timeout: Duration::from_secs(3),
            max_head_bytes: 64 * 1024,
        }
    }
}

/// Serves until the listener stops, then lets in-flight requests finish. The caller bounds that
/// wait with a grace period ([`crate::drain`]).
pub fn serve<S>(
    mut listener: Listener,
    service: S,
    settings: HttpSettings,
) -> BoxFuture<'static, Result<(), Infallible>>
where
    S: Service<Request<Body>, Response = Response, Error = Infallible, Future: Send>,
    S: Clone + Send + 'static,
{
    Box::pin(async move {
        let connections = TaskTracker::new();
        while let Some((connection, permit)) = listener.http().await {
            let stop = listener.stop().clone();
            connections.spawn(serve_connection(
                connection,
                permit,
                service.clone(),
                settings,
                stop,
            ));
        }

        drop(listener);
        connections.close();
        connections.wait().await;
        Ok(())
    })
}

async fn serve_connection(
    connection: Connection,
    permit: Arc<ConnectionPermit>,
    service: impl Service<Request<Body>, Response = Response, Error = Infallible> + Clone,
    settings: HttpSettings,
    stop: CancellationToken,
) {
    let request_permit = Arc::clone(&permit);
    let client = connection.client().clone();
    let served = service_fn(move |request: Request<Incoming>| {
        let exchange = Arc::new(RequestBusyReporter::new(Arc::clone(&request_permit)));
        let mut request =
            request.map(|body| TimeLimitedRequestBody::new(body, Arc::clone(&exchange), &settings));
        request.extensions_mut().insert(client.clone());
        let answering = service.clone().oneshot(request.map(Body::new));
        async move {
            let response = answering.await?;
            Ok::<_, Infallible>(response.map(|body| BusyReportingResponseBody::new(body, exchange)))
        }
    });

    let mut builder = http1::Builder::new();
    builder
        .timer(TokioTimer::new())
        .header_read_timeout(settings.head_timeout)
        .max_buf_size(settings.max_head_bytes.max(MIN_HEAD_BYTES));
    let mut connection = pin!(builder.serve_connection(TokioIo::new(connection), served));

    let ended = tokio::select! {
        ended = connection.as_mut() => ended,
        () = permit.evicted().cancelled() => return,
        () = first_request_timeout(&permit, settings.head_timeout) => return,
        () = stop.cancelled() => {
            connection.as_mut().graceful_shutdown();
            tokio::select! {
                ended = connection => ended,
                () = permit.evicted().cancelled() => return,
                () = idle_timeout(&permit, settings.stop_timeout) => return,
            }
        }
    };

    if let Err(error) = ended {
        tracing::debug!(%error, "a connection ended");
    }
}

/// Completes if no request begins within `timeout` of the connection's start.
async fn first_request_timeout(permit: &ConnectionPermit, timeout: Duration) {
    let first_period = permit.idle_period();
    sleep(timeout).await;

    let has_had_request = first_period.is_none() || permit.idle_period() != first_period;
    if has_had_request {
        std::future::pending().await
    }
}

/// Completes when the connection has waited `timeout` for its client without progress.
async fn idle_timeout(permit: &ConnectionPermit, timeout: Duration) {
    loop {
        let before = permit.idle_period();
        sleep(timeout).await;
        if before.is_some() && permit.idle_period() == before {
            return;
        }
    }
}
