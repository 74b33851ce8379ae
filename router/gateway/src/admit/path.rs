//! Brings a path into the one form that is both checked and sent, and classifies it: answered by the
//! gateway, by an engine, or administration.
//!
//! llama-server's `/v1/stream`, `/v1/streams/lookup` and `/v1/chat/completions/control` count as
//! administration, because they can reach any client's response.
//!
//! A path gets 400 if it contains a control character or a backslash, is escaped twice, or is
//! longer than `PATH_BYTES_MAX`.

use std::iter;

use common_engine::EngineKind;
use common_openai::{Refused, RefusedKind, plain_path};
use http::Method;
use http::uri::PathAndQuery;
use percent_encoding::{AsciiSet, NON_ALPHANUMERIC, utf8_percent_encode};
use pool_discovery::{KEYS_PATH, LOAD_PATH};

const PATH_BYTES_MAX: usize = 2048;

/// What stands unescaped in a path beside letters and digits (RFC 3986).
const UNESCAPED: &[u8] = b"/-._~!$&'()*+,;=:@";

const ESCAPED: AsciiSet = {
    let mut set = NON_ALPHANUMERIC.union(AsciiSet::EMPTY);
    let mut index = 0;
    while index < UNESCAPED.len() {
        set = set.remove(UNESCAPED[index]);
        index += 1;
    }
    set
};

#[derive(Debug, PartialEq, Eq)]
pub(crate) enum Route {
    /// Whether this gateway takes requests.
    Health,
    /// The models of all engines.
    Models,
    /// One model, by name.
    Model(String),
    /// The mean load of this cluster's engines, as if it were one vLLM.
    Metrics,
    /// The same for peers, by model.
    Load,
    /// A sample of this cluster's block keys.
    Keys,
    /// Any engine that fits.
    Engine,
    /// An engine, if administration is open.
    Administration,
}

/// The first segments of the engines' API. Any other path is administration unless [`PLAIN_API`]
/// lists it, so that new routes of engines stay closed.
const API: [&str; 5] = ["v1", "v2", "inference", "cohere", "anthropic"];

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

/// OpenAI's and Anthropic's routes, which some servers have below `/api`, `/api/v0` or `/api/v1`.
const BELOW_API: [&str; 7] = [
    "chat/completions",
    "completions",
    "messages",
    "messages/count_tokens",
    "models",
    "rerank",
    "responses",
];

impl Route {
    /// Whether other routers poll this route to learn about the cluster.
    pub(crate) fn describes_cluster(&self) -> bool {
        matches!(self, Self::Metrics | Self::Load | Self::Keys)
    }

    /// `path` is from [`path_for_engine`].
    pub(crate) fn of(method: &Method, path: &str) -> Self {
        let trimmed = path.trim_matches('/');
        let (first, rest) = trimmed.split_once('/').unwrap_or((trimmed, ""));
        let is_get = method == Method::GET;

        match (first, rest) {
            ("health" | "healthz" | "readyz" | "ready" | "health_generate", "") => Self::Health,
            ("metrics", "") if is_get => Self::Metrics,
            _ if is_get && path == LOAD_PATH => Self::Load,
            _ if is_get && path == KEYS_PATH => Self::Keys,
            ("v1", "models") if is_get => Self::Models,
            ("v1", _) if is_get && rest.starts_with("models/") => {
                Self::Model(plain_path(path)["/v1/models/".len()..].to_owned())
            }
            _ if is_inference(method, first, rest) => Self::Engine,
            _ => Self::Administration,
        }
    }
}

/// Whether every client may send this to an engine. The path is `/first/rest`.
fn is_inference(method: &Method, first: &str, rest: &str) -> bool {
    let is_get = method == Method::GET;

    match (first, rest) {
        ("v1", _) if method == Method::DELETE && rest.starts_with("models") => false,
        ("models" | "props", "") => is_get || method == Method::OPTIONS,
        ("chat", "completions") | ("version", "") => true,
        ("api", _) if is_openai_below_api(rest, is_get) => true,
        ("api", _) => method != Method::DELETE && is_inference_below_api(rest),
        (_, "") => PLAIN_API.contains(&first),
        _ if is_administration_path(first, rest) => false,
        _ => API.contains(&first) && !rest.split('/').any(is_administration),
    }
}

