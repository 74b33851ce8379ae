//! gRPC connections to other KVAtlas processes.
//!
//! A connection is to a process, not to an address. Restarted pods take each other's addresses, and
//! DNS is late, so a new connection may reach the wrong process. Two rules end such a connection:
//!
//! | When | Then | Where |
//! |---|---|---|
//! | its host name leads elsewhere | it is closed, with its calls and streams | [`Dialer`] |
//! | the other end refuses a call | later calls get a new connection | [`ReconnectingChannel`] |
//!
//! The first rule also covers a wrong process that accepts the calls. The second also covers an
//! address that a proxy forwards. Neither gives a connection up while DNS is away.

use std::collections::HashMap;
use std::io::{self, IoSlice};
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use futures::FutureExt;
use futures::future::{BoxFuture, Fuse, FusedFuture};
use hyper::{Request, Response, Uri};
use hyper_util::client::legacy::connect::HttpConnector;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::Semaphore;
use tokio::time::sleep;
use tokio_util::either::Either;
use tonic::Code;
use tonic::body::Body;
use tonic::transport::{Channel, Endpoint};
use tower::{BoxError, Service, ServiceExt, service_fn};

use crate::dns::{addresses_of, name_moved};
use crate::tls::TlsClient;

/// The least time between two replacements of a connection. The right process refuses calls too,
/// for example during an election.
const REPLACE_INTERVAL: Duration = Duration::from_secs(1);

/// Addresses in a [`ChannelPool`]. Leader hints may name any number of them.
const ADDRESSES_MAX: usize = 64;

/// Opens connections to one `host:port`, and looks the host up for each of them.
#[derive(Debug, Clone)]
pub struct Dialer {
    endpoint: Endpoint,
    tcp: HttpConnector,
    tls: Option<TlsClient>,
    certificate_name: String,
}

impl Dialer {
    /// The URL of `endpoint` begins with `http://`, also with TLS. Of its TCP options, only the
    /// timeout applies.
    #[must_use]
    pub fn new(endpoint: Endpoint, tls: Option<TlsClient>) -> Self {
        let mut tcp = HttpConnector::new();
        tcp.set_nodelay(true);
        tcp.set_connect_timeout(endpoint.get_connect_timeout());
        Self {
            certificate_name: host(endpoint.uri()).to_owned(),
            endpoint,
            tcp,
            tls,
        }
    }

    /// The name that the server's certificate must have, if that is not the URL's host.
    #[must_use]
    pub fn certificate_name(mut self, name: &str) -> Self {
        name.clone_into(&mut self.certificate_name);
        self
    }

    #[must_use]
    pub fn local_address(mut self, address: Option<IpAddr>) -> Self {
        self.tcp.set_local_address(address);
        self
    }

    /// A channel that connects on first use, and again after its connection has ended.
    #[must_use]
    pub fn connect_lazy(&self) -> Channel {
        let dialer = Arc::new(self.clone());
        let connector = service_fn(move |url: Uri| {
            let dialer = Arc::clone(&dialer);
            async move {
                let tcp = dialer.tcp.clone().oneshot(url.clone()).await?;
                let tcp = DnsWatchedStream::new(tcp.into_inner(), url)?;
                let stream = match &dialer.tls {
                    None => Either::Left(tcp),
                    Some(tls) => Either::Right(tls.handshake(&dialer.certificate_name, tcp).await?),
                };
                Ok::<_, BoxError>(TokioIo::new(stream))
            }
        });
        self.endpoint.connect_with_connector_lazy(connector)
    }
}

fn host(url: &Uri) -> &str {
    url.host().unwrap_or_default().trim_matches(['[', ']'])
}

/// A channel that replaces its connection after a refused call. Calls in flight finish on the old
/// connection. Clones share the connection.
#[derive(Debug, Clone)]
pub struct ReconnectingChannel {
    shared: Arc<ReplaceableChannel>,
}

#[derive(Debug)]
struct ReplaceableChannel {
    dialer: Dialer,
    current: Mutex<Channel>,
    /// One permit, held during a replacement and the pause after it.
    replacing: Arc<Semaphore>,
}

impl ReconnectingChannel {
    #[must_use]
    pub fn new(dialer: Dialer) -> Self {
        let shared = Arc::new(ReplaceableChannel {
            current: Mutex::new(dialer.connect_lazy()),
            dialer,
            replacing: Arc::new(Semaphore::new(1)),
        });
        Self { shared }
    }
}

