//! A connection that closes itself if its client is slow to open it, or delays a shutdown.

use std::future::Future;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::{Arc, Once, OnceLock};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use futures::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::time::sleep;
use tokio_rustls::server::TlsStream;
use tokio_util::either::Either;
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::transport::server::Connected;
use x509_parser::extensions::GeneralName;
use x509_parser::parse_x509_certificate;

use super::permits::ConnectionPermit;
use crate::tls::{Acceptor, count_failed_handshake};

/// The first byte that a TLS client sends. Plaintext gRPC begins with a letter.
const TLS_HANDSHAKE: u8 = 0x16;

/// What a client has to do before its connection counts as open, and how long an open one lasts.
#[derive(Clone)]
pub(super) struct ConnectionDeadlines {
    pub(super) timeout: Duration,
    /// Bytes to send after the TLS handshake.
    pub(super) preface_bytes: usize,
    /// Closes connections that are not open yet.
    pub(super) stop: CancellationToken,
    /// How long after the stop open connections are closed.
    pub(super) close_after: Duration,
}

/// A TCP connection, with or without TLS. The handshake runs in the first read or write, so that it
/// delays no other connection.
pub struct Connection {
    io: ConnectionIo,
    client: ConnectionPeerIdentity,
    permit: Arc<ConnectionPermit>,
    preface_bytes_missing: usize,
    stop: CancellationToken,
    close_after: Duration,
    /// Completes when the connection has to close.
    end: Pin<Box<dyn Future<Output = ()> + Send>>,
    ended: bool,
    on_close: Option<DropGuard>,
}

enum ConnectionIo {
    Handshake(BoxFuture<'static, io::Result<TlsStream<TcpStream>>>),
    Open(OpenIo),
}

type OpenIo = Either<TcpStream, Box<TlsStream<TcpStream>>>;

impl Connection {
    pub(super) fn new(
        tcp: TcpStream,
        acceptor: Option<Acceptor>,
        permit: ConnectionPermit,
        mut rules: ConnectionDeadlines,
    ) -> Self {
        // Every pending read polls the token. A child token avoids contention on its lock.
        rules.stop = rules.stop.child_token();

        let evicted = permit.evicted().clone();
        let stop = rules.stop.clone();
        let end = async move {
            tokio::select! {
                () = evicted.cancelled() => {}
                () = stop.cancelled() => {}
                () = sleep(rules.timeout) => {}
            }
        };

        let mut connection = Self {
            client: ConnectionPeerIdentity::new(tcp.peer_addr().ok()),
            io: match acceptor {
                Some(acceptor) => ConnectionIo::Handshake(Box::pin(acceptor.accept(tcp))),
                None => ConnectionIo::Open(Either::Left(tcp)),
            },
            permit: Arc::new(permit),
            preface_bytes_missing: rules.preface_bytes,
            stop: rules.stop,
            close_after: rules.close_after,
            end: Box::pin(end),
            ended: false,
            on_close: None,
        };
        connection.opened_if_complete();
        connection
    }

    #[must_use]
    pub fn client(&self) -> &ConnectionPeerIdentity {
        &self.client
    }

    /// Cancels `token` when the connection is dropped.
    pub fn cancel_on_close(&mut self, token: CancellationToken) {
        self.on_close = Some(token.drop_guard());
    }

    pub(super) fn permit(&self) -> &Arc<ConnectionPermit> {
        &self.permit
    }

    /// After the handshake and the preface, only a shutdown or an eviction closes the connection.
    fn opened_if_complete(&mut self) {
        if self.preface_bytes_missing > 0 || matches!(self.io, ConnectionIo::Handshake(_)) {
            return;
        }

        let evicted = self.permit.evicted().clone();
        let stop = self.stop.clone();
        let close_after = self.close_after;
        self.end = Box::pin(async move {
            let was_evicted = evicted
                .run_until_cancelled(stop.cancelled())
                .await
                .is_none();
            if !was_evicted {
                sleep(close_after).await;
            }
        });
    }

    fn received(&mut self, bytes: usize) {
        if self.preface_bytes_missing == 0 {
            return;
        }

        self.preface_bytes_missing = self.preface_bytes_missing.saturating_sub(bytes);
        if self.preface_bytes_missing == 0 {
            // Tonic's requests are not visible here, so the connection stays busy from now on.
            self.permit.request_changed(false, true);
            self.opened_if_complete();
        }
    }

