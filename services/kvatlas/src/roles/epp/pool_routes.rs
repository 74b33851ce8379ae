//! `GET /v1/pool`, and `POST /v1/pool/{add,drain,remove}` with `{"endpoint": "..."}`.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Json;
use axum::routing::{get, post};
use common_server::audit::Caller;
use ipnet::IpNet;
use router_decision::Decider;
use router_discovery::{ListedEndpoint, PoolControl, PoolControlError};
use router_monitor::{Engine, Engines};
use serde::Deserialize;

use crate::commands::pool::{Listed, ListedCause, ListedLoad, ListedPeer, Pool};

pub(super) type HttpError = (StatusCode, String);

struct PoolRoutes {
    pool: PoolControl,
    decider: Arc<Decider>,
    engines: Arc<Engines>,
    /// The networks from which the pool may be changed.
    operators: Vec<IpNet>,
}

pub(super) fn router(
    pool: PoolControl,
    decider: Arc<Decider>,
    engines: Arc<Engines>,
    operators: Vec<IpNet>,
) -> Router {
    let routes = PoolRoutes {
        pool,
        decider,
        engines,
        operators,
    };
    Router::new()
        .route("/v1/pool", get(list))
        .route("/v1/pool/{change}", post(change))
        .with_state(Arc::new(routes))
}

/// Gives what `GET /v1/pool` answers.
pub(super) fn lister(
    pool: PoolControl,
    decider: Arc<Decider>,
    engines: Arc<Engines>,
) -> impl Fn() -> Pool + Send + Sync + 'static {
    let routes = PoolRoutes {
        pool,
        decider,
        engines,
        operators: Vec::new(),
    };
    move || routes.listed()
}

async fn list(State(routes): State<Arc<PoolRoutes>>) -> Json<Pool> {
    Json(routes.listed())
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PoolEdit {
    endpoint: String,
}

/// Answers with the changed endpoints and their in-flight requests.
async fn change(
    State(routes): State<Arc<PoolRoutes>>,
    Path(change): Path<String>,
    caller: Caller,
    Json(PoolEdit { endpoint }): Json<PoolEdit>,
) -> Result<Json<Pool>, HttpError> {
    if !caller.is_administrator() && !caller.is_local() {
        check_operator(caller.address(), &routes.operators)?;
    }
    let changed = match change.as_str() {
        "add" => routes.pool.add(&endpoint).await,
        "drain" => routes.pool.drain(&endpoint),
        "remove" => routes.pool.remove(&endpoint),
        _ => {
            let known = "there are /v1/pool/add, /v1/pool/drain and /v1/pool/remove\n";
            return Err((StatusCode::NOT_FOUND, known.to_owned()));
        }
    };
    caller.audit(&format!("pool: {change} {endpoint}"), changed.is_ok());
    let changed = changed.map_err(|error| (status(&error), format!("{error}\n")))?;
    Ok(Json(Pool {
        endpoints: routes.described(changed),
        troubles: Vec::new(),
    }))
}

/// Only operators may change the pool, because an added endpoint receives prompts.
pub(super) fn check_operator(
    client: Option<SocketAddr>,
    operators: &[IpNet],
) -> Result<(), HttpError> {
    let ip = client.map(|client| client.ip().to_canonical());
    let is_operator = |ip: IpAddr| operators.iter().any(|network| network.contains(&ip));
    if ip.is_some_and(is_operator) {
        return Ok(());
    }
    let from = ip.map_or_else(|| "here".to_owned(), |ip| ip.to_string());
    let reason = format!(
        "the pool is not changed from {from}: ask at localhost on its own machine, or list the \
         network in epp.operator_networks\n"
    );
    Err((StatusCode::FORBIDDEN, reason))
}

impl PoolRoutes {
    fn listed(&self) -> Pool {
        let mut troubles = self.pool.troubles();
        troubles.extend(self.decider.shared_p2p_port());
        Pool {
            endpoints: self.described(self.pool.list()),
            troubles,
        }
    }

    fn described(&self, listed: Vec<ListedEndpoint>) -> Vec<Listed> {
        let (roster, requests) = (self.engines.current(), self.decider.in_flight());
        let described = listed.into_iter().map(|listed| {
            let endpoint = &listed.endpoint;
            // A removed engine is gone from the roster, and may still have requests.
            let engine = roster.of(endpoint);
            let engine = engine.map_or_else(|| Engine::at(endpoint.address), Arc::clone);
            let (described, sample) = (engine.description(), engine.load());
            let why = engine.cause().filter(|_| roster.of(endpoint).is_some());
            let (models, used) = (engine.models(), self.decider.use_of(&engine));
            let models = models.iter().flat_map(|models| models.iter());
            Listed {
                name: endpoint.name.clone(),
                address: endpoint.address,
                url: endpoint.url.to_string(),
                listed_by: listed.listed_by.as_str().to_owned(),
                role: endpoint.role().map(str::to_owned),
                drained: listed.drained,
                requests: requests(&engine),
                conversations: used.conversations,
                live_tokens: used.live_tokens,
                source: used.is_source,
                state: roster
                    .of(endpoint)
                    .map_or("removed", |it| it.state().as_str())
                    .to_owned(),
                cause: why.map(|cause| cause.explain()).map(|why| ListedCause {
                    level: why.level,
                    seen: why.seen.to_owned(),
                    advice: why.advice.to_owned(),
                }),
                kind: described.as_ref().map(|it| it.kind).unwrap_or_default(),
                version: described.as_ref().and_then(|it| it.version.clone()),
                ranks: described.map(|it| it.ranks).unwrap_or_default(),
                models: models.map(|model| model.id.clone()).collect(),
                peer: engine.peer().map(|peer| ListedPeer {
                    region: peer.region(),
                    round_trip_ms: peer.round_trip().map(|took| took.as_secs_f64() * 1e3),
                    ranks: engine.mean_load("").map_or(0, |mean| mean.ranks),
                }),
                load: sample.map(|sample| ListedLoad {
                    waiting: sample.load.waiting,
                    running: sample.load.running,
                    kv_usage: sample.load.kv_usage,
                }),
            }
        });
        described.collect()
    }
}

fn status(error: &PoolControlError) -> StatusCode {
    match error {
        PoolControlError::Unknown { .. } => StatusCode::NOT_FOUND,
        PoolControlError::Endpoint(_) | PoolControlError::NoAddress { .. } => {
            StatusCode::BAD_REQUEST
        }
        PoolControlError::ListedElsewhere { .. } | PoolControlError::Full => StatusCode::CONFLICT,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_operators_change_the_pool() {
        let operators = ["10.0.0.0/8".parse().unwrap()];
        let may = |client: &str| check_operator(Some(client.parse().unwrap()), &operators).is_ok();
        assert!(may("10.0.0.1:1") && may("[::ffff:10.1.2.3]:1"));
        assert!(!may("192.168.0.1:1") && !may("127.0.0.1:1"));
        let (status, reason) = check_operator(None, &operators).unwrap_err();
        assert!(status == StatusCode::FORBIDDEN && reason.contains("epp.operator_networks"));
    }
}
