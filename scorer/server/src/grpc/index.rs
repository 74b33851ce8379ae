//! `kvatlas.v1.Index`.

use std::pin::Pin;

use futures::{Stream, StreamExt};
use indexer_store::{IndexWatch, WatchError, WatchItem};
use proto_api::v1::index_server::Index;
use proto_api::v1::watch_response::Item;
use proto_api::v1::{
    Changes, Delta, Heartbeat, ListEndpointsRequest, ListEndpointsResponse, SnapshotBegin,
    SnapshotEnd, SnapshotPiece, StatsRequest, StatsResponse, WatchRequest, WatchResponse,
};
use proto_api::{Failure, FailureKind};
use proto_model::Revision;
use tonic::{Request, Response, Status};

use super::GrpcService;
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
        let page = listing::endpoints(self.scorer.scoring(), &filter)?;
        Ok(Response::new(ListEndpointsResponse {
            endpoints: page.endpoints.iter().map(Into::into).collect(),
            next_page_token: page.next_page_token,
            revision: page.freshness.revision.0,
            age_ms: page.freshness.age_ms,
            stores: page.freshness.stores.iter().map(Into::into).collect(),
        }))
    }

    async fn stats(&self, _: Request<StatsRequest>) -> Result<Response<StatsResponse>, Status> {
        Ok(Response::new(
            (&listing::stats(self.scorer.scoring())).into(),
        ))
    }

    type WatchStream = Pin<Box<dyn Stream<Item = Result<WatchResponse, Status>> + Send>>;

    async fn watch(
        &self,
        request: Request<WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let request = request.into_inner();
        let store = self.store(request.cluster.as_deref())?;
        let permit = self.scorer.open_stream().map_err(Failure::from)?;
        let items = store.watch(request.after.map(Revision));
        let responses = items.map(move |item| {
            // The closure owns the permit, so dropping the stream releases it.
            let _ = &permit;
            item.map(response).map_err(|error| failure(&error).into())
        });
        // A watch never ends by itself, so a shutdown must end it.
        let stopped = self.stop.clone().cancelled_owned();
        Ok(Response::new(Box::pin(responses.take_until(stopped))))
    }
}

fn response(item: WatchItem) -> WatchResponse {
    let wire = |deltas: &[proto_model::Delta]| deltas.iter().map(Delta::from).collect();
    let item = match item {
        WatchItem::SnapshotBegin => Item::SnapshotBegin(SnapshotBegin {}),
        WatchItem::Snapshot(deltas) => Item::Snapshot(SnapshotPiece {
            deltas: wire(&deltas),
        }),
        WatchItem::SnapshotEnd(revision) => Item::SnapshotEnd(SnapshotEnd {
            revision: revision.0,
        }),
        WatchItem::Deltas {
            revision,
            applied_at_ms,
            deltas,
        } => Item::Changes(Changes {
            revision: revision.0,
            applied_at_ms,
            deltas: wire(&deltas),
            more: false,
        }),
        WatchItem::Heartbeat { revision, at_ms } => Item::Heartbeat(Heartbeat {
            revision: revision.0,
            at_ms,
        }),
    };
    WatchResponse { item: Some(item) }
}

/// `Unavailable` makes the caller watch again from its last revision.
fn failure(error: &WatchError) -> Failure {
    Failure::new(FailureKind::Unavailable, error.to_string())
}
