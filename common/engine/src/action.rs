//! Administrative actions that operators ask for by name, and the request for each kind of engine.

use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use crate::EngineKind;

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
    Pause,
    LoadWeights {
        path: String,
    },
    Resume,
    Reset,
    /// Also resets vLLM's KV connector, whose cache other engines may share. A process of 0.5.0 would
    /// ignore a field of `Reset`, but it refuses an unknown action.
    ResetOffloaded,
    /// Any route, the same for all kinds.
    Post {
        path: String,
        body: Option<Value>,
    },
}

impl Action {
    /// The path and the body of a `POST`, as of vLLM 0.35 and SGLang 1.0. `None` if the kind has no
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
            (Self::Pause, EngineKind::Sglang) => ("/pause_generation", json!({})),
            (Self::Resume, EngineKind::Sglang) => ("/continue_generation", json!({})),
            (Self::Reset | Self::ResetOffloaded, EngineKind::Sglang) => ("/flush_cache", json!({})),

            _ => return None,
        };
        Some(request)
    }
}
