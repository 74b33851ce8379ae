//! Converts a chat to the chat template's input, as vLLM does in all versions that publish KV
//! events.
//!
//! The rules are those of the Python front end. The Rust one (`VLLM_USE_RUST_FRONTEND=1`) keeps
//! Claude Code's billing line in chats, places late developer messages elsewhere, and drops a tool's
//! outer `defer_loading`.

use serde_json::{Map, Value as Json, json};

use super::{
    CONTINUE_TAG, ChatConversionRules, Conversation, MultimodalRenderMode, PromptEnding, Turn,
    TurnContent, given_fields, text_part, tool_reference_part, with_joined_system,
};
use crate::engine::Engine;
use crate::read::{
    ChatApiKind, ChatTemplateFields, Content, Message, Part, Tool, ToolCall, ToolChoice,
    without_billing_line,
};
use crate::serving::{ContentFormat, ServingSettings};

pub(super) fn conversation(
    mut parts: ChatTemplateFields,
    rules: ChatConversionRules<'_>,
) -> Conversation {
    let tools = tools(&mut parts, rules.options);
    let variables = variables(&mut parts, rules.options);

    let mut turns = turns(parts.messages, parts.interface, rules);
    let ending = if parts.continue_final_message {
        PromptEnding::LastMessage(turns.last_mut().and_then(tag_last_text))
    } else {
        PromptEnding::Template
    };

    Conversation {
        turns,
        tools,
        variables,
        ending,
    }
}

fn tools(parts: &mut ChatTemplateFields, options: &ServingSettings) -> Option<Vec<Json>> {
    let engine = options.engine;
    let are_flat = parts.interface == ChatApiKind::Responses && !engine.since(0, 27, 0);
    if parts.tool_choice == ToolChoice::None && (options.exclude_unused_tools || are_flat) {
        return None;
    }

    let tools = parts.tools.take()?.into_iter();
    if are_flat {
        Some(tools.map(flat_definition).collect())
    } else {
        Some(tools.map(|tool| definition(tool, engine)).collect())
    }
}

fn variables(parts: &mut ChatTemplateFields, options: &ServingSettings) -> Map<String, Json> {
    let mut variables = std::mem::take(&mut parts.variables);
    variables.insert(
        "add_generation_prompt".to_owned(),
        parts.add_generation_prompt.into(),
    );
    if let Some(documents) = parts.documents.take() {
        variables.insert("documents".to_owned(), documents);
    }

    if let Some(effort) = parts.reasoning_effort.take() {
        let effort = options
            .reasoning_efforts
            .get(&effort)
            .cloned()
            .unwrap_or(effort);
        // A reasoning effort also enables thinking, for templates that need the flag.
        if options.engine.since(0, 22, 0) {
            let thinking = Json::Bool(effort != "none");
            variables.entry("enable_thinking").or_insert(thinking);
        }
        variables.insert("reasoning_effort".to_owned(), Json::String(effort));
    }

    // These values count as not set when vLLM merges the variables with its defaults.
    let is_merged =
        parts.interface != ChatApiKind::Responses || !options.template_variables.is_empty();
    if is_merged && options.engine.since(0, 16, 0) {
        variables.retain(|_, value| !value.is_null() && *value != "auto");
    }
    variables
}

fn turns(
    mut messages: Vec<Message>,
    interface: ChatApiKind,
    rules: ChatConversionRules<'_>,
) -> Vec<Turn> {
    let engine = rules.options.engine;
    if interface == ChatApiKind::Messages {
        // Up to 0.30, vLLM tests only the template of `--chat-template`, and not the model's own.
        let is_configured = rules.options.chat_template.is_some();
        let tests_template = engine.since(0, 31, 0) || (is_configured && engine.since(0, 24, 0));
        let into_one = !tests_template || !rules.late_system;
        messages = with_joined_system(messages, into_one);
    }

    let has_developer = messages.iter().any(|message| message.role == "developer");
    let turns = messages
        .into_iter()
        .map(|message| turn(message, interface, rules))
        .collect();
    if has_developer && !rules.knows_developer && engine.since(0, 23, 0) {
        return with_one_system_message(turns);
    }
    turns
}

