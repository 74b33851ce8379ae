//! Renders chats for gpt-oss as vLLM does, in OpenAI's "harmony" format. The model's chat template
//! is not used.
//!
//! The headers of tool calls and results also depend on the engine's `openai-harmony` package. The
//! rules follow recordings of vLLM 0.28 and 0.35.

use serde_json::{Map, Value as Json, json};

use crate::conversation::with_joined_system;
use crate::read::{ChatApiKind, ChatTemplateFields, Message, ToolChoice};
use crate::render::{RenderError, RenderedChat, Template};
use crate::serving::ServingSettings;
use crate::values::from_json;

pub(crate) const TEMPLATE: &str = include_str!("harmony.jinja");

/// Escape character in the rendered text. Followed by `|` it marks a cut for the tokenizer;
/// followed by `.` it stands for itself.
const ESCAPE: char = '\u{fdd0}';

/// The prompt of a chat. Multimodal parts are left out.
pub(crate) fn render(
    template: &Template,
    parts: ChatTemplateFields,
    options: &ServingSettings,
) -> Result<RenderedChat, RenderError> {
    // The `openai-harmony` package of vLLM 0.28 and later names the recipient after the channel.
    // From 0.31 on, vLLM moves a call's recipient back before the channel.
    let result_channel_first = options.engine.since(0, 28, 0);
    let call_channel_first = result_channel_first && !options.engine.since(0, 31, 0);

    let effort = parts.reasoning_effort.as_deref().unwrap_or("medium");
    let effort = options
        .reasoning_efforts
        .get(effort)
        .map_or(effort, String::as_str);

    let excludes_tools = options.exclude_unused_tools && parts.tool_choice == ToolChoice::None;
    let tools = if excludes_tools { None } else { parts.tools };
    let tools: Json = tools
        .unwrap_or_default()
        .into_iter()
        .map(|tool| tool.function)
        .collect();
    let tools: Json = serde_json::from_str(&escape_special(&tools.to_string())).unwrap_or_default();

    let messages = match parts.interface {
        ChatApiKind::Messages => with_joined_system(parts.messages, true),
        _ => parts.messages,
    };
    let mut turns = Vec::with_capacity(messages.len());
    let mut names_by_call_id = Map::new();
    for message in messages {
        turns.push(turn(message, &mut names_by_call_id));
    }

    let variables = json!({
        "effort": effort,
        "tools": tools,
        "messages": turns,
        "called": names_by_call_id,
        "cut": format!("{ESCAPE}|"),
        "result_channel_first": result_channel_first,
        "call_channel_first": call_channel_first,
        "keeps_empty_reasoning": options.engine.since(0, 35, 0),
        "items": parts.interface == ChatApiKind::Responses,
    });
    let escaped = template.run(from_json(variables, options.engine), 0)?;
    Ok(unescape(&escaped))
}

/// A message as the template reads it. Notes the function of each tool call, because the header of
/// the call's result names that function.
fn turn(message: Message, names_by_call_id: &mut Map<String, Json>) -> Json {
    let mut calls = Vec::new();
    for call in message.tool_calls.into_iter().flatten() {
        let arguments = call
            .text
            .map_or(call.arguments, |text| escape_special(&text).into());
        calls.push(json!({ "name": call.name, "arguments": arguments }));
        if let Some(Json::String(id)) = call.id {
            names_by_call_id.insert(id, call.name.into());
        }
    }

    let texts: Vec<_> = message
        .content
        .into_texts()
        .iter()
        .map(|text| escape_special(text))
        .collect();
    let escaped_text = |json: Option<Json>| json?.as_str().map(escape_special);
    json!({
        "role": message.role,
        "texts": texts,
        "calls": calls,
        "answers": message.tool_call_id,
        "thoughts": escaped_text(message.reasoning),
        "older": escaped_text(message.reasoning_content),
    })
}

/// Resolves each [`ESCAPE`] in the template's output to a cut or to the character itself.
fn unescape(escaped: &str) -> RenderedChat {
    let mut pieces = escaped.split(ESCAPE);
    let mut text = pieces.next().unwrap_or_default().to_owned();
    let mut cuts = Vec::new();
    for piece in pieces {
        if let Some(rest) = piece.strip_prefix('|') {
            cuts.push(text.len());
            text.push_str(rest);
        } else {
            text.push(ESCAPE);
            text.push_str(piece.strip_prefix('.').unwrap_or(piece));
        }
    }

    RenderedChat {
        text,
        until_multimodal: false,
        cuts,
    }
}

/// Puts a cut into each name of a special token, so that the name is tokenised as plain text. The
/// cut is between two words, where it changes no other token.
fn escape_special(text: &str) -> String {
    let text = text.replace(ESCAPE, &format!("{ESCAPE}."));

    let mut pieces = text.split("<|");
    let mut escaped = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        escaped.push_str("<|");
        if piece.starts_with(|c: char| c.is_ascii_alphabetic()) {
            escaped.extend([ESCAPE, '|']);
        }
        escaped.push_str(piece);
    }
    escaped
}
