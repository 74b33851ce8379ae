//! The connections that clients' requests take to each engine.

use std::future::poll_fn;
use std::sync::Arc;
use std::time::Duration;

use bytes::{Bytes, BytesMut};
use common_engine::{IdleConnections, send_or_reconnect};
use common_openai::{ChunkProgressSignal, PrefillResponseFields};
use hashbrown::HashMap;
use http::header::{CONTENT_ENCODING, CONTENT_TYPE, HOST};
use http::{HeaderValue, Request, Response, StatusCode};
use http_body_util::Full;
use hyper::body::Incoming;
use parking_lot::Mutex;
use pool_monitor::{Engine, EngineId};
use router_decision::AllowedAttempt;
use tokio::time::{Instant, timeout};

use super::connection::{EngineConnection, EngineError};
use crate::reach::{REACHED_HEADER, number_in, take_comment};
use crate::settings::GatewaySettings;

/// The longest that one step may keep a KV transfer waiting. Three steps fit into its lease.
pub(super) const TRANSFER_STEP_MAX: Duration = Duration::from_secs(8);

/// Engines close unused connections after 5 s.
pub(crate) const IDLE_TIMEOUT: Duration = Duration::from_secs(3);

/// Unused connections that are kept per engine.
const IDLE_CONNECTIONS_MAX: usize = 1_024;

/// The most that is read of a stream before its first token.
pub(super) const OPENING_BYTES_MAX: usize = 256 << 10;

/// A stream that ends without a token has failed, although no event says so.
pub(super) const STATUS_WITHOUT_TOKEN: u16 = 500;

#[derive(Default)]
pub(crate) struct Upstreams(Mutex<HashMap<EngineId, Arc<Upstream>>>);

pub(crate) struct Upstream {
    pub(crate) engine: Arc<Engine>,
    host: HeaderValue,
    idle: IdleConnections<Box<EngineConnection>>,
}

/// The head of an engine's answer, and the connection that the rest comes on.
pub(crate) struct EngineAnswer {
    pub(crate) response: Response<Incoming>,
    /// The status by which the attempt is judged: the response's, or that of an error in its first event.
    pub(super) status: u16,
    /// The engines that have received the request, if the answer is from a gateway.
    pub(super) reached: Option<usize>,
    /// The beginning of the body, if it was read already.
    pub(crate) opening: Bytes,
    /// When the request was sent. Comments in the opening do not end its wait for output.
    pub(crate) sent_at: Instant,
    /// What a prefill engine adds to this answer.
    pub(crate) prefill_half: Option<Box<PrefillResponseFields>>,
    /// Set for a success, during which the engine can still die.
    pub(crate) allowed: Option<Box<AllowedAttempt>>,
    pub(crate) connection: Box<EngineConnection>,
    pub(crate) upstream: Arc<Upstream>,
}

impl EngineAnswer {
    /// Includes the 101 of an upgrade.
    pub(super) fn is_success(&self) -> bool {
        self.status < 300
    }

    /// Istio's sidecar reports its engine's crash as 503 in plain text. An engine that is full answers in JSON.
    pub(super) fn is_proxy_unavailable(&self) -> bool {
        let mut content_types = self.response.headers().get_all(CONTENT_TYPE).iter();
        self.status == 503 && content_types.any(|value| value.as_bytes().starts_with(b"text/plain"))
    }

    fn is_event_stream(&self) -> bool {
        let content_type = self.response.headers().get(CONTENT_TYPE);
        content_type.is_some_and(|value| value.as_bytes().starts_with(b"text/event-stream"))
    }

    /// Whether the body could follow the head of another such answer.
    pub(super) fn is_plain_stream(&self) -> bool {
        self.response.status() == StatusCode::OK
            && self.is_event_stream()
            && !self.response.headers().contains_key(CONTENT_ENCODING)
    }

