//! Converts `/v1/messages` and `/v1/responses` bodies to chat completion bodies, as SGLang does.

pub(super) mod messages;
pub(super) mod responses;

use serde_json::{Map, Value, json};

use super::BodyError;
use super::fields::{ObjectFields, Path};
use crate::engine::Engine;
use crate::reasoning::ReasoningStyle;

/// What SGLang's conversions depend on besides the body.
#[derive(Debug, Clone, Copy)]
pub(crate) struct SglangConversionRules {
    pub(crate) engine: Engine,
    /// Whether the template prints system messages that follow other messages.
    pub(crate) late_system: bool,
    pub(crate) reasoning: ReasoningStyle,
}

impl SglangConversionRules {
    /// The rules for a template like Qwen3's; `None` for other engines.
    pub(super) fn assumed(engine: Engine) -> Option<Self> {
        matches!(engine, Engine::Sglang(_)).then_some(Self {
            engine,
            late_system: true,
            reasoning: ReasoningStyle::QWEN3,
        })
    }
}

/// A chat's messages, each with the index of the client's turn or item that it came from.
type Messages = Vec<(usize, Value)>;

fn into_fields(
    mut chat: Map<String, Value>,
    messages: Messages,
) -> Result<(ObjectFields<'static>, Vec<usize>), BodyError> {
    let (origins, messages) = messages.into_iter().unzip();
    chat.insert("messages".to_owned(), Value::Array(messages));
    Ok((ObjectFields::of(Value::Object(chat), Path::Root)?, origins))
}

/// Takes a field out of a value of any type; null if there is none.
fn take(value: &mut Value, name: &str) -> Value {
    value.get_mut(name).map(Value::take).unwrap_or_default()
}

fn text_part(text: impl Into<Value>) -> Value {
    json!({ "type": "text", "text": text.into() })
}

/// The content itself if it is a text, or else the texts of its parts.
fn texts(content: &Value) -> impl Iterator<Item = &str> {
    let parts = content
        .as_array()
        .into_iter()
        .flatten()
        .filter_map(|part| part["text"].as_str());
    content.as_str().into_iter().chain(parts)
}

/// The texts that are not empty, a line each.
fn lines<'a>(texts: impl IntoIterator<Item = &'a str>) -> String {
    let texts: Vec<_> = texts.into_iter().filter(|text| !text.is_empty()).collect();
    texts.join("\n")
}

fn named_choice(name: &Value) -> Value {
    json!({ "type": "function", "function": { "name": name } })
}
