//! The HTTP interface.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use axum::body::Bytes;
use axum::extract::{DefaultBodyLimit, Query, Request, State};
use axum::http::{HeaderMap, HeaderValue, StatusCode, header};
use axum::middleware::{self, Next};
use axum::response::{IntoResponse, Response};
use axum::routing::{get, post};
use axum::{Json, Router};
use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::{Service as _, service_fn};
use hyper_util::rt::TokioIo;
use hyper_util::service::TowerToHyperService;
use serde_json::{Map, json};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::answer::ErrorReply;
use super::body::Api;
use super::driver::Command;
use super::shared::{Faults, Incarnation, SharedEngineState};
use super::{answer, development, metrics};
use crate::engine::VllmVersion;
use crate::publisher::EventsEndpoint;
use crate::unix_time;

type Engine = State<Arc<SharedEngineState>>;

/// Serves until it is dropped; all its connections end with it.
pub(crate) async fn serve(listener: TcpListener, shared: Arc<SharedEngineState>) {
    let router = router(&shared);
    let mut connections = JoinSet::new();
    loop {
        tokio::select! {
            accepted = listener.accept() => {
                // Accepting fails while descriptors run out. Try again: connections may have ended.
                if let Ok((stream, _)) = accepted {
                    let incarnation = shared.incarnation.subscribe();
                    connections.spawn(connection(stream, router.clone(), incarnation));
                }
            }
            Some(_) = connections.join_next() => {}
        }
    }
}

/// Serves until the client closes or the engine restarts. Connections that used `/debug/` survive a
/// restart, so that they get its result.
async fn connection(
    stream: TcpStream,
    router: Router,
    mut incarnation: watch::Receiver<Incarnation>,
) {
    let _ = stream.set_nodelay(true);
    let operator = Arc::new(AtomicBool::new(false));
    let seen = Arc::clone(&operator);
    let router = TowerToHyperService::new(router);
    let service = service_fn(move |request: hyper::Request<Incoming>| {
        if request.uri().path().starts_with("/debug/") {
            seen.store(true, Ordering::Relaxed);
        }
        router.call(request)
    });
    let serving = http1::Builder::new().serve_connection(TokioIo::new(stream), service);
    tokio::pin!(serving);
    loop {
        tokio::select! {
            // Errors of the client's connection are ignored.
            _ = &mut serving => return,
            changed = incarnation.changed() => {
                if changed.is_err() || !operator.load(Ordering::Relaxed) {
                    return;
                }
            }
        }
    }
}

fn router(shared: &Arc<SharedEngineState>) -> Router {
    let generate = |api: Api| {
        let handler = move |State(shared): Engine, headers: HeaderMap, body: Bytes| async move {
            answer::answer(shared, api, &headers, body).await
        };
        post(handler)
    };
    let mut newer = Router::new();
    if shared.config.engine.generation == VllmVersion::V0_32 {
        newer = newer.route("/kv_event_sources", get(kv_event_sources));
        if shared.config.development {
            newer = newer.merge(development::routes());
        }
    }
    let openai = newer
        .merge(super::adapters::routes())
        .route("/v1/chat/completions", generate(Api::Chat))
        .route("/v1/completions", generate(Api::Completion))
        .route("/v1/messages", generate(Api::Messages))
        .route("/v1/responses", generate(Api::Responses))
        .route("/v1/models", get(models))
        .route("/health", get(health))
        .route("/ping", get(health))
        .route("/version", get(version))
        .route("/reset_prefix_cache", post(reset_prefix_cache))
        .layer(middleware::from_fn_with_state(Arc::clone(shared), refuse));
    let open = openai
        .route("/metrics", get(exposition))
        .route("/blocks/{id}", get(super::disaggregation::serve))
        .layer(middleware::from_fn_with_state(Arc::clone(shared), freeze));
    open.route("/debug/faults", get(faults).put(set_faults))
        .route("/debug/restart", post(restart))
        .route("/debug/state", get(state))
        .route("/debug/truth", get(truth))
        .layer(DefaultBodyLimit::max(shared.config.body_bytes))
        .layer(middleware::from_fn_with_state(
            Arc::clone(shared),
            add_engine_header,
        ))
        .with_state(Arc::clone(shared))
}

