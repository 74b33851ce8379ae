//! OpenAI's Responses API, as vLLM has it: bodies become chats.

use serde::Deserialize;
use serde_json::{Map, Value, json};

use super::chat::{Chat, Message, text};
use super::ongoing::OngoingRequest;
use crate::unix_time;

#[derive(Deserialize)]
pub(super) struct ResponsesBody {
    instructions: Option<String>,
    input: Value,
    tools: Option<Vec<Value>>,
    #[serde(default)]
    reasoning: Value,
    chat_template_kwargs: Option<Map<String, Value>>,
}

pub(super) fn chat(body: ResponsesBody) -> Chat {
    let mut messages = Vec::new();
    if body.instructions.is_some() {
        messages.push(Message::new("system", body.instructions));
    }
    if let Some(items) = body.input.as_array() {
        for item in items {
            add_item(&mut messages, item);
        }
    } else {
        messages.push(Message::new("user", text(&body.input).unwrap_or_default()));
    }

    let functions = body
        .tools
        .iter()
        .flatten()
        .filter(|tool| tool["type"] == "function");
    let tools: Vec<_> = functions.map(|tool| json!({"function": tool})).collect();
    Chat {
        messages,
        tools: (!tools.is_empty()).then_some(tools),
        chat_template_kwargs: body.chat_template_kwargs,
        reasoning_effort: body.reasoning["effort"].as_str().map(str::to_owned),
        add_generation_prompt: None,
    }
}

/// An assistant's reasoning, text and tool calls are one message. A second text starts another.
fn add_item(messages: &mut Vec<Message>, item: &Value) {
    let mut open_answer = |has_text: bool| {
        let is_open =
            |last: &mut Message| last.role == "assistant" && !(has_text && last.content.is_some());
        messages
            .pop_if(is_open)
            .unwrap_or_else(|| Message::new("assistant", None))
    };
    let content = || text(&item["content"]).unwrap_or_default();

    let message = match (item["type"].as_str(), item["role"].as_str()) {
        (Some("reasoning"), _) => Message {
            reasoning: item["content"][0]["text"].as_str().map(str::to_owned),
            ..open_answer(false)
        },
        (Some("function_call"), _) => {
            let mut answer = open_answer(false);
            answer.add_call(&item["call_id"], &item["name"], &item["arguments"]);
            answer
        }
        (Some("function_call_output"), _) => {
            Message::tool_result(&item["call_id"], &item["output"])
        }
        (_, Some("assistant")) => Message {
            content: content(),
            ..open_answer(true)
        },
        (_, role) => Message::new(role.unwrap_or_default(), content()),
    };
    messages.push(message);
}

pub(super) fn whole(ongoing: &OngoingRequest) -> Value {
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

fn envelope(ongoing: &OngoingRequest, status: &str) -> Value {
    json!({
        "id": ongoing.id, "object": "response", "created_at": unix_time().as_secs(), "status": status,
        "model": ongoing.model(), "output": [], "usage": null,
    })
}

/// What a stream begins with, before the prompt is computed.
pub(super) fn opening(ongoing: &OngoingRequest) -> [Value; 2] {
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
pub(super) fn last(ongoing: &OngoingRequest) -> Vec<Value> {
    vec![json!({"type": "response.completed", "response": whole(ongoing)})]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn codex_request_converts_to_chat_as_in_vllm() {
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

        let messages = |body| chat(serde_json::from_value(body).unwrap()).messages;
        let seen = messages(json!({"instructions": "Be brief.", "input": input}));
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

        assert_eq!(messages(json!({"input": "hi"})).len(), 1);
    }
}
