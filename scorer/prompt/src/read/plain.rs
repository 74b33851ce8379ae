//! A prompt as plain bytes, for comparing prompts without a tokenizer or template.
//!
//! ```text
//! chat        tool FD tool FD … FF   message FF message FF …
//! message     role FE part FD part … (FA tag value)…
//! part        text, or FB kind FE its JSON, or a multimodal item's name for 4,096 bytes
//! completion  the prompt, or its token ids as u32 each, little-endian
//! ```
//! The bytes FA to FF never occur in UTF-8, so no text can contain a separator. Every message has a
//! terminator and nothing depends on what follows it. An earlier turn's bytes are therefore a
//! prefix of a later turn's.

use std::borrow::Cow;

use proto_model::CacheSalt;
use serde_json::Value;
use sha2::{Digest, Sha256};

use super::body::ChatErrorJsonPaths;
use super::fields::{ObjectFields, Path, within, wrong_type};
use super::message::without_billing_line;
use super::{BodyError, CompletionPrompt, CompletionRequest};
use crate::limits::RequestLimits;

/// Ends the tools, and every message.
const END: u8 = 0xff;
/// Ends a role, and the kind of a part.
const END_OF_NAME: u8 = 0xfe;
/// Separates parts.
const SEPARATOR: u8 = 0xfd;
/// Begins a part that is not text.
const REFERENCE: u8 = 0xfb;
/// Begins a field other than the content.
const FIELD: u8 = 0xfa;

/// Longer names (such as data URLs) and longer JSON are replaced by their SHA-256.
const NAME_BYTES: usize = 256;

/// The bytes that a multimodal item counts as, whatever its size: about 1,024 tokens.
const MULTIMODAL_ITEM_BYTES: usize = 4096;

/// The other fields of a message that templates print, each with its tag.
const FIELDS: [(&str, u8); 3] = [("name", b'n'), ("tool_calls", b'c'), ("tool_call_id", b'i')];

/// The bytes by which bodies are compared if no tokenizer or template is known. Contains prompt
/// text: never log it.
#[derive(Clone)]
pub struct PlainPrompt {
    model: Option<String>,
    salt: Option<CacheSalt>,
    bytes: Vec<u8>,
}

impl PlainPrompt {
    /// The first `max_bytes` of a chat. Also accepts chats that [`super::ChatRequest`] refuses
    /// because they need the engine's processor.
    pub(super) fn of_chat(
        mut fields: ObjectFields<'_>,
        paths: &ChatErrorJsonPaths,
        model: Option<String>,
        salt: Option<CacheSalt>,
        limits: &RequestLimits,
        max_bytes: usize,
    ) -> Result<Self, BodyError> {
        let Some(messages) = fields.array("messages", limits.messages)? else {
            return Err(fields.missing("messages", "an array of messages"));
        };

        let mut bytes = Vec::new();
        if let Some(tools) = fields.array("tools", limits.items)?
            && !tools.is_empty()
        {
            for tool in tools {
                push_json(&mut bytes, &tool);
                bytes.push(SEPARATOR);
            }
            bytes.push(END);
        }

        for (index, message) in messages.into_iter().enumerate() {
            paths.message(index, |path| {
                push_message(&mut bytes, message, path, limits)
            })?;
        }

        bytes.truncate(max_bytes);
        Ok(Self { model, salt, bytes })
    }

    /// The first `max_bytes` of the first prompt of a `/v1/completions` body.
    pub fn of_completion(request: CompletionRequest, max_bytes: usize) -> Self {
        let CompletionRequest {
            common, prompts, ..
        } = request;
        let mut bytes = match prompts.into_iter().next() {
            Some(CompletionPrompt::Text(text)) => text.into_bytes(),
            Some(CompletionPrompt::Tokens(ids)) => {
                ids.iter().flat_map(|id| id.to_le_bytes()).collect()
            }
            None => Vec::new(),
        };

        bytes.truncate(max_bytes);
        Self {
            model: common.model,
            salt: common.salt,
            bytes,
        }
    }

