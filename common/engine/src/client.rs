//! The HTTP client for our own requests to an engine. Clients' requests do not pass here.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use common_server::access::TokenFile;
use futures::future::BoxFuture;
use http_body_util::{BodyExt as _, Full};
use hyper::body::{Body as _, Bytes, Incoming};
use hyper::client::conn::http1::{self, SendRequest};
use hyper::header::{AUTHORIZATION, CONTENT_TYPE, HOST, HeaderName, HeaderValue};
use hyper::{HeaderMap, Method, Request, StatusCode};
use hyper_util::rt::TokioIo;
use tokio::time::timeout;

use crate::{EngineLocation, EngineStream, IdleConnections, UserTimeout, send_or_reconnect};

/// The read buffer. It bounds the response head and each chunk of the body. A kept connection keeps its
/// buffer, and a picker has two or three connections to each engine.
const BUFFER_BYTES: usize = 16 << 10;
/// The longest answer to a `GET`.
const GET_BYTES_MAX: usize = 4 << 20;
/// The longest answer to a `POST`: the longest prompt's token ids, and the request that vLLM echoes.
const POST_BYTES_MAX: usize = 64 << 20;
/// Engines close unused connections after 5 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(4);
const IDLE_CONNECTIONS_MAX: usize = 4;
/// For a request that may take long, so that an engine that is away is known soon.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The API key that engines want.
#[derive(Debug, Clone, Default)]
pub enum EngineApiKey {
    #[default]
    None,
    File(Arc<TokenFile>),
    /// The whole value of `Authorization`.
    Header(HeaderValue),
}

impl EngineApiKey {
    /// `setting` names the file in findings.
    #[must_use]
    pub fn from_file(setting: &'static str, path: Option<PathBuf>) -> Self {
        match path {
            Some(path) => Self::File(Arc::new(TokenFile::new(setting, path))),
            None => Self::None,
        }
    }

    /// The value of `Authorization`.
    #[must_use]
    pub fn header(&self) -> Option<HeaderValue> {
        match self {
            Self::None => None,
            Self::File(file) => file.header(),
            Self::Header(header) => Some(header.clone()),
        }
    }
}

/// A whole answer, of any status. Redirects are not followed.
#[derive(Debug, Clone)]
pub struct EngineResponse {
    pub status: StatusCode,
    pub headers: HeaderMap,
    pub body: Bytes,
}

/// Whether a later request may get an answer. Such a status says nothing about the route or the engine.
#[must_use]
pub fn is_transient(status: StatusCode) -> bool {
    match status {
        StatusCode::REQUEST_TIMEOUT | StatusCode::TOO_EARLY | StatusCode::TOO_MANY_REQUESTS => true,
        StatusCode::NOT_IMPLEMENTED => false,
        _ => status.is_server_error(),
    }
}

/// Whether the key is missing or wrong, as it may be while it is rotated. Such a status says nothing about the
/// route or the engine either, but asking again soon will hardly help.
#[must_use]
pub fn is_denied(status: StatusCode) -> bool {
    matches!(status, StatusCode::UNAUTHORIZED | StatusCode::FORBIDDEN)
}

