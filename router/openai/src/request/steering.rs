//! The headers and fields by which a client could steer the picker or an engine.

use std::borrow::Cow;

use bytes::Bytes;
use serde::Deserialize;
use tokio::time::Instant;

use crate::encoding::{BodyDecoder, Coding, is_encoded, parse_body};
use crate::request::body::{string_end, value_after_key};
use crate::request::keep_alive::unloads_model;
use crate::{CLIENT_HEADER, Headers, Refused, RefusedKind};

/// The headers that name tenant, priority and model. A key with attributes overrules them.
pub const CLAIM_HEADERS: [&str; 6] = [
    "x-gateway-inference-fairness-id",
    "x-gateway-inference-objective",
    "x-gateway-model-name-rewrite",
    "x-llm-d-inference-fairness-id",
    "x-llm-d-inference-objective",
    "x-llm-d-model-name-rewrite",
];

/// The picker's other headers. The hop and the regions are not among them: they only forbid, and an
/// endpoint may be a gateway that has to obey them.
const PICKER_HEADERS: [&str; 7] = [
    CLIENT_HEADER,
    "x-gateway-destination-endpoint-subset",
    "x-llm-d-slo-tpot-ms",
    "x-llm-d-slo-ttft-ms",
    "x-prediction-based-scheduling",
    "x-slo-tpot-ms",
    "x-slo-ttft-ms",
];

/// Headers that name a host which llm-d's sidecar or SGLang then connects to.
const CONNECTING_HEADERS: [&str; 8] = [
    "x-data-parallel-host-port",
    "x-encoder-hosts-ports",
    "x-kv-cache-source-host-port",
    "x-override-bootstrap-host",
    "x-override-bootstrap-port",
    "x-override-bootstrap-room",
    "x-prefiller-host-port",
    "x-sgl-supernode-peer",
];

/// Fields that do the same at vLLM, SGLang and TensorRT-LLM. Some routes have them in an inner object.
const CONNECTING_FIELDS: [&str; 5] = [
    "bootstrap_host",
    "disaggregated_params",
    "ec_transfer_params",
    "kv_transfer_params",
    "supernode_peer",
];

/// Fields beside `model` that select an adapter.
const ADAPTER_FIELDS: [&str; 2] = ["lora_path", "lora_request"];

/// The most models and adapters that one body may name.
const MODELS_MAX: usize = 16;

/// The longest name of a field above, with every letter escaped.
const FIELD_BYTES_MAX: usize = 128;

/// Headers for the picker, not for the engine.
pub fn control_headers() -> impl Iterator<Item = &'static str> {
    CLAIM_HEADERS.into_iter().chain(PICKER_HEADERS)
}

/// Whether engines get this header only from trusted clients.
#[must_use]
pub fn is_steering(name: &str) -> bool {
    control_headers().any(|known| known == name) || CONNECTING_HEADERS.contains(&name)
}

/// The steering headers that a request has.
pub fn steering_in(headers: &Headers) -> impl Iterator<Item = &'static str> {
    let all = control_headers().chain(CONNECTING_HEADERS);
    all.filter(|name| headers.get_all(name).next().is_some())
}

/// What a JSON body asks of an engine, by the most lenient reading that any engine has.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct SteeringFields {
    /// Every model and adapter that the body names.
    pub models: Vec<String>,
    /// The body is an object without `model`, so engines choose their own, whatever else it names.
    pub lacks_model: bool,
    /// Ollama would unload the model when the request ends.
    pub unloads_model: bool,
    /// A field that makes the engine connect somewhere.
    connecting: Option<&'static str>,
}

impl SteeringFields {
    /// Reads the body of any path. Refuses a body that engines may be able to read and we cannot.
    pub async fn read(
        decoder: &BodyDecoder,
        headers: &Headers,
        body: &Bytes,
        until: Instant,
    ) -> Result<Self, Refused> {
        let text = decoder.read(headers, body, until).await;
        if !text.decoded && (is_encoded(headers) || Coding::of(body).is_some()) {
            return Err(unchecked("its encoding cannot be read"));
        }
        parse_body(&text.bytes, Self::of).await
    }

    /// Scans for names instead of parsing, because Python also accepts `NaN` and lone surrogates.
    fn of(json: &[u8]) -> Result<Self, Refused> {
        let mut found = Self::default();

        // UTF-32, which Python reads, has zeros and a byte order mark before its first brace.
        let is_leading = |byte: &&u8| matches!(byte, 0..=b' ' | 0xef | 0xbb | 0xbf | 0xfe | 0xff);
        if json.iter().find(|byte| !is_leading(byte)) != Some(&b'{') {
            return Ok(found);
        }
        if json.iter().take(4).any(|byte| *byte == 0) {
            return Err(unchecked("it is not in UTF-8 or UTF-16"));
        }

        found.lacks_model = true;
        let mut depth = 0_usize;
        let mut position = 0;
        while let Some(byte) = json.get(position) {
            match byte {
                b'{' | b'[' => depth += 1,
                b'}' | b']' => depth = depth.saturating_sub(1),
                b'"' => {
                    let start = position;
                    position = string_end(json, start + 1);
                    if position - start < FIELD_BYTES_MAX
                        && let Some(value) = value_after_key(json, position)
                    {
                        found.note(&json[start..=position], value, depth)?;
                    }
                }
                _ => {}
            }
            position += 1;
        }
        Ok(found)
    }

