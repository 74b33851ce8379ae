//! Serves Envoy: one task per stream around the pure state machine.
//!
//! ```text
//!  listener ─▶ tonic ─▶ service ─▶ driver, one per stream
//!                                    │    ▲
//!                         events ────┘    └──── actions
//!                              state machine
//! ```

mod answers;
mod driver;
mod health;
mod limits;
mod messages;
mod service;
mod stats;

use std::sync::Arc;
use std::time::Duration;

use common_server::listener::{Listener, ListenerSettings, PING_INTERVAL};
use common_server::tls::{Certificates, TlsError};
use futures::future::{BoxFuture, try_join_all};
use router_decision::Decide;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::transport::server::Router;

use health::Health;
use limits::StreamContext;
use service::Processor;

pub use router_decision::ServeSettings as Settings;
pub use stats::StreamStats;

/// A connection that has not answered a ping within this time is dead.
const PING_TIMEOUT: Duration = Duration::from_secs(20);

/// Time for connections to close after the drain timeout.
const CLOSE_GRACE: Duration = Duration::from_secs(2);

#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    #[error("TLS on the ext_proc port cannot be set up")]
    Tls(#[from] TlsError),
    #[error("serving ext_proc failed")]
    ExtProc(#[source] tonic::transport::Error),
    #[error("serving health checks failed")]
    Health(#[source] tonic::transport::Error),
}

pub struct Listeners {
    /// For ext_proc, under the TLS of [`Settings::tls`].
    pub ext_proc: TcpListener,
    /// For ext_proc of further pools. All ports share the limits on streams and buffered bytes.
    pub pools: Vec<(TcpListener, Arc<dyn Decide>)>,
    /// For gRPC health checks, always plaintext.
    pub health: Option<TcpListener>,
}

#[derive(Debug, Clone)]
pub struct Lifecycle {
    /// Whether requests can be routed, as readiness probes see it. The last value stays when the
    /// sender is dropped.
    pub readiness: watch::Receiver<bool>,
    /// Starts a graceful shutdown.
    pub shutdown: CancellationToken,
}

/// Serves until the shutdown is over.
///
/// From [`Lifecycle::shutdown`] on, health checks report `NOT_SERVING`. Serving continues for
/// [`Settings::drain_delay`], so that gateways notice. After that, new connections and streams are
/// refused, and open streams have the rest of [`Settings::drain_timeout`] to end. Then pending
/// requests get an immediate 503, and responses end with `UNAVAILABLE`.
///
/// # Errors
/// [`ServeError`] if a certificate cannot be used, or a listener fails.
pub fn serve(
    listeners: Listeners,
    decide: Arc<dyn Decide>,
    settings: Settings,
    stats: Arc<StreamStats>,
    lifecycle: Lifecycle,
) -> BoxFuture<'static, Result<(), ServeError>> {
    Box::pin(async move {
        let Lifecycle {
            readiness,
            shutdown,
        } = lifecycle;
        // In a shutdown, `closing` first refuses new streams, and `stop` later aborts the open ones.
        let closing = CancellationToken::new();
        let stop = CancellationToken::new();

        let health = Health::new().await;
        let tls = settings.tls_source();
        let connections = ListenerSettings {
            connections_max: settings.connections_max,
            ..Default::default()
        };

        let mut pools = listeners.pools;
        pools.push((listeners.ext_proc, decide));
        let mut ports = Vec::new();
        for (listener, decide) in pools {
            let certificates =
                Certificates::load(&tls, &["h2"], settings.cert_reload_interval).await?;
            let incoming = Listener::new(listener, connections, closing.clone())
                .with_certificates(certificates)
                .grpc(settings.drain_timeout + CLOSE_GRACE);

            let context =
                StreamContext::new(decide, settings.clone(), Arc::clone(&stats), stop.clone());
            let router = ext_proc_router(Arc::new(context), &settings, &health);
            let closed = closing.clone().cancelled_owned();
            ports.push(router.serve_with_incoming_shutdown(incoming, closed));
        }

        tokio::select! {
            served = try_join_all(ports) => served.map(drop).map_err(ServeError::ExtProc),
            served = serve_health(listeners.health, connections, &health) => served,
            () = health.follow(readiness, shutdown.clone()) => Ok(()),
            () = drain(&shutdown, &settings, &closing, &stop) => Ok(()),
        }
    })
}

/// Keeps running during the drain, to report `NOT_SERVING`.
async fn serve_health(
    listener: Option<TcpListener>,
    connections: ListenerSettings,
    health: &Health,
) -> Result<(), ServeError> {
    let Some(listener) = listener else {
        return std::future::pending().await;
    };

    let listener = Listener::new(listener, connections, CancellationToken::new());
    Server::builder()
        .add_service(health.service())
        .serve_with_incoming(listener.grpc(Duration::MAX))
        .await
        .map_err(ServeError::Health)
}

/// Runs the phases of a shutdown, and returns when their time is up.
async fn drain(
    shutdown: &CancellationToken,
    settings: &Settings,
    closing: &CancellationToken,
    stop: &CancellationToken,
) {
    shutdown.cancelled().await;
    tracing::info!(delay = ?settings.drain_delay, timeout = ?settings.drain_timeout, "draining");

    sleep(settings.drain_delay).await;
    closing.cancel();

    sleep(settings.drain_timeout.saturating_sub(settings.drain_delay)).await;
    stop.cancel();

    sleep(CLOSE_GRACE).await;
}

/// The windows let a body of several megabytes arrive without waiting for updates. A stream that is
/// not read fills only its own window. The connection's window is much larger, so other streams
/// continue. A message in a single frame is not copied, and with HTTP/2's default frame size of 16
/// KiB a body would need several.
fn ext_proc_router(context: Arc<StreamContext>, settings: &Settings, health: &Health) -> Router {
    const STREAM_WINDOW_BYTES: u32 = 256 << 10;
    const CONNECTION_WINDOW_BYTES: u32 = 1 << 28;

    let health = settings.health_on_ext_proc.then(|| health.service());
    Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(STREAM_WINDOW_BYTES)
        .http2_keepalive_interval(Some(PING_INTERVAL))
        .http2_keepalive_timeout(Some(PING_TIMEOUT))
        // Gateways reset every stream as soon as they have their last answer, and
        // a burst of clients that leave resets many at once. Neither is abuse, and
        // these counters end the whole connection, with every request on it.
        .http2_max_local_error_reset_streams(None)
        .http2_max_pending_accept_reset_streams(Some(settings.streams_max))
        .add_service(Processor::new(context))
        .add_optional_service(health)
}
