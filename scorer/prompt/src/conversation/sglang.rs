//! What SGLang gives to a template, since 0.5.

use serde_json::{Map, Value as Json, json};

use super::{
    ChatRules, Conversation, Ending, Turn, TurnContent, field, text_part, tool_reference_part,
    with_joined_system,
};
use crate::engine::Engine;
use crate::read::{ChatInterface, ChatParts, Content, Message, Part, Tool, ToolCall, ToolChoice};
use crate::render::ContentFormat;

pub(super) fn conversation(parts: ChatParts, rules: ChatRules<'_>) -> Conversation {
    let engine = rules.options.engine;
    let mut messages = match parts.interface {
        ChatInterface::Messages => with_joined_system(parts.messages, "\n", !rules.late_system),
        _ => parts.messages,
    };
    if parts.interface != ChatInterface::Completions {
        for message in &mut messages {
            let summary = message.reasoning_content.take();
            let summary = summary.filter(|summary| summary != "");
            message.reasoning_content = summary.or_else(|| message.reasoning.take());
        }
    }
    let turns = messages.into_iter();
    let mut turns: Vec<_> = turns.map(|message| turn(message, rules)).collect();
    let ending = end(&mut turns, parts.continue_final_message);
    let mut tools = parts.tools.unwrap_or_default();
    match parts.tool_choice {
        ToolChoice::Any => {}
        ToolChoice::None => tools.clear(),
        ToolChoice::Named(name) => {
            tools.retain(|tool| tool.function.get("name").and_then(Json::as_str) == Some(&name));
        }
    }
    let tools: Vec<_> = tools
        .into_iter()
        .map(|tool| definition(tool, engine))
        .collect();
    Conversation {
        turns,
        tools: (!tools.is_empty()).then_some(tools),
        variables: variables(parts.variables, parts.reasoning_effort, engine),
        ending,
    }
}

/// Variables that the request sets take precedence over those derived from its reasoning effort.
fn variables(
    mut variables: Map<String, Json>,
    effort: Option<String>,
    engine: Engine,
) -> Map<String, Json> {
    variables.insert("add_generation_prompt".to_owned(), Json::Bool(true));
    if let Some(effort) = effort {
        let thinking = effort != "none";
        if engine.since(0, 5, 18) || (!thinking && engine.since(0, 5, 10)) {
            for name in ["thinking", "enable_thinking"] {
                variables.entry(name).or_insert(Json::Bool(thinking));
            }
        }
        variables
            .entry("reasoning_effort")
            .or_insert(Json::String(effort));
    }
    variables
}

/// Handles a final text message of the assistant. It is removed if the prompt is to continue it,
/// and otherwise becomes a user message.
fn end(turns: &mut Vec<Turn>, continue_final_message: bool) -> Ending {
    let Some(last) = turns
        .pop_if(|turn| turn.role == "assistant" && matches!(turn.content, TurnContent::Text(_)))
    else {
        return Ending::Template;
    };
    match last.content {
        TurnContent::Text(text) if continue_final_message => Ending::Text(text),
        content => {
            turns.push(Turn {
                role: "user".to_owned(),
                content,
                fields: Vec::new(),
            });
            Ending::Template
        }
    }
}

fn turn(message: Message, rules: ChatRules<'_>) -> Turn {
    let fields = if message.role == "user" {
        Vec::new()
    } else {
        let calls = message.tool_calls;
        let fields = [
            field("tool_call_id", message.tool_call_id),
            field("name", message.name.map(Json::String)),
            field("reasoning_content", message.reasoning_content),
            field(
                "tool_calls",
                calls.map(|calls| calls.into_iter().map(call).collect()),
            ),
            field("tools", message.tools),
        ];
        fields.into_iter().flatten().collect()
    };
    Turn {
        content: content(message.content, &message.role, rules),
        role: message.role,
        fields,
    }
}

fn content(content: Content, role: &str, rules: ChatRules<'_>) -> TurnContent {
    let mut parts = match content {
        Content::Absent => return TurnContent::Text(String::new()),
        Content::Text(text) => return TurnContent::Text(text),
        Content::Parts(parts) => parts,
    };
    // Reasoning and refusal parts are left out.
    parts.retain(|part| !matches!(part, Part::ThinkingOrRefusal(_)));
    let only_text = parts.iter().all(|part| matches!(part, Part::Text(_)));
    let joins = role == "tool" && only_text && rules.options.engine.since(0, 5, 11);
    if rules.format == ContentFormat::String || joins {
        let with_media = parts.iter().any(|part| matches!(part, Part::Media(_)));
        let mut texts: Vec<_> = with_media.then(|| rules.media.text()).into_iter().collect();
        texts.extend(parts.into_iter().filter_map(|part| match part {
            Part::Text(text) => Some(text),
            _ => None,
        }));
        return TurnContent::Text(texts.join(" "));
    }
    let parts = parts.into_iter().filter_map(|part| match part {
        Part::Text(text) => Some(text_part(text)),
        Part::ThinkingOrRefusal(_) => None,
        Part::ToolReference(name) => Some(tool_reference_part(name)),
        Part::Media(kind) => Some(rules.media.part(kind)),
    });
    TurnContent::Parts(parts.collect())
}

fn call(call: ToolCall) -> Json {
    json!({
        "id": call.id,
        "index": null,
        "type": "function",
        "function": {"name": call.name, "arguments": call.arguments},
    })
}

/// A tool with the fields that SGLang knows: from 0.5.23 on in the client's order.
fn definition(tool: Tool, engine: Engine) -> Json {
    let Tool { function, extra } = tool;
    let deferred = extra.get("defer_loading").cloned().unwrap_or_default();
    let field = |name: &str| function.get(name).cloned().unwrap_or_default();
    let mut known = Map::new();
    if engine.since(0, 5, 23) {
        for (name, value) in &function {
            let always = ["description", "name", "parameters"].contains(&name.as_str());
            let given = ["strict", "defer_loading"].contains(&name.as_str()) && !value.is_null();
            if always || given {
                known.insert(name.clone(), value.clone());
            }
        }
    }
    for name in ["description", "name", "parameters"] {
        known.entry(name).or_insert_with(|| field(name));
    }
    if !engine.since(0, 5, 23) {
        let strict = field("strict").as_bool().unwrap_or(false);
        known.insert("strict".to_owned(), Json::Bool(strict));
    }
    let mut fields = Map::new();
    fields.insert("type".to_owned(), json!("function"));
    if engine.since(0, 5, 11) {
        let inner = Some(field("defer_loading")).filter(|value| !value.is_null());
        if let Some(inner) =
            inner.or_else(|| Some(deferred.clone()).filter(|value| !value.is_null()))
        {
            known.entry("defer_loading").or_insert(inner);
        }
        fields.insert("function".to_owned(), Json::Object(known));
        fields.insert("defer_loading".to_owned(), deferred);
    } else {
        fields.insert("function".to_owned(), Json::Object(known));
    }
    Json::Object(fields)
}
