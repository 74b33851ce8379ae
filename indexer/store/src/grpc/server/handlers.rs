//! The calls of `kvatlas.v1.Store`.

use std::pin::Pin;
use std::sync::Arc;

use futures::Stream;
use proto_api::v1::store_server::Store;
use proto_api::{AppendRequest, StoreFailure, v1};
use proto_model::{Batch, Command};
use tokio::sync::Semaphore;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::watch::WatchResponseStream;
use super::{AppendPermit, StoreServiceSettings, draining};
use crate::grpc::metrics::ServerMetrics;
use crate::grpc::writer_lease::WriterLeaseKeeper;
use crate::grpc::{RENEWS_LEASES, requested_watch};
use crate::seam::{Appended, IndexWatch, IndexWriter};

/// A batch in memory takes less than this times its size on the wire, unless it was
/// crafted to take more.
const MEMORY_FACTOR: usize = 2;

pub(super) struct Handlers {
    pub(super) writer: Arc<dyn IndexWriter>,
    pub(super) watch: Arc<dyn IndexWatch>,
    pub(super) settings: StoreServiceSettings,
    /// One permit per watch that may still be opened.
    pub(super) watches: Arc<Semaphore>,
    pub(super) drain: CancellationToken,
    pub(super) metrics: ServerMetrics,
    pub(super) writer_lease: Arc<WriterLeaseKeeper>,
}

impl Handlers {
    async fn append_batch(
        &self,
        mut request: Request<AppendRequest>,
    ) -> Result<Appended, StoreFailure> {
        let permit = request.extensions_mut().remove::<AppendPermit>();
        let needs_lease = !request.metadata().contains_key(RENEWS_LEASES);
        let request = request.into_inner();

        let memory_max = self.settings.batch_bytes_max.saturating_mul(MEMORY_FACTOR);
        let batch = request.batch(memory_max)?;
        self.metrics.append_bytes.inc_by(request.len() as u64);

        let lease = needs_lease.then(|| Arc::clone(&self.writer_lease));
        self.append_in_time(batch, permit, lease).await
    }

    async fn append_in_time(
        &self,
        batch: Batch,
        permit: Option<AppendPermit>,
        lease: Option<Arc<WriterLeaseKeeper>>,
    ) -> Result<Appended, StoreFailure> {
        let work = tokio::spawn(append(Arc::clone(&self.writer), batch, permit, lease));
        let limit = self.settings.append_deadline;
        match timeout(limit, work).await {
            Ok(Ok(result)) => result,
            Ok(Err(_)) => Err(StoreFailure::Unavailable {
                message: "the store broke off the append".to_owned(),
            }),
            Err(_) => Err(StoreFailure::Unavailable {
                message: format!("no response within {limit:?}; the outcome is not known"),
            }),
        }
    }
}

/// Holds the permit until the append ends, even if the caller has disconnected.
async fn append(
    writer: Arc<dyn IndexWriter>,
    batch: Batch,
    permit: Option<AppendPermit>,
    lease: Option<Arc<WriterLeaseKeeper>>,
) -> Result<Appended, StoreFailure> {
    let appended = writer.append(&batch).await;
    if let Some(lease) = lease.filter(|_| appended.is_ok()) {
        lease.appended(&batch, &writer);
    }

    drop((batch, permit));
    Ok(appended?)
}

fn response(appended: &Appended) -> Response<v1::AppendResponse> {
    Response::new(v1::AppendResponse {
        leases: appended.leases.as_ref().map(Into::into),
        ..v1::AppendResponse::of(appended.revision, appended.history, &appended.outcomes)
    })
}

#[tonic::async_trait]
impl Store for Handlers {
    async fn append(
        &self,
        request: Request<AppendRequest>,
    ) -> Result<Response<v1::AppendResponse>, Status> {
        let since = Instant::now();
        let result = self.append_batch(request).await;

        let kind = result.as_ref().map_or_else(StoreFailure::as_str, |_| "ok");
        self.metrics.append_ended(kind);
        let seconds = since.elapsed().as_secs_f64();
        self.metrics.append_seconds.observe(seconds);

        Ok(response(&result?))
    }

    async fn change_drains(
        &self,
        request: Request<v1::DrainChange>,
    ) -> Result<Response<v1::AppendResponse>, Status> {
        let change = request.into_inner().try_into();
        let commands = vec![Command::ChangeDrains(change.map_err(StoreFailure::from)?)];

        let appended = self.append_in_time(Batch { commands }, None, None).await?;
        Ok(response(&appended))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<v1::WatchResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<v1::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        if self.drain.is_cancelled() {
            return Err(draining().into());
        }
        let Ok(permit) = Arc::clone(&self.watches).try_acquire_owned() else {
            let limit = self.settings.watches_max;
            let message = format!("{limit} watches are open already; watch at another node");
            return Err(StoreFailure::Busy { message }.into());
        };

        let items = requested_watch(&*self.watch, request.get_ref());
        Ok(Response::new(Box::pin(WatchResponseStream::new(
            items,
            permit,
            &self.settings,
            self.drain.clone(),
            self.metrics.clone(),
        ))))
    }
}