    /// Polls `operation` once the handshake is complete. Fails if the connection has to close
    /// first.
    fn poll_io<T>(
        &mut self,
        context: &mut Context<'_>,
        operation: impl FnOnce(Pin<&mut OpenIo>, &mut Context<'_>) -> Poll<io::Result<T>>,
    ) -> Poll<io::Result<T>> {
        if self.ended {
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }

        let polled = match self.poll_handshake(context) {
            Poll::Ready(Ok(io)) => operation(Pin::new(io), context),
            Poll::Ready(Err(error)) => {
                self.ended = true;
                Poll::Ready(Err(error))
            }
            Poll::Pending => Poll::Pending,
        };

        if polled.is_pending() && self.end.as_mut().poll(context).is_ready() {
            self.ended = true;
            return Poll::Ready(Err(io::ErrorKind::TimedOut.into()));
        }
        polled
    }

    fn poll_handshake(&mut self, context: &mut Context<'_>) -> Poll<io::Result<&mut OpenIo>> {
        if let ConnectionIo::Handshake(accept) = &mut self.io {
            let tls = ready!(accept.as_mut().poll(context)).inspect_err(|error| {
                let address = self.client.address();
                count_failed_handshake(error, address.map(|address| address.ip().to_canonical()));
                if error.kind() == io::ErrorKind::InvalidData {
                    let expected = "TLS; a client's certificate has to be of this port's authority";
                    warn_of_client(&self.client, &error.to_string(), expected);
                }
            })?;

            let (_, session) = tls.get_ref();
            if let Some([certificate, ..]) = session.peer_certificates() {
                self.client.set_certificate(certificate);
            }

            self.io = ConnectionIo::Open(Either::Right(Box::new(tls)));
            self.opened_if_complete();
        }

        match &mut self.io {
            ConnectionIo::Open(io) => Poll::Ready(Ok(io)),
            ConnectionIo::Handshake(_) => Poll::Pending,
        }
    }
}

/// Warns once per process. Clients see only a closed connection, and keep retrying.
fn warn_of_client(client: &ConnectionPeerIdentity, seen: &str, expected: &str) {
    static WARNED: Once = Once::new();
    WARNED.call_once(|| {
        let client = client.address().map(tracing::field::display);
        tracing::warn!(
            client,
            seen,
            expected,
            "a client cannot connect: correct its TLS settings"
        );
    });
}

impl AsyncRead for Connection {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        let polled = self.poll_io(context, |io, context| io.poll_read(context, buffer));

        let received = &buffer.filled()[before..];
        if self.preface_bytes_missing > 0 && received.first() == Some(&TLS_HANDSHAKE) {
            warn_of_client(&self.client, "TLS", "a connection without TLS");
        }
        self.received(received.len());
        polled
    }
}

impl AsyncWrite for Connection {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        self.poll_io(context, |io, context| io.poll_write(context, bytes))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        parts: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_io(context, |io, context| {
            io.poll_write_vectored(context, parts)
        })
    }

    fn is_write_vectored(&self) -> bool {
        // Both TCP and TLS streams support vectored writes.
        true
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_io(context, |io, context| io.poll_flush(context))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_io(context, |io, context| io.poll_shutdown(context))
    }
}

impl Connected for Connection {
    type ConnectInfo = ConnectionPeerIdentity;

    fn connect_info(&self) -> ConnectionPeerIdentity {
        self.client.clone()
    }
}

/// The client of a connection. Every request over HTTP and gRPC has it among its extensions.
#[derive(Clone, Debug, Default)]
pub struct ConnectionPeerIdentity {
    address: Option<SocketAddr>,
    /// Known after the TLS handshake.
    certificate_names: Arc<OnceLock<Vec<String>>>,
}

impl ConnectionPeerIdentity {
    pub(crate) fn new(address: Option<SocketAddr>) -> Self {
        Self {
            address,
            certificate_names: Arc::default(),
        }
    }

    #[must_use]
    pub fn address(&self) -> Option<SocketAddr> {
        self.address
    }

    /// The common name, DNS names and URIs of a client certificate that was verified; empty
    /// without one.
    #[must_use]
    pub fn certificate_names(&self) -> &[String] {
        self.certificate_names.get().map_or(&[], Vec::as_slice)
    }

    fn set_certificate(&self, certificate: &[u8]) {
        // A connection has one handshake.
        let _ = self.certificate_names.set(certificate_names(certificate));
    }
}

fn certificate_names(certificate: &[u8]) -> Vec<String> {
    let Ok((_, certificate)) = parse_x509_certificate(certificate) else {
        return Vec::new();
    };

    let mut names: Vec<String> = certificate
        .subject()
        .iter_common_name()
        .filter_map(|name| name.as_str().ok())
        .map(str::to_owned)
        .collect();

    if let Ok(Some(alternative)) = certificate.subject_alternative_name() {
        for name in &alternative.value.general_names {
            if let GeneralName::DNSName(name) | GeneralName::URI(name) = name {
                names.push((*name).to_owned());
            }
        }
    }
    names
}