/// The lists of all kinds count for every engine, because its kind may not be known yet.
fn is_administration(segment: &str) -> bool {
    let mut listed = EngineKind::KNOWN
        .iter()
        .flat_map(|kind| kind.traits().administration);
    segment.starts_with("..") || listed.any(|listed| is_spelling_of(listed, segment))
}

fn is_administration_path(first: &str, rest: &str) -> bool {
    let begins_with = |listed: &&str| {
        let mut segments = iter::once(first).chain(rest.split('/'));
        let is_next = |name| {
            segments
                .next()
                .is_some_and(|segment| is_spelling_of(name, segment))
        };
        listed.split('/').all(is_next)
    };

    EngineKind::KNOWN
        .iter()
        .flat_map(|kind| kind.traits().administration_paths)
        .any(begins_with)
}

/// Some servers ignore case, or what follows a `;`, a `.` or a space.
fn is_spelling_of(name: &str, segment: &str) -> bool {
    let is_end = |char: char| !char.is_ascii_alphanumeric() && char != '_';
    let beginning = segment.split(is_end).next().unwrap_or_default();
    beginning.eq_ignore_ascii_case(name)
}

/// LM Studio and Lemonade serve OpenAI's routes below `/api/v0` and `/api/v1`.
fn is_openai_below_api(rest: &str, is_get: bool) -> bool {
    let mut segments = rest.split('/');
    if !matches!(segments.next(), Some("v0" | "v1")) {
        return false;
    }

    let is_known = match segments.next() {
        Some("audio" | "images" | "reranking" | "responses") => true,
        Some("models") => is_get,
        _ => false,
    };
    is_known && !segments.any(is_administration)
}

fn is_inference_below_api(rest: &str) -> bool {
    let route = rest
        .strip_prefix("v1/")
        .or_else(|| rest.strip_prefix("v0/"))
        .unwrap_or(rest);

    let listed = EngineKind::KNOWN
        .iter()
        .flat_map(|kind| kind.traits().below_api);
    listed.chain(&BELOW_API).any(|listed| *listed == route)
}