/// Why an engine gave no whole answer. Never contains a request's text.
#[derive(Debug, thiserror::Error)]
pub enum EngineCallError {
    #[error("its URL and the path form no valid request")]
    Address,
    #[error("no connection to the engine")]
    Connect(#[source] io::Error),
    #[error("no complete response within {after:?}")]
    TimedOut { after: Duration },
    /// The response is not HTTP, or ended within its head.
    #[error("the response is not HTTP/1.1")]
    Head(#[source] hyper::Error),
    #[error("the response broke off")]
    Body(#[source] Box<dyn std::error::Error + Send + Sync>),
    #[error("the response is longer than {limit_bytes} bytes")]
    TooLong { limit_bytes: usize },
    /// Only from calls that read the answer for their caller. See [`is_transient`].
    #[error("the response has status {0}")]
    Transient(StatusCode),
}

type Connection = SendRequest<Full<Bytes>>;

/// Returns the beginning of a body without the parts that its reader does not need.
type Shorten = fn(&[u8]) -> Vec<u8>;

/// Asks one engine, over connections that it keeps. A request may be sent twice, so it must change
/// nothing. Clones share the connections.
#[derive(Debug, Clone)]
pub struct EngineClient {
    location: Arc<EngineLocation>,
    key: EngineApiKey,
    headers: Vec<(HeaderName, HeaderValue)>,
    get_bytes_max: usize,
    shorten: Option<Shorten>,
    user_timeout: UserTimeout,
    idle: Arc<IdleConnections<Connection>>,
}

impl EngineClient {
    #[must_use]
    pub fn new(location: EngineLocation, key: EngineApiKey) -> Self {
        Self {
            location: Arc::new(location),
            key,
            headers: Vec::new(),
            get_bytes_max: GET_BYTES_MAX,
            shorten: None,
            user_timeout: UserTimeout::default(),
            idle: Arc::new(IdleConnections::new(IDLE_TIMEOUT, IDLE_CONNECTIONS_MAX)),
        }
    }

    /// The same client with another key.
    #[must_use]
    pub fn with_key(&self, key: EngineApiKey) -> Self {
        Self {
            key,
            ..self.clone()
        }
    }

    /// Sends this header with every request.
    #[must_use]
    pub fn with_header(mut self, name: HeaderName, value: HeaderValue) -> Self {
        self.headers.push((name, value));
        self
    }

    #[must_use]
    pub fn with_user_timeout(mut self, user_timeout: UserTimeout) -> Self {
        self.user_timeout = user_timeout;
        self
    }

    /// Lets `get` read answers as long as those of `post_json`.
    #[must_use]
    pub fn with_long_answers(mut self) -> Self {
        self.get_bytes_max = POST_BYTES_MAX;
        self
    }

    /// Has `shorten` make room whenever an answer reaches its limit.
    #[must_use]
    pub fn with_shortening(mut self, shorten: Shorten) -> Self {
        self.shorten = Some(shorten);
        self
    }

    #[must_use]
    pub fn location(&self) -> &EngineLocation {
        &self.location
    }

    /// Whether a connection is kept that the engine has not closed.
    #[must_use]
    pub fn is_connected(&self) -> bool {
        self.idle.any(|connection| !connection.is_closed())
    }

    /// `timeout` includes connecting.
    pub async fn get(
        &self,
        path: &str,
        timeout: Duration,
    ) -> Result<EngineResponse, EngineCallError> {
        self.call(path, None, timeout).await
    }

    pub async fn post_json(
        &self,
        path: &str,
        json: Bytes,
        timeout: Duration,
    ) -> Result<EngineResponse, EngineCallError> {
        self.call(path, Some(json), timeout).await
    }

    /// For a request that changes something: it has a connection of its own, and is not repeated. It
    /// gets this client's key unless it has one.
    pub fn send_once(
        &self,
        request: Request<Bytes>,
        after: Duration,
    ) -> BoxFuture<'_, Result<EngineResponse, EngineCallError>> {
        Box::pin(async move {
            let (mut head, body) = request.into_parts();
            let url = &self.location.url;
            let path = format!("{}{}", url.path_prefix, head.uri);
            head.uri = path.parse().map_err(|_| EngineCallError::Address)?;

            let host = HeaderValue::from_str(url.authority.as_str())
                .map_err(|_| EngineCallError::Address)?;
            head.headers.insert(HOST, host);
            if let Some(key) = self.key.header() {
                head.headers.entry(AUTHORIZATION).or_insert(key);
            }

            let call = async {
                let mut connection = match timeout(CONNECT_TIMEOUT, self.connect()).await {
                    Ok(connected) => connected?,
                    Err(elapsed) => return Err(EngineCallError::Connect(elapsed.into())),
                };
                let request = Request::from_parts(head, Full::new(body));
                answer_to(request, &mut connection, GET_BYTES_MAX, None).await
            };
            let answered = timeout(after, call).await;
            answered.unwrap_or(Err(EngineCallError::TimedOut { after }))
        })
    }

    fn call<'a>(
        &'a self,
        path: &'a str,
        json: Option<Bytes>,
        after: Duration,
    ) -> BoxFuture<'a, Result<EngineResponse, EngineCallError>> {
        Box::pin(async move {
            self.idle.close_expired();
            let call = send_or_reconnect(
                self.idle.take(|connection| !connection.is_closed()),
                |connection| self.exchange(connection, path, json.as_ref()),
                |error| matches!(error, EngineCallError::Head(_)),
                |_| self.connect(),
            );

            let answered = timeout(after, call).await;
            answered.unwrap_or(Err(EngineCallError::TimedOut { after }))
        })
    }

