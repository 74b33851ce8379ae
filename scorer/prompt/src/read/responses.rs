//! Converts `/v1/responses` bodies to chat completion bodies, as vLLM does.

use serde_json::{Map, Value, json};

use super::BodyError;
use super::fields::{ObjectFields, Path, within, wrong_type};
use super::responses_tools as tools;
use crate::engine::Engine;
use crate::limits::RequestLimits;

/// The message field for a reasoning summary, which substitutes for the full reasoning.
const SUMMARY: &str = "reasoning_content";

/// The equivalent chat completion body, and for each of its messages the index of its first input
/// item.
pub(super) fn to_chat(
    mut body: ObjectFields<'static>,
    engine: Engine,
    limits: &RequestLimits,
) -> Result<(ObjectFields<'static>, Vec<usize>), BodyError> {
    let items = input_items(&mut body, limits)?;
    let mut tools = body.array("tools", limits.items)?.unwrap_or_default();
    let items = tools::hoist(items, &mut tools, limits)?;

    let mut chat = Map::new();
    if items.last().is_some_and(|(_, item)| is_unfinished(item)) {
        chat.insert("add_generation_prompt".to_owned(), false.into());
        chat.insert("continue_final_message".to_owned(), true.into());
    }

    let mut messages = Vec::with_capacity(items.len() + 1);
    if let Some(text) = body.string("instructions")?.filter(|text| !text.is_empty()) {
        messages.push(json!({ "role": "system", "content": text }));
    }
    let mut origins = vec![0; messages.len()];
    for (index, item) in items {
        push_item(&mut messages, item, engine);
        origins.resize(messages.len(), index);
    }
    chat.insert("messages".to_owned(), Value::Array(messages));

    if !tools.is_empty() {
        chat.insert("tools".to_owned(), tools::functions(tools, engine));
    }
    if let Some(choice) = body.take("tool_choice") {
        chat.insert("tool_choice".to_owned(), choice);
    }

    if let Some(mut reasoning) = body.object("reasoning")?
        && let Some(effort) = reasoning.get_mut("effort")
    {
        chat.insert("reasoning_effort".to_owned(), effort.take());
    }
    for name in ["chat_template_kwargs", "kv_transfer_params"] {
        if let Some(value) = body.take(name) {
            chat.insert(name.to_owned(), value);
        }
    }

    // Unlike for chats, the engine lets the tokenizer add its special tokens.
    chat.insert("add_special_tokens".to_owned(), true.into());
    Ok((ObjectFields::of(Value::Object(chat), Path::Root)?, origins))
}

pub(super) fn input_items(
    body: &mut ObjectFields<'_>,
    limits: &RequestLimits,
) -> Result<Vec<Value>, BodyError> {
    if body.has("previous_response_id") {
        return Err(BodyError::EarlierTurnsElsewhere);
    }

    let path = Path::Root.field("input");
    match body.take("input") {
        Some(Value::Array(items)) => within(path, items, limits.messages),
        Some(text @ Value::String(_)) => Ok(vec![json!({ "role": "user", "content": text })]),
        Some(other) => Err(wrong_type(path, &other, "a string, or an array of items")),
        None => Err(body.missing("input", "a string, or an array of items")),
    }
}

/// Whether the model continues this last item instead of beginning a new turn.
fn is_unfinished(item: &Value) -> bool {
    let text = |name: &str| item.get(name).and_then(Value::as_str);
    matches!(text("type"), None | Some("message" | "reasoning"))
        && matches!(text("status"), Some("in_progress" | "incomplete"))
}

