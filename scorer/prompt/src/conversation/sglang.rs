//! Converts a chat to the chat template's input, as SGLang does since 0.5.
//!
//! SGLang 1.0 keeps some chats with pictures under a salt of its own, which is predicted only for
//! chats with a `session_id`.

use serde_json::{Map, Value as Json, json};

use super::{
    ChatConversionRules, Conversation, PromptEnding, Turn, TurnContent, given_fields,
    sglang_models, text_part, tool_reference_part,
};
use crate::engine::Engine;
use crate::read::{
    ChatApiKind, ChatTemplateFields, Content, Message, Part, Tool, ToolCall, ToolChoice,
    effort_text,
};
use crate::serving::{ContentFormat, ModelFamily};

pub(super) fn conversation(
    mut parts: ChatTemplateFields,
    rules: ChatConversionRules<'_>,
) -> Conversation {
    let engine = rules.options.engine;
    let variables = variables(&mut parts, rules);
    if engine.since(1, 0, 0) {
        sglang_models::sort_tool_results(&mut parts.messages, rules.family);
    }

    let mut turns: Vec<_> = parts
        .messages
        .into_iter()
        .map(|message| turn(message, rules))
        .collect();
    let has_prefix = parts.sglang.ends_with_prefix && engine.since(1, 0, 2);
    let ending = ending(
        &mut turns,
        parts.continue_final_message || has_prefix,
        engine,
    );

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
        variables,
        ending,
    }
}

/// Variables that the request sets take precedence over those derived from its other fields.
fn variables(parts: &mut ChatTemplateFields, rules: ChatConversionRules<'_>) -> Map<String, Json> {
    let options = rules.options;
    let (effort, thinking) = effort_and_thinking(parts, options.engine);

    let mut variables = std::mem::take(&mut parts.variables);
    variables.insert("add_generation_prompt".to_owned(), Json::Bool(true));
    if let Some(thinking) = thinking {
        for name in ["thinking", "enable_thinking"] {
            variables.entry(name).or_insert(Json::Bool(thinking));
        }
    }

    // The engine's default variables take precedence over the request's effort too.
    if !options.template_variables.contains_key("reasoning_effort")
        && let Some(effort) = &effort
    {
        variables
            .entry("reasoning_effort")
            .or_insert_with(|| effort.clone());
    }

    if options.engine.since(1, 0, 0) {
        sglang_models::adapt_effort(
            &mut variables,
            effort.as_ref(),
            &parts.sglang.thinking,
            rules,
        );
    }
    variables
}

/// The reasoning effort, and whether thinking is switched on or off.
fn effort_and_thinking(parts: &ChatTemplateFields, engine: Engine) -> (Option<Json>, Option<bool>) {
    let effort = parts.reasoning_effort.as_deref().map(normalized_effort);
    if parts.interface == ChatApiKind::Messages {
        return (effort, None);
    }

    // SGLang reads the object `thinking` from 1.0 on.
    let reasoning = &parts.sglang.reasoning;
    let thinking = &parts.sglang.thinking;
    let thinking = (thinking.is_object() && engine.since(1, 0, 0)).then_some(thinking);
    let thinking_field = |name: &str| thinking?.get(name).filter(|value| !value.is_null());

    // An effort within `thinking` or `reasoning` takes precedence over `reasoning_effort`.
    let nested_effort = thinking_field("effort").or_else(|| {
        [&reasoning["effort"], &reasoning["reasoning_effort"]]
            .into_iter()
            .find(|value| !value.is_null())
    });
    let nested_effort = nested_effort.and_then(effort_text);
    let effort = nested_effort.as_deref().map(normalized_effort).or(effort);

    let by_type = thinking_field("type").map(|kind| kind != "disabled");
    let by_effort = match &effort {
        Some(effort) if effort == "none" && engine.since(0, 5, 10) => Some(false),
        Some(effort) if effort != "none" && engine.since(0, 5, 18) => Some(true),
        _ => None,
    };
    let is_enabled =
        reasoning["enabled"] == true || reasoning["enable"] == true || thinking.is_some();
    let by_flag = is_enabled.then_some(true);
    (effort, by_type.or(by_effort).or(by_flag))
}

/// An effort is a name or a float, which may be given as a text.
fn normalized_effort(effort: &str) -> Json {
    match effort.parse::<f64>() {
        Ok(share) => share.into(),
        Err(_) if effort == "off" => "none".into(),
        Err(_) => effort.into(),
    }
}

/// Handles a final text message of the assistant. The message is removed if the prompt is to
/// continue it, and otherwise becomes a user message. From 1.0 on, a message with reasoning stays
/// as it is.
fn ending(turns: &mut Vec<Turn>, continue_final_message: bool, engine: Engine) -> PromptEnding {
    let is_final_text = |turn: &mut Turn| {
        let has_reasoning = turn
            .fields
            .iter()
            .any(|(name, _)| *name == "reasoning_content");
        turn.role == "assistant"
            && matches!(turn.content, TurnContent::Text(_))
            && (continue_final_message || !has_reasoning || !engine.since(1, 0, 0))
    };
    let Some(last) = turns.pop_if(is_final_text) else {
        return PromptEnding::Template;
    };

    match last.content {
        TurnContent::Text(text) if continue_final_message => PromptEnding::Text(text),
        content => {
            turns.push(Turn {
                role: "user".to_owned(),
                content,
                fields: Vec::new(),
            });
            PromptEnding::Template
        }
    }
}

