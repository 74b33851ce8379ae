//! The accept loop of every server: connection permits, TLS, `TCP_NODELAY`, and shutdown.
//!
//! ```text
//!  TcpListener ─▶ permit ─▶ TLS handshake ─┬─▶ http::serve     HTTP/1.1, any tower service
//!                                          ├─▶ Listener::grpc  a stream of connections for tonic
//!                                          └─▶ Listener::connections  the same for other servers
//! ```

mod backlog;
mod connection;
mod permits;

use std::io;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, BoxStream};
use futures::{FutureExt, Stream, StreamExt};
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio_util::sync::CancellationToken;

use crate::tls::{Acceptor, ReloadingServerCertificate};
use backlog::AcceptBacklog;
use connection::ConnectionDeadlines;
pub use connection::{Connection, ConnectionPeerIdentity};
pub(crate) use permits::ConnectionPermit;
use permits::ConnectionPermits;

/// The pause after a failed accept, for example when file descriptors run out.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// The idle time before TCP keepalive probes begin.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// The length of the connection preface that every HTTP/2 client sends first.
const HTTP2_PREFACE_BYTES: usize = 24;

/// Concurrent connections of the hosts that a port does not admit. They are for probes and refusals.
const STRANGERS_CONNECTIONS_MAX: usize = 128;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ListenerSettings {
    /// Concurrent connections. A further one evicts the connection that has been idle longest.
    pub connections_max: usize,
    /// How long a client may take for the TLS handshake and, on a gRPC port, to send the first
    /// bytes of HTTP/2.
    pub opening_timeout: Duration,
}

impl Default for ListenerSettings {
    fn default() -> Self {
        Self {
            connections_max: 1024,
            opening_timeout: Duration::from_secs(10),
        }
    }
}

pub struct Listener {
    tcp: TcpListener,
    /// Used only by [`Self::http`].
    backlog: AcceptBacklog,
    acceptor: Option<Acceptor>,
    /// The acceptor after each reload of the certificate. Connections do not wait for a reload.
    reloads: BoxStream<'static, Acceptor>,
    permits: Arc<ConnectionPermits>,
    is_known: Box<dyn Fn(IpAddr) -> bool + Send>,
    strangers_permits: Arc<ConnectionPermits>,
    settings: ListenerSettings,
    stop: CancellationToken,
}

impl Listener {
    /// Accepts connections until `stop`.
    #[must_use]
    pub fn new(tcp: TcpListener, settings: ListenerSettings, stop: CancellationToken) -> Self {
        Self {
            tcp,
            backlog: AcceptBacklog::new(settings.connections_max),
            acceptor: None,
            reloads: stream::pending().boxed(),
            permits: ConnectionPermits::new(settings.connections_max),
            is_known: Box::new(|_| true),
            strangers_permits: ConnectionPermits::new(STRANGERS_CONNECTIONS_MAX),
            settings,
            stop,
        }
    }

    /// With certificates, connections use TLS.
    #[must_use]
    pub fn with_certificates(self, certificates: Option<ReloadingServerCertificate>) -> Self {
        let Some(certificates) = certificates else {
            return self;
        };

        let reload = |mut certificates: ReloadingServerCertificate| async move {
            certificates.reload_due().await;
            certificates.reload().await;
            Some((certificates.acceptor(), certificates))
        };
        Self {
            acceptor: Some(certificates.acceptor()),
            reloads: stream::unfold(certificates, reload).fuse().boxed(),
            ..self
        }
    }

    /// In [`Self::grpc`], other hosts share a small limit of their own, so that they cannot take the
    /// connections of known hosts. Their calls are for the server to refuse.
    #[must_use]
    pub fn with_known_hosts(self, is_known: impl Fn(IpAddr) -> bool + Send + 'static) -> Self {
        let is_known = Box::new(is_known);
        Self { is_known, ..self }
    }

