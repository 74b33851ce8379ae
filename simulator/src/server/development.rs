//! The routes of vLLM 0.32's development mode: pause, sleep and new weights.
//!
//! Pause and sleep abort the running requests, unless the query has `mode=keep`. They empty the prefix
//! cache and the CPU tier, with one event. New requests wait and appear in no metric, and `/health`
//! stays 200.

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::{Query, State};
use axum::routing::{get, post};
use axum::{Json, Router};
use serde_json::{Value, json};

use super::driver::Command;
use super::shared::{SharedEngineState, SleepState};

type Engine = State<Arc<SharedEngineState>>;

pub(crate) fn routes() -> Router<Arc<SharedEngineState>> {
    let is_halted = |field| get(move |State(shared): Engine| is_halted(shared, field));
    Router::new()
        .route("/pause", post(pause))
        .route("/resume", post(resume))
        .route("/sleep", post(sleep))
        .route("/wake_up", post(wake_up))
        .route("/collective_rpc", post(collective_rpc))
        .route("/is_paused", is_halted("is_paused"))
        .route("/is_sleeping", is_halted("is_sleeping"))
}

async fn pause(State(shared): Engine, Query(query): Query<HashMap<String, String>>) -> Json<Value> {
    halt(&shared, SleepState::Paused, &query).await;
    Json(json!({"status": "paused"}))
}

async fn resume(engine: Engine) -> Json<Value> {
    wake_up(engine).await;
    Json(json!({"status": "resumed"}))
}

async fn sleep(State(shared): Engine, Query(query): Query<HashMap<String, String>>) {
    halt(&shared, SleepState::Asleep, &query).await;
}

async fn halt(shared: &SharedEngineState, state: SleepState, query: &HashMap<String, String>) {
    let has_option = |name: &str, value: &str| query.get(name).is_some_and(|it| it == value);

    shared.activity.send_replace(state);
    if !has_option("mode", "keep") {
        shared.call_ranks(Command::AbortAll).await;
    }

    if !has_option("clear_cache", "false") {
        shared.call_ranks(Command::PreemptAll).await;
        shared.reset_prefix_caches().await;
        shared.call_ranks(Command::ResetConnector).await;
    }
}

/// Loads weights, which changes no cache.
async fn collective_rpc() -> Json<Value> {
    Json(json!({"results": [null]}))
}

async fn wake_up(State(shared): Engine) {
    shared.activity.send_replace(SleepState::Awake);
}

/// The core answers this question, so the answer waits for a long step and for a stalled core.
async fn is_halted(shared: Arc<SharedEngineState>, field: &str) -> Json<Value> {
    shared.core_responds().await;
    shared.ranks[0].call(Command::Ping).await;
    Json(json!({field: *shared.activity.borrow() != SleepState::Awake}))
}
