//! A node's HTTP routes for operators: its status, and a backup of its index.

use std::sync::Arc;

use axum::Router;
use axum::extract::{Request, State};
use axum::http::StatusCode;
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Json, Response};
use axum::routing::get;
use indexer_store::backup_route;
use serde::Serialize;

use crate::status::NodeStatus;
use crate::store::RaftStore;

/// `GET /v1/store` and `GET /v1/store/backup`.
pub fn http_routes(node: &Arc<RaftStore>) -> Router {
    let backup = {
        let node = Arc::clone(node);
        backup_route(move || node.backup())
    };
    let when_ready = from_fn_with_state(Arc::clone(node), refuse_stale_backup);

    Router::new()
        .route("/v1/store", get(status))
        .with_state(Arc::clone(node))
        .merge(backup.route_layer(when_ready))
}

/// The node as it sees itself, and where the leader is.
#[derive(Serialize)]
struct StatusReply {
    leader: Option<String>,
    node: NodeStatus,
}

async fn status(State(node): State<Arc<RaftStore>>) -> Json<StatusReply> {
    Json(StatusReply {
        leader: node.leader(),
        node: node.status(),
    })
}

/// Refuses a backup of a state that may be stale, unless the query is `force=true`.
async fn refuse_stale_backup(
    State(node): State<Arc<RaftStore>>,
    request: Request,
    next: Next,
) -> Response {
    let Some(reason) = node.unready() else {
        return next.run(request).await;
    };

    let has_index = node.status().revision.is_some();
    if has_index && request.uri().query() == Some("force=true") {
        return next.run(request).await;
    }

    let advice = if has_index {
        "ask another node, or add ?force=true for this node's stale index"
    } else {
        "it has no index; ask another node"
    };
    let text = format!("no backup, because this node is not ready ({reason}); {advice}\n");
    (StatusCode::SERVICE_UNAVAILABLE, text).into_response()
}
