//! `GET /v1/pool`, `GET /v1/pool/drains`, and `POST /v1/pool/{add,drain,remove}` with `{"endpoint": "..."}`.

mod administer;
mod drain;
mod refusals;
mod tiers;
mod weights;

use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, Query, State};
use axum::http::StatusCode;
use axum::response::{IntoResponse, Json, Response};
use axum::routing::{get, post};
use common_server::access::Caller;
use common_server::finding::Level;
use ipnet::IpNet;
use pool_discovery::{ListedEndpoint, PoolControl, PoolControlError};
use pool_monitor::{
    DrainAnswer, EndpointListing, EndpointProblem, Engine, Engines, ListedLoad, ListedPeer,
    PoolListing, PoolSnapshot,
};
use router_decision::Decider;
use serde::Serialize;

pub use self::administer::{Administration, AdministrationOutcome};
use self::administer::{Administrator, administer};
pub use self::tiers::{IndexLister, IndexedEngine};
use crate::drains::DrainFollower;
use crate::operators::{HttpError, PoolEdit, authorize};

/// Lists and changes a picker's pool for operators.
pub struct PoolAdmin {
    pub control: PoolControl,
    pub decider: Arc<Decider>,
    pub drains: Arc<DrainFollower>,
    pub engines: Arc<Engines>,
    /// Whether an ingestor in this process follows the pool, and so indexes added engines.
    pub has_ingestor: bool,
    /// The networks from which the pool may be changed.
    pub operators: Vec<IpNet>,
}

impl PoolAdmin {
    /// All routes below `/v1/pool`.
    pub fn routes(self: &Arc<Self>, index: Arc<dyn IndexLister>) -> Router {
        let administrator = Arc::new(Administrator::new(self, index));
        Router::new()
            .route("/v1/pool", get(list))
            .route(
                "/v1/pool/administer",
                post(administer).with_state(administrator),
            )
            .route("/v1/pool/drains", get(drain_progress))
            .route("/v1/pool/{change}", post(change))
            .with_state(Arc::clone(self))
    }

    /// What `GET /v1/pool` answers.
    #[must_use]
    pub fn listing(&self) -> PoolListing {
        let mut problems = self.control.problems();
        problems.extend(self.decider.shared_p2p_port());

        PoolListing {
            endpoints: self.describe_all(&self.control.list()),
            problems,
        }
    }

    pub(crate) fn describe_all(&self, endpoints: &[ListedEndpoint]) -> Vec<EndpointListing> {
        let snapshot = self.engines.current();
        endpoints
            .iter()
            .map(|listed| self.describe(listed, &snapshot))
            .collect()
    }

    fn remove(&self, id: &str) -> Result<PoolListing, PoolControlError> {
        Ok(PoolListing {
            endpoints: self.describe_all(&self.control.remove(id)?),
            problems: Vec::new(),
        })
    }

    fn describe(&self, listed: &ListedEndpoint, snapshot: &PoolSnapshot) -> EndpointListing {
        let endpoint = &listed.endpoint;

        // A removed engine is gone from the pool snapshot, but may still have in-flight requests.
        let monitored = snapshot.of(endpoint);
        let engine = monitored.map_or_else(|| Engine::at(endpoint.address), Arc::clone);
        let state = monitored.map_or("removed", |engine| engine.state().as_str());
        let cause = monitored.and_then(|engine| listed_cause(engine));

        let (kind, version, ranks) = match engine.description() {
            Some(description) => (
                description.revision.kind,
                description.revision.version,
                description.ranks,
            ),
            None => Default::default(),
        };
        let models = match engine.models() {
            Some(list) => {
                let models = list.iter().chain(list.alias());
                models.map(|model| model.id.clone()).collect()
            }
            None => Vec::new(),
        };
        let requests_at = self.decider.in_flight();
        let engine_use = self.decider.use_of(&engine);

        EndpointListing {
            name: endpoint.name.clone(),
            address: endpoint.address,
            url: endpoint.url.to_string(),
            listed_by: listed.listed_by.as_str().to_owned(),
            pod_uid: endpoint.pod_uid.clone(),
            role: endpoint.role().map(str::to_owned),
            drained: listed.drained,
            is_terminating: endpoint.is_terminating,
            requests: requests_at(&engine),
            conversations: engine_use.conversations,
            live_tokens: engine_use.live_tokens,
            is_p2p_source: engine_use.is_source,
            is_bypassed: engine.is_bypassed_for_prefill(),
            load: listed_load(&engine),
            kv_tokens: kv_tokens(&engine),
            no_load: listed_scrape_fault(&engine),
            state: state.to_owned(),
            cause,
            kind,
            version,
            ranks,
            models,
            base_models: base_models(&engine),
            pool: None,
            cluster: None,
            disagreement: None,
            peer: listed_peer(&engine),
        }
    }
}