    /// Connections for tonic's `serve_with_incoming`. When all permits are taken and no connection
    /// is idle, a new one is closed at once. Connections still open `close_after` the stop are
    /// closed, because tonic would wait for their clients.
    pub fn grpc(self, close_after: Duration) -> impl Stream<Item = io::Result<Connection>> + Send {
        self.connections(HTTP2_PREFACE_BYTES, close_after)
    }

    /// Like [`grpc`](Self::grpc), for a protocol whose clients first send `preface_bytes`.
    pub fn connections(
        self,
        preface_bytes: usize,
        close_after: Duration,
    ) -> impl Stream<Item = io::Result<Connection>> + Send {
        let rules = ConnectionDeadlines {
            timeout: self.settings.opening_timeout,
            preface_bytes,
            stop: self.stop.clone(),
            close_after,
        };

        stream::unfold((self, rules), |(mut listener, rules)| async move {
            loop {
                let tcp = listener.accept().await?;
                let permits = Arc::clone(listener.permits_for(&tcp));
                if let Some(permit) = permits.take_free_or_idle().await {
                    let connection = listener.open(tcp, permit, rules.clone());
                    return Some((Ok(connection), (listener, rules)));
                }
                tracing::debug!("a connection was closed: the connection limit is reached");
            }
        })
    }

    /// The next connection of an HTTP server, with its permit; `None` after the stop. Waits while
    /// all permits are taken and every connection is busy.
    pub(crate) async fn http(&mut self) -> Option<(Connection, Arc<ConnectionPermit>)> {
        // A server whose backlog never empties does not reach `accept`.
        if let Some(Some(acceptor)) = self.reloads.next().now_or_never() {
            self.acceptor = Some(acceptor);
        }

        let stop = self.stop.clone();
        let waiting = self.backlog.take(&self.tcp, self.acceptor.is_some());
        let tcp = match stop.run_until_cancelled(waiting).await? {
            Some(waiting) => waiting,
            None => self.accept().await?,
        };
        let permit = stop.run_until_cancelled(self.permits.take()).await?;

        let rules = ConnectionDeadlines {
            timeout: self.settings.opening_timeout,
            preface_bytes: 0,
            stop,
            close_after: Duration::MAX,
        };
        let connection = self.open(tcp, permit, rules);
        let permit = Arc::clone(connection.permit());
        Some((connection, permit))
    }

    pub(crate) fn stop(&self) -> &CancellationToken {
        &self.stop
    }

    fn permits_for(&self, tcp: &TcpStream) -> &Arc<ConnectionPermits> {
        match tcp.peer_addr() {
            Ok(caller) if !(self.is_known)(caller.ip()) => &self.strangers_permits,
            _ => &self.permits,
        }
    }

    fn open(
        &self,
        tcp: TcpStream,
        permit: ConnectionPermit,
        rules: ConnectionDeadlines,
    ) -> Connection {
        if let Err(error) = prepare(&tcp) {
            tracing::debug!(%error, "a connection keeps the system's settings");
        }
        Connection::new(tcp, self.acceptor.clone(), permit, rules)
    }

    async fn accept(&mut self) -> Option<TcpStream> {
        loop {
            let accepted = tokio::select! {
                biased;
                () = self.stop.cancelled() => return None,
                accepted = self.tcp.accept() => accepted,
                Some(acceptor) = self.reloads.next() => {
                    self.acceptor = Some(acceptor);
                    continue;
                }
            };

            match accepted {
                Ok((tcp, _)) => return Some(tcp),
                Err(error) => {
                    tracing::warn!(%error, "a connection cannot be accepted");
                    // Idle connections may hold the file descriptors that are missing.
                    self.permits.evict_longest_idle();
                    tokio::time::sleep(ACCEPT_PAUSE).await;
                }
            }
        }
    }
}

/// Sets `TCP_NODELAY`, and TCP keepalive to detect a remote end that vanishes without closing.
fn prepare(tcp: &TcpStream) -> io::Result<()> {
    tcp.set_nodelay(true)?;
    let keepalive = TcpKeepalive::new()
        .with_time(KEEPALIVE)
        .with_interval(KEEPALIVE / 3);
    SockRef::from(tcp).set_tcp_keepalive(&keepalive)
}
