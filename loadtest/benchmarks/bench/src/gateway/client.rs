//! An HTTP client with one connection, and the bodies of requests and responses.

use std::net::SocketAddr;
use std::time::Instant;

use anyhow::{Context, Result, anyhow};
use bytes::{Bytes, BytesMut};
use http::{HeaderMap, HeaderValue, Request, Response, StatusCode};
use http_body_util::combinators::BoxBody;
use http_body_util::{BodyExt, Empty, Full, StreamBody};
use hyper::body::{Frame, Incoming};
use hyper::client::conn::{http1, http2};
use hyper_util::rt::{TokioExecutor, TokioIo};
use loadtest_testbed::LIMIT;
use serde_json::Value;
use tokio::net::TcpStream;
use tokio::sync::mpsc;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_stream::wrappers::ReceiverStream;

/// Why a body broke off.
pub type Failure = Box<dyn std::error::Error + Send + Sync>;

pub type Body = BoxBody<Bytes, Failure>;

/// Frames that a [`RequestBodySender`] may be ahead of the body's reader.
const BUFFERED_FRAMES: usize = 16;

/// A connection; closed when dropped.
#[derive(Debug)]
pub struct Client {
    sender: Sender,
    _driver: JoinSet<()>,
}

#[derive(Debug)]
enum Sender {
    Http1(http1::SendRequest<Body>),
    Http2(http2::SendRequest<Body>),
}

/// A complete response.
#[derive(Debug)]
pub struct CompleteResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
    pub trailers: Option<HeaderMap>,
    /// When the body's first bytes arrived.
    pub first: Option<Instant>,
}

impl Client {
    /// Speaks HTTP/1.1 without TLS.
    pub async fn connect(address: SocketAddr) -> Result<Self> {
        let stream = connect_tcp(address).await?;
        let (sender, connection) = http1::handshake(TokioIo::new(stream)).await?;
        Ok(Self::driving(Sender::Http1(sender), connection))
    }

    pub async fn connect_http2(address: SocketAddr, tls: &TlsConnector) -> Result<Self> {
        let stream = connect_tcp(address).await?;
        let stream = TokioIo::new(tls.connect(address.ip().into(), stream).await?);
        let (sender, connection) = http2::handshake(TokioExecutor::new(), stream).await?;
        Ok(Self::driving(Sender::Http2(sender), connection))
    }

    fn driving(sender: Sender, connection: impl Future + Send + 'static) -> Self {
        // The sender of the request sees the same error.
        let driver = async { drop(connection.await) };
        Self {
            sender,
            _driver: JoinSet::from_iter([driver]),
        }
    }

    /// Sends a request; returns with the response's headers.
    pub async fn send(&mut self, request: Request<Body>) -> Result<Response<Incoming>> {
        let what = format!("{} {}", request.method(), request.uri());
        let sent = async {
            match &mut self.sender {
                Sender::Http1(sender) => {
                    sender.ready().await?;
                    sender.send_request(origin_form(request)).await
                }
                Sender::Http2(sender) => sender.send_request(request).await,
            }
        };
        let response = timeout(LIMIT, sent).await;
        let response = response.with_context(|| format!("{what}: no answer within {LIMIT:?}"))?;
        response.with_context(|| what)
    }

    /// Sends a request and reads the response to its end.
    pub async fn ask(&mut self, request: Request<Body>) -> Result<CompleteResponse> {
        CompleteResponse::read(self.send(request).await?).await
    }

    /// Sends one request over a new connection.
    pub async fn once(address: SocketAddr, request: Request<Body>) -> Result<CompleteResponse> {
        let mut client = Self::connect(address).await?;
        client.ask(request).await
    }
}

async fn connect_tcp(address: SocketAddr) -> Result<TcpStream> {
    let stream = TcpStream::connect(address).await;
    let stream = stream.with_context(|| format!("connect to {address}"))?;
    stream.set_nodelay(true)?;
    Ok(stream)
}

impl CompleteResponse {
    pub async fn read(response: Response<Incoming>) -> Result<Self> {
        let (head, mut body) = response.into_parts();
        let (mut bytes, mut trailers, mut first) = (BytesMut::new(), None, None);
        loop {
            let frame = timeout(LIMIT, body.frame()).await;
            let frame = frame.with_context(|| format!("no more of the response in {LIMIT:?}"))?;
            let Some(frame) = frame else { break };
            match frame.context("the response broke off")?.into_data() {
                Ok(data) => {
                    first.get_or_insert_with(Instant::now);
                    bytes.extend_from_slice(&data);
                }
                Err(frame) => trailers = frame.into_trailers().ok(),
            }
        }
        Ok(Self {
            status: head.status,
            headers: head.headers,
            body: bytes.freeze(),
            trailers,
            first,
        })
    }

    /// A header's text; empty if there is none.
    pub fn header(&self, name: &str) -> &str {
        let value = self.headers.get(name);
        value.and_then(|value| value.to_str().ok()).unwrap_or("")
    }

