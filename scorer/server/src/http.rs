//! The HTTP front end: the API in JSON, and the query routes of Dynamo's and Mooncake's indexers.

mod advice;
mod answer;
mod dialects;
mod instances;
pub mod json;
mod listing;
mod record;
mod score;
mod state;

pub use instances::InstanceNames;
pub use record::record_route;

use std::sync::Arc;

use axum::extract::{DefaultBodyLimit, Request, State};
use axum::http::{Method, StatusCode, Uri};
use axum::middleware::{Next, from_fn_with_state};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use common_server::guard::catch_panics;
use common_server::http::error_response;
use common_server::telemetry::TraceContextLayer;
use proto_api::{Failure, FailureKind};
use tower::ServiceBuilder;
use tower::limit::GlobalConcurrencyLimitLayer;

use crate::admission::{BodyFraming, header_timeout};
use crate::panics::panicked;
use crate::scorer::Scorer;
use state::ScorerHttpState;

/// All routes except `/metrics`, `/healthz` and `/readyz`, which the process merges in.
pub fn routes(scorer: Arc<Scorer>, instances: InstanceNames) -> Router {
    let queued = from_fn_with_state(Arc::clone(&scorer), queue_query);
    // The bodies of the other routes are limited in number. Further ones wait unread.
    let bodies = GlobalConcurrencyLimitLayer::new(scorer.settings().in_flight);
    let metrics = Arc::new(scorer.metrics().clone());
    // Outermost first. A separate `Router::layer` for each would box every request again.
    let layers = ServiceBuilder::new()
        .layer(TraceContextLayer)
        .layer(DefaultBodyLimit::max(scorer.settings().message_bytes()))
        .layer(catch_panics(move || failed(panicked(&metrics))));

    let state = ScorerHttpState {
        scorer,
        instances: Arc::new(instances),
    };
    Router::new()
        .route("/v1/score", post(score::score))
        .route("/query", post(dialects::query))
        .route("/query_by_hash", post(dialects::query_by_hash))
        .route_layer(queued)
        .route("/v1/endpoints", get(listing::endpoints))
        .route("/v1/stats", get(listing::stats))
        .route("/v1/sharing", get(listing::sharing))
        .route("/v1/decisions", get(listing::decisions))
        .route("/v1/savings", get(listing::savings))
        .route("/workers", get(dialects::workers))
        .route("/register", post(dialects::register).layer(bodies.clone()))
        .route("/unregister", post(dialects::unregister).layer(bodies))
        .route("/peers", get(|| async { Json([(); 0]) }))
        .route("/health", get(|| async {}))
        .fallback(no_route)
        .method_not_allowed_fallback(no_method)
        .layer(layers)
        .with_state(state)
}

async fn queue_query(State(scorer): State<Arc<Scorer>>, request: Request, next: Next) -> Response {
    // An invalid header is reported after the body has been read, so that the connection stays open.
    let (timeout, invalid_header) = match header_timeout(request.headers()) {
        Ok(timeout) => (timeout, None),
        Err(failure) => (None, Some(failure)),
    };
    let handler = |request| async move {
        match invalid_header {
            None => next.run(request).await,
            Some(failure) => failed(failure),
        }
    };

    let handled = scorer
        .admission()
        .handle(request, BodyFraming::Http, timeout, handler);
    handled
        .await
        .unwrap_or_else(|refusal| failed(refusal.into()))
}

pub(crate) fn failed(failure: Failure) -> Response {
    json::HttpFailure::from(failure).into_response()
}

async fn no_route(uri: Uri) -> Response {
    let path: String = uri.path().chars().take(64).collect();
    let text = format!(
        "no route {path}; GET /openapi.json describes POST /v1/score, /v1/pick and the others"
    );
    failed(Failure::new(FailureKind::NotFound, text))
}

/// `HEAD` gets 404, because it exists only on paths with a `GET`.
async fn no_method(method: Method, uri: Uri) -> Response {
    if method == Method::HEAD {
        return no_route(uri).await;
    }

    let path = uri.path();
    let wanted = match path {
        "/v1/score" | "/query" | "/query_by_hash" | "/register" | "/unregister" => "POST",
        _ => "GET",
    };
    let seen: String = method.as_str().chars().take(16).collect();
    let text = format!("{path} takes {wanted}, not {seen}");
    error_response(StatusCode::METHOD_NOT_ALLOWED, &text, None)
}