fn base_models(engine: &Engine) -> Vec<String> {
    let list = engine.models();
    let models = list.iter().flat_map(|list| list.base_models());
    models.map(|model| model.id.clone()).collect()
}

fn kv_tokens(engine: &Engine) -> Option<u32> {
    let tokens = engine.last_load()?.load.kv_tokens;
    (tokens > 0).then_some(tokens)
}

fn listed_load(engine: &Engine) -> Option<ListedLoad> {
    let sample = engine.load()?;
    Some(ListedLoad {
        waiting: sample.load.waiting,
        running: sample.load.running,
        kv_usage: sample.load.kv_usage,
    })
}

fn listed_scrape_fault(engine: &Engine) -> Option<EndpointProblem> {
    let (seen, advice) = engine.scrape_fault()?.explain();
    engine.load().is_none().then(|| EndpointProblem {
        level: Level::Warning,
        seen: seen.to_owned(),
        advice: advice.to_owned(),
    })
}

fn listed_cause(engine: &Engine) -> Option<EndpointProblem> {
    let explanation = engine.cause()?.explain();
    Some(EndpointProblem {
        level: explanation.level,
        seen: engine.seen(&explanation),
        advice: explanation.advice.to_owned(),
    })
}

fn listed_peer(engine: &Engine) -> Option<ListedPeer> {
    let peer = engine.peer()?;
    Some(ListedPeer {
        region: peer.region(),
        round_trip_ms: peer.round_trip().map(|time| time.as_secs_f64() * 1e3),
        ranks: engine.mean_load("").map_or(0, |mean| mean.ranks),
    })
}

async fn list(State(admin): State<Arc<PoolAdmin>>) -> Json<PoolListing> {
    Json(admin.listing())
}

async fn drain_progress(
    State(admin): State<Arc<PoolAdmin>>,
    Query(edit): Query<PoolEdit>,
) -> Json<DrainAnswer> {
    if edit.this_picker {
        Json(admin.own_progress(&edit.endpoint))
    } else {
        Json(admin.progress(&edit.endpoint))
    }
}

/// Answers with the changed endpoints and their in-flight requests.
async fn change(
    State(admin): State<Arc<PoolAdmin>>,
    Path(change): Path<String>,
    caller: Caller,
    Json(edit): Json<PoolEdit>,
) -> Result<Response, HttpError> {
    authorize(&caller, &admin.operators)?;
    let endpoint = &edit.endpoint;
    if edit.this_picker && change != "drain" {
        let reason = "only /v1/pool/drain takes this_picker\n";
        return Err((StatusCode::BAD_REQUEST, reason.to_owned()));
    }

    let changed = match change.as_str() {
        "add" => admin.add(endpoint).await.map(json),
        "drain" => admin.drain(endpoint, edit.this_picker).await.map(json),
        "remove" => admin.remove(endpoint).map(json),
        _ => {
            let known = "there are /v1/pool/add, /v1/pool/drain and /v1/pool/remove\n";
            return Err((StatusCode::NOT_FOUND, known.to_owned()));
        }
    };
    caller.audit(&format!("pool: {change} {endpoint}"), changed.is_ok());

    changed.map_err(|error| (http_status(&error), format!("{error}\n")))
}

fn json(answer: impl Serialize) -> Response {
    Json(answer).into_response()
}

fn http_status(error: &PoolControlError) -> StatusCode {
    match error {
        PoolControlError::Unknown { .. } => StatusCode::NOT_FOUND,
        PoolControlError::Endpoint(_) | PoolControlError::NoAddress { .. } => {
            StatusCode::BAD_REQUEST
        }
        PoolControlError::ListedElsewhere { .. } | PoolControlError::Full => StatusCode::CONFLICT,
    }
}