fn turn(message: Message, interface: ChatApiKind, rules: ChatConversionRules<'_>) -> Turn {
    let engine = rules.options.engine;
    let content = message_content(message.content, message.refusal, &message.role, rules);

    let calls = message.tool_calls.filter(|calls| !calls.is_empty());
    let calls = calls.map(|calls| {
        calls
            .into_iter()
            .map(|tool_call| call(tool_call, interface, engine))
            .collect()
    });
    let reasoning = message.reasoning.or(message.reasoning_content);
    let fields = [
        ("tool_calls", calls),
        ("reasoning", reasoning.clone()),
        ("reasoning_content", reasoning),
        ("tool_call_id", message.tool_call_id),
        ("name", message.name.map(Json::String)),
        ("task", message.task.map(Json::String)),
        ("tools", message.tools),
    ];

    Turn {
        role: message.role,
        content,
        fields: given_fields(fields, engine),
    }
}

fn message_content(
    given: Content,
    refusal: Option<String>,
    role: &str,
    rules: ChatConversionRules<'_>,
) -> TurnContent {
    let engine = rules.options.engine;

    // Most messages are one text that no rule below changes.
    let keeps_text = rules.format == ContentFormat::String && role != "system" && refusal.is_none();
    let mut parts = match given {
        Content::Text(text) if keeps_text => return TurnContent::Text(text),
        Content::Text(text) => vec![Part::Text(text)],
        Content::Parts(parts) => parts,
        Content::Absent => Vec::new(),
    };
    if role == "system" && engine.since(0, 32, 0) {
        parts = parts.into_iter().filter_map(strip_billing_line).collect();
    }

    // A refusal stands in for empty content.
    let is_empty = parts.is_empty() || matches!(&parts[..], [Part::Text(text)] if text.is_empty());
    if let Some(refusal) = refusal.filter(|refusal| !refusal.is_empty())
        && is_empty
        && engine.since(0, 35, 0)
    {
        parts = vec![Part::Text(refusal)];
    }

    content(parts, role, rules)
}

/// A part without Claude Code's billing line; `None` if that was all its text.
fn strip_billing_line(part: Part) -> Option<Part> {
    match part {
        Part::Text(text) if without_billing_line(&text).len() < text.len() => {
            let rest = without_billing_line(&text);
            (!rest.is_empty()).then(|| Part::Text(rest.to_owned()))
        }
        part => Some(part),
    }
}

fn content(parts: Vec<Part>, role: &str, rules: ChatConversionRules<'_>) -> TurnContent {
    let is_text = |part: &Part| matches!(part, Part::Text(_) | Part::ThinkingOrRefusal(_));
    match rules.format {
        ContentFormat::String => TurnContent::Text(joined(parts, rules.multimodal)),
        // Most templates cannot handle a list in a tool message.
        ContentFormat::Parts
            if role == "tool"
                && parts.iter().all(is_text)
                && rules.options.engine.since(0, 20, 0) =>
        {
            let texts: Vec<_> = parts.into_iter().filter_map(text).collect();
            TurnContent::Text(texts.join("\n"))
        }
        ContentFormat::Parts => {
            let parts = parts.into_iter().map(|part| match part {
                Part::Text(text) | Part::ThinkingOrRefusal(text) => text_part(text),
                Part::ToolReference(name) => tool_reference_part(name),
                Part::Multimodal(kind) => rules.multimodal.part(kind),
            });
            TurnContent::Parts(parts.collect())
        }
    }
}

/// Joins the non-empty texts with newlines, after a placeholder if there are multimodal items. A
/// single text is moved, not copied.
fn joined(parts: Vec<Part>, multimodal: MultimodalRenderMode) -> String {
    let is_multimodal = parts.iter().any(|part| matches!(part, Part::Multimodal(_)));
    let mut texts: Vec<_> = parts
        .into_iter()
        .filter_map(text)
        .filter(|text| !text.is_empty())
        .collect();
    if is_multimodal {
        texts.insert(0, multimodal.text());
    }

    match texts.len() {
        1 => texts.remove(0),
        _ => texts.join("\n"),
    }
}

fn text(part: Part) -> Option<String> {
    match part {
        Part::Text(text) | Part::ThinkingOrRefusal(text) | Part::ToolReference(text) => Some(text),
        Part::Multimodal(_) => None,
    }
}

