//! Renders chats for gpt-oss as vLLM does, in OpenAI's "harmony" format. The model's chat template
//! is not used.
//!
//! The headers of tool calls and results also depend on the engine's `openai-harmony` package. The
//! rules follow recordings of vLLM 0.28 and 0.35.

mod tools;

use std::collections::HashMap;

use jiff::Timestamp;
use jiff::tz::TimeZone;
use serde_json::Value as Json;

use crate::conversation::with_joined_system;
use crate::engine::Engine;
use crate::read::{ChatApiKind, ChatTemplateFields, Message, ToolCall, ToolChoice};
use crate::render::{JsonStyle, RenderError, RenderedChat, python_json};
use crate::serving::ServingSettings;

const EFFORTS: [&str; 3] = ["low", "medium", "high"];

/// The prompt of a chat, of at most `bytes_max`. Multimodal parts are left out.
pub(crate) fn render(
    parts: ChatTemplateFields,
    options: &ServingSettings,
    bytes_max: usize,
) -> Result<RenderedChat, RenderError> {
    let excludes_tools = options.exclude_unused_tools && parts.tool_choice == ToolChoice::None;
    let tools = parts.tools.filter(|_| !excludes_tools).unwrap_or_default();
    let system = system_text(parts.reasoning_effort, !tools.is_empty(), options)?;

    let messages = match parts.interface {
        ChatApiKind::Messages => with_joined_system(parts.messages, true),
        _ => parts.messages,
    };
    let are_items = parts.interface == ChatApiKind::Responses;
    let turns: Vec<_> = messages
        .into_iter()
        .map(|message| Turn::new(message, are_items))
        .collect();

    let mut prompt = PromptWriter::new(options.engine, bytes_max);
    prompt.say(&["system"], &[system])?;

    let first = turns.first().filter(|turn| turn.is_instructions());
    let mut sections = Vec::from_iter(first.map(Turn::instructions));
    if !tools.is_empty() {
        sections.push(tools::describe(&tools, options.engine, bytes_max)?);
    }
    if !tools.is_empty() || first.is_some_and(Turn::has_text) {
        prompt.say(&["developer"], &[sections.join("\n\n")])?;
    }

    prompt.write_turns(&turns[usize::from(first.is_some())..])?;
    Ok(prompt.finish())
}

fn system_text(
    effort: Option<String>,
    has_tools: bool,
    options: &ServingSettings,
) -> Result<String, RenderError> {
    let effort = effort.unwrap_or_else(|| "medium".to_owned());
    let effort = options.reasoning_efforts.get(&effort).unwrap_or(&effort);
    if !EFFORTS.contains(&effort.as_str()) {
        let message = format!("reasoning effort {effort:.64}; gpt-oss knows low, medium and high");
        return Err(RenderError::Refused { message });
    }

    let now = Timestamp::from_second(options.clock.now()).unwrap_or_default();
    let date = TimeZone::UTC.to_datetime(now).date();
    let mut text = format!(
        "You are ChatGPT, a large language model trained by OpenAI.\nKnowledge cutoff: 2024-06\n\
         Current date: {date}\n\nReasoning: {effort}\n\n\
         # Valid channels: analysis, commentary, final. Channel must be included for every message."
    );
    if has_tools {
        text.push_str("\nCalls to these tools must go to the commentary channel: 'functions'.");
    }
    Ok(text)
}

/// A message, as far as the format shows it.
struct Turn {
    role: String,
    texts: Vec<String>,
    calls: Vec<ToolCall>,
    /// The id of the call whose result this is.
    call_id: Option<String>,
    /// Empty if the message has none.
    reasoning: String,
    /// The message stands for an item of `/v1/responses`.
    is_item: bool,
    /// The text answers the user. In a chat, a text beside tool calls is only a remark.
    is_answer: bool,
    /// The item is one of reasoning, which may be empty.
    is_reasoning_item: bool,
}

impl Turn {
    fn new(message: Message, is_item: bool) -> Self {
        let text_of = |json: Option<Json>| match json {
            Some(Json::String(text)) => Some(text),
            _ => None,
        };
        let texts = message.content.into_texts();
        let calls = message.tool_calls.unwrap_or_default();

        let older_reasoning = text_of(message.reasoning_content);
        let is_reasoning_item = is_item && older_reasoning.is_some();
        let reasoning = text_of(message.reasoning)
            .filter(|text| !text.is_empty())
            .or_else(|| older_reasoning.filter(|_| !is_item));

        Self {
            is_answer: message.role == "assistant"
                && texts.first().is_some_and(|text| !text.is_empty())
                && (is_item || calls.is_empty()),
            role: message.role,
            texts,
            calls,
            call_id: text_of(message.tool_call_id),
            reasoning: reasoning.unwrap_or_default(),
            is_reasoning_item,
            is_item,
        }
    }

    fn is_instructions(&self) -> bool {
        matches!(self.role.as_str(), "system" | "developer")
    }

    fn has_text(&self) -> bool {
        self.texts.iter().any(|text| !text.is_empty())
    }

