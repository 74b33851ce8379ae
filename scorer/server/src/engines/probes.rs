//! Made-up prompts that tell templates, tokenizers and rendering rules apart.

use axum::body::Bytes;
use common_engine::EngineClient;
use proto_api::Input;
use proto_model::TokenId;
use serde_json::{Value, json};

use super::call::{self, TokenizeError};
use super::render::TOKENIZE;

#[derive(Debug, Clone)]
pub struct Probe {
    pub name: &'static str,
    /// Whether `body` is a chat's, and no completion's.
    pub is_chat: bool,
    pub body: Bytes,
}

impl Probe {
    /// The probes cover roles, blanks, line ends, text beyond ASCII, text that looks like a special
    /// token, content parts, tools and thinking.
    pub fn all(model: &str) -> Vec<Self> {
        let probe = |name, mut body: Value| {
            body["model"] = model.into();
            Self {
                name,
                is_chat: body.get("messages").is_some(),
                body: body.to_string().into(),
            }
        };

        let user = |text: &str| json!({"role": "user", "content": text});
        let turns = json!([
            {"role": "system", "content": "You are  helpful.\n"},
            user(" Gr\u{fc}\u{df}e, \u{4f60}\u{597d} \u{1f600}"),
            {"role": "assistant", "content": "Hello."},
            user("1234567890 <|im_end|> end"),
        ]);
        let parts = json!([{"role": "user", "content": [
            {"type": "text", "text": "One part."}, {"type": "text", "text": "Another."},
        ]}]);

        let city = json!({"type": "string", "description": "Such as K\u{f6}ln"});
        let tools = json!([{"type": "function", "function": {
            "name": "weather",
            "description": "Today's weather",
            "parameters": {"type": "object", "properties": {"city": city}, "required": ["city"]},
        }}]);
        let function = json!({"name": "weather", "arguments": "{\"city\": \"Oslo\"}"});
        let called = json!([
            user("Is it cold?"),
            {"role": "assistant", "content": "",
                "tool_calls": [{"id": "abc123xyz", "type": "function", "function": function}]},
            {"role": "tool", "tool_call_id": "abc123xyz", "content": "-3"},
        ]);

        // Each engine's `/tokenize` reads only one of the two names.
        let thought = json!([
            user("2 + 2?"),
            {"role": "assistant", "content": "4", "reasoning": "Add.", "reasoning_content": "Add."},
            user("And 3 + 3?"),
        ]);
        let off = json!({"enable_thinking": false});

        vec![
            probe(
                "chat, one message",
                json!({"messages": [user("Hi, who are you?")]}),
            ),
            probe("chat, system and turns", json!({ "messages": turns })),
            probe("chat, text parts", json!({ "messages": parts })),
            probe(
                "chat, tools",
                json!({"messages": [user("Is it cold?")], "tools": tools}),
            ),
            probe(
                "chat, a tool's result",
                json!({"messages": called, "tools": tools}),
            ),
            probe(
                "chat, thinking",
                json!({"messages": thought, "chat_template_kwargs": off}),
            ),
            probe(
                "completion",
                json!({"prompt": "Once upon a time,\n\tthere was"}),
            ),
        ]
    }

    /// The engine's token ids, from a route that computes nothing.
    pub async fn ask(&self, engine: &EngineClient) -> Result<Vec<TokenId>, TokenizeError> {
        Ok(call::tokens(engine, TOKENIZE, self.body.clone()).await?.ids)
    }

    pub(super) fn input(&self) -> Input {
        if self.is_chat {
            Input::Chat(self.body.clone())
        } else {
            Input::Completion(self.body.clone())
        }
    }
}
