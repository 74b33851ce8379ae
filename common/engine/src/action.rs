//! Administrative actions that operators ask for by name, and the request for each kind of engine.

use std::time::Duration;

use hyper::StatusCode;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::{EngineClient, EngineKind, WeightsRevision, is_denied, is_transient};

/// vLLM says whether it is paused only between two steps.
const PAUSE_STATE_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(tag = "action", rename_all = "snake_case")]
pub enum Action {
    LoadAdapter {
        name: String,
        path: String,
    },
    UnloadAdapter {
        name: String,
    },
    /// Aborts the running requests. vLLM empties the same caches as with `ResetOffloaded`.
    Pause,
    LoadWeights {
        path: String,
    },
    Resume,
    Reset,
    /// Also resets vLLM's KV connector, whose cache other engines may share.
    ResetOffloaded,
    /// Any route, the same for all kinds.
    Post {
        path: String,
        body: Option<Value>,
    },
    /// A step of a change of weights: as `Pause`, but vLLM lets its running requests end first.
    #[serde(skip)]
    PauseWhenIdle,
    /// A step of a change of weights: as `ResetOffloaded`, and also if the pause has kept requests.
    #[serde(skip)]
    ResetWhilePaused,
    /// A step of a change of weights: vLLM keeps listing the path of its launch, so its version gets the new one.
    #[serde(skip)]
    NoteLoadedPath {
        path: String,
    },
}

impl Action {
    /// The path and the body of a `POST`, as of vLLM 0.36 and SGLang 1.0. `None` if the kind has no
    /// such route.
    #[must_use]
    pub fn request(&self, kind: EngineKind) -> Option<(&str, Value)> {
        let request = match (self, kind) {
            (Self::Post { path, body }, _) => {
                (path.as_str(), body.clone().unwrap_or_else(|| json!({})))
            }

            (Self::LoadAdapter { name, path }, EngineKind::Vllm) => (
                "/v1/load_lora_adapter",
                json!({"lora_name": name, "lora_path": path}),
            ),
            (Self::UnloadAdapter { name }, EngineKind::Vllm) => {
                ("/v1/unload_lora_adapter", json!({"lora_name": name}))
            }
            (Self::LoadWeights { path }, EngineKind::Vllm) => (
                "/collective_rpc",
                json!({"method": "reload_weights", "kwargs": {"weights_path": path}}),
            ),
            (Self::Pause, EngineKind::Vllm) => ("/pause", json!({})),
            (Self::PauseWhenIdle, EngineKind::Vllm) => ("/pause?mode=wait", json!({})),
            (Self::ResetWhilePaused, EngineKind::Vllm) => (
                "/reset_prefix_cache?reset_external=true&reset_running_requests=true",
                json!({}),
            ),
            (Self::NoteLoadedPath { path }, EngineKind::Vllm) => (
                "/update_weight_version",
                json!({"new_version": format!("{}{path}", WeightsRevision::LOADED_FROM)}),
            ),
            (Self::Resume, EngineKind::Vllm) => ("/resume", json!({})),
            (Self::Reset, EngineKind::Vllm) => ("/reset_prefix_cache", json!({})),
            (Self::ResetOffloaded, EngineKind::Vllm) => {
                ("/reset_prefix_cache?reset_external=true", json!({}))
            }

            (Self::LoadAdapter { name, path }, EngineKind::Sglang) => (
                "/load_lora_adapter",
                json!({"lora_name": name, "lora_path": path}),
            ),
            (Self::UnloadAdapter { name }, EngineKind::Sglang) => {
                ("/unload_lora_adapter", json!({"lora_name": name}))
            }
            (Self::LoadWeights { path }, EngineKind::Sglang) => {
                ("/update_weights_from_disk", json!({"model_path": path}))
            }
            (Self::Pause | Self::PauseWhenIdle, EngineKind::Sglang) => {
                ("/pause_generation", json!({}))
            }
            // The scheduler may still be ending the aborted requests.
            (Self::ResetWhilePaused, EngineKind::Sglang) => ("/flush_cache?timeout=30", json!({})),
            (Self::Resume, EngineKind::Sglang) => ("/continue_generation", json!({})),
            (Self::Reset | Self::ResetOffloaded, EngineKind::Sglang) => ("/flush_cache", json!({})),

            _ => return None,
        };
        Some(request)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PauseState {
    Running,
    Paused,
    /// The engine has no route for a pause, as vLLM outside its development mode.
    Unsupported,
}

impl EngineClient {
    /// Asks the engine itself, because another process may have paused it a moment ago. `None` without
    /// a usable answer.
    pub async fn pause_state(&self, kind: EngineKind) -> Option<PauseState> {
        let traits = kind.traits();
        let health = traits.health.filter(|_| traits.unhealthy_is_paused);
        let Some(route) = traits.paused.or(health) else {
            return Some(PauseState::Unsupported);
        };

        let answer = self.get(route, PAUSE_STATE_TIMEOUT).await.ok()?;
        let is_paused = if traits.paused.is_none() {
            Some(answer.status == StatusCode::SERVICE_UNAVAILABLE)
        } else if is_transient(answer.status) || is_denied(answer.status) {
            return None;
        } else {
            let body: Value = serde_json::from_slice(&answer.body).unwrap_or_default();
            body["is_paused"].as_bool()
        };

        Some(match is_paused {
            Some(true) => PauseState::Paused,
            Some(false) => PauseState::Running,
            None => PauseState::Unsupported,
        })
    }
}
