//! The routes that load and unload adapters, as with `VLLM_ALLOW_RUNTIME_LORA_UPDATING`. Any path
//! holds an adapter.

use std::sync::Arc;

use axum::extract::State;
use axum::http::StatusCode;
use axum::routing::post;
use axum::{Json, Router};
use serde::Deserialize;

use super::shared::SharedEngineState;
use crate::engine::Lora;

#[derive(Deserialize)]
struct Adapter {
    lora_name: String,
    #[serde(default)]
    lora_path: String,
}

pub(crate) fn routes() -> Router<Arc<SharedEngineState>> {
    Router::new()
        .route("/v1/load_lora_adapter", post(load))
        .route("/v1/unload_lora_adapter", post(unload))
}

async fn load(
    State(shared): State<Arc<SharedEngineState>>,
    Json(it): Json<Adapter>,
) -> (StatusCode, String) {
    let (name, path) = (it.lora_name, it.lora_path);
    let mut answer = (StatusCode::BAD_REQUEST, format!("'{name}' is loaded."));
    shared.loras.send_modify(|loras| {
        if loras.iter().all(|lora| lora.name != name) {
            let id = loras.iter().map(|lora| lora.id).max().unwrap_or(0) + 1;
            answer = (StatusCode::OK, format!("Success: '{name}' added."));
            loras.push(Lora { id, name, path });
        }
    });
    answer
}

async fn unload(
    State(shared): State<Arc<SharedEngineState>>,
    Json(it): Json<Adapter>,
) -> StatusCode {
    let was_loaded = shared.loras.send_if_modified(|loras| {
        let before = loras.len();
        loras.retain(|lora| lora.name != it.lora_name);
        loras.len() < before
    });
    match was_loaded {
        true => StatusCode::OK,
        false => StatusCode::NOT_FOUND,
    }
}
