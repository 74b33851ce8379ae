//! `kvatlas.v1.Routes`.

use common_server::access::Caller;
use proto_api::v1::routes_server::Routes as RoutesRpc;
use proto_api::v1::{
    RecordRouteRequest, RecordRouteResponse, RemoveEndpointRequest, RemoveEndpointResponse,
    RouteReportRequest, RouteReportResponse,
};
use tonic::{Request, Response, Status};

use super::headers;
use super::service::GrpcService;

#[tonic::async_trait]
impl RoutesRpc for GrpcService {
    async fn record(
        &self,
        request: Request<RecordRouteRequest>,
    ) -> Result<Response<RecordRouteResponse>, Status> {
        let timeout = headers::timeout(request.metadata());
        let route = request.into_inner().try_into();
        let revision = self.routes.record(route, timeout).await?.0;
        Ok(Response::new(RecordRouteResponse { revision }))
    }

    async fn remove_endpoint(
        &self,
        request: Request<RemoveEndpointRequest>,
    ) -> Result<Response<RemoveEndpointResponse>, Status> {
        let timeout = headers::timeout(request.metadata());
        let caller = Caller::of(request.extensions());
        let request = request.into_inner();
        let change = match request.rank {
            Some(rank) => format!("remove rank {rank} of {}", request.address),
            None => format!("remove {}", request.address),
        };

        let removed = self.routes.remove(request.try_into(), timeout).await;
        caller.audit(&change, removed.is_ok());
        let revision = removed?.0;
        Ok(Response::new(RemoveEndpointResponse { revision }))
    }

    async fn report(
        &self,
        request: Request<RouteReportRequest>,
    ) -> Result<Response<RouteReportResponse>, Status> {
        let caller = Caller::of(request.extensions());
        let taken = self.reports.take(&caller, request.into_inner());
        Ok(Response::new(taken.await?))
    }
}
