//! A chat as a template gets it: each engine makes something else of the same body.

pub(crate) mod harmony;
mod sglang;
mod vllm;

use minijinja::Value;

use crate::engine::Engine;
use crate::model::ServingSettings;
use crate::read::{ChatParts, Content, Message};
use crate::render::{ContentFormat, from_json};

/// What a template is given, and how its output becomes the prompt.
pub(crate) struct Conversation {
    turns: Vec<Turn>,
    pub(crate) tools: Option<Vec<serde_json::Value>>,
    /// Everything else by the name the template knows it by.
    pub(crate) variables: serde_json::Map<String, serde_json::Value>,
    pub(crate) ending: Ending,
}

/// How a prompt ends.
pub(crate) enum Ending {
    Template,
    /// Where the last message ends, whose text this is; none if it has no text.
    /// [`CONTINUE_TAG`] marks the place.
    LastMessage(Option<String>),
    /// With this text after the template's, tokenised by itself.
    Text(String),
}

/// What marks the end of the message that the prompt is to continue; the same
/// text that `transformers` uses, as templates that trim content may see it.
pub(crate) const CONTINUE_TAG: &str = "CONTINUE_FINAL_MESSAGE_TAG ";

/// Bytes that a template writes around a message, at most in common ones.
const TURN_BYTES: usize = 64;

/// What an engine looks at before it renders.
#[derive(Clone, Copy)]
pub(crate) struct ChatRules<'a> {
    pub(crate) options: &'a ServingSettings,
    pub(crate) format: ContentFormat,
    /// Whether the template mentions the role `developer`.
    pub(crate) knows_developer: bool,
    pub(crate) media: Media,
    /// Whether the template takes system messages after others.
    pub(crate) late_system: bool,
}

/// How parts that are not text are given to a template. Where two renderings
/// differ that differ only in this, the prompt has the first of them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Media {
    /// As the engine gives them.
    Given,
    /// As a text that no template prints.
    Marked,
}

impl Media {
    /// What stands for media in a text.
    fn text(self) -> String {
        match self {
            Self::Given => "media".to_owned(),
            Self::Marked => "\u{f8ff}".to_owned(),
        }
    }

    /// A part as templates know it. Embeddings stand in the place of a text.
    fn part(self, kind: &'static str) -> Value {
        if self == Self::Given && kind != "prompt_embeds" {
            Value::from_pairs([("type", kind)])
        } else {
            text_part(self.text())
        }
    }
}

fn text_part(text: String) -> Value {
    Value::from_pairs([("type", "text".to_owned()), ("text", text)])
}

struct Turn {
    role: String,
    content: Shown,
    fields: Vec<(&'static str, Value)>,
}

enum Shown {
    Text(String),
    Parts(Vec<Value>),
}

impl Conversation {
    /// What the engine makes of a chat.
    pub(crate) fn new(parts: ChatParts, rules: ChatRules<'_>) -> Self {
        match rules.options.engine {
            Engine::Vllm(_) => vllm::conversation(parts, rules),
            Engine::Sglang(_) => sglang::conversation(parts, rules),
        }
    }

    /// Bytes of all messages, with what templates commonly put around each.
    pub(crate) fn text_bytes(&self) -> usize {
        let texts = self.turns.iter().map(|turn| match &turn.content {
            Shown::Text(text) => text.len(),
            Shown::Parts(parts) => {
                let text = |part: &Value| part.get_attr("text").ok()?.as_str().map(str::len);
                parts.iter().filter_map(text).sum()
            }
        });
        texts.map(|bytes| bytes + TURN_BYTES).sum::<usize>() + TURN_BYTES
    }

    pub(crate) fn messages(&mut self) -> Value {
        let turns = std::mem::take(&mut self.turns).into_iter();
        let values = turns.map(|turn| {
            let content = match turn.content {
                Shown::Text(text) => Value::from(text),
                Shown::Parts(parts) => Value::from(parts),
            };
            let fields = [("role", Value::from(turn.role)), ("content", content)];
            Value::from_pairs(fields.into_iter().chain(turn.fields))
        });
        values.collect()
    }
}

/// The system texts of `/v1/messages`, joined as the engine joins them: those of each
/// message, or all of them in the first place.
fn with_joined_system(messages: Vec<Message>, separator: &str, all: bool) -> Vec<Message> {
    let is_system = |message: &Message| message.role == "system";
    let mut messages = messages;
    if all {
        // Stable: both keep their order.
        messages.sort_by_key(|message| !is_system(message));
    }
    let mut joined: Vec<Message> = Vec::with_capacity(messages.len());
    for mut message in messages {
        if is_system(&message) {
            let mut texts = std::mem::replace(&mut message.content, Content::Absent).into_texts();
            if let Some(first) = joined.pop_if(|first| all && is_system(first)) {
                texts.splice(..0, first.content.into_texts());
            }
            message.content = Content::Text(texts.join(separator));
        }
        joined.push(message);
    }
    joined
}

/// A field that is passed on if it is there.
fn field(name: &'static str, json: Option<serde_json::Value>) -> Option<(&'static str, Value)> {
    json.map(|json| (name, from_json(json)))
}
