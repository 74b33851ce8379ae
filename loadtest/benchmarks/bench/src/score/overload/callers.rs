//! One call over each transport, without retries.
//!
//! gRPC is spoken directly over HTTP/2, and the endpoints' scores are not decoded, because one thread
//! must offer ten times what a server can answer. Dropping a call does what stock clients do at a
//! deadline: it resets the HTTP/2 stream, or closes the HTTP/1.1 connection.

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use bytes::{Buf as _, Bytes, BytesMut};
use common_server::tls::crypto_provider;
use http::{Request, StatusCode, Uri};
use http_body_util::BodyExt as _;
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use loadtest_testbed::{Certificates, Port};
use prost::Message as _;
use proto_api::v1::ScoreError;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::sync::{Mutex, Semaphore, oneshot};
use tokio::task::JoinSet;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject as _;
use tokio_rustls::rustls::{ClientConfig, RootCertStore};
use tonic::Code;

use super::requests::{GRPC_PREFIX_BYTES, RequestSource, Transport};
use crate::gateway::{Body, RequestBodySender, full};

/// Calls take turns on these. Each has at most one `ScoreStream`.
const GRPC_CONNECTIONS: usize = 4;

/// A further call waits for a connection, within its deadline.
const HTTP_CONNECTIONS_MAX: usize = 512;

/// The crate `h2` takes late replies to cancelled calls that it has forgotten for the server's errors.
const CANCELLED_CALLS_MAX: usize = 100_000;

const TIMEOUT_HEADER: &str = "x-kvatlas-timeout-ms";

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum CallOutcome {
    Answer,
    Refusal,
    Expired,
}

#[derive(Clone)]
pub(super) struct Target {
    pub(super) transport: Transport,
    address: SocketAddr,
    uri: Uri,
    tls: Option<TlsConnector>,
}

trait Socket: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Socket for T {}

impl Target {
    pub(super) fn new(
        address: SocketAddr,
        transport: Transport,
        certificates: Option<&Certificates>,
    ) -> Result<Self> {
        let mut tls = None;
        if let Some(certificates) = certificates {
            let mut authorities = RootCertStore::empty();
            authorities.add(CertificateDer::from_pem_file(certificates.ca())?)?;
            let mut config = ClientConfig::builder_with_provider(crypto_provider().into())
                .with_safe_default_protocol_versions()?
                .with_root_certificates(authorities)
                .with_no_client_auth();
            if transport.port() == Port::Grpc {
                config.alpn_protocols = vec![b"h2".to_vec()];
            }
            tls = Some(TlsConnector::from(Arc::new(config)));
        }

        let scheme = if tls.is_some() { "https" } else { "http" };
        let uri = format!("{scheme}://{address}{}", transport.path()).parse()?;
        Ok(Self {
            transport,
            address,
            uri,
            tls,
        })
    }

    async fn connect(&self) -> Result<TokioIo<Box<dyn Socket>>> {
        let tcp = TcpStream::connect(self.address).await?;
        tcp.set_nodelay(true)?;

        let socket: Box<dyn Socket> = match &self.tls {
            Some(tls) => Box::new(Box::pin(tls.connect(self.address.ip().into(), tcp)).await?),
            None => Box::new(tcp),
        };
        Ok(TokioIo::new(socket))
    }

    fn grpc_request(&self) -> http::request::Builder {
        Request::post(self.uri.clone())
            .header("content-type", "application/grpc")
            .header("te", "trailers")
    }
}

/// Connects when a call needs it, also after the server has closed a connection.
pub(super) struct Callers {
    target: Target,
    requests: Arc<RequestSource>,
    /// Sent with each HTTP call and each stream.
    header_timeout: Option<Duration>,
    grpc: [Mutex<Option<Arc<GrpcConnection>>>; GRPC_CONNECTIONS],
    grpc_calls: AtomicUsize,
    idle_http: Mutex<Vec<HttpConnection>>,
    http_permits: Semaphore,
}

impl Callers {
    pub(super) fn new(
        target: Target,
        requests: Arc<RequestSource>,
        header_timeout: Option<Duration>,
    ) -> Self {
        Self {
            target,
            requests,
            header_timeout,
            grpc: Default::default(),
            grpc_calls: AtomicUsize::new(0),
            idle_http: Mutex::default(),
            http_permits: Semaphore::new(HTTP_CONNECTIONS_MAX),
        }
    }

    /// Only a unary call sends `deadline`.
    pub(super) async fn call(&self, deadline: Duration) -> Result<CallOutcome> {
        if self.target.transport.port() == Port::Http {
            return self.call_http().await;
        }

        let connection = self.grpc_connection().await?;
        let (id, body) = self.requests.draw();
        let code = match &connection.stream {
            Some(stream) => stream.call(id, body).await?,
            None => {
                let timeout = format!("{}m", deadline.as_millis());
                let request = self.target.grpc_request().header("grpc-timeout", timeout);
                connection.call(request.body(full(body))?).await?
            }
        };

        match code {
            Code::Ok => Ok(CallOutcome::Answer),
            Code::ResourceExhausted => Ok(CallOutcome::Refusal),
            Code::DeadlineExceeded | Code::Cancelled => Ok(CallOutcome::Expired),
            code => bail!("the gRPC status is {code:?}"),
        }
    }

    /// The calls that find a connection closed wait for one new connection.
    async fn grpc_connection(&self) -> Result<Arc<GrpcConnection>> {
        let turn = self.grpc_calls.fetch_add(1, Ordering::Relaxed);
        let mut slot = self.grpc[turn % GRPC_CONNECTIONS].lock().await;

        let connection = match slot
            .take()
            .filter(|connection| !connection.sender.is_closed())
        {
            Some(open) => open,
            None => {
                Arc::new(Box::pin(GrpcConnection::open(&self.target, self.header_timeout)).await?)
            }
        };
        Ok(Arc::clone(slot.insert(connection)))
    }

