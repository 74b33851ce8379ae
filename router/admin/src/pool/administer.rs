//! `POST /v1/pool/administer`: sends an administrative action, such as loading a LoRA adapter, to all
//! engines or to selected ones.

use std::sync::Arc;
use std::time::Duration;

use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use axum::http::header::CONTENT_TYPE;
use axum::http::uri::PathAndQuery;
use axum::http::{Request, StatusCode};
use common_engine::Action;
use common_server::access::Caller;
use router_monitor::{AdminCallResults, Engine};
use serde::{Deserialize, Serialize};

use super::PoolAdmin;
use crate::operators::{HttpError, authorize};

/// The body of `POST /v1/pool/administer`.
#[derive(Serialize, Deserialize)]
pub struct Administration {
    /// `all`, `model=NAME` or one engine.
    pub engines: String,
    /// How long an engine may take.
    #[serde(default = "Administration::default_timeout_s")]
    pub timeout_s: u32,
    #[serde(flatten)]
    pub action: Action,
}

impl Administration {
    #[must_use]
    pub const fn default_timeout_s() -> u32 {
        600
    }
}

/// The status is 200 whatever the engines have answered.
pub(crate) async fn administer(
    State(admin): State<Arc<PoolAdmin>>,
    caller: Caller,
    Json(request): Json<Administration>,
) -> Result<Json<AdminCallResults>, HttpError> {
    authorize(&caller, &admin.operators)?;

    let change = match &request.action {
        Action::Post { path, .. } if !is_path(path) => {
            let message = format!("{path:.100} is no path, such as /sleep?level=2");
            return Err((StatusCode::BAD_REQUEST, message));
        }
        // The body may hold secrets, so it stays out of the audit log.
        Action::Post { path, .. } => format!("POST {path}"),
        action => format!("{action:?}"),
    };
    let selection = admin
        .engines
        .select(&request.engines, |_| true)
        .map_err(|error| (StatusCode::NOT_FOUND, error.to_string()))?;

    let mut audit_line = AuditLine {
        caller,
        change: format!("engines {}: {change}", request.engines),
        succeeded: false,
    };
    let request_for = |engine: &Engine| engine_request(&request.action, engine);
    let timeout = Duration::from_secs(request.timeout_s.into());
    let outcomes = admin
        .engines
        .administer(selection, request_for, timeout)
        .await;
    audit_line.finish(outcomes.is_ok());

    Ok(Json(outcomes))
}

fn is_path(path: &str) -> bool {
    path.starts_with('/') && path.parse::<PathAndQuery>().is_ok()
}

/// The request that performs `action` at this kind of engine, or the reason why there is none.
fn engine_request(action: &Action, engine: &Engine) -> Result<Request<Bytes>, String> {
    let kind = engine.kind().unwrap_or_default();
    let Some((path, body)) = action.request(kind) else {
        let state = engine.state().as_str();
        return Err(format!(
            "not sent: the engine is {state}, and its kind ({kind}) has no known route for \
             this; `kvatlas pool post` takes any route"
        ));
    };

    Request::post(path)
        .header(CONTENT_TYPE, "application/json")
        .body(body.to_string().into())
        .map_err(|error| error.to_string())
}

/// Logged when it is dropped, so also if the caller disconnects. The engines have the request by
/// then.
struct AuditLine {
    caller: Caller,
    change: String,
    succeeded: bool,
}

impl AuditLine {
    fn finish(&mut self, succeeded: bool) {
        self.succeeded = succeeded;
    }
}

impl Drop for AuditLine {
    fn drop(&mut self) {
        self.caller.audit(&self.change, self.succeeded);
    }
}
