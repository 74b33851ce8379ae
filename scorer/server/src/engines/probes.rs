//! Made-up prompts that tell templates, tokenizers and rendering rules apart.

use axum::body::Bytes;
use common_engine::EngineClient;
use proto_api::Input;
use proto_model::TokenId;
use serde_json::{Value, json};

use super::call::{self, TokenizeError};
use super::render::{TOKENIZE, render_route};

/// Text on which normalizers and pre-tokenizers disagree. A model's `tokenizer_class` can make
/// `transformers` replace those of `tokenizer.json`, which plain sentences do not show.
const MIXED_TEXT: &str = concat!(
    // A leading blank, contractions, and case within words.
    " It's late, and WE'RE sure they'll ship 'The iPhone' -- DON'T wait...\n\n\n",
    // Blanks before digits, and groups of digits.
    "a\n 2\n     9\tx86_64  1000000 3.14159 2020-12-10 1,250 10th\n",
    // Indentation, runs of punctuation, and line ends.
    "def getHTTPResponse(self):\r\n        return {\"id\": [a->b]};\n// see https://a.org/b\n\t\t}  \n\n",
    // Decomposed and composed accents, compatibility forms, and other spaces.
    "cafe\u{301} \u{c9}t\u{e9} \u{fb01}n m\u{b2} \u{ff21}\u{ff11} \u{201c}it\u{2019}s\u{201d}\u{2026}\u{a0}a\u{3000}b\n",
    // Chinese, Japanese, Korean and Russian.
    "\u{4e2d}\u{6587}abc\u{ff0c}\u{3067}\u{3059}\u{3002}\u{d55c}\u{ad6d} \u{41c}\u{438}\u{440} ",
    // Hindi and Thai with their marks, a joined emoji, and trailing blanks.
    "\u{939}\u{93f}\u{902}\u{926}\u{940} \u{e17}\u{e35}\u{e48} \u{1f469}\u{200d}\u{1f4bb} end  ",
);

#[derive(Debug, Clone)]
pub struct Probe {
    pub name: &'static str,
    /// The API of `body`, as [`Input::kind`] names it.
    pub api: &'static str,
    pub body: Bytes,
}

impl Probe {
    /// The chats and completions, which `/tokenize` takes too.
    ///
    /// They cover roles, prose, code, several scripts, text that looks like a special token,
    /// content parts, tools and thinking.
    pub fn all(model: &str) -> Vec<Self> {
        let probe = |name, body: Value| match body.get("messages") {
            Some(_) => Self::new(name, "chat", model, body),
            None => Self::new(name, "completion", model, body),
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
            probe(
                "chat, prose and code",
                json!({"messages": [user(MIXED_TEXT)]}),
            ),
            probe(
                "completion, prose and code",
                json!({ "prompt": MIXED_TEXT }),
            ),
        ]
    }

    /// The probes of the APIs that only vLLM's render routes take.
    pub(crate) fn of_render_routes(model: &str) -> Vec<Self> {
        let schema = json!({"type": "object", "properties": {"city": {"type": "string"}}});
        let user_turn = json!({"role": "user", "content": "Is it cold?"});

        let responses_turns = json!({"instructions": "Be brief.", "input": [
            {"role": "user", "content": [{"type": "input_text", "text": "Hi."}]},
            {"role": "assistant", "content": "Hello."},
            user_turn,
        ]});
        let responses_tools = json!({
            "tools": [{"type": "function", "name": "weather", "description": "Today's weather",
                "parameters": schema, "strict": false}],
            "input": [
                user_turn,
                {"type": "function_call", "call_id": "abc123xyz", "name": "weather",
                    "arguments": "{\"city\": \"Oslo\"}"},
                {"type": "function_call_output", "call_id": "abc123xyz", "output": "-3"},
            ],
        });
        let grammar = json!({"type": "grammar", "syntax": "lark", "definition": "start: /.+/"});
        let custom_tools = json!({"input": "Fix it.", "tools": [
            {"type": "custom", "name": "shell", "description": "Runs a command"},
            {"type": "custom", "name": "patch", "description": "Edits a file", "format": grammar},
        ]});

        let messages_turns = json!({
            "max_tokens": 1,
            "system": [{"type": "text", "text": "Be brief."}, {"type": "text", "text": "Be kind."}],
            "messages": [
                {"role": "user", "content": [{"type": "text", "text": "Hi."}]},
                // A coding agent's reminder, which some engines move to the front.
                {"role": "system", "content": "Few tokens are left."},
                {"role": "assistant", "content": "Hello."},
                user_turn,
            ],
        });
        let call = json!({"type": "tool_use", "id": "abc123xyz", "name": "weather", "input": {"city": "Oslo"}});
        let result = json!({"type": "tool_result", "tool_use_id": "abc123xyz", "content": "-3"});
        let messages_tools = json!({
            "max_tokens": 1,
            "tools": [{"name": "weather", "description": "Today's weather", "input_schema": schema}],
            "messages": [
                user_turn,
                {"role": "assistant", "content": [call]},
                {"role": "user", "content": [result]},
            ],
        });

        vec![
            Self::new("responses, turns", "responses", model, responses_turns),
            Self::new("responses, tools", "responses", model, responses_tools),
            Self::new("responses, custom tools", "responses", model, custom_tools),
            Self::new("messages, turns", "messages", model, messages_turns),
            Self::new("messages, tools", "messages", model, messages_tools),
        ]
    }

    fn new(name: &'static str, api: &'static str, model: &str, mut body: Value) -> Self {
        body["model"] = model.into();
        let body = body.to_string().into();
        Self { name, api, body }
    }

    /// The engine's token ids, from `/tokenize`.
    pub async fn ask(&self, engine: &EngineClient) -> Result<Vec<TokenId>, TokenizeError> {
        Ok(call::tokens(engine, TOKENIZE, self.body.clone()).await?.ids)
    }

    /// The same from the API's render route.
    pub(crate) async fn render(
        &self,
        engine: &EngineClient,
    ) -> Result<Vec<TokenId>, TokenizeError> {
        let route = render_route(self.api);
        Ok(call::tokens(engine, route, self.body.clone()).await?.ids)
    }

    pub(crate) fn input(&self) -> Input {
        let body = self.body.clone();
        match self.api {
            "chat" => Input::Chat(body),
            "responses" => Input::Responses(body),
            "messages" => Input::Messages(body),
            _ => Input::Completion(body),
        }
    }
}