    async fn call_http(&self) -> Result<CallOutcome> {
        let _permit = self.http_permits.acquire().await?;
        let mut connection = self.http_connection().await?;

        let request = Request::post(self.target.transport.path());
        let request = with_timeout(request, self.header_timeout)
            .header("host", "localhost")
            .header("content-type", "application/json")
            .body(full(self.requests.draw().1))?;
        let (head, body) = connection.sender.send_request(request).await?.into_parts();
        let body = body.collect().await?;
        self.idle_http.lock().await.push(connection);

        match head.status {
            StatusCode::OK => Ok(CallOutcome::Answer),
            StatusCode::TOO_MANY_REQUESTS => Ok(CallOutcome::Refusal),
            StatusCode::GATEWAY_TIMEOUT => Ok(CallOutcome::Expired),
            status => bail!("{status}: {:?}", body.to_bytes()),
        }
    }

    async fn http_connection(&self) -> Result<HttpConnection> {
        let idle = self.idle_http.lock().await.pop();
        if let Some(mut connection) = idle
            && connection.sender.ready().await.is_ok()
        {
            return Ok(connection);
        }

        let (sender, driver) = http1::handshake(self.target.connect().await?).await?;
        Ok(HttpConnection {
            sender,
            _driver: JoinSet::from_iter([driver]),
        })
    }
}

fn with_timeout(
    request: http::request::Builder,
    timeout: Option<Duration>,
) -> http::request::Builder {
    match timeout {
        Some(timeout) => request.header(TIMEOUT_HEADER, timeout.as_millis().to_string()),
        None => request,
    }
}

struct HttpConnection {
    sender: http1::SendRequest<Body>,
    _driver: JoinSet<hyper::Result<()>>,
}

struct GrpcConnection {
    sender: http2::SendRequest<Body>,
    stream: Option<ScoreStream>,
    _driver: JoinSet<hyper::Result<()>>,
}

impl GrpcConnection {
    async fn open(target: &Target, header_timeout: Option<Duration>) -> Result<Self> {
        let mut builder = http2::Builder::new(TokioExecutor::new());
        builder.max_concurrent_reset_streams(CANCELLED_CALLS_MAX);
        let (sender, driver) = builder.handshake(target.connect().await?).await?;

        let mut stream = None;
        if target.transport == Transport::Stream {
            let request = with_timeout(target.grpc_request(), header_timeout);
            stream = Some(ScoreStream::open(request, sender.clone())?);
        }
        Ok(Self {
            sender,
            stream,
            _driver: JoinSet::from_iter([driver]),
        })
    }

    async fn call(&self, request: Request<Body>) -> Result<Code> {
        let (head, body) = self
            .sender
            .clone()
            .send_request(request)
            .await?
            .into_parts();
        if let Some(status) = head.headers.get("grpc-status") {
            return Ok(Code::from_bytes(status.as_bytes()));
        }

        let body = body.collect().await?;
        let status = body
            .trailers()
            .and_then(|trailers| trailers.get("grpc-status"));
        Ok(Code::from_bytes(
            status.context("no gRPC status")?.as_bytes(),
        ))
    }
}

/// By request ID.
type OpenCalls = Arc<Mutex<HashMap<String, oneshot::Sender<Code>>>>;

struct ScoreStream {
    requests: RequestBodySender,
    open_calls: OpenCalls,
    _reader: JoinSet<Result<()>>,
}

/// Two fields of `ScoreResponse`.
#[derive(prost::Message)]
struct StreamReply {
    #[prost(string, tag = "1")]
    request_id: String,
    #[prost(message, optional, tag = "12")]
    error: Option<ScoreError>,
}

impl ScoreStream {
    fn open(request: http::request::Builder, sender: http2::SendRequest<Body>) -> Result<Self> {
        let (requests, body) = RequestBodySender::body();
        let open_calls = OpenCalls::default();
        let reader = read_replies(sender, request.body(body)?, Arc::clone(&open_calls));
        Ok(Self {
            requests,
            open_calls,
            _reader: JoinSet::from_iter([reader]),
        })
    }

    /// A call that is dropped while the stream has no room is never sent.
    async fn call(&self, id: String, body: Bytes) -> Result<Code> {
        let (sender, reply) = oneshot::channel();
        self.open_calls.lock().await.insert(id, sender);
        self.requests.send(body).await?;
        Ok(reply.await?)
    }
}

async fn read_replies(
    mut sender: http2::SendRequest<Body>,
    request: Request<Body>,
    open_calls: OpenCalls,
) -> Result<()> {
    let mut body = sender.send_request(request).await?.into_body();
    let mut received = BytesMut::new();

    while let Some(frame) = body.frame().await {
        received.extend_from_slice(&frame?.into_data().unwrap_or_default());
        while let Some(message) = take_message(&mut received) {
            let reply = StreamReply::decode(message)?;
            if let Some(call) = open_calls.lock().await.remove(&reply.request_id) {
                let _ = call.send(reply.error.map_or(Code::Ok, |error| error.code.into()));
            }
        }
    }
    Ok(())
}

fn take_message(received: &mut BytesMut) -> Option<BytesMut> {
    let end = GRPC_PREFIX_BYTES + received.get(1..GRPC_PREFIX_BYTES)?.get_u32() as usize;
    (received.len() >= end).then(|| received.split_to(end).split_off(GRPC_PREFIX_BYTES))
}