    /// Adds the body's next piece to the opening. Returns false at the end of the body.
    pub(super) async fn read_piece(&mut self) -> Result<bool, EngineError> {
        let body = self.response.body_mut();
        let Some(frame) = poll_fn(|cx| self.connection.poll_frame(body, cx)).await else {
            return Ok(false);
        };

        let mut opening = BytesMut::from(std::mem::take(&mut self.opening));
        opening.extend_from_slice(&frame?.into_data().unwrap_or_default());
        self.reached = take_comment(&mut opening).or(self.reached);
        self.opening = opening.freeze();
        Ok(true)
    }

    /// Reads an event stream up to its first token. Returns the status of an error that comes instead.
    pub(crate) async fn read_opening(&mut self) -> Result<Option<u16>, EngineError> {
        if !self.is_event_stream() {
            return Ok(None);
        }

        while self.opening.len() < OPENING_BYTES_MAX {
            if !self.read_piece().await? {
                return Ok(Some(STATUS_WITHOUT_TOKEN));
            }

            match ChunkProgressSignal::of_opening(&self.opening) {
                ChunkProgressSignal::None => {}
                ChunkProgressSignal::Token => break,
                ChunkProgressSignal::Error(status) => return Ok(Some(status)),
            }
        }
        Ok(None)
    }
}

impl Upstreams {
    pub(crate) fn of(&self, engine: &Arc<Engine>) -> Arc<Upstream> {
        let mut all = self.0.lock();
        // An engine that has left the pool and come back has the same id, but gets new connections.
        if let Some(known) = all.get(&engine.id)
            && Arc::ptr_eq(&known.engine, engine)
        {
            return Arc::clone(known);
        }

        let host = HeaderValue::try_from(engine.endpoint.url.authority.as_str());
        let upstream = Arc::new(Upstream {
            engine: Arc::clone(engine),
            // An authority has no character that a header may not have.
            host: host.unwrap_or(HeaderValue::from_static("engine")),
            idle: IdleConnections::new(IDLE_TIMEOUT, IDLE_CONNECTIONS_MAX),
        });
        all.insert(engine.id, Arc::clone(&upstream));
        upstream
    }

    /// Closes connections that were not used for some time, and those to engines that have left.
    pub(crate) fn close_idle(&self) {
        let mut all = self.0.lock();
        all.retain(|_, upstream| upstream.engine.takes_requests());
        let upstreams: Vec<_> = all.values().map(Arc::clone).collect();
        drop(all);

        for upstream in upstreams {
            upstream.idle.close_expired();
        }
    }
}

impl Upstream {
    /// Sends a request, and repeats it once if the idle connection was closing and `may_repeat` agrees. Any
    /// other repeat is left to the retry policy.
    pub(crate) async fn send(
        self: &Arc<Self>,
        request: impl Fn() -> Request<Full<Bytes>>,
        may_repeat: impl Future<Output = bool>,
        settings: &GatewaySettings,
    ) -> Result<EngineAnswer, EngineError> {
        // A connection that ends later than the connect timeout has delivered the request.
        let sent_at = Instant::now();
        let was_closing = |error: &EngineError| {
            matches!(error, EngineError::Ended(_)) && sent_at.elapsed() < settings.connect_timeout
        };

        // The request may be what has ended the engine's process, so its first error counts.
        let connect = |first_error: Option<EngineError>| async move {
            let first_error = match first_error {
                Some(error) if !Box::pin(may_repeat).await => return Err(error),
                error => error,
            };

            // The box keeps the handshakes from enlarging the future of every request.
            let connected = Box::pin(self.connect(settings.connect_timeout)).await;
            connected.map_err(|error| first_error.unwrap_or(error))
        };

        let send = |connection| self.send_on(connection, request(), settings);
        send_or_reconnect(self.idle_connection(), send, was_closing, connect).await
    }

    /// For a request that must be sent neither twice nor late.
    pub(crate) async fn send_once(
        self: &Arc<Self>,
        request: Request<Full<Bytes>>,
        settings: &GatewaySettings,
    ) -> Result<EngineAnswer, EngineError> {
        let within = settings.connect_timeout.min(TRANSFER_STEP_MAX);
        let connection = match self.idle_connection() {
            Some(connection) => connection,
            None => self.connect(within).await?,
        };
        self.send_on(connection, request, settings).await
    }

