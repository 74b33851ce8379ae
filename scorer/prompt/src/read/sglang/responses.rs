//! `/v1/responses` as SGLang reads it.

use std::io::Read as _;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE;
use flate2::read::ZlibDecoder;
use serde_json::{Map, Value, json};

use super::{
    Messages, SglangConversionRules, into_fields, lines, named_choice, take, text_part, texts,
};
use crate::limits::RequestLimits;
use crate::read::BodyError;
use crate::read::fields::{ObjectFields, boolean};
use crate::read::responses::{called, input_items};
use crate::read::responses_tools::{FREEFORM_INPUT, custom_schema};

/// The first line of a developer's message, which becomes a system message.
const DEVELOPER_LABEL: &str = "Developer instructions:";
/// Begins reasoning that the engine has packed into `encrypted_content`.
const PACKED_REASONING: &str = "sglang-reasoning-v1.";

pub(in crate::read) fn to_chat(
    mut body: ObjectFields<'static>,
    rules: SglangConversionRules,
    limits: &RequestLimits,
) -> Result<(ObjectFields<'static>, Vec<usize>), BodyError> {
    let items = input_items(&mut body, limits)?;

    let mut messages = Messages::with_capacity(items.len() + 1);
    if let Some(text) = body.string("instructions")?.filter(|text| !text.is_empty()) {
        messages.push((0, json!({ "role": "system", "content": text })));
    }
    let mut unpacked_bytes = 0;
    for (index, mut item) in items.into_iter().enumerate() {
        unpack_reasoning(&mut item, &mut unpacked_bytes, limits)?;
        let Some(message) = convert_item(item) else {
            continue;
        };
        match messages.last_mut() {
            Some((_, last)) if is_same_turn(last, &message, rules) => merge(last, message),
            _ => messages.push((index, message)),
        }
    }
    if !rules.late_system {
        messages = with_one_system_message(messages);
    }

    let mut chat = Map::new();
    if let Some(tools) = body.array("tools", limits.items)? {
        let tools = tools.into_iter().filter_map(tool);
        chat.insert("tools".to_owned(), tools.collect());
    }
    if let Some(choice) = body.take("tool_choice") {
        let named = choice.get("name").map(named_choice);
        chat.insert("tool_choice".to_owned(), named.unwrap_or(choice));
    }
    if let Some(mut reasoning) = body.object("reasoning")? {
        let effort = reasoning
            .shift_remove("effort")
            .unwrap_or_else(|| "medium".into());
        chat.insert("reasoning_effort".to_owned(), effort);
    }
    if let Some(variables) = body.take("chat_template_kwargs") {
        chat.insert("chat_template_kwargs".to_owned(), variables);
    }

    into_fields(chat, messages)
}

/// Gives a reasoning item without a text the one in its `encrypted_content`. `unpacked_bytes` counts for
/// the whole body, and has the body's limit.
fn unpack_reasoning(
    item: &mut Value,
    unpacked_bytes: &mut usize,
    limits: &RequestLimits,
) -> Result<(), BodyError> {
    let packed = item["encrypted_content"].as_str().unwrap_or_default();
    let Some(packed) = packed.strip_prefix(PACKED_REASONING) else {
        return Ok(());
    };
    if item["type"] != "reasoning" || reasoning_text(item).is_some() {
        return Ok(());
    }

    let compressed = URL_SAFE.decode(packed).unwrap_or_default();
    let bytes_left = limits.body_bytes - *unpacked_bytes;
    let mut decoder = ZlibDecoder::new(compressed.as_slice()).take(bytes_left as u64 + 1);
    let mut text = Vec::new();
    let is_intact = decoder.read_to_end(&mut text).is_ok();

    *unpacked_bytes += text.len();
    if *unpacked_bytes > limits.body_bytes {
        return Err(BodyError::TooLarge {
            bytes: *unpacked_bytes,
            limit: limits.body_bytes,
        });
    }

    // The engine ignores a text that it cannot unpack.
    if is_intact && let Ok(text) = String::from_utf8(text) {
        item["content"] = text.into();
    }
    Ok(())
}

fn reasoning_text(item: &Value) -> Option<String> {
    let given = ["summary", "content"].map(|name| lines(texts(&item[name])));
    given.into_iter().find(|text| !text.is_empty())
}

