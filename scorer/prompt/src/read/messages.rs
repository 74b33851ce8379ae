//! Converts `/v1/messages` bodies to chat completion bodies, as vLLM does.

use serde_json::{Map, Value, json};

use super::BodyError;
use super::fields::{ObjectFields, Path, within};
use super::message::BILLING;
use crate::limits::RequestLimits;

/// The equivalent chat completion body, and for each of its messages the index of the turn that it
/// came from.
pub(super) fn to_chat(
    mut body: ObjectFields<'static>,
    limits: &RequestLimits,
) -> Result<(ObjectFields<'static>, Vec<usize>), BodyError> {
    let mut messages = Vec::new();
    if let Some(system) = body.take("system") {
        push_system(&mut messages, system);
    }

    let Some(turns) = body.array("messages", limits.messages)? else {
        return Err(body.missing("messages", "an array of messages"));
    };
    let path = Path::Root.field("messages");
    let mut origins = vec![0; messages.len()];
    for (index, turn) in turns.into_iter().enumerate() {
        let turn = ObjectFields::of(turn, path.index(index))?;
        push_turn(&mut messages, turn, limits)?;
        origins.resize(messages.len(), index);
    }

    let mut chat = Map::new();
    for name in ["chat_template_kwargs", "kv_transfer_params"] {
        if let Some(value) = body.take(name) {
            chat.insert(name.to_owned(), value);
        }
    }
    if let Some(mut output) = body.object("output_config")?
        && let Some(effort) = output.get_mut("effort")
    {
        chat.insert("reasoning_effort".to_owned(), effort.take());
    }

    let type_of = |field: Option<Value>| Some(field?.get("type")?.as_str()?.to_owned());
    if let Some("disabled" | "between_tools") = type_of(body.take("thinking")).as_deref() {
        chat.insert("thinking_off".to_owned(), true.into());
    }
    if let Some("none") = type_of(body.take("tool_choice")).as_deref() {
        chat.insert("tool_choice".to_owned(), "none".into());
    }
    if let Some(tools) = body.array("tools", limits.items)? {
        let tools = tools.into_iter().map(tool).collect();
        chat.insert("tools".to_owned(), Value::Array(tools));
    }

    chat.insert("messages".to_owned(), Value::Array(messages));
    Ok((ObjectFields::of(Value::Object(chat), Path::Root)?, origins))
}

/// System texts, without the billing line if it is a block of its own. Engines join them.
fn push_system(messages: &mut Vec<Value>, content: Value) {
    let texts: Vec<_> = match content {
        Value::Array(blocks) => blocks
            .into_iter()
            .filter_map(|block| text_of(block, "text"))
            .filter(|text| !text.is_empty() && !text.starts_with(BILLING))
            .collect(),
        Value::String(text) if !text.is_empty() => vec![text],
        _ => return,
    };

    if !texts.is_empty() {
        messages.push(json!({ "role": "system", "content": texts }));
    }
}

fn text_of(mut block: Value, field: &str) -> Option<String> {
    match block.get_mut(field).map(Value::take) {
        Some(Value::String(text)) => Some(text),
        _ => None,
    }
}

fn push_turn(
    messages: &mut Vec<Value>,
    mut turn: ObjectFields<'_>,
    limits: &RequestLimits,
) -> Result<(), BodyError> {
    let Some(role) = turn.string("role")? else {
        return Err(turn.missing("role", "\"user\", \"assistant\" or \"system\""));
    };
    let content = turn.take("content").unwrap_or_default();

    match content {
        Value::String(text) if role == "system" && text.starts_with(BILLING) => {}
        content if role == "system" => push_system(messages, content),
        Value::Array(blocks) => {
            let blocks = within(turn.path().field("content"), blocks, limits.items)?;
            push_blocks(messages, role, blocks);
        }
        content => messages.push(json!({ "role": role, "content": content })),
    }
    Ok(())
}

