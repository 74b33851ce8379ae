//! `kvatlas.v1.Picker` over gRPC, and the rights of its callers in any protocol.

use std::sync::Arc;
use std::time::Duration;

use common_server::access::{Caller, Right};
use common_server::guard::RequestTimeoutLayer;
use ipnet::IpNet;
use proto_api::v1::picker_server::{self, PickerServer};
use proto_api::{Failure, FailureKind, limits, v1};
use router_decision::{Decide, PickerSettings, REGIONS_HEADER};
use tokio::sync::{Semaphore, SemaphorePermit};
use tonic::body::Body;
use tonic::codec::CompressionEncoding;
use tonic::codegen::http::{Request as HttpRequest, Response as HttpResponse};
use tonic::service::{LayerExt, Routes};
use tonic::{Request, Response, Status};
use tower::limit::{ConcurrencyLimit, GlobalConcurrencyLimitLayer};
use tower::{Layer, Service, ServiceBuilder, service_fn};

use crate::{PickHandler, PickRights};

/// The time for a gRPC message to arrive and for a batch to be placed. The wait in flow control is
/// added to it.
const CALL_TIMEOUT: Duration = Duration::from_secs(30);

/// Serves [`PickHandler`] to remote callers.
#[derive(Clone)]
pub struct PickService {
    picks: Arc<PickHandler>,
    operators: Arc<[IpNet]>,
    /// Only half of the gRPC calls may be picks, so that reports never wait behind flow control.
    grpc_picks: Arc<Semaphore>,
}

impl PickService {
    /// The picks that a protocol answers at a time. Over HTTP as many again wait unread, and reports
    /// have a limit of the same size. Further picks are refused as busy.
    pub const CALLS_MAX: usize = 1024;

    #[must_use]
    pub fn new(picks: Arc<PickHandler>, settings: &PickerSettings) -> Self {
        Self {
            picks,
            operators: settings.operator_networks.as_slice().into(),
            grpc_picks: Arc::new(Semaphore::new(Self::CALLS_MAX)),
        }
    }

    #[must_use]
    pub fn picks(&self) -> &PickHandler {
        &self.picks
    }

    /// The gRPC service, with its limits on time, size and concurrent calls.
    #[must_use]
    pub fn grpc_routes(&self) -> Routes {
        // Each call gets its own timeout, because that of flow control can be reloaded.
        let with_timeout = |inner: ConcurrencyLimit<PickerServer<Self>>| {
            let decider = Arc::clone(&self.picks.decider);
            service_fn(move |request: HttpRequest<Body>| {
                let timeout = RequestTimeoutLayer {
                    limit: CALL_TIMEOUT.saturating_add(decider.queue_timeout()),
                    refusal: too_late,
                };
                timeout.layer(inner.clone()).call(request)
            })
        };
        let layers = ServiceBuilder::new()
            .layer_fn(with_timeout)
            .layer(GlobalConcurrencyLimitLayer::new(2 * Self::CALLS_MAX));

        let server = PickerServer::new(self.clone())
            .accept_compressed(CompressionEncoding::Gzip)
            .max_decoding_message_size(limits::MESSAGE_BYTES);
        Routes::new(layers.named_layer(server))
    }

    /// Without a list of clients everybody may write. Even then only operators add engines, because
    /// an engine of the pool receives prompts and the engines' key.
    #[must_use]
    pub fn rights(&self, caller: &Caller) -> PickRights {
        let writes = caller.right().is_none_or(|right| right >= Right::Write);
        let is_listed_client = caller.right().is_some();
        let adds = writes && (is_listed_client || caller.is_local() || self.is_operator(caller));
        PickRights { writes, adds }
    }

    fn is_operator(&self, caller: &Caller) -> bool {
        let Some(address) = caller.address() else {
            return false;
        };
        let ip = address.ip().to_canonical();
        self.operators.iter().any(|network| network.contains(&ip))
    }

    fn check_regions<T>(&self, request: &Request<T>) -> Result<(), Failure> {
        let lists = request.metadata().get_all(REGIONS_HEADER).iter();
        self.picks
            .check_regions_header(lists.map(|list| list.as_bytes()))
    }

    fn pick_permit(&self) -> Result<SemaphorePermit<'_>, Failure> {
        self.grpc_picks.try_acquire().map_err(|_| {
            let message = format!(
                "{} picks wait for their responses: try again",
                Self::CALLS_MAX
            );
            Failure::new(FailureKind::Busy, message)
        })
    }
}

#[tonic::async_trait]
impl picker_server::Picker for PickService {
    async fn pick(
        &self,
        request: Request<v1::PickRequest>,
    ) -> Result<Response<v1::PickResponse>, Status> {
        let _permit = self.pick_permit()?;
        self.check_regions(&request)?;
        let rights = self.rights(&Caller::of(request.extensions()));
        let response = self.picks.pick(request.into_inner(), rights).await?;
        Ok(response.into())
    }

    async fn pick_batch(
        &self,
        request: Request<v1::PickBatchRequest>,
    ) -> Result<Response<v1::PickBatchResponse>, Status> {
        let _permit = self.pick_permit()?;
        self.check_regions(&request)?;
        let rights = self.rights(&Caller::of(request.extensions()));
        let response = self.picks.pick_batch(request.into_inner(), rights).await?;
        Ok(response.into())
    }

    async fn report(
        &self,
        request: Request<v1::PickReportRequest>,
    ) -> Result<Response<v1::PickReportResponse>, Status> {
        let rights = self.rights(&Caller::of(request.extensions()));
        let response = self.picks.report(request.into_inner(), rights).await?;
        Ok(response.into())
    }
}

fn too_late(limit: Duration) -> HttpResponse<Body> {
    let message = format!("the request was not there, and answered, within {limit:?}");
    Status::deadline_exceeded(message).into_http()
}