    async fn send_on(
        self: &Arc<Self>,
        mut connection: Box<EngineConnection>,
        mut request: Request<Full<Bytes>>,
        settings: &GatewaySettings,
    ) -> Result<EngineAnswer, EngineError> {
        request.headers_mut().insert(HOST, self.host.clone());
        let prefix = &self.engine.endpoint.url.path_prefix;
        if !prefix.is_empty() {
            let path = format!("{prefix}{}", request.uri());
            // This cannot fail, because a prefix and a path form a valid path.
            *request.uri_mut() = path.parse().unwrap_or_default();
        }

        let response = connection.send(request, settings.silence_timeout).await?;
        Ok(EngineAnswer {
            status: response.status().as_u16(),
            reached: number_in(response.headers(), REACHED_HEADER),
            response,
            opening: Bytes::new(),
            sent_at: connection.silent_since(),
            prefill_half: None,
            allowed: None,
            connection,
            upstream: Arc::clone(self),
        })
    }

    async fn connect(&self, within: Duration) -> Result<Box<EngineConnection>, EngineError> {
        let stream = match timeout(within, self.engine.client().open_stream()).await {
            Ok(connected) => connected.map_err(EngineError::Connect)?,
            Err(elapsed) => return Err(EngineError::Connect(elapsed.into())),
        };

        let connection = EngineConnection::over(stream).await;
        connection.map(Box::new).map_err(EngineError::Ended)
    }

    fn idle_connection(&self) -> Option<Box<EngineConnection>> {
        self.idle.take(|connection| connection.is_reusable())
    }

    /// Keeps a connection for another request, if it is reusable.
    pub(crate) fn keep(&self, mut connection: Box<EngineConnection>) {
        if connection.is_reusable() {
            self.idle.keep(connection);
        }
    }
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use pool_discovery::{PoolEndpoint, PoolView};
    use pool_monitor::{Engines, MonitorSettings};
    use socket2::SockRef;
    use tokio::net::{TcpListener, TcpStream};
    use tokio::sync::watch;
    use tokio_util::either::Either;

    use super::*;

    /// More than the buffers of both sockets take.
    const BODY_BYTES: usize = 32 << 20;

    /// The system gives the idle connection up after 0.2 s without an acknowledgement.
    async fn upstream_with_idle_connection(listener: &TcpListener) -> Arc<Upstream> {
        let address = listener.local_addr().unwrap();
        let pool = PoolView {
            synced: true,
            endpoints: vec![Arc::new(PoolEndpoint::new("engine".to_owned(), address))],
            ..PoolView::default()
        };
        let engines = Engines::new(MonitorSettings::default(), watch::channel(pool.into()).1);
        let upstream = Upstreams::default().of(engines.unwrap().current().all().next().unwrap());

        let socket = TcpStream::connect(address).await.unwrap();
        let user_timeout = Some(Duration::from_millis(200));
        SockRef::from(&socket)
            .set_tcp_user_timeout(user_timeout)
            .unwrap();
        let connection = EngineConnection::over(Either::Left(Either::Left(socket))).await;
        upstream.idle.keep(Box::new(connection.unwrap()));
        upstream
    }

    #[tokio::test]
    async fn request_on_a_dead_idle_connection_is_left_to_the_retry_policy() {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let upstream = upstream_with_idle_connection(&listener).await;
        let _never_read = listener.accept().await.unwrap();
        let second_connection = listener.accept();

        let request = || Request::new(Full::from(vec![0; BODY_BYTES]));
        let settings = GatewaySettings::default();
        let answered = tokio::select! {
            answered = upstream.send(request, async { true }, &settings) => answered,
            _ = second_connection => panic!("the request was repeated"),
        };

        assert!(matches!(answered, Err(EngineError::Dead(_))));
    }
}
