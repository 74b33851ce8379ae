//! `GET /v1/pool`, and `POST /v1/pool/{add,drain,remove}` with `{"endpoint": "..."}`.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use axum::Router;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use axum::response::Json;
use axum::routing::{get, post};
use ipnet::IpNet;
use router_discovery::{ListedEndpoint, Loads, PoolControl, PoolControlError};
use serde::Deserialize;
use services_edge::audit::Caller;

use crate::pool::{Listed, ListedLoad, Pool};

type HttpError = (StatusCode, String);

struct PoolRoutes {
    pool: PoolControl,
    requests: Box<dyn Fn(SocketAddr) -> u32 + Send + Sync>,
    loads: Arc<Loads>,
    /// The networks from which the pool may be changed.
    operators: Vec<IpNet>,
}

/// `requests` gives the number of in-flight requests of an endpoint.
pub(super) fn router(
    pool: PoolControl,
    requests: impl Fn(SocketAddr) -> u32 + Send + Sync + 'static,
    loads: Arc<Loads>,
    operators: Vec<IpNet>,
) -> Router {
    let routes = PoolRoutes {
        pool,
        requests: Box::new(requests),
        loads,
        operators,
    };
    Router::new()
        .route("/v1/pool", get(list))
        .route("/v1/pool/{change}", post(change))
        .with_state(Arc::new(routes))
}

async fn list(State(routes): State<Arc<PoolRoutes>>) -> Json<Pool> {
    Json(Pool {
        endpoints: routes.described(routes.pool.list()),
        troubles: routes.pool.troubles(),
    })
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
    if !caller.is_administrator() {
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
fn check_operator(client: Option<SocketAddr>, operators: &[IpNet]) -> Result<(), HttpError> {
    let ip = client.map(|client| client.ip().to_canonical());
    let is_operator = |ip: IpAddr| operators.iter().any(|network| network.contains(&ip));
    if ip.is_some_and(|ip| ip.is_loopback() || is_operator(ip)) {
        return Ok(());
    }
    let from = ip.map_or_else(|| "here".to_owned(), |ip| ip.to_string());
    let reason = format!(
        "the pool is not changed from {from}: use its own machine, or list the network in \
         epp.operator_networks\n"
    );
    Err((StatusCode::FORBIDDEN, reason))
}

impl PoolRoutes {
    fn described(&self, listed: Vec<ListedEndpoint>) -> Vec<Listed> {
        let load = |address| {
            let load = self.loads.get(&address)?.load;
            Some(ListedLoad {
                waiting: load.waiting,
                running: load.running,
                kv_usage: load.kv_usage,
            })
        };
        let described = listed.into_iter().map(|listed| Listed {
            name: listed.endpoint.name.clone(),
            address: listed.endpoint.address,
            url: listed.endpoint.url.to_string(),
            listed_by: listed.listed_by.as_str().to_owned(),
            drained: listed.drained,
            requests: (self.requests)(listed.endpoint.address),
            load: load(listed.endpoint.address),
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
        assert!(may("127.0.0.1:1") && may("[::1]:1") && may("[::ffff:10.1.2.3]:1"));
        assert!(!may("192.168.0.1:1"));
        let (status, reason) = check_operator(None, &operators).unwrap_err();
        assert!(status == StatusCode::FORBIDDEN && reason.contains("epp.operator_networks"));
    }
}