    fn instructions(&self) -> String {
        format!("# Instructions\n\n{}", self.texts.concat())
    }
}

struct PromptWriter {
    text: String,
    cuts: Vec<usize>,
    engine: Engine,
    bytes_max: usize,
}

impl PromptWriter {
    fn new(engine: Engine, bytes_max: usize) -> Self {
        Self {
            text: String::new(),
            cuts: Vec::new(),
            engine,
            bytes_max,
        }
    }

    fn write_turns(&mut self, turns: &[Turn]) -> Result<(), RenderError> {
        let calls = turns.iter().flat_map(|turn| &turn.calls);
        let names_by_call_id: HashMap<_, _> = calls
            .filter_map(|call| Some((call.id.as_ref()?.as_str()?, call.name.as_str())))
            .collect();
        let last_answer = turns.iter().rposition(|turn| turn.is_answer);

        for (index, turn) in turns.iter().enumerate() {
            match turn.role.as_str() {
                "assistant" => {
                    // What the model thought before its last answer is left out.
                    let shows_reasoning = last_answer.is_none_or(|last| index > last);
                    self.write_assistant(turn, shows_reasoning)?;
                }
                "tool" => {
                    let id = turn.call_id.as_deref();
                    let name = id.and_then(|id| names_by_call_id.get(id));
                    self.write_result(name.unwrap_or(&""), turn.texts.concat())?;
                }
                _ if turn.is_instructions() => self.say(&["developer"], &[turn.instructions()])?,
                role => self.say(&[role], &turn.texts)?,
            }
        }
        Ok(())
    }

    fn write_assistant(&mut self, turn: &Turn, shows_reasoning: bool) -> Result<(), RenderError> {
        if turn.has_text() && !turn.calls.is_empty() && !turn.is_item {
            self.say(&["assistant<|channel|>commentary"], &[turn.texts.concat()])?;
        }

        if turn.reasoning.is_empty() {
            if turn.is_reasoning_item && self.engine.since(0, 35, 0) {
                self.say(&["assistant"], &[""])?;
            }
        } else if shows_reasoning {
            self.say(&["assistant<|channel|>analysis"], &[&turn.reasoning])?;
        }

        if turn.is_answer {
            self.say(&["assistant<|channel|>final"], &turn.texts)?;
        }
        turn.calls.iter().try_for_each(|call| self.write_call(call))
    }

    fn write_call(&mut self, call: &ToolCall) -> Result<(), RenderError> {
        // The `openai-harmony` package of vLLM 0.28 and later names the recipient after the channel.
        // From 0.31 on, vLLM moves a call's recipient back before the channel.
        let (before, after) = if self.engine.since(0, 28, 0) && !self.engine.since(0, 31, 0) {
            ("<|channel|>commentary to=functions.", " <|constrain|>json")
        } else {
            (" to=functions.", "<|channel|>commentary json")
        };
        let header = ["assistant", before, &call.name, after];

        match &call.text {
            Some(text) => self.write_message(&header, &[text], "<|call|>"),
            None => {
                let text = python_json(&call.arguments, JsonStyle::Ascii, self.engine)?;
                self.write_message(&header, &[text], "<|call|>")
            }
        }
    }

    fn write_result(&mut self, function: &str, text: String) -> Result<(), RenderError> {
        let recipient = if self.engine.since(0, 28, 0) {
            "<|channel|>commentary to=assistant"
        } else {
            " to=assistant<|channel|>commentary"
        };
        self.say(&["functions.", function, recipient], &[text])
    }

    fn say(&mut self, header: &[&str], texts: &[impl AsRef<str>]) -> Result<(), RenderError> {
        self.write_message(header, texts, "<|end|>")
    }

    /// Each of the `texts` is tokenised by itself.
    fn write_message(
        &mut self,
        header: &[&str],
        texts: &[impl AsRef<str>],
        end: &str,
    ) -> Result<(), RenderError> {
        self.text.push_str("<|start|>");
        self.text.extend(header.iter().copied());
        self.text.push_str("<|message|>");
        for (index, text) in texts.iter().enumerate() {
            if index > 0 {
                self.cuts.push(self.text.len());
            }
            self.write_plain(text.as_ref());
        }
        self.text.push_str(end);

        RenderError::check_length(self.text.len(), self.bytes_max)
    }

    /// Puts a cut into each name of a special token, so that the name is tokenised as plain text. The
    /// cut is between two words, where it changes no other token.
    fn write_plain(&mut self, text: &str) {
        let bytes = text.as_bytes();
        for bar in memchr::memchr_iter(b'|', bytes) {
            let is_name = bytes.get(bar + 1).is_some_and(u8::is_ascii_alphabetic);
            if is_name && bytes[..bar].ends_with(b"<") {
                self.cuts.push(self.text.len() + bar + 1);
            }
        }
        self.text.push_str(text);
    }

    fn finish(mut self) -> RenderedChat {
        self.text.push_str("<|start|>assistant");
        RenderedChat {
            text: self.text,
            until_multimodal: false,
            cuts: self.cuts,
        }
    }
}
