//! Tells a request's API from its body, for gateways that send no path, such as NGINX Gateway Fabric 2.6.
//!
//! Some bodies suit two APIs, such as that of a completion and of `/tokenize`. These count as the API
//! that generates, so they are queued and shed like its requests.

use memchr::memmem;

use crate::{ApiPath, BodyFields, BodyMemberName, Headers};

impl ApiPath {
    /// `fields` must have been read from `body`.
    pub fn of_body(body: &[u8], fields: &BodyFields, headers: &Headers) -> Self {
        let has = |member| fields.at(member).is_some();
        if has(BodyMemberName::EmbeddingOption) {
            return Self::Named;
        }

        if has(BodyMemberName::Messages) {
            // Anthropic requires `max_tokens`, except for counting tokens.
            return match (
                is_anthropic(body, fields, headers),
                has(BodyMemberName::MaxTokens),
            ) {
                (true, true) => Self::Messages,
                (true, false) => Self::Named,
                (false, _) => Self::Chat,
            };
        }

        match fields.at(BodyMemberName::Input).map(|range| &body[range]) {
            Some(input) if is_batch(input) => Self::Named,
            Some(_) => Self::Responses,
            None if has(BodyMemberName::Prompt) => Self::Completion,
            None if has(BodyMemberName::Text) || has(BodyMemberName::TokenIds) => Self::Generate,
            None if has(BodyMemberName::Model) => Self::Named,
            None => Self::Unknown,
        }
    }
}

fn is_anthropic(body: &[u8], fields: &BodyFields, headers: &Headers) -> bool {
    let tools = &body[fields.at(BodyMemberName::Tools).unwrap_or_default()];
    let tools_have = |key: &str| memmem::find(tools, key.as_bytes()).is_some();

    headers.get("anthropic-version").is_some()
        || fields.at(BodyMemberName::System).is_some()
        || (!tools_have(r#""function""#) && tools_have(r#""input_schema""#))
}

/// Embeddings take a list of texts or tokens. A list of the Responses API has objects.
fn is_batch(input: &[u8]) -> bool {
    let items = input.strip_prefix(b"[");
    items.is_some_and(|items| !items.trim_ascii_start().starts_with(b"{"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn api_of(body: &str, headers: &Headers) -> ApiPath {
        let fields = BodyFields::read(body.as_bytes(), false).unwrap();
        ApiPath::of_body(body.as_bytes(), &fields, headers)
    }

    #[test]
    fn api_is_detected_from_body_fields_without_a_path() {
        for (body, expected) in [
            (r#"{"messages":[{}],"max_tokens":1}"#, ApiPath::Chat),
            (
                r#"{"messages":[{}],"max_tokens":1,"system":"s"}"#,
                ApiPath::Messages,
            ),
            (
                r#"{"messages":[{}],"max_tokens":1,"tools":[{"input_schema":{}}]}"#,
                ApiPath::Messages,
            ),
            (r#"{"messages":[{}],"system":"s"}"#, ApiPath::Named),
            (r#"{"prompt":[1,2]}"#, ApiPath::Completion),
            (r#"{"input":"a","text":{}}"#, ApiPath::Responses),
            (r#"{"input":[ {"role":"user"}]}"#, ApiPath::Responses),
            (r#"{"input":["a","b"]}"#, ApiPath::Named),
            (r#"{"input":"a","dimensions":8}"#, ApiPath::Named),
            (r#"{"input_ids":[1]}"#, ApiPath::Generate),
            (r#"{"model":"m","query":"a"}"#, ApiPath::Named),
            (r#"{"lora_name":"a"}"#, ApiPath::Unknown),
        ] {
            assert_eq!(api_of(body, &Headers::default()), expected, "{body}");
        }
    }

    #[test]
    fn anthropic_version_header_selects_the_messages_api() {
        let headers = Headers::new([("Anthropic-Version".to_owned(), "2023-06-01")]);
        let body = r#"{"messages":[{}],"max_tokens":1}"#;
        assert_eq!(api_of(body, &headers), ApiPath::Messages);
    }
}
