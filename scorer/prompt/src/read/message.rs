//! One chat message, as vLLM reads it before a template sees it.

use serde_json::Value;

use super::BodyError;
use super::fields::{ObjectFields, Path, within, wrong_type};
use super::tools::{self, ToolCall};
use crate::limits::RequestLimits;

/// The fields of a message that can reach a template. Engines drop all others.
#[derive(Debug, Clone)]
pub(crate) struct Message {
    pub(crate) role: String,
    pub(crate) content: Content,
    /// Only on assistant messages.
    pub(crate) refusal: Option<String>,
    /// Only on assistant messages.
    pub(crate) tool_calls: Option<Vec<ToolCall>>,
    /// Only on assistant messages.
    pub(crate) reasoning: Option<Value>,
    /// The older name of `reasoning`.
    pub(crate) reasoning_content: Option<Value>,
    /// Only on tool messages.
    pub(crate) tool_call_id: Option<Value>,
    pub(crate) name: Option<String>,
    pub(crate) task: Option<String>,
    pub(crate) phase: Option<String>,
    /// Only on developer messages.
    pub(crate) tools: Option<Value>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Content {
    Absent,
    Text(String),
    Parts(Vec<Part>),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) enum Part {
    Text(String),
    /// A model's thinking or refusal in an earlier turn.
    ThinkingOrRefusal(String),
    /// The name of a tool whose definition was left out.
    ToolReference(String),
    /// An image, audio, video, file or embeddings, by the name that templates use for it. Only the
    /// engine knows how many tokens it takes.
    Multimodal(&'static str),
}

/// A text without the billing line that Claude Code puts first, which differs in every request.
pub(crate) fn without_billing_line(text: &str) -> &str {
    if text.starts_with(BILLING) {
        return text.split_once('\n').map_or("", |(_, rest)| rest);
    }
    text
}

pub(super) const BILLING: &str = "x-anthropic-billing-header";

impl Content {
    pub(crate) fn text_bytes(&self) -> usize {
        let part_bytes = |part: &Part| match part {
            Part::Text(text) | Part::ThinkingOrRefusal(text) => text.len(),
            Part::ToolReference(_) | Part::Multimodal(_) => 0,
        };

        match self {
            Self::Absent => 0,
            Self::Text(text) => text.len(),
            Self::Parts(parts) => parts.iter().map(part_bytes).sum(),
        }
    }

    /// The text of each part; empty for parts that are not text.
    pub(crate) fn into_texts(self) -> Vec<String> {
        let parts = match self {
            Self::Absent => Vec::new(),
            Self::Text(text) => return vec![text],
            Self::Parts(parts) => parts,
        };

        parts
            .into_iter()
            .map(|part| match part {
                Part::Text(text) => text,
                _ => String::new(),
            })
            .collect()
    }

    pub(crate) fn is_multimodal(&self) -> bool {
        let Self::Parts(parts) = self else {
            return false;
        };
        parts.iter().any(|part| matches!(part, Part::Multimodal(_)))
    }
}

impl Message {
    pub(super) fn parse(
        value: Value,
        path: Path<'_>,
        limits: &RequestLimits,
    ) -> Result<Self, BodyError> {
        let mut fields = ObjectFields::of(value, path)?;
        let Some(role) = fields.string("role")? else {
            return Err(fields.missing("role", "a string such as \"user\""));
        };
        let content = parse_content(fields.take("content"), path.field("content"), limits)?;

        let mut message = Self {
            role,
            content,
            refusal: None,
            tool_calls: None,
            reasoning: None,
            reasoning_content: None,
            tool_call_id: None,
            name: text_or_nothing(fields.take("name")),
            task: text_or_nothing(fields.take("task")),
            phase: text_or_nothing(fields.take("phase")),
            tools: None,
        };

        match message.role.as_str() {
            "assistant" => {
                message.tool_calls = tools::calls(&mut fields, limits)?;
                message.refusal = text_or_nothing(fields.take("refusal"));
                message.reasoning = fields.take("reasoning");
                message.reasoning_content = fields.take("reasoning_content");
            }
            "tool" => message.tool_call_id = fields.take("tool_call_id"),
            "developer" => message.tools = fields.take("tools"),
            _ => {}
        }
        Ok(message)
    }
}

/// vLLM passes such a field on only if it is a string, and ignores other types.
fn text_or_nothing(value: Option<Value>) -> Option<String> {
    match value {
        Some(Value::String(text)) => Some(text),
        _ => None,
    }
}

fn parse_content(
    content: Option<Value>,
    path: Path<'_>,
    limits: &RequestLimits,
) -> Result<Content, BodyError> {
    match content {
        None => Ok(Content::Absent),
        Some(Value::String(text)) => Ok(Content::Text(text)),
        Some(Value::Array(parts)) => {
            let mut parsed = Vec::with_capacity(parts.len().min(limits.items));
            for (index, part) in within(path, parts, limits.items)?.into_iter().enumerate() {
                parsed.extend(parse_part(part, path.index(index))?);
            }
            Ok(Content::Parts(parsed))
        }
        Some(Value::Object(object)) if object.is_empty() => Ok(Content::Absent),
        Some(other) => Err(wrong_type(
            path,
            &other,
            "a string, an array of content parts, or null",
        )),
    }
}

/// Part types with a field `text`.
const TEXT_PARTS: [&str; 3] = ["text", "input_text", "output_text"];

/// Part types that become a number of tokens only the engine knows, and what
/// templates call them.
const MULTIMODAL_PARTS: [(&str, &str); 16] = [
    ("image_url", "image"),
    ("input_image", "image"),
    ("image_pil", "image"),
    ("image_embeds", "image"),
    ("image", "image"),
    ("audio_url", "audio"),
    ("input_audio", "audio"),
    ("audio_embeds", "audio"),
    ("audio", "audio"),
    ("video_url", "video"),
    ("video_embeds", "video"),
    ("video", "video"),
    ("prompt_embeds", "prompt_embeds"),
    ("document", "document"),
    ("input_file", "file"),
    ("file", "file"),
];

fn parse_part(part: Value, path: Path<'_>) -> Result<Option<Part>, BodyError> {
    if let Value::String(text) = part {
        return Ok(Some(Part::Text(text)));
    }

    let mut fields = ObjectFields::of(part, path)?;
    let stated = fields.string("type")?;

    // Without a type, or with a `uuid`, vLLM takes a multimodal part's type from its field.
    if (stated.is_none() || fields.has("uuid"))
        && let Some((_, modality)) = MULTIMODAL_PARTS.iter().find(|(name, _)| fields.has(name))
    {
        return Ok(Some(Part::Multimodal(modality)));
    }
    let kind = match stated {
        Some(kind) => kind,
        None if fields.has("tool_reference") => "tool_reference".to_owned(),
        None => return Err(fields.missing("type", "\"text\" or another part type")),
    };

    if TEXT_PARTS.contains(&kind.as_str()) {
        return Ok(fields.string("text")?.map(Part::Text));
    }
    if kind == "thinking" || kind == "reasoning" {
        // Only SGLang has the type `reasoning` and the field `text`.
        let field = if fields.has("thinking") {
            "thinking"
        } else {
            "text"
        };
        return Ok(fields.string(field)?.map(Part::ThinkingOrRefusal));
    }
    if kind == "refusal" {
        return Ok(fields.string(&kind)?.map(Part::ThinkingOrRefusal));
    }
    if kind == "tool_reference" {
        return Ok(fields.string("name")?.map(Part::ToolReference));
    }
    if let Some((_, modality)) = MULTIMODAL_PARTS.iter().find(|(name, _)| *name == kind) {
        return Ok(Some(Part::Multimodal(modality)));
    }

    Err(BodyError::UnknownPart {
        path: path.field("type").to_string(),
        kind: kind.chars().take(64).collect(),
    })
}