/// For templates without the role `developer`: turns such messages into system messages, and merges
/// all system messages into one at the front.
fn with_one_system_message(mut turns: Vec<Turn>) -> Vec<Turn> {
    for turn in turns.iter_mut().filter(|turn| turn.role == "developer") {
        "system".clone_into(&mut turn.role);
        turn.fields.retain(|(name, _)| *name != "tools");
    }
    if turns.iter().skip(1).all(|turn| turn.role != "system") {
        return turns;
    }

    let (system, mut others): (Vec<_>, Vec<_>) =
        turns.into_iter().partition(|turn| turn.role == "system");
    let texts: Vec<_> = system
        .into_iter()
        .map(|turn| into_text(turn.content))
        .filter(|text| !text.is_empty())
        .collect();

    let merged = Turn {
        role: "system".to_owned(),
        content: TurnContent::Text(texts.join("\n\n")),
        fields: Vec::new(),
    };
    others.insert(0, merged);
    others
}

/// The content as one text, with a line for each text part.
fn into_text(content: TurnContent) -> String {
    match content {
        TurnContent::Text(text) => text,
        TurnContent::Parts(parts) => {
            let texts: Vec<_> = parts
                .iter()
                .filter_map(|part| part.get_attr("text").ok()?.as_str().map(str::to_owned))
                .collect();
            texts.join("\n")
        }
    }
}

/// Marks the end of the message's last text, and returns that text.
fn tag_last_text(turn: &mut Turn) -> Option<String> {
    match &mut turn.content {
        TurnContent::Text(text) => {
            let before = text.clone();
            text.push_str(CONTINUE_TAG);
            Some(before)
        }
        TurnContent::Parts(parts) => parts.iter_mut().rev().find_map(|part| {
            let text = part.get_attr("text").ok()?.as_str()?.to_owned();
            *part = text_part(format!("{text}{CONTINUE_TAG}"));
            Some(text)
        }),
    }
}

/// A tool call with its fields in vLLM's order, which shows in templates that print the whole
/// object.
fn call(call: ToolCall, interface: ChatApiKind, engine: Engine) -> Json {
    let mut arguments = call.arguments;
    if engine.since(0, 29, 0) && !arguments.is_object() {
        arguments = json!({});
    }

    let mut fields = Map::new();
    if let Some(id) = call.id {
        fields.insert("id".to_owned(), id);
    }
    let function = match interface {
        ChatApiKind::Responses => json!({"name": call.name, "arguments": arguments}),
        _ => json!({"arguments": arguments, "name": call.name}),
    };
    fields.insert("function".to_owned(), function);
    fields.insert("type".to_owned(), json!("function"));
    Json::Object(fields)
}

/// A tool of `/v1/responses` with all fields of OpenAI's own library, as until 0.26.
fn flat_definition(mut tool: Tool) -> Json {
    let mut function = json!({
        "name": null, "parameters": null, "strict": null, "type": "function", "allowed_callers": null,
        "async_": null, "defer_loading": null, "description": null, "output_schema": null,
    });
    for (name, value) in tool.function.iter_mut() {
        function[name] = value.take();
    }
    json!({"type": "function", "function": function})
}

/// A tool with the fields that vLLM knows, in their order, and until 0.27 all others.
fn definition(tool: Tool, engine: Engine) -> Json {
    let Tool {
        mut function,
        mut extra,
        ..
    } = tool;

    let mut known = Map::new();
    for name in ["name", "description", "parameters"] {
        let value = function.get_mut(name).map_or(Json::Null, Json::take);
        known.insert(name.to_owned(), value);
    }
    if engine.since(0, 24, 0) {
        move_if_given("strict", &mut function, &mut known);
    }

    // A function without a `defer_loading` of its own inherits the tool's.
    let mut outer = Map::new();
    if engine.since(0, 21, 0) {
        move_if_given("defer_loading", &mut extra, &mut outer);
        move_if_given("defer_loading", &mut function, &mut known);
        if let Some(deferred) = outer.get("defer_loading") {
            known
                .entry("defer_loading")
                .or_insert_with(|| deferred.clone());
        }
    }

    if !engine.since(0, 27, 0) {
        for (name, value) in function {
            known.entry(name).or_insert(value);
        }
        outer.extend(extra);
    }

    let mut fields = Map::new();
    fields.insert("type".to_owned(), json!("function"));
    fields.insert("function".to_owned(), Json::Object(known));
    fields.extend(outer);
    Json::Object(fields)
}

/// Moves a field to another object. A field that is null is only removed.
fn move_if_given(name: &str, from: &mut Map<String, Json>, into: &mut Map<String, Json>) {
    if let Some(value) = from.shift_remove(name)
        && !value.is_null()
    {
        into.insert(name.to_owned(), value);
    }
}