impl ReplaceableChannel {
    fn replace_connection(self: Arc<Self>) {
        let Ok(permit) = Arc::clone(&self.replacing).try_acquire_owned() else {
            return;
        };

        tokio::spawn(async move {
            let addresses = addresses_of(host(self.dialer.endpoint.uri())).await;
            if !addresses.is_empty() {
                *self.current.lock() = self.dialer.connect_lazy();
            }
            sleep(REPLACE_INTERVAL).await;
            drop(permit);
        });
    }
}

impl Service<Request<Body>> for ReconnectingChannel {
    type Response = Response<Body>;
    type Error = tonic::transport::Error;
    type Future = BoxFuture<'static, Result<Self::Response, Self::Error>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Self::Error>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        let shared = Arc::clone(&self.shared);
        let answer = shared.current.lock().clone().oneshot(request);
        Box::pin(answer.inspect(move |answer| {
            if answer.as_ref().is_ok_and(may_be_from_wrong_process) {
                shared.replace_connection();
            }
        }))
    }
}

/// Whether another node, a node of another store, another role or a web server would answer so.
fn may_be_from_wrong_process(response: &Response<Body>) -> bool {
    let Some(code) = response.headers().get("grpc-status") else {
        return !response.status().is_success();
    };
    matches!(
        Code::from_bytes(code.as_bytes()),
        Code::FailedPrecondition
            | Code::Unavailable
            | Code::Unimplemented
            | Code::Unauthenticated
            | Code::PermissionDenied
    )
}

/// A client's channels by address. `C` is a [`ReconnectingChannel`], or several of them.
#[derive(Debug)]
pub struct ChannelPool<C> {
    channels: Mutex<HashMap<String, C>>,
}

impl<C> Default for ChannelPool<C> {
    fn default() -> Self {
        Self {
            channels: Mutex::default(),
        }
    }
}

impl<C: Clone> ChannelPool<C> {
    pub fn get_or_open<E>(
        &self,
        address: &str,
        open: impl FnOnce() -> Result<C, E>,
    ) -> Result<C, E> {
        let mut channels = self.channels.lock();
        if let Some(channel) = channels.get(address) {
            return Ok(channel.clone());
        }

        let channel = open()?;
        if channels.len() >= ADDRESSES_MAX {
            // Channels in use stay open; the others reconnect when needed.
            channels.clear();
        }
        channels.insert(address.to_owned(), channel.clone());
        Ok(channel)
    }

    /// For a caller that finds a connection dead, or reads in an answer that it is a wrong process's.
    pub fn disconnect(&self, address: &str) {
        self.channels.lock().remove(address);
    }
}

/// A connection whose reads fail once its host name leads elsewhere. HTTP/2 is always reading.
struct DnsWatchedStream {
    tcp: TcpStream,
    moved: Fuse<BoxFuture<'static, ()>>,
}

impl DnsWatchedStream {
    fn new(tcp: TcpStream, url: Uri) -> io::Result<Self> {
        let peer = tcp.peer_addr()?.ip();
        let moved = async move { name_moved(host(&url), &[peer]).await };
        Ok(Self {
            tcp,
            moved: moved.boxed().fuse(),
        })
    }
}

impl AsyncRead for DnsWatchedStream {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.moved.is_terminated() || self.moved.poll_unpin(context).is_ready() {
            return Poll::Ready(Err(io::Error::other("the host name has moved")));
        }
        Pin::new(&mut self.tcp).poll_read(context, buffer)
    }
}

impl AsyncWrite for DnsWatchedStream {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.tcp).poll_write_vectored(context, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.tcp.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.tcp).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::AsyncReadExt;
    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test(start_paused = true)]
    #[cfg_attr(not(target_os = "linux"), ignore = "needs a second loopback address")]
    async fn connection_ends_only_if_its_host_resolves_to_another_address() {
        for (peer, ends) in [("127.0.0.1:0", false), ("127.0.0.2:0", true)] {
            let listener = TcpListener::bind(peer).await.unwrap();
            let tcp = TcpStream::connect(listener.local_addr().unwrap()).await;
            let url = Uri::from_static("http://localhost");
            let mut stream = DnsWatchedStream::new(tcp.unwrap(), url).unwrap();

            let read = timeout(Duration::from_secs(60), stream.read_u8()).await;

            assert_eq!(matches!(read, Ok(Err(_))), ends, "{peer}: {read:?}");
        }
    }
}
