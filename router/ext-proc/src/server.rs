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

use common_server::access::{AllowedClients, Allowlist, OriginCheck};
use common_server::http2::Http2Settings;
use common_server::listener::{Listener, ListenerSettings};
use common_server::tls::{ReloadingServerCertificate, TlsError};
use futures::future::{BoxFuture, try_join_all};
use router_decision::Decide;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tonic::service::LayerExt;
use tonic::transport::server::Router;

use health::Health;
use limits::SharedStreamResources;
use service::ExtProcService;

pub use router_decision::ServeSettings as Settings;
pub use stats::StreamStats;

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
    /// Who may call ext_proc.
    pub callers: Allowlist,
}

#[derive(Debug, Clone)]
pub struct ReadinessAndShutdown {
    /// Whether requests can be routed, as readiness probes see it. The last value stays when the
    /// sender is dropped.
    pub readiness: watch::Receiver<bool>,
    /// Starts a graceful shutdown.
    pub shutdown: CancellationToken,
}

/// Serves until the shutdown is over.
///
/// From [`ReadinessAndShutdown::shutdown`] on, health checks report `NOT_SERVING`. Serving continues for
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
    lifecycle: ReadinessAndShutdown,
) -> BoxFuture<'static, Result<(), ServeError>> {
    Box::pin(async move {
        let ReadinessAndShutdown {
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
                ReloadingServerCertificate::load(&tls, &["h2"], settings.cert_reload_interval)
                    .await?;
            let callers = listeners.callers.clone();
            let incoming = Listener::new(listener, connections, closing.clone())
                .with_certificates(certificates)
                .with_known_hosts(move |host| callers.admits(host))
                .grpc(settings.drain_timeout + CLOSE_GRACE);

            let context = SharedStreamResources::new(
                decide,
                settings.clone(),
                Arc::clone(&stats),
                stop.clone(),
            );
            let router = ext_proc_router(Arc::new(context), &settings, &health, &listeners.callers);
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
    Http2Settings::default()
        .grpc_server()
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

fn ext_proc_router(
    context: Arc<SharedStreamResources>,
    settings: &Settings,
    health: &Health,
    callers: &Allowlist,
) -> Router {
    // Many streams may wait unread. Each fills only its own small window, so the others continue.
    let http2 = Http2Settings {
        stream_window_bytes: 256 << 10,
        connection_window_bytes: 256 << 20,
        ..Http2Settings::default()
    };

    let access = AllowedClients::default().within(OriginCheck::Address(callers.clone()));
    let health = settings.health_on_ext_proc.then(|| health.service());
    http2
        .grpc_server()
        .add_service(access.named_layer(ExtProcService::new(context)))
        .add_optional_service(health)
}
