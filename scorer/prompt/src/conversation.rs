//! Converts a chat to the template's input. Each engine does this differently.

mod sglang;
mod sglang_models;
mod vllm;

use std::sync::Arc;

use minijinja::Value;
use minijinja::value::{Enumerator, Object, ObjectExt};

use crate::engine::Engine;
use crate::long_texts::text_value;
use crate::read::{ChatTemplateFields, Content, Message};
use crate::reasoning::ReasoningEffortDialect;
use crate::serving::{ContentFormat, ModelFamily, ServingSettings};
use crate::values::from_json;

/// What a template is given, and how its output becomes the prompt.
pub(crate) struct Conversation {
    turns: Vec<Turn>,
    pub(crate) tools: Option<Vec<serde_json::Value>>,
    /// All other template variables.
    pub(crate) variables: serde_json::Map<String, serde_json::Value>,
    pub(crate) ending: PromptEnding,
}

/// How a prompt ends.
pub(crate) enum PromptEnding {
    Template,
    /// At the end of the last message, which [`CONTINUE_TAG`] marks. Holds that message's text, if
    /// it has any.
    LastMessage(Option<String>),
    /// With this text after the template's, tokenised by itself.
    Text(String),
}

/// Marks the end of the message that the prompt continues. It is the same text as in
/// `transformers`, because templates that trim content may see it.
pub(crate) const CONTINUE_TAG: &str = "CONTINUE_FINAL_MESSAGE_TAG ";

/// An upper bound on the bytes that common templates write around a message.
const TURN_BYTES: usize = 64;

/// The settings and template properties that an engine's conversion depends on.
#[derive(Clone, Copy)]
pub(crate) struct ChatConversionRules<'a> {
    pub(crate) options: &'a ServingSettings,
    pub(crate) family: ModelFamily,
    pub(crate) efforts: ReasoningEffortDialect,
    pub(crate) format: ContentFormat,
    /// Whether the template mentions the role `developer`.
    pub(crate) knows_developer: bool,
    pub(crate) multimodal: MultimodalRenderMode,
    /// Whether the template accepts system messages after other messages.
    pub(crate) late_system: bool,
}

/// How multimodal parts are passed to a template. A chat with multimodal items is rendered both
/// ways, and the first difference shows where the first multimodal part begins.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum MultimodalRenderMode {
    /// As the engine gives them.
    Given,
    /// As a text that no template prints.
    Marked,
}

impl MultimodalRenderMode {
    /// The placeholder for multimodal items in a text.
    fn text(self) -> String {
        match self {
            Self::Given => "media".to_owned(),
            Self::Marked => "\u{f8ff}".to_owned(),
        }
    }

    /// A multimodal part as templates expect it. Prompt embeddings become a text part.
    fn part(self, kind: &'static str) -> Value {
        if self == Self::Given && kind != "prompt_embeds" {
            Value::from_pairs([("type", kind)])
        } else {
            text_part(self.text())
        }
    }
}

fn text_part(text: String) -> Value {
    Value::from_pairs([("type", Value::from("text")), ("text", text_value(text))])
}

fn tool_reference_part(name: String) -> Value {
    Value::from_pairs([("type", "tool_reference".to_owned()), ("name", name)])
}

struct Turn {
    role: String,
    content: TurnContent,
    fields: Vec<(&'static str, Value)>,
}

enum TurnContent {
    Text(String),
    Parts(Vec<Value>),
}

impl Conversation {
    pub(crate) fn new(parts: ChatTemplateFields, rules: ChatConversionRules<'_>) -> Self {
        let mut conversation = match rules.options.engine {
            Engine::Vllm(_) => vllm::conversation(parts, rules),
            Engine::Sglang(_) => sglang::conversation(parts, rules),
        };

        // Kimi's tokenizer class does this, in any engine.
        if rules.family == ModelFamily::Kimi {
            for tool in conversation.tools.iter_mut().flatten() {
                tool.sort_all_objects();
            }
        }
        conversation
    }

    /// Bytes of all messages, with what templates commonly put around each.
    pub(crate) fn text_bytes(&self) -> usize {
        let turn_bytes = |turn: &Turn| turn.content.text_bytes() + TURN_BYTES;
        self.turns.iter().map(turn_bytes).sum::<usize>() + TURN_BYTES
    }

    /// Takes the messages out, as the template's variable `messages`.
    pub(crate) fn take_messages(&mut self) -> Value {
        std::mem::take(&mut self.turns)
            .into_iter()
            .map(Turn::into_value)
            .collect()
    }
}

impl Turn {
    fn into_value(self) -> Value {
        let content = match self.content {
            TurnContent::Text(text) => text_value(text),
            TurnContent::Parts(parts) => Value::from(parts),
        };
        Value::from_object(TemplateMessage {
            usual: [("role", Value::from(self.role)), ("content", content)],
            further: self.fields,
        })
    }
}

/// A message as templates see it: a map in the order of its fields. Every request has all turns of its
/// conversation, so a message takes one allocation and no hash table.
#[derive(Debug)]
struct TemplateMessage {
    usual: [(&'static str, Value); 2],
    further: Vec<(&'static str, Value)>,
}

impl TemplateMessage {
    fn fields(&self) -> impl DoubleEndedIterator<Item = &(&'static str, Value)> {
        self.usual.iter().chain(&self.further)
    }
}

impl Object for TemplateMessage {
    fn get_value(self: &Arc<Self>, key: &Value) -> Option<Value> {
        self.get_value_by_str(key.as_str()?)
    }

    fn get_value_by_str(self: &Arc<Self>, key: &str) -> Option<Value> {
        let (_, value) = self.fields().find(|(name, _)| *name == key)?;
        Some(value.clone())
    }

    fn enumerate(self: &Arc<Self>) -> Enumerator {
        self.mapped_rev_key_value_enumerator(|message| {
            let pair = |(name, value): &(&str, Value)| (Value::from(*name), value.clone());
            Box::new(message.fields().map(pair))
        })
    }

    fn enumerator_len(self: &Arc<Self>) -> Option<usize> {
        Some(self.usual.len() + self.further.len())
    }
}

impl TurnContent {
    fn text_bytes(&self) -> usize {
        match self {
            Self::Text(text) => text.len(),
            Self::Parts(parts) => parts
                .iter()
                .filter_map(|part| part.get_attr("text").ok()?.as_str().map(str::len))
                .sum(),
        }
    }
}

/// Joins the system texts of `/v1/messages` as vLLM does: within each message, or, with
/// `into_one`, into one message at the front.
pub(crate) fn with_joined_system(mut messages: Vec<Message>, into_one: bool) -> Vec<Message> {
    let is_system = |message: &Message| message.role == "system";
    if into_one {
        // The sort is stable, so system messages and the others each keep their order.
        messages.sort_by_key(|message| !is_system(message));
    }

    let mut joined: Vec<Message> = Vec::with_capacity(messages.len());
    for mut message in messages {
        if is_system(&message) {
            let mut texts = std::mem::replace(&mut message.content, Content::Absent).into_texts();
            if into_one && let Some(first) = joined.pop_if(|first| is_system(first)) {
                texts.splice(..0, first.content.into_texts());
            }
            message.content = Content::Text(texts.concat());
        }
        joined.push(message);
    }
    joined
}

/// Those of a message's fields that are there, as the template reads them.
fn given_fields(
    fields: impl IntoIterator<Item = (&'static str, Option<serde_json::Value>)>,
    engine: Engine,
) -> Vec<(&'static str, Value)> {
    fields
        .into_iter()
        .filter_map(|(name, json)| Some((name, from_json(json?, engine))))
        .collect()
}