/// Adds an item. The calls, reasoning and text of one assistant turn are separate items, but become
/// one chat message.
fn push_item(messages: &mut Vec<Value>, mut item: Value, engine: Engine) {
    let kind = item
        .get("type")
        .and_then(Value::as_str)
        .unwrap_or("message")
        .to_owned();
    let is_assistant = item.get("role").is_some_and(|role| role == "assistant");
    let mut take = |name| item.get_mut(name).map(Value::take).unwrap_or_default();

    match kind.as_str() {
        "function_call" | "custom_tool_call" | "tool_search_call" => {
            if kind == "custom_tool_call" && !engine.since(0, 36, 0) {
                take("namespace");
            }
            let call = json!({
                "id": take("call_id"),
                "type": "function",
                "function": called(&kind, take),
            });
            let message = assistant(messages, |_| true);
            match message.get_mut("tool_calls").and_then(Value::as_array_mut) {
                Some(calls) => calls.push(call),
                None => message["tool_calls"] = json!([call]),
            }
        }
        "function_call_output" | "custom_tool_call_output" => messages.push(json!({
            "role": "tool",
            "content": take("output"),
            "tool_call_id": take("call_id"),
        })),
        "reasoning" => {
            let message = assistant(messages, |last| last.get(SUMMARY).is_none());
            if let Some(text) = first_text(take("content")) {
                message["reasoning"] = text;
            }
            message[SUMMARY] = first_text(take("summary")).unwrap_or_else(|| "".into());
        }
        "message" if is_assistant => {
            let text = match take("content") {
                text @ Value::String(_) => text,
                parts => first_text(parts).unwrap_or_else(|| "".into()),
            };
            assistant(messages, |last| last.get("content").is_none())["content"] = text;
        }
        "message" => messages.push(json!({ "role": take("role"), "content": take("content") })),
        "agent_message" if engine.since(0, 36, 0) => {
            messages.push(json!({ "role": "user", "content": agent_content(take("content")) }));
        }
        // An unknown item counts in a plain prompt. Parsing the chat refuses its type.
        _ => messages.push(json!({ "role": "user", "content": [item] })),
    }
}

/// Name and arguments of the function that a call is shown as.
pub(super) fn called(kind: &str, mut take: impl FnMut(&'static str) -> Value) -> Value {
    let name = take("name");
    let namespace = take("namespace");
    let name = match (namespace.as_str(), name.as_str()) {
        (Some(namespace), Some(name)) if !namespace.is_empty() => {
            tools::name_within(namespace, name).into()
        }
        _ => name,
    };

    match kind {
        "custom_tool_call" => json!({
            "name": name,
            "arguments": { tools::CUSTOM_INPUT: take("input") },
        }),
        "tool_search_call" => json!({ "name": tools::SEARCH, "arguments": take("arguments") }),
        _ => json!({ "name": name, "arguments": take("arguments") }),
    }
}

/// The content of another agent's message. Adjacent texts are joined, and `encrypted_content`
/// counts as a text.
fn agent_content(content: Value) -> Value {
    let Value::Array(parts) = content else {
        return content;
    };

    let mut joined: Vec<Value> = Vec::new();
    for part in parts {
        let text = match part["type"].as_str() {
            Some("input_text") => part["text"].as_str(),
            Some("encrypted_content") => part["encrypted_content"].as_str(),
            _ => None,
        };
        let Some(text) = text else {
            joined.push(part);
            continue;
        };

        match joined.last_mut().and_then(|last| last.get_mut("text")) {
            Some(Value::String(last)) => last.push_str(text),
            _ => joined.push(json!({ "type": "input_text", "text": text })),
        }
    }
    joined.into()
}

/// The last message if it is the assistant's and `fits`; otherwise a new assistant message.
fn assistant(messages: &mut Vec<Value>, fits: impl Fn(&Value) -> bool) -> &mut Value {
    let last = messages.last();
    if !last.is_some_and(|last| last["role"] == "assistant" && fits(last)) {
        messages.push(json!({ "role": "assistant" }));
    }
    let last = messages.len() - 1;
    &mut messages[last]
}

/// The text of the first part. The engine ignores the other parts.
fn first_text(mut parts: Value) -> Option<Value> {
    let text = parts.get_mut(0)?.get_mut("text")?.take();
    text.is_string().then_some(text)
}
