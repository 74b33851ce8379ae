//! Classifies a path: answered by the gateway, by an engine, or administration.

use http::uri::PathAndQuery;
use router_decision::plain_path;

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// Whether this gateway takes requests.
    Health,
    /// The models of all engines.
    Models,
    /// One model, by name.
    Model(String),
    /// The engine that made the response with this id.
    StoredResponse(String),
    /// Any engine that fits.
    Engine,
    /// Any engine for a `GET`. Other methods are administration.
    ReadOnly,
    /// An engine, if administration is open.
    Administration,
}

/// The first segments of the engines' API. Any other path is administration unless [`PLAIN_API`]
/// lists it, so that new routes of engines stay closed.
const API: [&str; 6] = ["v1", "v2", "api", "inference", "cohere", "anthropic"];

const PLAIN_API: [&str; 25] = [
    "",
    "apply-template",
    "classify",
    "completion",
    "completions",
    "detokenize",
    "embedding",
    "embeddings",
    "encode",
    "generate",
    "generative_scoring",
    "get_model_info",
    "infill",
    "invocations",
    "model_info",
    "parse_function_call",
    "ping",
    "pooling",
    "rerank",
    "reranking",
    "score",
    "separate_reasoning",
    "tokenize",
    "tokenizer_info",
    "vertex_generate",
];

/// Administration that vLLM and SGLang have below `/v1`.
const API_ADMINISTRATION: [&str; 6] = [
    "fault_tolerance",
    "load_lora_adapter",
    "merge_lora_weights",
    "set_lora",
    "unload_lora_adapter",
    "unmerge_lora_weights",
];

impl Route {
    pub(crate) fn of(path: &str) -> Self {
        let path = plain_path(path);
        let mut segments = path.trim_matches('/').split('/');
        let first = segments.next().unwrap_or_default();
        let rest: Vec<_> = segments.collect();
        match (first, rest.as_slice()) {
            ("health" | "healthz" | "readyz" | "ready" | "health_generate", []) => Self::Health,
            ("models" | "props", []) => Self::ReadOnly,
            ("chat", ["completions"]) => Self::Engine,
            ("v1", ["models"]) => Self::Models,
            ("v1", ["models", name @ ..]) => Self::Model(name.join("/")),
            ("v1", ["responses", id, ..]) if id.starts_with("resp_") => {
                Self::StoredResponse((*id).to_owned())
            }
            (_, [second, ..]) if API_ADMINISTRATION.contains(second) => Self::Administration,
            (first, [_, ..]) if API.contains(&first) => Self::Engine,
            (first, []) if PLAIN_API.contains(&first) || first == "version" => Self::Engine,
            _ => Self::Administration,
        }
    }
}

/// The path for an engine: without the gateway's prefix, and with single slashes.
pub(crate) fn for_engine(requested: &PathAndQuery, prefix: &str) -> PathAndQuery {
    let path = requested.path();
    let rest = path
        .strip_prefix(prefix)
        .filter(|rest| rest.starts_with('/'));
    let rest = rest.unwrap_or(path);
    if rest.len() == path.len() && !path.contains("//") {
        return requested.clone();
    }
    let mut joined = String::with_capacity(requested.as_str().len());
    for char in rest.chars() {
        if char != '/' || !joined.ends_with('/') {
            joined.push(char);
        }
    }
    if let Some(query) = requested.query() {
        joined.push('?');
        joined.push_str(query);
    }
    // Cannot fail: a part of a valid path is valid.
    joined.try_into().unwrap_or_else(|_| requested.clone())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn administration_is_closed_in_every_spelling() {
        for path in [
            "/sleep",
            "/%73leep",
            "//sleep/",
            "/v1/../sleep",
            "/v1/load_lora_adapter",
            "/v1//load%5Flora_adapter",
            "/v1/fault_tolerance/apply",
            "/collective_rpc",
            "/update_weights_from_disk",
            "/hicache/storage-backend/clear",
            "/metrics",
            "/server_info",
            "/a_route_of_next_year",
        ] {
            assert_eq!(Route::of(path), Route::Administration, "{path}");
        }
    }

    #[test]
    fn what_users_ask_for_is_open() {
        for path in [
            "/v1/chat/completions",
            "/v1/audio/transcriptions",
            "/v1/messages/count_tokens",
            "/v1/realtime",
            "/v2/rerank",
            "/chat/completions",
            "/infill",
            "/tokenize",
            "/inference/v1/generate",
            "/v1/responses",
        ] {
            assert_eq!(Route::of(path), Route::Engine, "{path}");
        }
        assert_eq!(Route::of("/v1/models/"), Route::Models);
        let model = Route::Model("Qwen/Qwen3-32B".to_owned());
        assert_eq!(Route::of("/v1/models/Qwen%2FQwen3-32B"), model);
        let stored = Route::StoredResponse("resp_1".to_owned());
        assert_eq!(Route::of("/v1/responses/resp_1/cancel"), stored);
    }

    #[test]
    fn a_prefix_and_double_slashes_go() {
        let sent = |path: &'static str, prefix| {
            for_engine(&PathAndQuery::from_static(path), prefix).to_string()
        };
        assert_eq!(
            sent("/v1/models?a=b%2Fc//d&e", ""),
            "/v1/models?a=b%2Fc//d&e"
        );
        assert_eq!(
            sent("/v1//chat///completions?a", ""),
            "/v1/chat/completions?a"
        );
        assert_eq!(sent("/llm/v1/models", "/llm"), "/v1/models");
        assert_eq!(sent("/llms/v1/models", "/llm"), "/llms/v1/models");
    }
}
