//! The bodies of KV transfers, as vLLM 0.36 and SGLang 1.0 read them: for disaggregated prefill, and
//! for fetching a prefix from a P2P source.

use std::collections::BTreeMap;
use std::net::IpAddr;

use bytes::Bytes;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Map, Value, json};

use crate::{ApiPath, Refused, RefusedKind, plain_path};

const PARAMS: &str = "kv_transfer_params";
const TRANSFER_ID: &str = "transfer_id";

/// With one of these, vLLM reads the transferred blocks more than once, needs more of the prompt than
/// its cache, or gives two engines different prompts.
const NEED_ONE_ENGINE: [&str; 8] = [
    "background",
    "conversation",
    "echo",
    "previous_response_id",
    "prompt_embeds",
    "prompt_logprobs",
    "truncate_prompt_tokens",
    "use_beam_search",
];

/// Tools that vLLM calls itself. It then sends itself another prompt with the same fields.
const SERVER_TOOLS: [&str; 4] = ["code_interpreter", "container", "mcp", "web_search_preview"];

/// With one of these, SGLang answers with a row for each token. The decode engine's rows of the prompt
/// are missing or another request's.
const ROWS_OF_PROMPT: [&str; 2] = ["return_indexer_topk", "return_routed_experts"];

/// SGLang computes a prompt on these routes, but takes no bootstrap fields there.
const PATHS_WITHOUT_BOOTSTRAP: [&str; 2] = ["/v1/decisions", "/v1/score"];

/// The member of a body for Vertex AI that has the options of `/generate`.
const VERTEX_OPTIONS: &str = "parameters";

/// A request's body, by its top-level members. They keep their bytes unless they are replaced. The
/// bodies that are made of it have no content encoding.
pub struct TransferBodyBuilder {
    members: BTreeMap<String, Box<RawValue>>,
    path: ApiPath,
}

/// Pairs the two requests of one KV transfer in NIXL's push mode. The pull mode ignores it.
#[derive(Debug, Clone, Copy)]
pub struct TransferId(u128);

impl TransferId {
    #[must_use]
    pub fn random() -> Self {
        Self(rand::random())
    }

    fn to_json(self) -> Value {
        format!("{:032x}", self.0).into()
    }
}

/// Where SGLang's decode engine finds its prefill engine.
#[derive(Debug, Clone, Copy)]
pub struct SglangBootstrapAddress {
    pub host: IpAddr,
    /// The bootstrap port, which is not the one for HTTP.
    pub port: u16,
    /// The data-parallel rank that the request names.
    pub rank: Option<u32>,
}

impl TransferBodyBuilder {
    /// `None` if the body is not a JSON object.
    pub fn read(body: &[u8], path: ApiPath) -> Option<Self> {
        let members = serde_json::from_slice(body).ok()?;
        Some(Self { members, path })
    }

    pub(crate) fn path(&self) -> ApiPath {
        self.path
    }

    /// Why SGLang's two engines cannot answer as one engine would. Ask before anything is sent: older
    /// versions hang with `n` above 1.
    #[must_use]
    pub fn sglang_refusal(&self) -> Option<Refused> {
        if self.asks_sglang_for_several() {
            return Some(unsupported("`n` above 1", "send a request for each sample"));
        }

        let cause = "the decode engine lacks the prompt's rows";
        if let Some(name) = ROWS_OF_PROMPT.iter().find(|name| is_on(&self.option(name))) {
            return Some(unsupported(&format!("`{name}`"), cause));
        }

        // The other APIs return only the last token's hidden states.
        let has_all_states = self.path.is_native() && is_on(&self.option("return_hidden_states"));
        has_all_states.then(|| unsupported("`return_hidden_states: true`", cause))
    }

    fn asks_sglang_for_several(&self) -> bool {
        let is_several = |count: &Value| number_in(count).is_some_and(|count| count > 1.0);
        match self.path {
            ApiPath::Chat | ApiPath::Completion => is_several(&self.option("n")),
            ApiPath::Generate | ApiPath::Vertex => match self.option("sampling_params") {
                Value::Array(batch) => batch.iter().any(|sampling| is_several(&sampling["n"])),
                sampling => is_several(&sampling["n"]),
            },
            _ => false,
        }
    }