/// An item as a message; `None` for reasoning without a text.
fn convert_item(mut item: Value) -> Option<Value> {
    let kind = item["type"].as_str().unwrap_or("message").to_owned();
    let mut message = json!({ "role": "assistant" });

    match kind.as_str() {
        "function_call" | "custom_tool_call" => {
            // Tools in namespaces are not shown, and calls have their bare names.
            take(&mut item, "namespace");
            message["tool_calls"] = json!([{
                "id": take(&mut item, "call_id"),
                "function": called(&kind, |name| take(&mut item, name)),
            }]);
        }
        "function_call_output" | "custom_tool_call_output" => {
            message = json!({ "role": "tool", "tool_call_id": item["call_id"] });
            message["content"] = match take(&mut item, "output") {
                Value::Array(parts) if parts.iter().all(|part| part["text"].is_string()) => {
                    texts(&parts.into()).collect::<String>().into()
                }
                output => output,
            };
        }
        "reasoning" => message["reasoning_content"] = reasoning_text(&item)?.into(),
        "message" => {
            for name in ["role", "content", "phase"] {
                message[name] = take(&mut item, name);
            }
            if message["role"] == "developer" {
                message["role"] = "system".into();
                label(&mut message["content"]);
            }
        }
        // Parsing the chat refuses the item's type.
        _ => message = json!({ "role": "user", "content": [item] }),
    }

    Some(message)
}

/// Puts [`DEVELOPER_LABEL`] before the first text of a message's content.
fn label(content: &mut Value) {
    match content {
        Value::String(text) => *text = format!("{DEVELOPER_LABEL}\n{text}"),
        Value::Array(parts) => match parts.iter_mut().find(|part| part["text"].is_string()) {
            Some(part) => label(&mut part["text"]),
            None => parts.insert(0, text_part(DEVELOPER_LABEL)),
        },
        _ => {}
    }
}

/// Whether two messages in a row are pieces of one turn of the assistant.
fn is_same_turn(last: &Value, next: &Value, rules: SglangConversionRules) -> bool {
    let only_reasoning = last["content"].is_null() && last["tool_calls"].is_null();
    let announced_call = last["phase"] == "commentary"
        && next["tool_calls"].is_array()
        && rules.engine.since(1, 0, 0);
    last["role"] == "assistant"
        && next["role"] == "assistant"
        && (last["phase"] == next["phase"] || only_reasoning || announced_call)
}

fn merge(last: &mut Value, mut next: Value) {
    if !next["phase"].is_null() {
        last["phase"] = next["phase"].take();
    }

    let fields = [
        ("content", "\n\n"),
        ("reasoning_content", "\n"),
        ("tool_calls", ""),
    ];
    for (name, separator) in fields {
        let is_empty = |value: &Value| value.is_null() || value == "";
        last[name] = match (take(last, name), take(&mut next, name)) {
            (old, new) if is_empty(&new) => old,
            (old, new) if is_empty(&old) => new,
            (Value::String(old), Value::String(new)) => (old + separator + &new).into(),
            (old, new) => {
                let mut joined = into_parts(old);
                joined.extend(into_parts(new));
                joined.into()
            }
        };
    }
}

fn into_parts(content: Value) -> Vec<Value> {
    match content {
        Value::Array(parts) => parts,
        text => vec![text_part(text)],
    }
}

fn with_one_system_message(messages: Messages) -> Messages {
    let (system, mut others): (Messages, Messages) = messages
        .into_iter()
        .partition(|(_, message)| message["role"] == "system");

    let system_texts: Vec<_> = system
        .iter()
        .flat_map(|(_, message)| texts(&message["content"]))
        .collect();
    if !system_texts.is_empty() {
        let message = json!({ "role": "system", "content": system_texts.join("\n\n") });
        others.insert(0, (0, message));
    }
    others
}

/// A tool as a chat's function. The model is shown no other types.
fn tool(mut tool: Value) -> Option<Value> {
    let (description, parameters) = match tool["type"].as_str()? {
        "function" => (
            take(&mut tool, "description"),
            take(&mut tool, "parameters"),
        ),
        "custom" if tool["name"].is_string() => {
            (custom_description(&tool), custom_schema(FREEFORM_INPUT))
        }
        _ => return None,
    };

    let mut converted = json!({ "function": { "name": tool["name"] } });
    let function = &mut converted["function"];
    function["description"] = description;
    function["parameters"] = parameters;
    function["strict"] = boolean(&tool["strict"]).unwrap_or(false).into();
    Some(converted)
}

fn custom_description(tool: &Value) -> Value {
    let format = &tool["format"];
    let grammar = (format["type"] == "grammar").then(|| {
        let syntax = format["syntax"].as_str().unwrap_or("lark");
        let definition = format["definition"].as_str().unwrap_or_default();
        format!("The payload must conform to this {syntax} grammar:\n{definition}")
    });

    let own = tool["description"].as_str().filter(|text| !text.is_empty());
    let texts: Vec<_> = own.into_iter().chain(grammar.as_deref()).collect();
    (!texts.is_empty()).then(|| texts.join("\n\n")).into()
}
