//! `/query`, `/query_by_hash` and `/workers`, in the dialects of Dynamo and Mooncake.
//!
//! Both services have routes of these names with different bodies, hashes and
//! replies. The field that names the model tells them apart: `model_name` is
//! Dynamo's, `model` Mooncake's.

mod query;
mod replies;

use std::collections::BTreeMap;

use axum::Json;
use axum::extract::rejection::QueryRejection;
use axum::extract::{Extension, Query, State};
use axum::http::StatusCode;
use axum::response::Response;
use proto_api::{Failure, FailureKind, ScoreQuery};
use scorer_replica::PublisherDirectory;
use serde::Deserialize;
use serde_json::{Value, json};

use super::json::{self, HttpFailure, ReceivedBody};
use super::state::ScorerHttpState;
use crate::admission::QueryArrival;
use crate::metrics::Rpc;
use crate::scoring::{ScoredEndpoint, SharedAddresses};
use crate::view::IndexReadView;
use query::{DEFAULT_GROUP, Dialect, DialectJson, EndpointSelection};
use replies::InstanceMatches;

pub(super) async fn query(
    State(http): State<ScorerHttpState>,
    Extension(arrival): Extension<QueryArrival>,
    body: ReceivedBody,
) -> Result<Response, HttpFailure> {
    let query = json::read(body, "token_ids", DialectJson::read)?.into_query()?;
    answer(&http, Rpc::HttpQuery, arrival, query).await
}

pub(super) async fn query_by_hash(
    State(http): State<ScorerHttpState>,
    Extension(arrival): Extension<QueryArrival>,
    body: ReceivedBody,
) -> Result<Response, HttpFailure> {
    let query = json::read(body, "token_ids", DialectJson::read)?.into_query_by_hash()?;
    answer(&http, Rpc::HttpQueryByHash, arrival, query).await
}

async fn answer(
    http: &ScorerHttpState,
    rpc: Rpc,
    arrival: QueryArrival,
    (selection, query): (EndpointSelection, ScoreQuery),
) -> Result<Response, HttpFailure> {
    let outcome = http
        .scorer
        .score_arrived(rpc, Ok(query), arrival, None)
        .await;
    match outcome.and_then(|outcome| selection.check(outcome)) {
        Ok(outcome) => reply(http, &selection, &outcome.scored_endpoints),
        Err(failure) if selection.is_empty_result(&failure) => reply(http, &selection, &[]),
        Err(failure) => Err(failure.into()),
    }
}

fn reply(
    http: &ScorerHttpState,
    selection: &EndpointSelection,
    scored_endpoints: &[ScoredEndpoint],
) -> Result<Response, HttpFailure> {
    let mut scored_endpoints: Vec<_> = scored_endpoints
        .iter()
        .filter(|scored| selection.wants(scored, &http.instances))
        .collect();
    if selection.dialect == Dialect::Dynamo {
        if scored_endpoints.is_empty()
            && let Some(failure) = selection.unknown_group()
        {
            return Err(failure.into());
        }
        scored_endpoints.retain(|scored| scored.held.matched > 0);
    }

    let listed = scored_endpoints
        .iter()
        .map(|scored| &scored.publisher.endpoint);
    let view = IndexReadView::of(http.scorer.scoring().replicas());
    let shared = SharedAddresses::among(&view.directories(), listed);
    let counts = InstanceMatches::of(&scored_endpoints, |endpoint| {
        http.instances.id(endpoint, &shared)
    });

    match selection.dialect {
        Dialect::Dynamo => json::ok_response(&replies::dynamo(&scored_endpoints, &counts)),
        Dialect::Mooncake => json::ok_response(&replies::mooncake(&selection.group, &counts)),
    }
}

#[derive(Debug, Deserialize)]
pub(super) struct WorkerParameters {
    model_name: Option<String>,
    routing_group: Option<String>,
}

/// Dynamo's `GET /workers`: every endpoint with its ranks.
pub(super) async fn workers(
    State(http): State<ScorerHttpState>,
    parameters: Result<Query<WorkerParameters>, QueryRejection>,
) -> Result<Response, HttpFailure> {
    let parameters = json::parameters(parameters)?;
    json::ok_response(&list_workers(&http, &parameters))
}

/// A routing group is a cluster here. Every rank that the index knows is listed as active.
fn list_workers(http: &ScorerHttpState, parameters: &WorkerParameters) -> Vec<Value> {
    let view = IndexReadView::of(http.scorer.scoring().replicas());
    let directories = view.directories();
    let all = || directories.iter().flat_map(PublisherDirectory::publishers);
    let shared = SharedAddresses::among(&directories, all().map(|known| &known.name.endpoint));
    let model = parameters.model_name.as_deref();
    let is_covered = model.map(|name| http.scorer.engines().covered_by(name, &directories));
    let group = parameters
        .routing_group
        .as_deref()
        .filter(|group| *group != DEFAULT_GROUP);

    let mut workers: BTreeMap<_, Value> = BTreeMap::new();
    for known in all() {
        let endpoint = &known.name.endpoint;
        if is_covered
            .as_ref()
            .is_some_and(|is_covered| !is_covered(known))
            || group.is_some_and(|group| group != endpoint.cluster())
        {
            continue;
        }

        let worker = workers.entry(endpoint).or_insert_with(|| {
            json!({
                "instance_id": number_or_text(&http.instances.id(endpoint, &shared)),
                "source": "zmq",
                "status": "active",
                "model_name": known.model(),
                "routing_group": endpoint.cluster(),
                "block_size": known.spaces.first().map_or(0, |space| space.block_size),
                "endpoints": {},
                "listeners": {},
            })
        });
        let rank = known.name.rank.0.to_string();
        let address = endpoint.address();
        worker["endpoints"][&rank] = address.into();
        worker["listeners"][&rank] = json!({ "endpoint": address, "status": "active" });
    }
    workers.into_values().collect()
}

/// Dynamo's ids are numbers.
fn number_or_text(id: &str) -> Value {
    id.parse::<u64>().map_or_else(|_| id.into(), Value::from)
}

#[derive(Debug, Deserialize)]
struct WorkerJson {
    instance_id: u64,
    #[serde(default)]
    endpoint: String,
}

impl WorkerJson {
    fn read(body: ReceivedBody) -> Result<Self, Failure> {
        json::parse(&json::received(body)?)
    }
}

/// Dynamo's clients register a worker before they query. The ingestor finds engines by itself, so a
/// registration only gives the host's endpoints the client's id.
pub(super) async fn register(
    State(http): State<ScorerHttpState>,
    body: ReceivedBody,
) -> Result<(StatusCode, Json<Value>), HttpFailure> {
    let worker = WorkerJson::read(body)?;
    let id = worker.instance_id.to_string();

    let view = IndexReadView::of(http.scorer.scoring().replicas());
    let directories = view.directories();
    http.instances.make_room(|host| {
        directories
            .iter()
            .any(|directory| directory.at_address(host).next().is_some())
    });

    http.instances.register(&id, &worker.endpoint)?;
    Ok((StatusCode::CREATED, Json(json!({"status": "ok"}))))
}

pub(super) async fn unregister(
    State(http): State<ScorerHttpState>,
    body: ReceivedBody,
) -> Result<Json<Value>, HttpFailure> {
    let id = WorkerJson::read(body)?.instance_id.to_string();
    if !http.instances.unregister(&id) {
        let text = format!("no instance {id} is registered here");
        return Err(Failure::new(FailureKind::NotFound, text).into());
    }
    Ok(Json(json!({"status": "ok"})))
}
