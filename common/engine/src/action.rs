//! The administration that operators ask for by name, and each kind's request for it.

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
        let empty = || json!({});
        let (vllm, sglang) = match self {
            Self::Post { path, body } => return Some((path, body.clone().unwrap_or_else(empty))),
            Self::LoadAdapter { name, path } => {
                let body = json!({"lora_name": name, "lora_path": path});
                let vllm = ("/v1/load_lora_adapter", body.clone());
                (vllm, ("/load_lora_adapter", body))
            }
            Self::UnloadAdapter { name } => {
                let body = json!({"lora_name": name});
                let vllm = ("/v1/unload_lora_adapter", body.clone());
                (vllm, ("/unload_lora_adapter", body))
            }
            Self::LoadWeights { path } => {
                let call = json!({"method": "reload_weights", "kwargs": {"weights_path": path}});
                let sglang = ("/update_weights_from_disk", json!({"model_path": path}));
                (("/collective_rpc", call), sglang)
            }
            Self::Pause => (("/pause", empty()), ("/pause_generation", empty())),
            Self::Resume => (("/resume", empty()), ("/continue_generation", empty())),
            Self::Reset => (("/reset_prefix_cache", empty()), ("/flush_cache", empty())),
        };
        match kind {
            EngineKind::Vllm => Some(vllm),
            EngineKind::Sglang => Some(sglang),
            _ => None,
        }
    }
}