    /// Sends a `GET`, or with `json` a `POST`, and keeps the connection after a whole answer.
    async fn exchange(
        &self,
        mut connection: Connection,
        path: &str,
        json: Option<&Bytes>,
    ) -> Result<EngineResponse, EngineCallError> {
        let url = &self.location.url;
        let mut request =
            Request::get(format!("{}{path}", url.path_prefix)).header(HOST, url.authority.as_str());
        let mut limit_bytes = self.get_bytes_max;
        if json.is_some() {
            request = request
                .method(Method::POST)
                .header(CONTENT_TYPE, "application/json");
            limit_bytes = POST_BYTES_MAX;
        }

        if let Some(key) = self.key.header() {
            request = request.header(AUTHORIZATION, key);
        }
        for (name, value) in &self.headers {
            request = request.header(name, value);
        }

        let body = Full::new(json.cloned().unwrap_or_default());
        let request = request.body(body).map_err(|_| EngineCallError::Address)?;
        let answer = answer_to(request, &mut connection, limit_bytes, self.shorten).await?;

        self.idle.keep(connection);
        Ok(answer)
    }

    /// Opens a connection like this client's own, for a caller that speaks HTTP itself.
    pub async fn open_stream(&self) -> io::Result<EngineStream> {
        self.location.connect(self.user_timeout).await
    }

    async fn connect(&self) -> Result<Connection, EngineCallError> {
        let stream = self.open_stream().await.map_err(EngineCallError::Connect)?;
        let (requests, connection) = http1::Builder::new()
            .max_buf_size(BUFFER_BYTES)
            .handshake(TokioIo::new(stream))
            .await
            .map_err(EngineCallError::Head)?;

        // The task ends when `requests` is dropped.
        tokio::spawn(connection);
        Ok(requests)
    }
}

async fn answer_to(
    request: Request<Full<Bytes>>,
    connection: &mut Connection,
    limit_bytes: usize,
    shorten: Option<Shorten>,
) -> Result<EngineResponse, EngineCallError> {
    connection.ready().await.map_err(EngineCallError::Head)?;
    let response = connection.send_request(request).await;
    let (head, body) = response.map_err(EngineCallError::Head)?.into_parts();

    Ok(EngineResponse {
        status: head.status,
        headers: head.headers,
        body: read_body(body, limit_bytes, shorten).await?,
    })
}

async fn read_body(
    mut body: Incoming,
    limit_bytes: usize,
    shorten: Option<Shorten>,
) -> Result<Bytes, EngineCallError> {
    let announced_bytes = body.size_hint().lower().min(GET_BYTES_MAX as u64);
    let mut text = Vec::with_capacity(announced_bytes as usize);

    while let Some(frame) = body.frame().await {
        let frame = frame.map_err(|error| EngineCallError::Body(error.into()))?;
        let Some(data) = frame.data_ref() else {
            continue;
        };

        if text.len() + data.len() > limit_bytes {
            // A small gain would have the text shortened again for every chunk.
            let shorter = shorten.map(|shorten| shorten(&text));
            text = shorter
                .filter(|shorter| shorter.len() <= limit_bytes / 4 * 3)
                .ok_or(EngineCallError::TooLong { limit_bytes })?;
        }
        text.extend_from_slice(data);
    }
    Ok(text.into())
}
