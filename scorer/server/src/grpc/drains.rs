//! `kvatlas.v1.Drains`.

use common_server::access::Caller;
use proto_api::v1::drains_server::Drains as DrainsRpc;
use proto_api::v1::{ChangeDrainsRequest, DrainChange, DrainSet};
use tonic::{Request, Response, Status};

use super::service::GrpcService;

#[tonic::async_trait]
impl DrainsRpc for GrpcService {
    async fn change(
        &self,
        request: Request<ChangeDrainsRequest>,
    ) -> Result<Response<DrainSet>, Status> {
        let caller = Caller::of(request.extensions());
        let request = request.into_inner();
        let description = request.change.as_ref().and_then(describe);

        let changed = self.routes.drains().change(request).await;
        if let Some(description) = description {
            caller.audit(&description, changed.is_ok());
        }
        Ok(Response::new(changed?))
    }
}

/// `None` for a change that only reads.
fn describe(change: &DrainChange) -> Option<String> {
    let begun = change
        .begun
        .iter()
        .map(|record| format!("begin {:016x} of {}", record.id, record.name));
    let ended = change.ended.iter().map(|id| format!("end {id:016x}"));

    let parts: Vec<String> = begun.chain(ended).collect();
    (!parts.is_empty()).then(|| format!("drains: {}", parts.join(", ")))
}
