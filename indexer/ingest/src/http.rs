//! The ingestor's HTTP routes for operators: its report, and the removal of endpoints.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Json;
use axum::routing::{delete, get};
use common_server::access::Caller;
use indexer_store::{AppendError, IndexWriter};
use proto_model::{Batch, Command, Endpoint, Publisher, Rank};
use serde::Deserialize;

use crate::append::cursors;
use crate::monitor::IngestorMonitor;
use crate::report::IngestReport;

/// The number of ranks to look up in the store if the request names none.
const RANKS_LOOKED_UP: u32 = 256;
/// The most endpoints that a 404 response lists.
const LISTED_MAX: usize = 20;

type HttpError = (StatusCode, String);

/// `GET /v1/ingest`, and `DELETE /v1/endpoints?endpoint=CLUSTER/ADDRESS[&rank=N]`.
pub fn http_routes(monitor: IngestorMonitor, store: Arc<dyn IndexWriter>) -> Router {
    Router::new()
        .route("/v1/ingest", get(report))
        .route("/v1/endpoints", delete(remove))
        .with_state(IngestHttpState { monitor, store })
}

#[derive(Clone)]
struct IngestHttpState {
    monitor: IngestorMonitor,
    store: Arc<dyn IndexWriter>,
}

async fn report(State(state): State<IngestHttpState>) -> Json<IngestReport> {
    Json(IngestReport::of(&state.monitor).await)
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Removal {
    endpoint: String,
    rank: Option<u32>,
}

async fn remove(
    State(state): State<IngestHttpState>,
    caller: Caller,
    Query(removal): Query<Removal>,
) -> Result<StatusCode, HttpError> {
    let endpoint: Endpoint = removal
        .endpoint
        .parse()
        .map_err(|error| (StatusCode::BAD_REQUEST, format!("endpoint: {error}\n")))?;
    let change = match removal.rank {
        Some(rank) => format!("forget rank {rank} of {endpoint}"),
        None => format!("forget {endpoint}"),
    };

    let removed = state
        .remove_endpoint(endpoint, removal.rank.map(Rank))
        .await;
    caller.audit(&change, removed.is_ok());
    removed.map(|()| StatusCode::NO_CONTENT)
}

impl IngestHttpState {
    /// Removes the endpoint, or one rank of it, from the store.
    ///
    /// # Errors
    /// 404, with a list of this ingestor's endpoints, if neither the ingestor nor the store knows
    /// the endpoint. 503 if the store does not accept the batch.
    async fn remove_endpoint(
        &self,
        endpoint: Endpoint,
        rank: Option<Rank>,
    ) -> Result<(), HttpError> {
        let views = self.monitor.publishers().await;
        let seen: BTreeSet<Publisher> = views.into_iter().map(|view| view.publisher).collect();
        let matching: Vec<Publisher> = seen
            .iter()
            .filter(|publisher| publisher.endpoint == endpoint)
            .filter(|publisher| rank.is_none_or(|rank| publisher.rank == rank))
            .cloned()
            .collect();
        if matching.is_empty() && !self.is_in_store(&endpoint, rank).await? {
            return Err((
                StatusCode::NOT_FOUND,
                unknown_endpoint(&endpoint, rank, &seen),
            ));
        }

        let batch = Batch {
            commands: vec![Command::EndpointRemoved { endpoint, rank }],
        };
        self.store.append(&batch).await.map_err(unavailable)?;

        for publisher in matching {
            self.monitor.forget(publisher).await;
        }
        Ok(())
    }

    async fn is_in_store(
        &self,
        endpoint: &Endpoint,
        rank: Option<Rank>,
    ) -> Result<bool, HttpError> {
        let ranks = match rank {
            Some(Rank(rank)) => rank..rank.saturating_add(1),
            None => 0..RANKS_LOOKED_UP,
        };
        let publishers = ranks.map(|rank| Publisher {
            endpoint: endpoint.clone(),
            rank: Rank(rank),
        });

        let cursors = cursors(publishers.collect(), &*self.store)
            .await
            .map_err(unavailable)?;
        Ok(cursors.iter().any(Option::is_some))
    }
}

fn unavailable(error: AppendError) -> HttpError {
    (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n"))
}

fn unknown_endpoint(endpoint: &Endpoint, rank: Option<Rank>, seen: &BTreeSet<Publisher>) -> String {
    let known: BTreeSet<String> = seen
        .iter()
        .map(|publisher| publisher.endpoint.to_string())
        .collect();
    let mut listed: Vec<&str> = known.iter().take(LISTED_MAX).map(String::as_str).collect();
    if known.len() > LISTED_MAX {
        listed.push("...");
    } else if known.is_empty() {
        listed.push("none");
    }

    let rank_of = rank.map_or_else(String::new, |rank| format!(" rank {} of", rank.0));
    let listed = listed.join(", ");
    format!(
        "the store does not know{rank_of} {endpoint}; endpoints at this ingestor: {listed}. A scorer with \
         scorer.stores lists endpoints under the store's label; here the cluster of their own name \
         is meant\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn unknown_endpoint_error_lists_known_endpoints() {
        let endpoint = |address: &str| Endpoint::new("default", address).unwrap();
        let seen = |address: &str, rank| Publisher {
            endpoint: endpoint(address),
            rank: Rank(rank),
        };
        let known = BTreeSet::from([seen("10.0.0.1:8000", 0), seen("10.0.0.1:8000", 1)]);

        let text = unknown_endpoint(&endpoint("10.0.0.2:8000"), Some(Rank(3)), &known);
        assert!(text.contains("rank 3 of default/10.0.0.2:8000"), "{text}");
        assert_eq!(text.matches("10.0.0.1:8000").count(), 1, "{text}");

        let text = unknown_endpoint(&endpoint("10.0.0.2:8000"), None, &BTreeSet::new());
        assert!(text.contains("endpoints at this ingestor: none"), "{text}");
    }
}
