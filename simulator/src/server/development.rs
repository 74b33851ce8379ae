//! The routes of vLLM 0.32's development mode: pause and sleep.
//!
//! Requests wait in both states and appear in no metric, and `/health` stays 200. Running requests
//! go on afterwards, as with vLLM's `mode=keep`.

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
        .route("/is_paused", is_halted("is_paused"))
        .route("/is_sleeping", is_halted("is_sleeping"))
}

async fn pause(State(shared): Engine, Query(query): Query<HashMap<String, String>>) -> Json<Value> {
    shared.activity.send_replace(SleepState::Paused);
    if query
        .get("clear_cache")
        .is_none_or(|clear| clear != "false")
    {
        shared.reset_prefix_caches().await;
    }
    Json(json!({"status": "paused"}))
}

async fn resume(engine: Engine) -> Json<Value> {
    wake_up(engine).await;
    Json(json!({"status": "resumed"}))
}

async fn sleep(State(shared): Engine) {
    shared.activity.send_replace(SleepState::Asleep);
    shared.reset_prefix_caches().await;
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