    /// The first `max_bytes` of a text.
    pub fn of_text(text: String, max_bytes: usize) -> Self {
        let mut bytes = text.into_bytes();
        bytes.truncate(max_bytes);
        Self {
            model: None,
            salt: None,
            bytes,
        }
    }

    pub fn model(&self) -> Option<&str> {
        self.model.as_deref()
    }

    pub fn cache_salt(&self) -> Option<&CacheSalt> {
        self.salt.as_ref()
    }

    /// The prompt, in the format that the module documentation describes.
    pub fn bytes(&self) -> &[u8] {
        &self.bytes
    }
}

fn push_message(
    bytes: &mut Vec<u8>,
    message: Value,
    path: Path<'_>,
    limits: &RequestLimits,
) -> Result<(), BodyError> {
    let mut fields = ObjectFields::of(message, path)?;
    let Some(role) = fields.string("role")? else {
        return Err(fields.missing("role", "a string such as \"user\""));
    };
    bytes.extend_from_slice(role.as_bytes());
    bytes.push(END_OF_NAME);

    match fields.take("content") {
        None => {}
        Some(Value::Object(object)) if object.is_empty() => {}
        Some(Value::String(text)) => {
            bytes.extend_from_slice(without_billing_line(&text).as_bytes());
        }
        Some(Value::Array(parts)) => {
            let parts = within(path.field("content"), parts, limits.items)?;
            for (index, part) in parts.iter().enumerate() {
                if index > 0 {
                    bytes.push(SEPARATOR);
                }
                push_part(bytes, part);
            }
        }
        Some(other) => {
            let allowed = "a string, an array of content parts, or null";
            return Err(wrong_type(path.field("content"), &other, allowed));
        }
    }

    for (name, tag) in FIELDS {
        if let Some(value) = fields.take(name) {
            bytes.extend_from_slice(&[FIELD, tag]);
            push_json(bytes, &value);
        }
    }
    bytes.push(END);
    Ok(())
}

/// Writes text as it is, a multimodal item as its name, and any other part as JSON, because its
/// rendering by the engine is unknown.
fn push_part(bytes: &mut Vec<u8>, part: &Value) {
    let text = |name| part.get(name).and_then(Value::as_str);
    if let Some(text) = part.as_str().or_else(|| text("text")) {
        bytes.extend_from_slice(without_billing_line(text).as_bytes());
        return;
    }

    let kind = text("type").unwrap_or_default();
    bytes.push(REFERENCE);
    bytes.extend_from_slice(kind.as_bytes());
    bytes.push(END_OF_NAME);

    match text("uuid").or_else(|| locator(part.get(kind)?)) {
        Some(name) => {
            let name = shortened(name.as_bytes());
            bytes.extend(name.iter().cycle().take(MULTIMODAL_ITEM_BYTES));
        }
        None => bytes.extend_from_slice(&shortened(part.to_string().as_bytes())),
    }
}

/// The URL or data of a multimodal item: `{"url": …}`, a bare URL, or `{"data": …}` for audio.
fn locator(item: &Value) -> Option<&str> {
    let field = |name| item.get(name).and_then(Value::as_str);
    item.as_str()
        .or_else(|| field("url"))
        .or_else(|| field("data"))
}

fn shortened(name: &[u8]) -> Cow<'_, [u8]> {
    if name.len() > NAME_BYTES {
        hex::encode(Sha256::digest(name)).into_bytes().into()
    } else {
        name.into()
    }
}

/// Writes compact JSON, with keys in the body's order.
fn push_json(bytes: &mut Vec<u8>, value: &Value) {
    match value {
        // A text needs no quotes between separators.
        Value::String(text) => bytes.extend_from_slice(text.as_bytes()),
        other => bytes.extend_from_slice(other.to_string().as_bytes()),
    }
}