    pub fn text(&self) -> String {
        String::from_utf8_lossy(&self.body).into_owned()
    }

    pub fn json(&self) -> Result<Value> {
        let parsed = serde_json::from_slice(&self.body);
        parsed.with_context(|| format!("{}: {}", self.status, self.text()))
    }

    /// The objects of a response: the events of a stream, or the whole body.
    fn objects(&self) -> Vec<Value> {
        let text = self.text();
        let events = text.lines().filter_map(|line| line.strip_prefix("data: "));
        let objects = events.chain(std::iter::once(text.as_str()));
        let parsed = objects.map(serde_json::from_str);
        parsed.filter_map(Result::ok).collect()
    }

    /// The last `usage` of a response, streamed or not.
    pub fn usage(&self) -> Option<Value> {
        let objects = self.objects();
        let mut usages = objects.iter().map(|object| &object["usage"]);
        usages.rfind(|usage| !usage.is_null()).cloned()
    }

    /// The generated text, streamed or not, of any API.
    pub fn words(&self) -> String {
        let words = self.objects().into_iter().filter_map(|object| {
            let choice = &object["choices"][0];
            let fields = [
                &choice["delta"]["content"],
                &choice["message"]["content"],
                &choice["text"],
                &object["delta"]["text"],
                &object["delta"],
            ];
            let words = fields.into_iter().find_map(Value::as_str);
            words.map(str::to_owned)
        });
        words.collect()
    }
}

/// A POST of JSON; `host` chooses Envoy's virtual host.
pub fn post(host: &str, path: &str, json: &Value) -> Request<Body> {
    post_bytes(host, path, json.to_string())
}

/// A POST with the content type of JSON and any bytes.
pub fn post_bytes(host: &str, path: &str, bytes: impl Into<Bytes>) -> Request<Body> {
    let mut request = Request::new(full(bytes));
    *request.method_mut() = http::Method::POST;
    set_target(&mut request, host, path);
    with_header(request, "content-type", "application/json")
}

/// The request with one more header, whose value is ASCII.
pub fn with_header(mut request: Request<Body>, name: &'static str, value: &str) -> Request<Body> {
    let value = HeaderValue::from_str(value);
    let value = value.expect("headers of this suite are ASCII");
    request.headers_mut().insert(name, value);
    request
}

pub fn get(host: &str, path: &str) -> Request<Body> {
    let mut request = Request::new(Empty::new().map_err(Failure::from).boxed());
    set_target(&mut request, host, path);
    request
}

/// Puts the authority into the URI, as in HTTP/2.
fn set_target(request: &mut Request<Body>, host: &str, path: &str) {
    let uri = format!("http://{host}{path}").parse();
    *request.uri_mut() = uri.expect("hosts and paths of this suite are valid");
}

/// Moves the authority from the URI into `host`, as in HTTP/1.1.
fn origin_form(mut request: Request<Body>) -> Request<Body> {
    let uri = request.uri().clone();
    let host = uri.authority().map(|host| host.as_str().parse());
    if let Some(Ok(host)) = host {
        request.headers_mut().entry("host").or_insert(host);
    }
    let path = uri.path_and_query().map_or("/", |path| path.as_str());
    if let Ok(path) = path.parse() {
        *request.uri_mut() = path;
    }
    request
}

pub(crate) fn full(bytes: impl Into<Bytes>) -> Body {
    Full::new(bytes.into()).map_err(Failure::from).boxed()
}

/// The sending end of a streamed body. Dropping it ends the body.
#[derive(Debug)]
pub struct RequestBodySender(mpsc::Sender<Result<Frame<Bytes>, Failure>>);

impl RequestBodySender {
    pub fn body() -> (Self, Body) {
        let (sender, receiver) = mpsc::channel(BUFFERED_FRAMES);
        let body = StreamBody::new(ReceiverStream::new(receiver));
        (Self(sender), BodyExt::boxed(body))
    }

    /// Waits while the buffer is full.
    pub async fn send(&self, bytes: impl Into<Bytes>) -> Result<()> {
        self.frame(Ok(Frame::data(bytes.into()))).await
    }

    /// Sends the trailers, and so ends the body.
    pub async fn trailers(self, trailers: HeaderMap) -> Result<()> {
        self.frame(Ok(Frame::trailers(trailers))).await
    }

    /// Breaks the body off: its connection is cut.
    pub async fn abort(self) {
        let _ = self.frame(Err("broken off on purpose".into())).await;
    }

    /// Returns when the reader has dropped the body.
    pub async fn closed(&self) {
        self.0.closed().await;
    }

    async fn frame(&self, frame: Result<Frame<Bytes>, Failure>) -> Result<()> {
        let sent = self.0.send(frame).await;
        sent.map_err(|_| anyhow!("the reader of this body is gone"))
    }
}