    /// Whether the client asks SGLang for log probabilities that only the prefill engine has. An
    /// earlier answer of the decode engine must then wait for the prefill engine's.
    #[must_use]
    pub fn needs_prefill_answer(&self) -> bool {
        match self.path {
            ApiPath::Generate | ApiPath::Vertex => is_on(&self.option("return_logprob")),
            ApiPath::Completion => is_on(&self.option("echo")) && is_on(&self.option("logprobs")),
            _ => false,
        }
    }

    /// Whether vLLM makes one sequence of the request, and the same one on every engine.
    #[must_use]
    pub fn suit_vllm(&self) -> bool {
        // vLLM's own route has the options in an inner object.
        let sampling = self.value("sampling_params");
        let values = |name: &str| [self.value(name), sampling[name].clone()];

        let asks_for_several = ["n", "best_of"]
            .into_iter()
            .flat_map(values)
            .any(|count| !count.is_null() && count != 1);
        if asks_for_several || self.has_several_prompts() {
            return false;
        }

        let needs_one_engine = NEED_ONE_ENGINE
            .into_iter()
            .flat_map(values)
            .any(|value| !value.is_null() && value != false);
        !needs_one_engine && self.value("truncation") != "auto" && !self.has_server_tool()
    }

    /// Whether the client has given the request an id, which SGLang takes only once at a time.
    #[must_use]
    pub fn has_request_id(&self) -> bool {
        ["rid", "request_id"]
            .iter()
            .any(|name| !self.option(name).is_null())
    }

    /// A list of numbers is one prompt of token ids. A list of texts or of lists is a batch.
    fn has_several_prompts(&self) -> bool {
        let prompt = self.members.get("prompt").map_or("", |prompt| prompt.get());
        let Some(elements) = prompt.strip_prefix('[') else {
            return false;
        };

        let is_batch = elements.trim_ascii_start().starts_with(['[', '"']);
        is_batch && serde_json::from_str::<[&RawValue; 1]>(prompt).is_err()
    }

    fn has_server_tool(&self) -> bool {
        if self.path != ApiPath::Responses {
            return false;
        }

        let Value::Array(tools) = self.value("tools") else {
            return false;
        };
        tools
            .iter()
            .any(|tool| SERVER_TOOLS.iter().any(|kind| tool["type"] == *kind))
    }

    /// For a vLLM that fetches a prefix from the P2P source `source`, and answers the client.
    #[must_use]
    pub fn fetching(&self, source: Value) -> Bytes {
        self.with(json!({PARAMS: {"remote_kv_source": source}}))
    }

    /// For vLLM's prefill engine, which generates one token and answers with the parameters of the KV
    /// transfer. With a P2P source, it fetches a prefix first.
    #[must_use]
    pub fn prefill(&self, source: Option<Value>, id: Option<TransferId>) -> Bytes {
        let mut changes = match self.path {
            ApiPath::Responses => json!({"max_output_tokens": 1, "store": false}),
            ApiPath::Generate => {
                let sampling = self.value("sampling_params");
                let mut sampling = sampling.as_object().cloned().unwrap_or_default();
                sampling.insert("max_tokens".to_owned(), 1.into());
                sampling.shift_remove("min_tokens");
                json!({"sampling_params": sampling})
            }
            _ => json!({"max_tokens": 1, "max_completion_tokens": null, "min_tokens": null}),
        };

        changes[PARAMS] = json!({"do_remote_decode": true, "do_remote_prefill": false});
        if let Some(source) = source {
            changes[PARAMS]["remote_kv_source"] = source;
        }
        if let Some(id) = id {
            changes[PARAMS][TRANSFER_ID] = id.to_json();
        }
        self.with(unstreamed(changes))
    }

    /// For vLLM's decode engine. `None` if the prefill engine's answer has no `kv_transfer_params`.
    #[must_use]
    pub fn decode(&self, prefill_answer: &[u8], id: Option<TransferId>) -> Option<Bytes> {
        let mut params = Self::read(prefill_answer, self.path)?.value(PARAMS);
        if !params.is_object() {
            return None;
        }

        // NIXL's answer does not repeat the id. Another connector may answer with its own.
        if let Some(id) = id
            && params[TRANSFER_ID].is_null()
        {
            params[TRANSFER_ID] = id.to_json();
        }
        Some(self.with(json!({PARAMS: params})))
    }