    /// `name` has its quotes, and `value` goes on to the end of the body.
    fn note(&mut self, name: &[u8], value: &[u8], depth: usize) -> Result<(), Refused> {
        if value.starts_with(b"null") || value.starts_with(b"\"\"") {
            return Ok(());
        }
        let name: Cow<'_, str> = serde_json::from_slice(name).unwrap_or_default();

        if self.connecting.is_none() {
            self.connecting = CONNECTING_FIELDS.into_iter().find(|field| *field == name);
        }
        if depth == 1 && name == "model" {
            self.lacks_model = false;
        }

        // Ollama ignores the case of names, and takes the Kelvin sign for a k.
        if depth == 1 && name.to_lowercase() == "keep_alive" {
            self.unloads_model |= unloads_model(value);
        }
        if (depth == 1 && name.eq_ignore_ascii_case("model")) || ADAPTER_FIELDS.contains(&&*name) {
            match String::deserialize(&mut serde_json::Deserializer::from_slice(value)) {
                Ok(model) if self.models.len() < MODELS_MAX => self.models.push(model),
                _ => return Err(unchecked(&format!("`{name}` is not the name of one model"))),
            }
        }
        Ok(())
    }

    /// Refuses a body with a field that makes an engine connect to another host.
    pub fn refuse_connecting(&self) -> Result<(), Refused> {
        let Some(field) = self.connecting else {
            return Ok(());
        };

        let message = format!(
            "the field `{field}` makes an engine connect to another host, which \
             `epp.refuse_connecting_fields` forbids: leave it out"
        );
        Err(Refused::new(RefusedKind::Forbidden, message))
    }
}

fn unchecked(why: &str) -> Refused {
    let message = format!("the body must be checked here, and {why}: send plain JSON");
    Refused::new(RefusedKind::BadRequest, message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn kv_transfer_field_is_detected_when_escaped_nested_or_repeated() {
        let found = |body: &str| SteeringFields::of(body.as_bytes()).unwrap().connecting;

        for body in [
            r#"{"kv_transfer_params":{"remote_host":"a"}}"#,
            r#" {"x":NaN, "y":"\ud800", "kv\u005ftransfer_params" : {}}"#,
            r#"{"vllm_xargs":{"kv_transfer_params":{}}}"#,
            r#"{"kv_transfer_params":null,"kv_transfer_params":{}}"#,
        ] {
            assert_eq!(found(body), Some("kv_transfer_params"), "{body}");
        }

        for body in [
            r#"{"bootstrap_host":null}"#,
            r#"{"prompt":"say \"bootstrap_host\": 1","stop":["bootstrap_host"]}"#,
            r#"--form "bootstrap_host": 1"#,
            r#"{"cut"#,
            "",
        ] {
            assert_eq!(found(body), None, "{body}");
        }
    }

    #[test]
    fn a_keep_alive_that_unloads_is_found_in_every_spelling() {
        let unloads = |field: &str| {
            let body = format!(r#"{{"model":"q",{field}}}"#);
            SteeringFields::of(body.as_bytes()).unwrap().unloads_model
        };
        let with = |value| unloads(&format!(r#""keep_alive": {value}"#));

        for value in [
            "0",
            "-0.0",
            "1e-9",
            r#""0""#,
            r#""0s""#,
            r#""-0h0m""#,
            r#""1ns""#,
            r#"".5s""#,
        ] {
            assert!(with(value), "{value}");
        }
        for value in [
            "-1",
            "300",
            "null",
            r#""5m""#,
            r#""-1m""#,
            r#""0h1s""#,
            r#""soon""#,
        ] {
            assert!(!with(value), "{value}");
        }
        assert!(unloads(r#""\u212aEEP_alive":0"#) && !unloads(r#""options":{"keep_alive":0}"#));
    }

    #[test]
    fn model_names_are_read_from_top_level_model_and_lora_path_fields() {
        let body = br#"{"model":"a","metadata":{"model":"x"},"MODEL":"\u0062","lora_path":"c"}"#;
        assert_eq!(SteeringFields::of(body).unwrap().models, ["a", "b", "c"]);
        let many = format!("{{{}}}", r#""model":"a","#.repeat(MODELS_MAX + 1));
        for body in [r#"{"lora_path":["c"]}"#, "\0\0\0{", "{\0\"\0", &many] {
            assert!(SteeringFields::of(body.as_bytes()).is_err(), "{body}");
        }
    }

    #[test]
    fn a_name_that_engines_ignore_is_no_model() {
        let lacks_model = |json: &str| SteeringFields::of(json.as_bytes()).unwrap().lacks_model;
        assert!(!lacks_model(r#"{"model": "a"}"#));
        for json in ["{}", r#"{"MODEL": "a"}"#, r#"{"x": {"lora_path": "a"}}"#] {
            assert!(lacks_model(json), "{json}");
        }
    }
}
