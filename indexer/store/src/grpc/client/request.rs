//! Chooses the gRPC call that carries a batch: `Append`, or `ChangeDrains`.

use common_server::channel::ReconnectingChannel;
use proto_api::v1::store_client::StoreClient;
use proto_api::{AppendRequest, StoreFailure, v1};
use proto_model::{Batch, Command};
use tonic::metadata::{MetadataMap, MetadataValue};
use tonic::service::interceptor::InterceptedService;
use tonic::{Code, Extensions, Request, Status};

use super::diagnosis::failure;
use crate::grpc::{ExpectedStore, RENEWS_LEASES};

/// A change of drains has a call of its own, because it needs more than the right to write.
pub(super) enum BatchRequest {
    Append(AppendRequest),
    ChangeDrains(v1::DrainChange),
}

impl BatchRequest {
    pub(super) fn of(batch: &Batch) -> Self {
        match &batch.commands[..] {
            [Command::ChangeDrains(change)] => Self::ChangeDrains(change.into()),
            _ => Self::Append(AppendRequest::of(batch)),
        }
    }

    pub(super) async fn send(
        &self,
        store: &mut StoreClient<InterceptedService<ReconnectingChannel, ExpectedStore>>,
        mut metadata: MetadataMap,
    ) -> Result<v1::AppendResponse, Status> {
        let extensions = Extensions::new();
        let response = match self {
            Self::Append(request) => {
                metadata.insert(RENEWS_LEASES, MetadataValue::from_static("1"));
                let request = Request::from_parts(metadata, extensions, request.clone());
                store.append(request).await
            }
            Self::ChangeDrains(change) => {
                let request = Request::from_parts(metadata, extensions, change.clone());
                store.change_drains(request).await
            }
        };
        Ok(response?.into_inner())
    }

    /// An ingestor waits until it is given its right. An operator's command must hear the refusal.
    pub(super) fn failure(&self, status: &Status, tls: bool) -> StoreFailure {
        match (self, status.code()) {
            (Self::ChangeDrains(_), Code::PermissionDenied | Code::Unauthenticated) => {
                let message = format!("the store rejects the scorer: {}", status.message());
                StoreFailure::Refused { message }
            }
            _ => failure(status, tls),
        }
    }

    /// The encoded size in bytes. A change of drains is far below every limit, and counts as 0.
    pub(super) fn bytes(&self) -> usize {
        match self {
            Self::Append(request) => request.len(),
            Self::ChangeDrains(_) => 0,
        }
    }
}