/// Adds the messages of one turn: first its tool results, then one message with all other blocks.
fn push_blocks(messages: &mut Vec<Value>, role: String, blocks: Vec<Value>) {
    let mut parts = Vec::new();
    let mut calls = Vec::new();
    let mut reasoning: Option<String> = None;
    for block in blocks {
        match block.get("type").and_then(Value::as_str) {
            Some("text") => {
                if let Some(text) = text_of(block, "text").filter(|text| !text.is_empty()) {
                    parts.push(json!({ "type": "text", "text": text }));
                }
            }
            Some("image") => parts.push(image(block)),
            Some("thinking") => {
                if let Some(text) = text_of(block, "thinking") {
                    reasoning.get_or_insert_default().push_str(&text);
                }
            }
            Some("redacted_thinking" | "tool_reference") => {}
            Some("tool_use") => calls.push(call(block)),
            Some("tool_result") if role == "user" => push_result(messages, block),
            Some("tool_result") => parts.push(result_as_text(block)),
            // The engine refuses unknown blocks. Here, parsing the chat refuses them.
            _ => parts.push(block),
        }
    }

    let mut message = Map::new();
    if let Some(reasoning) = reasoning {
        message.insert("reasoning".to_owned(), Value::String(reasoning));
    }
    if !calls.is_empty() {
        message.insert("tool_calls".to_owned(), Value::Array(calls));
    }
    if !parts.is_empty() {
        message.insert("content".to_owned(), content_of(parts));
    } else if role == "user" {
        return;
    }
    message.insert("role".to_owned(), Value::String(role));
    messages.push(Value::Object(message));
}

/// A lone text is the content itself.
pub(super) fn content_of(mut parts: Vec<Value>) -> Value {
    match parts.as_mut_slice() {
        [part] if part["type"] == "text" => part["text"].take(),
        _ => Value::Array(parts),
    }
}

pub(super) fn image(mut block: Value) -> Value {
    let source = block.get_mut("source").map(Value::take).unwrap_or_default();
    let field = if source["type"] == "url" {
        "url"
    } else {
        "data"
    };
    json!({ "type": "image_url", "image_url": { "url": text_of(source, field) } })
}

pub(super) fn call(mut block: Value) -> Value {
    let mut take = |name| block.get_mut(name).map(Value::take).unwrap_or_default();
    let name = match take("name") {
        Value::Null => "".into(),
        name => name,
    };
    json!({
        "id": take("id"),
        "type": "function",
        "function": { "name": name, "arguments": take("input") },
    })
}

/// A tool result outside a user's turn. One with a list of blocks stays an unknown part.
fn result_as_text(block: Value) -> Value {
    if block["content"].is_array() {
        return block;
    }
    let text = block["content"].as_str().unwrap_or_default();
    json!({ "type": "text", "text": format!("Tool result: {text}") })
}

/// A tool result becomes a `tool` message, and its images a `user` message.
fn push_result(messages: &mut Vec<Value>, mut block: Value) {
    let mut texts = Vec::new();
    let mut parts = Vec::new();
    let mut images = Vec::new();
    match block.get_mut("content").map(Value::take) {
        Some(Value::String(text)) => texts.push(text),
        Some(Value::Array(items)) => {
            for mut item in items {
                match item.get("type").and_then(Value::as_str) {
                    Some("text") => texts.push(text_of(item, "text").unwrap_or_default()),
                    Some("image") => images.push(image(item)),
                    Some("tool_reference") => {
                        let name = ["tool_name", "name"]
                            .into_iter()
                            .find_map(|name| item.get_mut(name).map(Value::take));
                        parts.push(json!({ "type": "tool_reference", "name": name }));
                    }
                    _ => {}
                }
            }
        }
        _ => {}
    }

    // The content is a list only if the result refers to tools.
    let text = texts.join("\n");
    let content = if parts.is_empty() {
        Value::String(text)
    } else {
        if !text.is_empty() {
            parts.push(json!({ "type": "text", "text": text }));
        }
        Value::Array(parts)
    };

    let id = block.get_mut("tool_use_id").map(Value::take);
    messages.push(json!({
        "role": "tool",
        "tool_call_id": id.unwrap_or_else(|| "".into()),
        "content": content,
    }));
    if !images.is_empty() {
        messages.push(json!({ "role": "user", "content": images }));
    }
}

fn tool(mut tool: Value) -> Value {
    let mut take = |name| tool.get_mut(name).map(Value::take).unwrap_or_default();
    let name = take("name");
    let description = take("description");
    let mut schema = take("input_schema");
    if let Value::Object(schema) = &mut schema {
        schema.entry("type").or_insert_with(|| "object".into());
    }

    let mut function = json!({ "name": name, "description": description, "parameters": schema });
    for name in ["strict", "defer_loading"] {
        let value = take(name);
        if !value.is_null() {
            function[name] = value;
        }
    }
    json!({ "type": "function", "function": function })
}