/// The text of a message's thinking parts, if it has any.
fn thinking_of(content: &Content) -> Option<Json> {
    let Content::Parts(parts) = content else {
        return None;
    };

    let texts: Vec<_> = parts
        .iter()
        .filter_map(|part| match part {
            Part::ThinkingOrRefusal(text) => Some(text.as_str()),
            _ => None,
        })
        .collect();
    (!texts.is_empty()).then(|| texts.concat().into())
}

fn turn(mut message: Message, rules: ChatConversionRules<'_>) -> Turn {
    message.role.make_ascii_lowercase();
    if message.reasoning_content.is_none() && rules.options.engine.since(1, 0, 0) {
        let reasoning = message.reasoning.take();
        message.reasoning_content = reasoning.or_else(|| thinking_of(&message.content));
    }

    let fields = if message.role == "user" {
        Vec::new()
    } else {
        let calls = message
            .tool_calls
            .filter(|calls| !calls.is_empty() || rules.options.engine.since(1, 0, 0))
            .map(|calls| calls.into_iter().map(call).collect());
        let fields = [
            ("tool_call_id", message.tool_call_id),
            ("name", message.name.map(Json::String)),
            ("phase", message.phase.map(Json::String)),
            ("reasoning_content", message.reasoning_content),
            ("tool_calls", calls),
            ("tools", message.tools),
        ];
        given_fields(fields, rules.options.engine)
    };

    Turn {
        content: content(message.content, &message.role, rules),
        role: message.role,
        fields,
    }
}

fn content(content: Content, role: &str, rules: ChatConversionRules<'_>) -> TurnContent {
    let mut parts = match content {
        Content::Absent => return TurnContent::Text(String::new()),
        Content::Text(text) => return TurnContent::Text(text),
        Content::Parts(parts) => parts,
    };
    // Reasoning and refusal parts are left out.
    parts.retain(|part| !matches!(part, Part::ThinkingOrRefusal(_)));

    let only_text = parts.iter().all(|part| matches!(part, Part::Text(_)));
    let is_tool_text = role == "tool"
        && only_text
        && rules.family != ModelFamily::Gigachat4
        && rules.options.engine.since(0, 5, 11);
    if rules.format == ContentFormat::String || is_tool_text {
        let is_multimodal = parts.iter().any(|part| matches!(part, Part::Multimodal(_)));
        let mut texts = if is_multimodal {
            vec![rules.multimodal.text()]
        } else {
            Vec::new()
        };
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
        Part::Multimodal(kind) => Some(rules.multimodal.part(kind)),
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

/// A tool with the fields that SGLang knows.
fn definition(tool: Tool, engine: Engine) -> Json {
    let Tool {
        kind,
        function,
        extra,
    } = tool;
    let mut known = known_function_fields(&function, engine);

    // A function without a `defer_loading` of its own inherits the tool's.
    let knows_deferral = engine.since(0, 5, 11);
    let outer_deferred = extra.get("defer_loading").cloned().unwrap_or_default();
    let deferred = function
        .get("defer_loading")
        .filter(|value| !value.is_null())
        .unwrap_or(&outer_deferred);
    if knows_deferral && !deferred.is_null() {
        known
            .entry("defer_loading")
            .or_insert_with(|| deferred.clone());
    }

    let mut fields = Map::new();
    fields.insert("type".to_owned(), kind.unwrap_or_else(|| json!("function")));
    fields.insert("function".to_owned(), Json::Object(known));
    if knows_deferral && (!outer_deferred.is_null() || !engine.since(1, 0, 0)) {
        fields.insert("defer_loading".to_owned(), outer_deferred);
    }
    Json::Object(fields)
}

/// The fields of a tool's function that SGLang knows: from 0.5.23 on in the client's order.
fn known_function_fields(function: &Map<String, Json>, engine: Engine) -> Map<String, Json> {
    const ALWAYS: [&str; 3] = ["description", "name", "parameters"];
    const IF_GIVEN: [&str; 2] = ["strict", "defer_loading"];

    let keeps_order = engine.since(0, 5, 23);
    let mut known = Map::new();
    if keeps_order {
        for (name, value) in function {
            let is_given = IF_GIVEN.contains(&name.as_str()) && !value.is_null();
            if ALWAYS.contains(&name.as_str()) || is_given {
                known.insert(name.clone(), value.clone());
            }
        }
    }

    for name in ALWAYS {
        known
            .entry(name)
            .or_insert_with(|| function.get(name).cloned().unwrap_or_default());
    }

    if !keeps_order {
        let strict = function
            .get("strict")
            .and_then(Json::as_bool)
            .unwrap_or(false);
        known.insert("strict".to_owned(), Json::Bool(strict));
    }
    known
}