    /// For SGLang's prefill and decode engine, in that order. They find each other by a new random
    /// number, which SGLang calls the bootstrap room.
    #[must_use]
    pub fn in_bootstrap_room(
        &self,
        prefill: SglangBootstrapAddress,
        decode_rank: Option<u32>,
    ) -> [Bytes; 2] {
        let room = rand::random_range(1..1_u64 << 62);
        let changes = |rank: Option<u32>| {
            json!({
                "bootstrap_host": prefill.host,
                "bootstrap_port": prefill.port,
                "bootstrap_room": room,
                "routed_dp_rank": rank,
                // Without it, the prefill engine refuses a rank that the room does not imply.
                "disagg_prefill_dp_rank": prefill.rank,
            })
        };

        [
            self.with_options(unstreamed(changes(prefill.rank))),
            self.with_options(changes(decode_rank)),
        ]
    }

    /// As [`Self::value`], wherever the route has SGLang's options.
    fn option(&self, name: &str) -> Value {
        match self.path {
            ApiPath::Vertex => self.value(VERTEX_OPTIONS)[name].clone(),
            _ => self.value(name),
        }
    }

    /// As [`Self::with`], wherever the route has SGLang's options.
    fn with_options(&self, changes: Value) -> Bytes {
        if self.path != ApiPath::Vertex {
            return self.with(changes);
        }

        let mut options = self
            .value(VERTEX_OPTIONS)
            .as_object()
            .cloned()
            .unwrap_or_default();
        for (name, value) in changes.as_object().into_iter().flatten() {
            match value {
                Value::Null => options.shift_remove(name),
                _ => options.insert(name.clone(), value.clone()),
            };
        }
        self.with(json!({VERTEX_OPTIONS: options}))
    }

    /// Null if the member is missing or cannot be parsed.
    fn value(&self, name: &str) -> Value {
        let raw = self.members.get(name);
        raw.map_or(Value::Null, |raw| raw.get().parse().unwrap_or_default())
    }

    /// The body with the members of the object `changes`. Null removes a member.
    fn with(&self, changes: Value) -> Bytes {
        let changes: Vec<_> = changes
            .as_object()
            .into_iter()
            .flat_map(Map::iter)
            .filter_map(|(name, value)| Some((name, to_raw_value(value).ok()?)))
            .collect();

        let mut members = BTreeMap::from_iter(&self.members);
        for (name, value) in &changes {
            match value.get() {
                "null" => members.remove(name),
                _ => members.insert(*name, value),
            };
        }

        // This cannot fail, because the names are strings and the values are JSON.
        serde_json::to_vec(&members).unwrap_or_default().into()
    }
}

/// The refusal for a route that SGLang cannot serve with disaggregated prefill.
#[must_use]
pub fn sglang_refusal_of_path(path: &str) -> Option<Refused> {
    let path = plain_path(path);
    let cause = "the route cannot name a prefill engine";
    PATHS_WITHOUT_BOOTSTRAP
        .contains(&path.as_ref())
        .then(|| unsupported(&path, cause))
}

fn unsupported(feature: &str, detail: &str) -> Refused {
    let message = format!("SGLang with disaggregated prefill cannot serve {feature}: {detail}");
    Refused::new(RefusedKind::BadRequest, message)
}

/// Reads a flag or a count as leniently as SGLang does. A batch may have a value for each prompt.
fn is_on(option: &Value) -> bool {
    const TRUE: [&str; 5] = ["true", "t", "yes", "y", "on"];
    match option {
        Value::Bool(flag) => *flag,
        Value::Array(batch) => batch.iter().any(is_on),
        Value::String(text) if TRUE.iter().any(|word| text.eq_ignore_ascii_case(word)) => true,
        _ => number_in(option).is_some_and(|number| number > 0.0),
    }
}

fn number_in(option: &Value) -> Option<f64> {
    option
        .as_f64()
        .or_else(|| option.as_str()?.trim().parse().ok())
}

