//! Serves Envoy: one task per stream around the pure state machine.
//!
//! ```text
//!  listener ─▶ tonic ─▶ service ─▶ driver, one per stream
//!                                    │    ▲
//!                         events ────┘    └──── actions
//!                              state machine
//! ```

mod driver;
mod health;
mod limits;
mod messages;
mod service;
mod settings;
mod stats;

use std::sync::Arc;
use std::time::Duration;

use services_edge::listener::{Listener, ListenerSettings};
use services_edge::tls::{Certificates, TlsError};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::transport::Server;
use tonic::transport::server::Router;

pub use settings::Settings;
pub use stats::{Gauge, StreamStats};

use health::Health;
use limits::StreamContext;
use router_decision::Decide;
use service::Processor;

/// How often a quiet connection is asked whether it lives.
const KEEPALIVE_INTERVAL: Duration = Duration::from_secs(30);

/// A connection that has not answered by then is dead.
const KEEPALIVE_TIMEOUT: Duration = Duration::from_secs(20);

/// After the drain timeout, connections have so long to say goodbye.
const FAREWELL: Duration = Duration::from_secs(2);

/// Why serving ended, or could not begin.
#[derive(Debug, thiserror::Error)]
pub enum ServeError {
    /// See [`TlsError`].
    #[error("TLS on the ext_proc port cannot be set up")]
    Tls(#[from] TlsError),
    /// The ext_proc port.
    #[error("serving ext_proc failed")]
    ExtProc(#[source] tonic::transport::Error),
    /// The health port.
    #[error("serving health checks failed")]
    Health(#[source] tonic::transport::Error),
}

/// Where gateways and probes come in.
#[derive(Debug)]
pub struct Listeners {
    /// For ext_proc, under the TLS of [`Settings::tls`].
    pub ext_proc: TcpListener,
    /// For gRPC health checks, always plaintext.
    pub health: Option<TcpListener>,
}

#[derive(Debug, Clone)]
pub struct Lifecycle {
    /// Whether requests can be routed: what readiness probes see. When the sender
    /// is gone, its last word stays.
    pub readiness: watch::Receiver<bool>,
    /// Ends the server in an orderly way.
    pub shutdown: CancellationToken,
}

/// Serves until the shutdown is over.
///
/// From [`Lifecycle::shutdown`] on, health says `NOT_SERVING`; for
/// [`Settings::drain_delay`] everything else goes on, so that gateways notice;
/// then no connection and no stream is taken any more, and open streams have what
/// is left of [`Settings::drain_timeout`] to end. What is still open then is cut:
/// requests with an immediate 503, responses with `UNAVAILABLE`.
///
/// # Errors
/// [`ServeError`] if a certificate cannot be used, or a listener fails.
pub async fn serve(
    listeners: Listeners,
    decide: Arc<dyn Decide>,
    settings: Settings,
    stats: Arc<StreamStats>,
    life: Lifecycle,
) -> Result<(), ServeError> {
    let (tls, reload_interval) = (settings.tls_source(), settings.cert_reload_interval);
    let certificates = Certificates::load(&tls, &["h2"], reload_interval).await?;
    let Lifecycle {
        readiness,
        shutdown,
    } = life;
    let (closing, stop) = (CancellationToken::new(), CancellationToken::new());
    let health = Health::new().await;
    let context = Arc::new(StreamContext::new(
        decide,
        settings.clone(),
        stats,
        stop.clone(),
    ));
    let connections = ListenerSettings {
        connections_max: settings.connections_max,
        ..Default::default()
    };
    let ext_proc = Listener::new(listeners.ext_proc, connections, closing.clone())
        .with_certificates(certificates)
        .grpc(settings.drain_timeout + FAREWELL);
    let ext_proc = ext_proc_router(context, &settings, &health)
        .serve_with_incoming_shutdown(ext_proc, closing.clone().cancelled_owned());
    tokio::select! {
        served = ext_proc => served.map_err(ServeError::ExtProc),
        served = serve_health(listeners.health, connections, &health) => served,
        () = health.follow(readiness, shutdown.clone()) => Ok(()),
        () = drain(&shutdown, &settings, &closing, &stop) => Ok(()),
    }
}

/// Goes on while the rest drains, to say `NOT_SERVING`.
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

/// Ends when nobody can be waited for any longer.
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
    sleep(FAREWELL).await;
}

/// Windows let a body of several megabytes come without waiting for updates. A
/// stream that is not read holds its own window only, and the connection's is so
/// much larger that others go on. A message that comes in one frame is not copied: with the
/// 16 KiB of a frame that HTTP/2 begins with, bodies would take several.
fn ext_proc_router(context: Arc<StreamContext>, settings: &Settings, health: &Health) -> Router {
    const STREAM_WINDOW_BYTES: u32 = 256 << 10;
    const CONNECTION_WINDOW_BYTES: u32 = 1 << 28;
    let health = settings.health_on_ext_proc.then(|| health.service());
    Server::builder()
        .initial_stream_window_size(STREAM_WINDOW_BYTES)
        .initial_connection_window_size(CONNECTION_WINDOW_BYTES)
        .max_frame_size(STREAM_WINDOW_BYTES)
        .http2_keepalive_interval(Some(KEEPALIVE_INTERVAL))
        .http2_keepalive_timeout(Some(KEEPALIVE_TIMEOUT))
        // Gateways reset every stream as soon as they have their last answer, and
        // a burst of clients that leave resets many at once. Neither is abuse, and
        // these counters end the whole connection, with every request on it.
        .http2_max_local_error_reset_streams(None)
        .http2_max_pending_accept_reset_streams(Some(settings.streams_max))
        .add_service(Processor::new(context))
        .add_optional_service(health)
}
