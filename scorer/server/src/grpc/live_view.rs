//! `kvatlas.v1.LiveView`.

use common_live::ScorerStream;
use common_server::access::Caller;
use proto_api::v1::ProcessMessage;
use proto_api::v1::live_view_server::LiveView;
use tonic::{Request, Response, Status, Streaming};

use super::service::GrpcService;

#[tonic::async_trait]
impl LiveView for GrpcService {
    type JoinStream = ScorerStream;

    async fn join(
        &self,
        request: Request<Streaming<ProcessMessage>>,
    ) -> Result<Response<ScorerStream>, Status> {
        let caller = Caller::of(request.extensions());
        let stream = self
            .scorer
            .hub()
            .join_from(caller, request.into_inner(), &self.stop);
        Ok(Response::new(stream))
    }
}
