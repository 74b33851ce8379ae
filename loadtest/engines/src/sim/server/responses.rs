//! OpenAI's Responses API, as vLLM has it: bodies become chats.

use serde_json::{Value, json};

use super::body::{Message, text};
use super::ongoing::Ongoing;
use crate::unix_time;

/// Converts a body to a chat. The simulated template renders neither tool calls nor reasoning, but
/// both belong to an assistant message.
pub(super) fn chat(instructions: Option<String>, input: &Value) -> Vec<Message> {
    let mut chat = Vec::new();
    let mut push = |role: &str, content: Option<String>| {
        // An assistant's reasoning, text and tool calls are one message. A second text starts
        // another.
        if role == "assistant"
            && let Some(last) = chat
                .last_mut()
                .filter(|last: &&mut Message| last.role == role)
            && (last.content.is_none() || content.is_none())
        {
            last.content = last.content.take().or(content);
            return;
        }
        let role = role.to_owned();
        chat.push(Message { role, content });
    };
    if let Some(instructions) = instructions {
        push("system", Some(instructions));
    }
    let Some(items) = input.as_array() else {
        push("user", text(input).unwrap_or_default());
        return chat;
    };
    for item in items {
        match item["type"].as_str() {
            Some("reasoning" | "function_call") => push("assistant", None),
            Some("function_call_output") => push("tool", text(&item["output"]).unwrap_or_default()),
            _ => {
                let role = item["role"].as_str().unwrap_or_default();
                push(role, text(&item["content"]).unwrap_or_default());
            }
        }
    }
    chat
}

pub(super) fn whole(ongoing: &Ongoing) -> Value {
    let text = ongoing.reply.text(0..ongoing.reply.length());
    let content = json!([{"type": "output_text", "text": text, "annotations": []}]);
    let (prompt, reply) = (ongoing.prompt_tokens, ongoing.reply.length());
    let mut response = envelope(ongoing, "completed");
    response["output"] = json!([{
        "type": "message", "id": format!("msg_{}", ongoing.id), "role": "assistant",
        "status": "completed", "content": content,
    }]);
    response["usage"] = json!({
        "input_tokens": prompt, "output_tokens": reply, "total_tokens": prompt + reply,
        "input_tokens_details": {"cached_tokens": ongoing.cached_tokens()},
        "output_tokens_details": {"reasoning_tokens": 0},
    });
    response
}

fn envelope(ongoing: &Ongoing, status: &str) -> Value {
    json!({
        "id": ongoing.id, "object": "response", "created_at": unix_time().as_secs(), "status": status,
        "model": ongoing.model(), "output": [], "usage": null,
    })
}

/// What a stream begins with, before the prompt is computed.
pub(super) fn opening(ongoing: &Ongoing) -> [Value; 2] {
    let response = envelope(ongoing, "in_progress");
    ["response.created", "response.in_progress"]
        .map(|kind| json!({"type": kind, "response": response}))
}

pub(super) fn delta(text: &str) -> Value {
    json!({
        "type": "response.output_text.delta", "output_index": 0, "content_index": 0, "delta": text,
    })
}

/// What follows a stream's last token.
pub(super) fn last(ongoing: &Ongoing) -> Vec<Value> {
    vec![json!({"type": "response.completed", "response": whole(ongoing)})]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codexs_body_is_the_chat_that_vllm_makes_of_it() {
        let said = |role: &str, text: &str| json!({"type": "message", "role": role, "content": [{"type": "input_text", "text": text}]});
        let input = json!([
            said("developer", "sandbox"),
            said("user", "List the files."),
            {"type": "reasoning", "summary": [], "encrypted_content": "gAAAAA"},
            said("assistant", "I list them."),
            {"type": "function_call", "name": "shell", "arguments": "{}", "call_id": "1"},
            {"type": "function_call_output", "call_id": "1", "output": "README.md"},
            said("assistant", "There is one."),
            said("assistant", "It is short."),
        ]);
        let seen = chat(Some("Be brief.".to_owned()), &input);
        let seen: Vec<_> = seen
            .iter()
            .map(|message| (&message.role[..], message.content.as_deref().unwrap_or("")))
            .collect();
        let expected = [
            ("system", "Be brief."),
            ("developer", "sandbox"),
            ("user", "List the files."),
            ("assistant", "I list them."),
            ("tool", "README.md"),
            ("assistant", "There is one."),
            ("assistant", "It is short."),
        ];
        assert_eq!(seen, expected);
        assert_eq!(chat(None, &json!("hi")).len(), 1);
    }
}
