//! One engine: its connection pool, its availability and its models.

mod availability;
mod connection;

pub(crate) use connection::{EngineConnection, EngineError};

use std::future::poll_fn;
use std::io;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::Duration;

use arc_swap::ArcSwapOption;
use bytes::{Bytes, BytesMut};
use http::header::{AUTHORIZATION, HOST};
use http::{HeaderValue, Request, Response, StatusCode, Uri};
use http_body_util::Full;
use hyper::body::Incoming;
use parking_lot::Mutex;
use router_discovery::PoolEndpoint;
use services_edge::engine::EngineStream;
use tokio::time::{Instant, timeout};

use self::availability::Availability;
use crate::engines::ModelList;
use crate::settings::GatewaySettings;

/// Engines close unused connections after 5 s.
const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Unused connections that are kept per engine.
const IDLE_CONNECTIONS_MAX: usize = 1_024;

pub(crate) struct Engine {
    pub(crate) endpoint: Arc<PoolEndpoint>,
    host: HeaderValue,
    /// Idle connections and since when they are idle, newest last.
    idle: Mutex<Vec<(Instant, Box<EngineConnection>)>>,
    pub(crate) availability: Availability,
    /// `None` until the engine has listed its models.
    pub(crate) models: ArcSwapOption<ModelList>,
    /// The engine has answered `GET /v1/models` with 401.
    pub(crate) wants_key: AtomicBool,
}

/// The head of an engine's answer, and the connection that the rest comes on.
pub(crate) struct EngineAnswer {
    pub(crate) response: Response<Incoming>,
    pub(crate) connection: Box<EngineConnection>,
    pub(crate) engine: Arc<Engine>,
}

impl Engine {
    pub(crate) fn new(endpoint: Arc<PoolEndpoint>) -> Self {
        let host = HeaderValue::try_from(endpoint.url.authority.as_str());
        Self {
            endpoint,
            // An authority has no character that a header may not have.
            host: host.unwrap_or(HeaderValue::from_static("engine")),
            idle: Mutex::default(),
            availability: Availability::default(),
            models: ArcSwapOption::empty(),
            wants_key: AtomicBool::new(false),
        }
    }

    /// Whether requests go to the same URL as to this endpoint.
    pub(crate) fn has_url_of(&self, endpoint: &PoolEndpoint) -> bool {
        self.endpoint.url == endpoint.url
    }

    /// Sets this engine's host and path prefix.
    fn set_target<B>(&self, request: &mut Request<B>) {
        request.headers_mut().insert(HOST, self.host.clone());
        if !self.endpoint.url.path_prefix.is_empty() {
            let path = format!("{}{}", self.endpoint.url.path_prefix, request.uri());
            // Cannot fail: a prefix and a path form a valid path.
            *request.uri_mut() = path.parse().unwrap_or_default();
        }
    }

    /// Sends a request on an idle connection, or on a new one. The engine may be closing the idle
    /// connection at that moment, so the request is retried once. There is no retry if the
    /// connection ends later than the connect timeout, because the request was then delivered.
    pub(crate) async fn send(
        self: &Arc<Self>,
        request: impl Fn() -> Request<Full<Bytes>>,
        settings: &GatewaySettings,
    ) -> Result<EngineAnswer, EngineError> {
        if let Some(connection) = self.idle_connection() {
            let sent = Instant::now();
            match self.send_on(connection, request(), settings).await {
                Err(EngineError::Ended(_)) if sent.elapsed() < settings.connect_timeout => {}
                Err(error @ EngineError::Ended(_)) => {
                    self.availability.failed();
                    return Err(error);
                }
                other => return other,
            }
        }
        let connection = match self.connect(settings.connect_timeout).await {
            Ok(connection) => connection,
            Err(error) => {
                self.availability.failed();
                return Err(error);
            }
        };
        let answered = self.send_on(connection, request(), settings).await;
        if matches!(answered, Err(EngineError::Ended(_))) {
            self.availability.failed();
        }
        answered
    }

    async fn send_on(
        self: &Arc<Self>,
        mut connection: Box<EngineConnection>,
        mut request: Request<Full<Bytes>>,
        settings: &GatewaySettings,
    ) -> Result<EngineAnswer, EngineError> {
        self.set_target(&mut request);
        let response = connection.send(request, settings.silence_timeout).await?;
        self.availability.answered();
        Ok(EngineAnswer {
            response,
            connection,
            engine: Arc::clone(self),
        })
    }

    /// The status and the whole body of a `GET`; `None` if there is none, or more than
    /// `bytes_max`.
    pub(crate) async fn fetch(
        self: &Arc<Self>,
        path: &Uri,
        key: Option<HeaderValue>,
        bytes_max: usize,
        settings: &GatewaySettings,
    ) -> Option<(StatusCode, Bytes)> {
        let request = || {
            let mut request = Request::new(Full::default());
            *request.uri_mut() = path.clone();
            let key = key.clone().map(|key| (AUTHORIZATION, key));
            request.headers_mut().extend(key);
            request
        };
        let answer = self.send(request, settings).await.ok()?;
        let (mut connection, status) = (answer.connection, answer.response.status());
        let mut body = answer.response.into_body();
        let mut bytes = BytesMut::new();
        while let Some(frame) = poll_fn(|cx| connection.poll_frame(&mut body, cx)).await {
            if let Ok(data) = frame.ok()?.into_data() {
                if bytes.len() + data.len() > bytes_max {
                    return None;
                }
                bytes.extend_from_slice(&data);
            }
        }
        self.keep(connection);
        Some((status, bytes.freeze()))
    }

    async fn connect(&self, within: Duration) -> Result<Box<EngineConnection>, EngineError> {
        let stream = self.open(within).await.map_err(EngineError::Connect)?;
        let connection = EngineConnection::over(stream).await;
        connection.map(Box::new).map_err(EngineError::Ended)
    }

    /// Opens the TCP or TLS stream.
    async fn open(&self, within: Duration) -> io::Result<EngineStream> {
        timeout(within, self.endpoint.location().connect()).await?
    }

    fn idle_connection(&self) -> Option<Box<EngineConnection>> {
        let now = Instant::now();
        loop {
            let (since, mut connection) = self.idle.lock().pop()?;
            if now - since < IDLE_TIMEOUT && connection.is_reusable() {
                return Some(connection);
            }
        }
    }

    /// Returns a connection to the pool if it is reusable.
    pub(crate) fn keep(&self, mut connection: Box<EngineConnection>) {
        if connection.is_reusable() {
            let mut idle = self.idle.lock();
            if idle.len() < IDLE_CONNECTIONS_MAX {
                idle.push((Instant::now(), connection));
            }
        }
    }

    /// Closes connections that were not used for some time.
    pub(crate) fn close_idle(&self) {
        let now = Instant::now();
        let mut idle = self.idle.lock();
        let old = idle.partition_point(|(since, _)| now - *since >= IDLE_TIMEOUT);
        let closed: Vec<_> = idle.drain(..old).collect();
        drop(idle);
        drop(closed);
    }
}
