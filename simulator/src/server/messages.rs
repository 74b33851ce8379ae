//! Anthropic's Messages API, as vLLM has it: bodies become chats.

use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::chat::{Chat, Message, text};
use super::ongoing::OngoingRequest;

/// Claude Code's billing line differs between requests, so vLLM drops it.
const BILLING: &str = "x-anthropic-billing-header";

#[derive(Deserialize)]
pub(super) struct MessagesBody {
    #[serde(default)]
    system: Value,
    messages: Vec<Value>,
    tools: Option<Vec<Value>>,
    #[serde(default)]
    thinking: Value,
    chat_template_kwargs: Option<Map<String, Value>>,
}

pub(super) fn chat(body: MessagesBody) -> Chat {
    let system = match &body.system {
        Value::Array(blocks) => blocks
            .iter()
            .filter_map(|block| block["text"].as_str())
            .collect(),
        other => Vec::from_iter(other.as_str()),
    };
    let system = system.into_iter().filter(|text| !text.starts_with(BILLING));
    let system: String = system.collect();

    let mut messages = Vec::new();
    if !system.is_empty() {
        messages.push(Message::new("system", Some(system)));
    }
    for turn in &body.messages {
        add_turn(&mut messages, turn);
    }

    let tool = |tool: &Value| {
        json!({"function": {
            "name": tool["name"], "description": tool["description"],
            "parameters": tool["input_schema"], "strict": tool["strict"],
        }})
    };
    Chat {
        messages,
        tools: body.tools.map(|tools| tools.iter().map(tool).collect()),
        chat_template_kwargs: body.chat_template_kwargs,
        reasoning_effort: (body.thinking["type"] == "disabled").then(|| "none".to_owned()),
        add_generation_prompt: None,
    }
}

/// The results of tools become messages of their own, before the rest of the turn.
fn add_turn(messages: &mut Vec<Message>, turn: &Value) {
    let role = turn["role"].as_str().unwrap_or_default();
    let Some(blocks) = turn["content"].as_array() else {
        messages.push(Message::new(
            role,
            text(&turn["content"]).unwrap_or_default(),
        ));
        return;
    };

    let mut message = Message::new(role, None);
    let mut parts = Vec::new();
    for block in blocks {
        match block["type"].as_str() {
            Some("tool_result") => messages.push(Message::tool_result(
                &block["tool_use_id"],
                &block["content"],
            )),
            Some("tool_use") => message.add_call(&block["id"], &block["name"], &block["input"]),
            Some("thinking") => message
                .reasoning
                .get_or_insert_default()
                .extend(block["thinking"].as_str()),
            Some("text" | "image") => parts.push(block.clone()),
            _ => {}
        }
    }

    if role == "assistant" || !parts.is_empty() {
        message.content = text(&Value::Array(parts)).unwrap_or_default();
        messages.push(message);
    }
}

pub(super) fn whole(ongoing: &OngoingRequest) -> Value {
    let text = ongoing.reply.text(0..ongoing.reply.length());
    json!({
        "id": ongoing.id, "type": "message", "role": "assistant", "model": ongoing.model(),
        "content": [{"type": "text", "text": text}], "stop_reason": stop_reason(ongoing),
        "stop_sequence": null, "usage": usage(ongoing, ongoing.reply.length()),
    })
}

/// What comes before a stream's first token.
pub(super) fn first(ongoing: &OngoingRequest) -> Vec<Value> {
    let message = json!({
        "id": ongoing.id, "type": "message", "role": "assistant", "model": ongoing.model(),
        "content": [], "stop_reason": null, "stop_sequence": null, "usage": usage(ongoing, 0),
    });
    vec![
        json!({"type": "message_start", "message": message}),
        json!({"type": "content_block_start", "index": 0, "content_block": {"type": "text", "text": ""}}),
    ]
}

pub(super) fn delta(text: &str) -> Value {
    let delta = json!({"type": "text_delta", "text": text});
    json!({"type": "content_block_delta", "index": 0, "delta": delta})
}

/// What follows a stream's last token.
pub(super) fn last(ongoing: &OngoingRequest) -> Vec<Value> {
    let delta = json!({"stop_reason": stop_reason(ongoing), "stop_sequence": null});
    let usage = usage(ongoing, ongoing.reply.length());
    vec![
        json!({"type": "content_block_stop", "index": 0}),
        json!({"type": "message_delta", "delta": delta, "usage": usage}),
        json!({"type": "message_stop"}),
    ]
}

fn stop_reason(ongoing: &OngoingRequest) -> &'static str {
    if ongoing.reply.stops {
        "end_turn"
    } else {
        "max_tokens"
    }
}

/// `input_tokens` excludes cached tokens.
fn usage(ongoing: &OngoingRequest, generated: usize) -> Value {
    let cached = ongoing.cached_tokens();
    json!({
        "input_tokens": ongoing.prompt_tokens - cached, "output_tokens": generated,
        "cache_read_input_tokens": cached,
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn claude_code_request_converts_to_chat_as_in_vllm() {
        let system = json!([
            {"type": "text", "text": "x-anthropic-billing-header: cch=3f9c1;"},
            {"type": "text", "text": "You are ", "cache_control": {"type": "ephemeral"}},
            {"type": "text", "text": "brief."},
        ]);
        let turns = [
            json!({"role": "user", "content": [{"type": "text", "text": "a"}, {"type": "text", "text": "b"}]}),
            json!({"role": "assistant", "content": [
                {"type": "thinking", "thinking": "t", "signature": "s"},
                {"type": "tool_use", "id": "1", "name": "Bash", "input": {}},
            ]}),
            json!({"role": "user", "content": [{"type": "tool_result", "tool_use_id": "1", "content": "c"}]}),
        ];
        let body = serde_json::from_value(json!({"system": system, "messages": turns})).unwrap();

        let call =
            json!({"id": "1", "type": "function", "function": {"name": "Bash", "arguments": {}}});
        let expected = json!([
            {"role": "system", "content": "You are brief."},
            {"role": "user", "content": "a\nb"},
            {"role": "assistant", "content": "", "reasoning": "t", "tool_calls": [call]},
            {"role": "tool", "content": "c", "tool_call_id": "1"},
        ]);
        assert_eq!(json!(chat(body).messages), expected);
    }
}