/// Without a stream, an engine's refusal has a status.
fn unstreamed(mut changes: Value) -> Value {
    changes["stream"] = false.into();
    changes["stream_options"] = Value::Null;
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bodies(path: &str, body: &str) -> TransferBodyBuilder {
        TransferBodyBuilder::read(body.as_bytes(), ApiPath::of(path)).expect(body)
    }

    #[test]
    fn the_prefill_engine_generates_one_token_on_every_route() {
        let asks = json!({"do_remote_decode": true, "do_remote_prefill": false});

        for (path, body, mut expected) in [
            (
                "/v1/chat/completions",
                r#"{"max_completion_tokens":9,"min_tokens":5,"stream":true,"stream_options":{}}"#,
                json!({"max_tokens": 1}),
            ),
            (
                "/v1/messages",
                r#"{"max_tokens":9,"max_tokens":8,"kv_transfer\u005fparams":{"remote_host":"a"}}"#,
                json!({"max_tokens": 1}),
            ),
            (
                "/v1/responses",
                "{}",
                json!({"max_output_tokens": 1, "store": false}),
            ),
            (
                "/inference/v1/generate",
                r#"{"sampling_params":{"min_tokens":5,"seed":7}}"#,
                json!({"sampling_params": {"seed": 7, "max_tokens": 1}}),
            ),
        ] {
            (expected[PARAMS], expected["stream"]) = (asks.clone(), false.into());

            let sent: Value =
                serde_json::from_slice(&bodies(path, body).prefill(None, None)).unwrap();
            assert_eq!(sent, expected, "{path}");
        }
    }

    #[test]
    fn the_decode_engine_gets_the_clients_own_bytes_and_the_transfer_params() {
        let members = r#""messages":[{"z":1.50, "a":"\ud800"}],"seed":18446744073709551616"#;
        let bodies = bodies("/v1/chat/completions", &format!("{{{members}}}"));
        let sent = bodies.decode(br#"{"id":1,"kv_transfer_params":{"new":[[1]]}}"#, None);
        let expected = format!(r#"{{"kv_transfer_params":{{"new":[[1]]}},{members}}}"#);
        assert_eq!(sent.unwrap(), expected);
        for answer in ["{}", r#"{"kv_transfer_params":null}"#, "<html>"] {
            assert_eq!(bodies.decode(answer.as_bytes(), None), None, "{answer}");
        }
    }

    #[test]
    fn disaggregated_sglang_refuses_unsupported_parameters() {
        for (path, body, is_refused) in [
            ("/v1/completions", r#"{"n":1,"prompt":["a","b"]}"#, false),
            ("/v1/chat/completions", r#"{"n":"2"}"#, true),
            ("/v1/completions", r#"{"return_routed_experts":true}"#, true),
            ("/v1/completions", r#"{"return_hidden_states":true}"#, false),
            ("/generate", r#"{"sampling_params":{"n":2}}"#, true),
            ("/generate", r#"{"sampling_params":[{},{"n":2}]}"#, true),
            (
                "/generate",
                r#"{"return_hidden_states":[false,true]}"#,
                true,
            ),
            ("/generate", r#"{"return_hidden_states":"last"}"#, false),
            ("/generate", r#"{"return_indexer_topk":true}"#, true),
        ] {
            assert_eq!(
                bodies(path, body).sglang_refusal().is_some(),
                is_refused,
                "{body}"
            );
        }
    }

    #[test]
    fn only_log_probabilities_wait_for_the_prefill_engine() {
        for (path, body, waits) in [
            ("/generate", r#"{"return_logprob":[false,true]}"#, true),
            ("/generate", r#"{"return_logprob":false}"#, false),
            ("/v1/completions", r#"{"echo":"true","logprobs":1}"#, true),
            ("/v1/completions", r#"{"echo":true,"logprobs":0}"#, false),
            ("/v1/completions", r#"{"logprobs":1}"#, false),
        ] {
            assert_eq!(bodies(path, body).needs_prefill_answer(), waits, "{body}");
        }
    }

    #[test]
    fn a_request_of_several_sequences_stays_on_one_engine() {
        for (body, suits) in [
            (r#"{"prompt":"[\"a\",\"b\"]","n":1,"echo":false}"#, true),
            (r#"{"prompt":[1,2],"n":null,"truncation":"disabled"}"#, true),
            (
                r#"{"prompt":[ [1,2] ],"tools":[{"type":"function"}]}"#,
                true,
            ),
            (r#"{"prompt":[ "a","b"]}"#, false),
            (r#"{"prompt":[[1],[2]]}"#, false),
            (r#"{"n":2}"#, false),
            (r#"{"n":"2"}"#, false),
            (r#"{"sampling_params":{"n":2}}"#, false),
            (r#"{"prompt_logprobs":0}"#, false),
            (r#"{"previous_response_id":"resp_1"}"#, false),
            (r#"{"truncation":"auto"}"#, false),
            (r#"{"tools":[{"type":"mcp"}]}"#, false),
        ] {
            assert_eq!(bodies("/v1/responses", body).suit_vllm(), suits, "{body}");
        }
    }
}
