//! The headers and fields by which a client could steer the picker or an engine.

use bytes::Bytes;
use serde::Deserialize;
use tokio::time::Instant;

use crate::encoding::{BodyDecoder, parse_body};
use crate::request::keep_alive::unloads_model;
use crate::request::lenient::{Key, is_object, visit_keys};
use crate::{CLIENT_HEADER, Headers, Refused};

/// The headers that name tenant, priority and model. Our gateway reads them only from trusted clients.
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

/// Fields beside `model` that select an adapter.
const ADAPTER_FIELDS: [&str; 2] = ["lora_path", "lora_request"];

/// The most models and adapters that one body may name.
const MODELS_MAX: usize = 16;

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
        text.check_decoded(headers)?;
        parse_body(&text.bytes, Self::of).await
    }

    fn of(json: &[u8]) -> Result<Self, Refused> {
        let mut found = Self::default();
        if is_object(json)? {
            found.lacks_model = true;
            visit_keys(json, |key| found.note(&key))?;
        }
        Ok(found)
    }

    fn note(&mut self, key: &Key<'_>) -> Result<(), Refused> {
        if !key.has_value() {
            return Ok(());
        }
        let name = key.name();
        let is_top_level = key.depth == 1;

        if is_top_level && name == "model" {
            self.lacks_model = false;
        }

        // Ollama ignores the case of names, and takes the Kelvin sign for a k.
        if is_top_level && name.to_lowercase() == "keep_alive" {
            self.unloads_model |= unloads_model(key.value);
        }
        if (is_top_level && name.eq_ignore_ascii_case("model")) || ADAPTER_FIELDS.contains(&&*name)
        {
            match String::deserialize(&mut serde_json::Deserializer::from_slice(key.value)) {
                Ok(model) if self.models.len() < MODELS_MAX => self.models.push(model),
                _ => {
                    let why = format!("`{name}` is not the name of one model");
                    return Err(Refused::unchecked(&why));
                }
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