/// The path for an engine: without the gateway's prefix, dots and double slashes, and with only the
/// escapes that it needs. No server or proxy can then read another path into it.
pub(crate) fn path_for_engine(
    requested: &PathAndQuery,
    prefix: &str,
) -> Result<PathAndQuery, Refused> {
    let refused = |why: &str| Refused::new(RefusedKind::BadRequest, format!("the path {why}"));
    let whole = requested.path();
    if whole.len() > PATH_BYTES_MAX {
        return Err(refused(&format!("is longer than {PATH_BYTES_MAX} bytes")));
    }

    let path = match whole.strip_prefix(prefix) {
        Some(rest) if rest.starts_with('/') => rest,
        _ => whole,
    };
    let plain = plain_path(path);
    let is_unescaped = |byte: u8| byte.is_ascii_alphanumeric() || UNESCAPED.contains(&byte);
    if plain == whole && whole.bytes().all(is_unescaped) {
        return Ok(requested.clone());
    }

    let is_unsafe = |char: char| char.is_control() || matches!(char, '\\' | '\u{fffd}');
    if plain.contains(is_unsafe) {
        return Err(refused(
            "has a control character, a backslash or bytes that are not UTF-8",
        ));
    }
    let is_escape = |bytes: &[u8]| bytes[0] == b'%' && bytes[1..].iter().all(u8::is_ascii_hexdigit);
    if plain.as_bytes().windows(3).any(is_escape) {
        return Err(refused("is escaped twice"));
    }

    let mut sent = utf8_percent_encode(&plain, &ESCAPED).to_string();
    // An engine that wants the trailing slash would otherwise redirect for ever.
    if path.ends_with('/') && plain != "/" {
        sent.push('/');
    }
    if let Some(query) = requested.query() {
        sent.extend(["?", query]);
    }
    sent.try_into()
        .map_err(|_| refused("is too long with its query"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sent(path: &str, prefix: &str) -> Option<String> {
        let sent = path_for_engine(&path.parse().unwrap(), prefix);
        sent.ok().map(|sent| sent.to_string())
    }

    fn route(line: &str) -> Route {
        let (method, path) = line.split_once(' ').unwrap_or(("POST", line));
        Route::of(&method.parse().unwrap(), &sent(path, "").unwrap())
    }

    #[test]
    fn admin_paths_are_recognized_in_every_spelling() {
        for line in [
            "/sleep",
            "/%73leep",
            "//sleep/",
            "/v1/../sleep",
            "/v1/..;/sleep",
            "/v1/load_lora_adapter",
            "/v1//load%5Flora_adapter",
            "/v1/Load_LoRA_Adapter;x",
            "/v1/load_lora_adapter%3Fx",
            "/v1/fault_tolerance/apply",
            "/inference/v1/abort_requests",
            "GET /v1/stream?conv_id=a",
            "DELETE /v1/Stream/a",
            "/v1/streams/lookup",
            "/v1/chat/completions/control",
            "/collective_rpc",
            "/update_weights_from_disk",
            "/hicache/storage-backend/clear",
            "/metrics",
            "/server_info",
            "/props",
            "/models/load",
            "/api/pull",
            "/api/v1/pull",
            "/api/blobs/completions",
            "DELETE /api/delete",
            "DELETE /v1/models/q",
            "/api/a_route_of_next_year",
            "/a_route_of_next_year",
        ] {
            assert_eq!(route(line), Route::Administration, "{line}");
        }
    }

    #[test]
    fn inference_paths_are_open_to_clients() {
        for line in [
            "GET /",
            "GET /props",
            "/v1/chat/completions",
            "/v1/audio/transcriptions",
            "/v1/messages/count_tokens",
            "/v1/realtime",
            "GET /v1/audio/speech/stream",
            "/v1/models/q:predict",
            "/v1/a_route_of_next_year",
            "/v2/rerank",
            "/chat/completions",
            "/infill",
            "/tokenize",
            "/inference/v1/generate",
            "/v1/responses",
            "DELETE /v1/videos/1",
            "/api/chat",
            "/api/embed",
            "GET /api/tags",
            "/api/v1/chat/completions",
            "/api/v1/audio/speech",
        ] {
            assert_eq!(route(line), Route::Engine, "{line}");
        }

        assert_eq!(route("GET /v1/models/"), Route::Models);
        let model = Route::Model("Qwen/Qwen3 32B".to_owned());
        assert_eq!(route("GET /v1/models/Qwen%2FQwen3%2032B"), model);
    }

    #[test]
    fn path_is_normalized_before_forwarding_or_refused() {
        for (path, expected) in [
            ("/v1/models?a=b%2Fc//d&e", "/v1/models?a=b%2Fc//d&e"),
            ("/v1//chat///completions?a", "/v1/chat/completions?a"),
            ("/sleep/%2e%2e/v1/%63ompletions/", "/v1/completions/"),
            ("/v1/a%3Fb%20%c3%a9{%", "/v1/a%3Fb%20%C3%A9%7B%25"),
            ("/llm/v1/models", "/v1/models"),
            ("/llm/../v1/models", "/v1/models"),
            ("/llm/", "/"),
            ("/llms/v1/models", "/llms/v1/models"),
        ] {
            assert_eq!(sent(path, "/llm").as_deref(), Some(expected));
        }

        let long = "x".repeat(PATH_BYTES_MAX);
        for end in [
            "%0A", "%00", "%7f", "%C2%85", "%ff", "\\", "%5c", "%2541", &long,
        ] {
            assert_eq!(sent(&format!("/v1/completions{end}"), ""), None, "{end}");
        }
    }
}
