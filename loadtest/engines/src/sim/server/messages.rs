//! Anthropic's Messages API, as vLLM has it: bodies become chats.

use serde_json::{Value, json};

use super::body::{Message, text};
use super::ongoing::Ongoing;

/// Claude Code's billing line differs between requests, so vLLM drops it.
const BILLING: &str = "x-anthropic-billing-header";

/// Converts a body to a chat. The simulated template renders neither tool calls nor thinking.
pub(super) fn chat(system: &Value, turns: &[Value]) -> Vec<Message> {
    let mut chat = Vec::new();
    let system = match system {
        Value::Array(blocks) => blocks
            .iter()
            .filter_map(|block| block["text"].as_str())
            .collect(),
        other => Vec::from_iter(other.as_str()),
    };
    let system = system.into_iter().filter(|text| !text.starts_with(BILLING));
    let system: String = system.collect();
    if !system.is_empty() {
        chat.push(message("system", Some(system)));
    }
    for turn in turns {
        let role = turn["role"].as_str().unwrap_or_default();
        let Some(blocks) = turn["content"].as_array() else {
            chat.push(message(role, text(&turn["content"]).unwrap_or_default()));
            continue;
        };
        let mut parts = Vec::new();
        for block in blocks {
            match block["type"].as_str() {
                Some("tool_result") => {
                    let result = text(&block["content"]).unwrap_or_default();
                    chat.push(message("tool", result));
                }
                Some("text" | "image") => parts.push(block.clone()),
                _ => {}
            }
        }
        let parts = (!parts.is_empty()).then_some(Value::Array(parts));
        if role == "assistant" || parts.is_some() {
            let content = parts.and_then(|parts| text(&parts).ok().flatten());
            chat.push(message(role, content));
        }
    }
    chat
}

fn message(role: &str, content: Option<String>) -> Message {
    let role = role.to_owned();
    Message { role, content }
}

pub(super) fn whole(ongoing: &Ongoing) -> Value {
    let text = ongoing.reply.text(0..ongoing.reply.length());
    json!({
        "id": ongoing.id, "type": "message", "role": "assistant", "model": ongoing.model(),
        "content": [{"type": "text", "text": text}], "stop_reason": stop_reason(ongoing),
        "stop_sequence": null, "usage": usage(ongoing, ongoing.reply.length()),
    })
}

/// What comes before a stream's first token.
pub(super) fn first(ongoing: &Ongoing) -> Vec<Value> {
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
pub(super) fn last(ongoing: &Ongoing) -> Vec<Value> {
    let delta = json!({"stop_reason": stop_reason(ongoing), "stop_sequence": null});
    let usage = usage(ongoing, ongoing.reply.length());
    vec![
        json!({"type": "content_block_stop", "index": 0}),
        json!({"type": "message_delta", "delta": delta, "usage": usage}),
        json!({"type": "message_stop"}),
    ]
}

fn stop_reason(ongoing: &Ongoing) -> &'static str {
    if ongoing.reply.stops {
        "end_turn"
    } else {
        "max_tokens"
    }
}

/// `input_tokens` excludes cached tokens.
fn usage(ongoing: &Ongoing, generated: usize) -> Value {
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
    fn claude_codes_body_is_the_chat_that_vllm_makes_of_it() {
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
        let expected = [
            message("system", Some("You are brief.".to_owned())),
            message("user", Some("a\nb".to_owned())),
            message("assistant", None),
            message("tool", Some("c".to_owned())),
        ];
        assert_eq!(chat(&system, &turns), expected);
    }
}
