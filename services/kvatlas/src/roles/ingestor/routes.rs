//! The ingestor's HTTP routes for operators: its report, and the removal of endpoints.

use std::collections::BTreeSet;
use std::sync::Arc;

use axum::Router;
use axum::extract::{Query, State};
use axum::http::StatusCode;
use axum::response::Json;
use axum::routing::{delete, get};
use common_server::audit::Caller;
use indexer_ingest::{Monitor, PublisherView, cursors};
use indexer_store::{AppendError, IndexWriter};
use proto_model::{Batch, Command, Endpoint, Publisher, Rank};
use serde::Deserialize;

use crate::commands::doctor::{IngestReport, ReportedEngine, ReportedFinding, ReportedPublisher};

/// The number of ranks to look up in the store if the request names none.
const RANKS: u32 = 256;
/// The most endpoints that a 404 response lists.
const MAX_LISTED: usize = 20;

/// `GET /v1/ingest`, and `DELETE /v1/endpoints?endpoint=CLUSTER/ADDRESS[&rank=N]`.
pub(super) fn router(monitor: Monitor, store: Arc<dyn IndexWriter>) -> Router {
    let remove = Router::new()
        .route("/v1/endpoints", delete(remove))
        .with_state((monitor.clone(), store));
    let report = Router::new()
        .route("/v1/ingest", get(report))
        .with_state(monitor);
    report.merge(remove)
}

async fn report(State(monitor): State<Monitor>) -> Json<IngestReport> {
    Json(ingest_report(&monitor).await)
}

pub(crate) async fn ingest_report(monitor: &Monitor) -> IngestReport {
    let findings = monitor
        .findings()
        .list()
        .into_iter()
        .map(|finding| ReportedFinding {
            kind: finding.kind.as_str().to_owned(),
            subject: finding.subject,
            seen: finding.seen,
            expected: finding.expected,
            advice: finding.advice,
            count: finding.count,
        });
    let publishers = monitor.publishers().await;
    let pool = monitor.pool();
    let engines = pool.engines.iter().map(|engine| ReportedEngine {
        address: engine.address,
        can_publish: engine.can_publish,
        is_left_to_peer: engine.is_left_to_peer,
    });
    IngestReport {
        engines: engines.collect(),
        silent_peers: monitor.silent_peers().await,
        findings: findings.collect(),
        publishers: publishers.iter().map(reported).collect(),
    }
}

fn reported(view: &PublisherView) -> ReportedPublisher {
    ReportedPublisher {
        publisher: view.publisher.to_string(),
        connections: view.connections,
        replaying: view.replaying,
        replayable: view.replayable,
        restarts: view.restarts,
        lag: view.lag(),
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct Removal {
    endpoint: String,
    rank: Option<u32>,
}

async fn remove(
    State((monitor, store)): State<(Monitor, Arc<dyn IndexWriter>)>,
    caller: Caller,
    Query(removal): Query<Removal>,
) -> Result<StatusCode, (StatusCode, String)> {
    let endpoint: Endpoint = removal
        .endpoint
        .parse()
        .map_err(|error| (StatusCode::BAD_REQUEST, format!("endpoint: {error}\n")))?;
    let rank = removal.rank.map(Rank);
    let change = match rank {
        Some(Rank(rank)) => format!("forget rank {rank} of {endpoint}"),
        None => format!("forget {endpoint}"),
    };
    let removed = remove_endpoint(endpoint, rank, &monitor, store.as_ref()).await;
    caller.audit(&change, removed.is_ok());
    removed.map(|()| StatusCode::NO_CONTENT)
}

/// Removes the endpoint, or one rank of it, from the store.
///
/// # Errors
/// 404, with a list of this ingestor's endpoints, if neither it nor the store knows the endpoint.
/// 503 if the store does not accept the batch.
async fn remove_endpoint(
    endpoint: Endpoint,
    rank: Option<Rank>,
    monitor: &Monitor,
    store: &dyn IndexWriter,
) -> Result<(), (StatusCode, String)> {
    let unavailable = |error: AppendError| (StatusCode::SERVICE_UNAVAILABLE, format!("{error}\n"));
    let seen: BTreeSet<Publisher> = monitor
        .publishers()
        .await
        .into_iter()
        .map(|view| view.publisher)
        .collect();
    let is_meant =
        |seen: &&Publisher| seen.endpoint == endpoint && rank.is_none_or(|rank| seen.rank == rank);
    let here: Vec<Publisher> = seen.iter().filter(is_meant).cloned().collect();
    if here.is_empty() {
        let ranks = rank.map_or(0..RANKS, |rank| rank.0..rank.0.saturating_add(1));
        let named = ranks.map(|rank| Publisher {
            endpoint: endpoint.clone(),
            rank: Rank(rank),
        });
        let cursors = cursors(named.collect(), store).await.map_err(unavailable)?;
        if cursors.iter().all(Option::is_none) {
            return Err((StatusCode::NOT_FOUND, unknown(&endpoint, rank, &seen)));
        }
    }
    let commands = vec![Command::EndpointRemoved { endpoint, rank }];
    store
        .append(&Batch { commands })
        .await
        .map_err(unavailable)?;
    for publisher in here {
        monitor.forget(publisher).await;
    }
    Ok(())
}

fn unknown(endpoint: &Endpoint, rank: Option<Rank>, seen: &BTreeSet<Publisher>) -> String {
    let what = rank.map_or_else(String::new, |rank| format!(" rank {} of", rank.0));
    let known: BTreeSet<String> = seen
        .iter()
        .map(|publisher| publisher.endpoint.to_string())
        .collect();
    let mut text: Vec<&str> = known.iter().take(MAX_LISTED).map(String::as_str).collect();
    if known.len() > MAX_LISTED {
        text.push("...");
    }
    let text = match text.is_empty() {
        true => "none".to_owned(),
        false => text.join(", "),
    };
    format!(
        "the store does not know{what} {endpoint}; heard here: {text}. A scorer with scorer.stores \
         lists endpoints under the store's label; here the cluster of their own name is meant\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_is_known_is_named() {
        let endpoint = |address: &str| Endpoint::new("default", address).unwrap();
        let seen = |address: &str, rank| Publisher {
            endpoint: endpoint(address),
            rank: Rank(rank),
        };
        let known = BTreeSet::from([seen("10.0.0.1:8000", 0), seen("10.0.0.1:8000", 1)]);
        let text = unknown(&endpoint("10.0.0.2:8000"), Some(Rank(3)), &known);
        assert!(text.contains("rank 3 of default/10.0.0.2:8000"), "{text}");
        assert_eq!(text.matches("10.0.0.1:8000").count(), 1, "{text}");
        let text = unknown(&endpoint("10.0.0.2:8000"), None, &BTreeSet::new());
        assert!(text.contains("heard here: none"), "{text}");
    }
}
