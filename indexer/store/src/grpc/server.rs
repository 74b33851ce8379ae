//! The server: serves any `IndexWriter` and `IndexWatch` as `kvatlas.v1.Store`.

mod handlers;
mod messages;
mod watch;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use common_server::metrics::Registry;
use proto_api::StoreFailure;
use proto_api::v1::store_server::StoreServer;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tonic::body::Body;
use tonic::codegen::http::{Request, Response};
use tonic::codegen::{BoxFuture, Context, Poll, Service};
use tonic::server::NamedService;

use self::handlers::Handlers;
use super::metrics::ServerMetrics;
use crate::seam::{AppendError, IndexWatch, IndexWriter, WatchError};

/// Limits of a [`StoreService`].
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StoreServiceSettings {
    /// Largest append accepted, in bytes on the wire. Set it to at least the store's limit, which
    /// counts [`crate::batch_weight`]; that weight is never less than the wire size.
    pub batch_bytes_max: usize,
    /// Concurrent appends. Each takes up to three times `batch_bytes_max` of memory.
    pub appends_max: usize,
    /// Appends that wait, unread, for a permit. One more is refused with
    /// `RESOURCE_EXHAUSTED`.
    pub appends_waiting_max: usize,
    /// How long an append may take before its caller gets an unknown outcome. A shorter
    /// `grpc-timeout` takes precedence.
    pub append_deadline: Duration,
    /// Open watches. One more is refused with `RESOURCE_EXHAUSTED`.
    pub watches_max: usize,
    /// A watch that leaves pending messages unread for this long is cut off.
    pub slow_after: Duration,
}

impl Default for StoreServiceSettings {
    fn default() -> Self {
        Self {
            batch_bytes_max: 8 << 20,
            appends_max: 32,
            appends_waiting_max: 1024,
            append_deadline: Duration::from_secs(30),
            watches_max: 1024,
            slow_after: Duration::from_secs(10),
        }
    }
}

/// A store as a service for tonic's router. Clones share one service.
///
/// An append gets its permit before its bytes are read, which bounds the memory of appends. An
/// append continues after its caller has disconnected or its deadline has passed.
#[derive(Clone)]
pub struct StoreService {
    server: StoreServer<Handlers>,
    appends: Arc<Semaphore>,
    appends_waiting: Arc<Semaphore>,
    drain: CancellationToken,
    metrics: ServerMetrics,
}

/// Travels in the request's extensions from admission to the append itself.
#[derive(Debug, Clone)]
struct AppendPermit {
    _permit: Arc<OwnedSemaphorePermit>,
}

impl StoreService {
    #[must_use]
    pub fn new(
        writer: Arc<dyn IndexWriter>,
        watch: Arc<dyn IndexWatch>,
        settings: StoreServiceSettings,
    ) -> Self {
        let drain = CancellationToken::new();
        let metrics = ServerMetrics::default();
        let appends = Arc::new(Semaphore::new(settings.appends_max));
        let appends_waiting = Arc::new(Semaphore::new(settings.appends_waiting_max));
        let message_bytes = settings.batch_bytes_max;

        let calls = Handlers {
            writer,
            watch,
            watches: Arc::new(Semaphore::new(settings.watches_max)),
            settings,
            drain: drain.clone(),
            metrics: metrics.clone(),
            writer_lease: Arc::default(),
        };
        Self {
            server: StoreServer::new(calls).max_decoding_message_size(message_bytes),
            appends,
            appends_waiting,
            drain,
            metrics,
        }
    }

    /// Adds this service's metrics, named `kvatlas_store_server_*`.
    pub fn register(&self, registry: &mut Registry) {
        registry.include(&self.metrics.registry);
    }

    /// Refuses new calls and ends all watches with `UNAVAILABLE`, so that clients move to another
    /// node. Appends in flight are still answered.
    pub fn drain(&self) {
        self.drain.cancel();
    }

    /// Waits for a permit. The caller's deadline cancels the wait by dropping the future.
    async fn admit_append(&self) -> Result<AppendPermit, StoreFailure> {
        let permit = match Arc::clone(&self.appends).try_acquire_owned() {
            Ok(permit) => Ok(permit),
            Err(_) => {
                let Ok(_waiting) = self.appends_waiting.try_acquire() else {
                    return Err(StoreFailure::Busy {
                        message: "too many appends wait already; send fewer at a time".to_owned(),
                    });
                };
                tokio::select! {
                    permit = Arc::clone(&self.appends).acquire_owned() => permit,
                    () = self.drain.cancelled() => return Err(draining()),
                }
            }
        };

        match permit {
            Ok(permit) if !self.drain.is_cancelled() => Ok(AppendPermit {
                _permit: Arc::new(permit),
            }),
            _ => Err(draining()),
        }
    }
}

/// Not `Closed`, because the client should retry at another node.
fn draining() -> StoreFailure {
    StoreFailure::Unavailable {
        message: "this node is shutting down; use another".to_owned(),
    }
}

impl std::fmt::Debug for StoreService {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("StoreService")
            .field("draining", &self.drain.is_cancelled())
            .finish_non_exhaustive()
    }
}

impl NamedService for StoreService {
    const NAME: &'static str = "kvatlas.v1.Store";
}

impl Service<Request<Body>> for StoreService {
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Self::Response, Self::Error>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        if request.uri().path() != "/kvatlas.v1.Store/Append" {
            return self.server.call(request);
        }

        let mut service = self.clone();
        Box::pin(async move {
            match service.admit_append().await {
                Ok(permit) => {
                    request.extensions_mut().insert(permit);
                    service.server.call(request).await
                }
                Err(failure) => {
                    service.metrics.append_ended(failure.as_str());
                    Ok(tonic::Status::from(failure).into_http())
                }
            }
        })
    }
}

impl From<AppendError> for StoreFailure {
    fn from(error: AppendError) -> Self {
        match error {
            AppendError::TooLarge { bytes, limit } => Self::TooLarge {
                bytes: bytes as u64,
                limit: limit as u64,
            },
            AppendError::NotLeader { leader } => Self::NotLeader { leader },
            AppendError::Refused { reason } => Self::Refused { message: reason },
            AppendError::Unavailable { reason } => Self::Unavailable { message: reason },
            AppendError::Closed { reason } => Self::Closed { message: reason },
        }
    }
}

impl From<WatchError> for StoreFailure {
    fn from(error: WatchError) -> Self {
        match error {
            WatchError::Lagged { at } => Self::Lagged { at },
            WatchError::Diverged { at } => Self::Diverged { at },
            WatchError::Unavailable { reason } => Self::Unavailable { message: reason },
            WatchError::WentBack { .. } => Self::Unavailable {
                message: error.to_string(),
            },
            WatchError::Closed { reason } => Self::Closed { message: reason },
        }
    }
}
