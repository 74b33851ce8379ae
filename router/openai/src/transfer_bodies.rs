//! The bodies of KV transfers, as vLLM 0.32 and SGLang 1.0 read them: for disaggregated prefill, and
//! for fetching a prefix from a P2P source.

use std::collections::BTreeMap;
use std::net::IpAddr;

use bytes::Bytes;
use serde_json::value::{RawValue, to_raw_value};
use serde_json::{Map, Value, json};

use crate::ApiPath;

const PARAMS: &str = "kv_transfer_params";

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

/// A request's body, by its top-level members. They keep their bytes unless they are replaced. The
/// bodies that are made of it have no content encoding.
pub struct TransferBodies {
    members: BTreeMap<String, Box<RawValue>>,
    path: ApiPath,
}

/// Where SGLang's decode engine finds its prefill engine.
#[derive(Debug, Clone, Copy)]
pub struct Bootstrap {
    pub host: IpAddr,
    /// The bootstrap port, which is not the one for HTTP.
    pub port: u16,
    /// The data-parallel rank that the request names.
    pub rank: Option<u32>,
}

impl TransferBodies {
    /// `None` if the body is not a JSON object.
    pub fn read(body: &[u8], path: ApiPath) -> Option<Self> {
        let members = serde_json::from_slice(body).ok()?;
        Some(Self { members, path })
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
    pub fn prefill(&self, source: Option<Value>) -> Bytes {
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
        self.with(unstreamed(changes))
    }

    /// For vLLM's decode engine. `None` if the prefill engine's answer has no `kv_transfer_params`.
    #[must_use]
    pub fn decode(&self, prefill_answer: &[u8]) -> Option<Bytes> {
        let params = Self::read(prefill_answer, self.path)?.value(PARAMS);
        if !params.is_object() {
            return None;
        }
        Some(self.with(json!({PARAMS: params})))
    }

    /// For SGLang's prefill and decode engine, in that order. They find each other by a new random
    /// number, which SGLang calls the bootstrap room.
    #[must_use]
    pub fn in_bootstrap_room(&self, prefill: Bootstrap, decode_rank: Option<u32>) -> [Bytes; 2] {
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
            self.with(unstreamed(changes(prefill.rank))),
            self.with(changes(decode_rank)),
        ]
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

/// Without a stream, an engine's refusal has a status.
fn unstreamed(mut changes: Value) -> Value {
    changes["stream"] = false.into();
    changes["stream_options"] = Value::Null;
    changes
}

#[cfg(test)]
mod tests {
    use super::*;

    fn bodies(path: &str, body: &str) -> TransferBodies {
        TransferBodies::read(body.as_bytes(), ApiPath::of(path)).expect(body)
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
            let sent: Value = serde_json::from_slice(&bodies(path, body).prefill(None)).unwrap();
            assert_eq!(sent, expected, "{path}");
        }
    }

    #[test]
    fn the_decode_engine_gets_the_clients_own_bytes_and_the_transfer_params() {
        let members = r#""messages":[{"z":1.50, "a":"\ud800"}],"seed":18446744073709551616"#;
        let bodies = bodies("/v1/chat/completions", &format!("{{{members}}}"));
        let sent = bodies.decode(br#"{"id":1,"kv_transfer_params":{"new":[[1]]}}"#);
        let expected = format!(r#"{{"kv_transfer_params":{{"new":[[1]]}},{members}}}"#);
        assert_eq!(sent.unwrap(), expected);
        for answer in ["{}", r#"{"kv_transfer_params":null}"#, "<html>"] {
            assert_eq!(bodies.decode(answer.as_bytes()), None, "{answer}");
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