async fn models(State(shared): Engine) -> Response {
    let config = &shared.config;
    let base = config.models.first();
    let card = |name: &str, root: Option<&String>, parent: Option<&String>| {
        let context = parent.is_none().then_some(config.engine.max_model_len);
        json!({
            "id": name, "object": "model", "created": unix_time().as_secs(), "owned_by": "vllm",
            "root": root, "parent": parent, "max_model_len": context,
        })
    };
    let names = config.models.iter().map(|name| card(name, base, None));
    let loras = shared.loras.borrow();
    let loras = loras
        .iter()
        .map(|lora| card(&lora.name, Some(&lora.path), base));
    let data: Vec<_> = names.chain(loras).collect();
    Json(json!({"object": "list", "data": data})).into_response()
}

async fn health(State(shared): Engine) -> StatusCode {
    if shared.is_core_dead() {
        return StatusCode::SERVICE_UNAVAILABLE;
    }
    StatusCode::OK
}

async fn kv_event_sources(State(shared): Engine) -> Response {
    let sources = shared
        .ranks
        .iter()
        .enumerate()
        .filter_map(|(number, rank)| {
            let sockets = rank.sockets.as_ref()?;
            let url = |bound| format!("tcp://{}", shared.config.named_socket(bound, number));
            let endpoint = match &sockets.events {
                EventsEndpoint::Bind(address) => url(*address),
                EventsEndpoint::Connect(subscriber) => subscriber.clone(),
            };
            let source = json!({
                "enable_kv_cache_events": true, "publisher": "zmq", "endpoint": endpoint,
                "replay_endpoint": sockets.replay.map(url), "buffer_steps": sockets.replay_steps,
                "topic": String::from_utf8_lossy(&sockets.topic),
            });
            Some((number.to_string(), source))
        });
    Json(Map::from_iter(sources)).into_response()
}

async fn version(State(shared): Engine) -> Response {
    let version = shared.config.engine.generation.version();
    Json(json!({"version": version})).into_response()
}

/// vLLM answers 200 whether or not it could. It resets the connector in either case.
async fn reset_prefix_cache(
    State(shared): Engine,
    Query(query): Query<HashMap<String, String>>,
) -> Response {
    let is_reset = shared.reset_prefix_caches().await;
    if query.get("reset_external").is_some_and(|it| it == "true") {
        shared.call_ranks(Command::ResetConnector).await;
    }
    Json(json!({"success": is_reset})).into_response()
}

async fn exposition(State(shared): Engine) -> Response {
    let content_type = "text/plain; version=0.0.4; charset=utf-8";
    let headers = [(header::CONTENT_TYPE, content_type)];
    let page = shared.config.logs_stats.then(|| metrics::render(&shared));
    (headers, page.unwrap_or_default()).into_response()
}

async fn faults(State(shared): Engine) -> Response {
    let faults = shared.faults.borrow().clone();
    Json(faults).into_response()
}

async fn set_faults(State(shared): Engine, body: Bytes) -> Response {
    match serde_json::from_slice::<Faults>(&body) {
        Ok(faults) if matches!(faults.refuse_status.map(StatusCode::from_u16), Some(Err(_))) => {
            ErrorReply::bad_request("refuse_status: is no HTTP status".to_owned()).into_response()
        }
        Ok(faults) => {
            shared.faults.send_replace(faults);
            StatusCode::NO_CONTENT.into_response()
        }
        Err(error) => ErrorReply::bad_request(format!("body: {error}")).into_response(),
    }
}

async fn restart(State(shared): Engine) -> Response {
    match shared.restart().await {
        Ok(()) => StatusCode::NO_CONTENT.into_response(),
        Err(error) => (StatusCode::INTERNAL_SERVER_ERROR, error.to_string()).into_response(),
    }
}

async fn state(State(shared): Engine) -> Response {
    Json(shared.stats()).into_response()
}

async fn truth(State(shared): Engine, Query(query): Query<HashMap<String, String>>) -> Response {
    Json(shared.truth(query.get("id").map(String::as_str))).into_response()
}

/// Nothing is answered while the engine is frozen.
async fn freeze(State(shared): Engine, request: Request, next: Next) -> Response {
    shared.thawed().await;
    next.run(request).await
}

async fn refuse(State(shared): Engine, request: Request, next: Next) -> Response {
    let refused = shared.faults.borrow().refuse_status;
    match refused.map(StatusCode::from_u16) {
        Some(Ok(status)) => status.into_response(),
        _ => next.run(request).await,
    }
}

async fn add_engine_header(State(shared): Engine, request: Request, next: Next) -> Response {
    let mut response = next.run(request).await;
    if let Ok(name) = HeaderValue::from_str(&shared.config.name) {
        response.headers_mut().insert("x-engine", name);
    }
    response
}
