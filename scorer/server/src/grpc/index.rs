//! `kvatlas.v1.Index`.

use std::pin::Pin;
use std::sync::Arc;

use futures::{Stream, StreamExt};
use indexer_store::grpc::requested_watch;
use indexer_store::{IndexWatch, WatchError};
use proto_api::v1::index_server::Index;
use proto_api::v1::{
    KeySample, ListEndpointsRequest, ListEndpointsResponse, SampleKeysRequest, StatsRequest,
    StatsResponse, WatchRequest, WatchResponse,
};
use proto_api::{Failure, FailureKind, StoreFailure};
use tokio::task::spawn_blocking;
use tonic::{Request, Response, Status};

use super::service::GrpcService;
use crate::listing::{self, EndpointFilter};

impl GrpcService {
    /// The store to watch: the named one, or the only one. The histories of several stores have no
    /// common order, so they cannot be merged into one stream.
    fn store(&self, cluster: Option<&str>) -> Result<&dyn IndexWatch, Failure> {
        let replicas = self.scorer.scoring().replicas();
        let mut matching = replicas
            .iter()
            .zip(&self.stores)
            .filter(|(replica, _)| cluster.is_none_or(|cluster| cluster == replica.name()));
        let (kind, seen) = match (matching.next(), matching.next()) {
            (Some((_, store)), None) => return Ok(&**store),
            (Some(_), Some(_)) => {
                let seen = "several stores are followed".to_owned();
                (FailureKind::InvalidArgument, seen)
            }
            (None, _) => {
                let cluster: String = cluster.unwrap_or_default().chars().take(64).collect();
                let seen = format!("no store of cluster {cluster:?} is followed");
                (FailureKind::NotFound, seen)
            }
        };

        let names: Vec<_> = replicas.iter().map(|replica| replica.name()).collect();
        let text = format!("{seen}; set cluster to one of {}", names.join(", "));
        Err(Failure::of_field(kind, "cluster", text))
    }
}

#[tonic::async_trait]
impl Index for GrpcService {
    async fn list_endpoints(
        &self,
        request: Request<ListEndpointsRequest>,
    ) -> Result<Response<ListEndpointsResponse>, Status> {
        let request = request.into_inner();
        let filter = EndpointFilter {
            model: request.model,
            cluster: request.cluster,
            page_size: request.page_size as usize,
            page_token: request.page_token,
        };
        let page = self.scorer.scoring().list_endpoints(&filter)?;
        Ok(Response::new(page))
    }

    async fn stats(&self, _: Request<StatsRequest>) -> Result<Response<StatsResponse>, Status> {
        Ok(Response::new(listing::stats(self.scorer.engines())))
    }

    async fn sample_keys(
        &self,
        request: Request<SampleKeysRequest>,
    ) -> Result<Response<KeySample>, Status> {
        // An answer can have millions of keys.
        let scorer = Arc::clone(&self.scorer);
        let sample = spawn_blocking(move || scorer.sample_keys(request.into_inner()))
            .await
            .map_err(|error| Status::internal(error.to_string()))??;
        Ok(Response::new(sample))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<WatchResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let request = request.into_inner();
        let store = self.store(request.cluster.as_deref())?;
        let permit = self.scorer.open_stream().map_err(Failure::from)?;

        let items = requested_watch(store, &request);
        let responses = items.map(move |item| {
            // The closure owns the permit, so dropping the stream releases it.
            let _ = &permit;
            item.map(WatchResponse::from).map_err(failure)
        });

        // A watch never ends by itself, so a shutdown must end it.
        let stopped = self.stop.clone().cancelled_owned();
        Ok(Response::new(Box::pin(responses.take_until(stopped))))
    }
}

/// `Unavailable` makes the caller watch again from its last revision.
fn failure(error: WatchError) -> Status {
    match error {
        WatchError::Diverged { at } => StoreFailure::Diverged { at }.into(),
        other => Failure::new(FailureKind::Unavailable, other.to_string()).into(),
    }
}
