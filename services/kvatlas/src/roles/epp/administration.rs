//! `POST /v1/pool/administer`: an action at all engines, or at some.

use std::sync::Arc;
use std::time::Duration;

use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::uri::PathAndQuery;
use axum::http::{Request, StatusCode};
use axum::routing::post;
use axum::{Json, Router};
use common_engine::Action;
use common_server::audit::Caller;
use ipnet::IpNet;
use router_monitor::{Administered, Engine, Engines};

use super::pool_routes::{HttpError, check_operator};
use crate::commands::administer::Administration;

pub(super) fn router(engines: Arc<Engines>, operators: Vec<IpNet>) -> Router {
    Router::new()
        .route("/v1/pool/administer", post(administer))
        .with_state((engines, operators))
}

/// The status is 200 whatever the engines have answered.
async fn administer(
    State((engines, operators)): State<(Arc<Engines>, Vec<IpNet>)>,
    caller: Caller,
    Json(asked): Json<Administration>,
) -> Result<Json<Administered>, HttpError> {
    if !caller.is_administrator() && !caller.is_local() {
        check_operator(caller.address(), &operators)?;
    }
    let change = match &asked.action {
        Action::Post { path, .. } if !is_path(path) => {
            let message = format!("{path:.100} is no path, such as /sleep?level=2");
            return Err((StatusCode::BAD_REQUEST, message));
        }
        // The body may hold secrets.
        Action::Post { path, .. } => format!("POST {path}"),
        action => format!("{action:?}"),
    };
    let selection = engines.select(&asked.engines, |_| true);
    let selection = selection.map_err(|error| (StatusCode::NOT_FOUND, error.to_string()))?;
    let request = |engine: &Engine| {
        let kind = engine.kind().unwrap_or_default();
        let Some((path, body)) = asked.action.request(kind) else {
            let state = engine.state().as_str();
            return Err(format!(
                "not sent: the engine is {state}, and its kind ({kind}) has no known route for \
                 this; `kvatlas pool post` takes any route"
            ));
        };
        let request = Request::post(path).header(CONTENT_TYPE, "application/json");
        let request = request.body(body.to_string().into());
        request.map_err(|error| error.to_string())
    };
    let timeout = Duration::from_secs(asked.timeout_s.into());
    let mut line = AuditLine {
        caller,
        change: format!("engines {}: {change}", asked.engines),
        done: false,
    };
    let outcomes = engines.administer(selection, request, timeout).await;
    line.end(outcomes.is_ok());
    Ok(Json(outcomes))
}

/// Written also if the caller leaves, because the engines have the request by then.
struct AuditLine {
    caller: Caller,
    change: String,
    done: bool,
}

impl AuditLine {
    fn end(&mut self, done: bool) {
        self.done = done;
    }
}

impl Drop for AuditLine {
    fn drop(&mut self) {
        self.caller.audit(&self.change, self.done);
    }
}

fn is_path(path: &str) -> bool {
    path.starts_with('/') && path.parse::<PathAndQuery>().is_ok()
}
