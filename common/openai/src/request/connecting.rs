//! The fields by which a client could make an engine connect to another host.

use bytes::Bytes;
use tokio::time::Instant;

use crate::encoding::{BodyDecoder, parse_body};
use crate::request::lenient::{Key, is_object, visit_keys};
use crate::{Headers, Refused};

/// The fields of vLLM, SGLang and TensorRT-LLM, each with the greatest depth at which an engine reads it.
/// Deeper, the same name is part of a prompt, such as a tool's parameter.
const FIELDS: [(&str, usize); 9] = [
    // Vertex AI's envelope has the fields of `/generate` in `parameters`.
    ("bootstrap_host", 2),
    ("encoder_handoff", 2),
    ("encoder_urls", 2),
    ("http_worker_ipc", 2),
    ("kv_hints", 2),
    ("disaggregated_params", 2),
    // In `sampling_params.extra_args`.
    ("ec_transfer_params", 3),
    ("kv_transfer_params", 3),
    // In `parameters.sampling_params[].custom_params`.
    ("supernode_peer", DEPTH_MAX),
];

pub(super) const DEPTH_MAX: usize = 5;

impl Key<'_> {
    pub(super) fn connecting_field(&self) -> Option<&'static str> {
        let name = self.name();
        let (field, _) = FIELDS
            .into_iter()
            .find(|(field, depth_max)| self.depth <= *depth_max && *field == name)?;
        self.has_value().then_some(field)
    }
}

/// Finds such a field in a body that [`BodyFields`](crate::BodyFields) has not read. Refuses a body that
/// engines may be able to read and we cannot.
pub async fn connecting_field_in(
    decoder: &BodyDecoder,
    headers: &Headers,
    body: &Bytes,
    until: Instant,
) -> Result<Option<&'static str>, Refused> {
    let text = decoder.read(headers, body, until).await;
    text.check_decoded(headers)?;
    parse_body(&text.bytes, first_field).await
}

fn first_field(json: &[u8]) -> Result<Option<&'static str>, Refused> {
    let mut found = None;
    if is_object(json)? {
        visit_keys(json, |key| {
            found = found.or_else(|| key.connecting_field());
            Ok(())
        })?;
    }
    Ok(found)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::BodyFields;

    /// Checks that both readers agree on a body that both can read.
    fn found(body: &str) -> Option<&'static str> {
        let leniently = first_field(body.as_bytes()).unwrap();
        if let Ok(fields) = BodyFields::read(body.as_bytes(), false) {
            assert_eq!(fields.connecting, leniently, "{body}");
        }
        leniently
    }

    #[test]
    fn connecting_field_is_found_when_escaped_nested_or_repeated() {
        for body in [
            r#"{"kv_transfer_params":{"remote_host":"a"}}"#,
            r#"{"kv\u005ftransfer_params" : {}}"#,
            r#" {"x":NaN, "y":"\ud800", "kv\u005ftransfer_params" : {}}"#,
            r#"{"vllm_xargs":{"kv_transfer_params":{}}}"#,
            r#"{"sampling_params":{"extra_args":{"kv_transfer_params":{}}}}"#,
            r#"{"kv_transfer_params":null,"kv_transfer_params":{}}"#,
            r#"{"kv_transfer_params":{},"kv_transfer_params":null}"#,
        ] {
            assert_eq!(found(body), Some("kv_transfer_params"), "{body}");
        }

        let vertex =
            r#"{"parameters":{"sampling_params":[{"custom_params":{"supernode_peer":"a"}}]}}"#;
        assert_eq!(found(vertex), Some("supernode_peer"));
    }

    #[test]
    fn connecting_field_name_is_allowed_in_prompts_and_tool_schemas() {
        for body in [
            r#"{"bootstrap_host":null}"#,
            r#"{"prompt":"say \"bootstrap_host\": 1","stop":["bootstrap_host"]}"#,
            r#"{"tools":[{"input_schema":{"properties":{"bootstrap_host":{"type":"string"}}}}]}"#,
            r#"{"messages":[{"content":[{"input":{"kv_transfer_params":"a"}}]}]}"#,
            r#"{"format":{"properties":{"bootstrap_host":{}}}}"#,
            r#"--form "bootstrap_host": 1"#,
            r#"{"cut"#,
            "",
        ] {
            assert_eq!(found(body), None, "{body}");
        }
    }
}
