//! `/v1/messages` as SGLang reads it.

use serde_json::{Map, Value, json};

use super::{
    Messages, SglangConversionRules, into_fields, lines, named_choice, take, text_part, texts,
};
use crate::limits::RequestLimits;
use crate::read::BodyError;
use crate::read::fields::{ObjectFields, Path, within};
use crate::read::messages::{call, content_of, image};
use crate::reasoning::{ReasoningEffortDialect, THINK_TAGS};

/// Prefixes of the types of tools that Anthropic's servers define. The model is not shown them.
const SERVER_TOOLS: [&str; 5] = [
    "web_search_",
    "web_fetch_",
    "computer_",
    "bash_",
    "text_editor_",
];

pub(in crate::read) fn to_chat(
    mut body: ObjectFields<'static>,
    rules: SglangConversionRules,
    limits: &RequestLimits,
) -> Result<(ObjectFields<'static>, Vec<usize>), BodyError> {
    let Some(turns) = body.array("messages", limits.messages)? else {
        return Err(body.missing("messages", "an array of messages"));
    };
    let system = body.take("system").unwrap_or_default();
    let messages = convert_turns(&system, turns, rules, limits)?;

    let mut chat = Map::new();
    if let Some(thinking) = body.take("thinking") {
        switch_thinking(&mut chat, thinking["type"] != "disabled", rules);
    }
    if let Some(mut output) = body.take("output_config")
        && !output["effort"].is_null()
    {
        let mut effort = take(&mut output, "effort");
        if effort == "xhigh" {
            effort = "max".into();
        }
        chat.insert("reasoning_effort".to_owned(), effort);
    }

    if let Some(mut choice) = body.take("tool_choice") {
        let choice = match take(&mut choice, "type") {
            kind if kind == "tool" => named_choice(&choice["name"]),
            kind if kind == "any" => "required".into(),
            kind => kind,
        };
        chat.insert("tool_choice".to_owned(), choice);
    }
    if let Some(tools) = body.array("tools", limits.items)? {
        let tools = tools
            .into_iter()
            .filter_map(|definition| tool(definition, rules));
        chat.insert("tools".to_owned(), tools.collect());
    }

    into_fields(chat, messages)
}

fn switch_thinking(chat: &mut Map<String, Value>, is_on: bool, rules: SglangConversionRules) {
    let effort_if_on = match rules.reasoning.efforts {
        ReasoningEffortDialect::Mistral => Some("medium"),
        ReasoningEffortDialect::Hunyuan => Some("high"),
        ReasoningEffortDialect::Usual | ReasoningEffortDialect::Nemotron => None,
    };

    if let Some(effort) = effort_if_on
        && rules.engine.since(1, 0, 0)
    {
        let effort = if is_on { effort } else { "none" };
        chat.insert("reasoning_effort".to_owned(), effort.into());
    } else {
        let variables = json!({ rules.reasoning.switch: is_on });
        chat.insert("chat_template_kwargs".to_owned(), variables);
    }
}

fn convert_turns(
    system: &Value,
    turns: Vec<Value>,
    rules: SglangConversionRules,
    limits: &RequestLimits,
) -> Result<Messages, BodyError> {
    let is_blank = system.as_str().is_some_and(|text| text.trim().is_empty());
    let first_system = if is_blank {
        String::new()
    } else {
        lines(texts(system))
    };
    let mut system = vec![first_system];

    let since_1_0 = rules.engine.since(1, 0, 0);
    let last_user = turns.iter().rposition(|turn| turn["role"] == "user");
    let list = Path::Root.field("messages");
    let mut messages = Messages::with_capacity(turns.len() + 1);
    for (index, turn) in turns.into_iter().enumerate() {
        let precedes_user = last_user.is_some_and(|last_user| index < last_user);
        if since_1_0 && turn["clear_at"] == "next_user_message" && precedes_user {
            continue;
        }

        let path = list.index(index);
        let mut turn = ObjectFields::of(turn, path)?;
        let Some(role) = turn.string("role")? else {
            return Err(turn.missing("role", "\"user\", \"assistant\" or \"system\""));
        };

        match turn.take("content").unwrap_or_default() {
            content if role == "system" && !rules.late_system => {
                let text = lines(texts(&content).map(str::trim));
                if messages.is_empty() || !since_1_0 {
                    system.push(text);
                } else if !text.is_empty() {
                    attach_system(&mut messages, index, &text);
                }
            }
            Value::Array(blocks) => {
                let blocks = within(path.field("content"), blocks, limits.items)?;
                let converted = convert_blocks(&role, blocks, rules);
                messages.extend(converted.into_iter().map(|message| (index, message)));
            }
            content => messages.push((index, json!({ "role": role, "content": content }))),
        }
    }

    let system = lines(system.iter().map(String::as_str));
    if !system.is_empty() {
        messages.insert(0, (0, json!({ "role": "system", "content": system })));
    }
    Ok(messages)
}

/// Adds a late system text to the user's or tool's message before it, or as a user's message.
fn attach_system(messages: &mut Messages, index: usize, text: &str) {
    let note = format!("<system>{text}</system>");
    let last_content = messages
        .last_mut()
        .filter(|(_, last)| last["role"] == "user" || last["role"] == "tool")
        .and_then(|(_, last)| last.get_mut("content"));

    match last_content {
        Some(Value::String(content)) => {
            if !content.is_empty() {
                content.push_str("\n\n");
            }
            content.push_str(&note);
        }
        Some(Value::Array(parts)) => parts.push(text_part(note)),
        _ => messages.push((index, json!({ "role": "user", "content": note }))),
    }
}

/// The messages of one turn. Tool results keep their position among the user's texts.
fn convert_blocks(role: &str, blocks: Vec<Value>, rules: SglangConversionRules) -> Vec<Value> {
    let mut messages = Vec::new();
    let mut parts = Vec::new();
    let mut calls = Vec::new();
    let mut message = json!({ "role": role });

    let thinking = lines(blocks.iter().filter_map(|block| block["thinking"].as_str()));
    if role == "assistant" && !thinking.is_empty() {
        let since_1_0 = rules.engine.since(1, 0, 0);
        let tags = if since_1_0 {
            rules.reasoning.tags
        } else {
            Some(THINK_TAGS)
        };

        if rules.reasoning.reads_field && since_1_0 {
            message["reasoning_content"] = thinking.into();
        } else if let Some([start, end]) = tags {
            parts.push(text_part(format!("{start}{thinking}\n{end}")));
        }
    }

    for mut block in blocks {
        match block["type"].as_str() {
            Some(
                "thinking" | "redacted_thinking" | "tool_reference" | "tool_addition"
                | "tool_removal",
            ) => {}
            // The engine has run these tools itself, and leaves them out of later prompts.
            Some("server_tool_use" | "web_search_tool_result" | "web_fetch_tool_result") => {}
            Some("image") => parts.push(image(block)),
            Some("search_result") => parts.extend(search_result(&block)),
            Some("tool_use") => calls.push(call(block)),
            Some("tool_result") if role == "user" => {
                if !parts.is_empty() {
                    let content = content_of(std::mem::take(&mut parts));
                    messages.push(json!({ "role": role, "content": content }));
                }
                let id = take(&mut block, "tool_use_id");
                for content in result_contents(take(&mut block, "content")) {
                    let mut result = json!({ "role": "tool", "tool_call_id": id });
                    result["content"] = content;
                    messages.push(result);
                }
            }
            Some("tool_result") => {
                let text = lines(texts(&block["content"]));
                parts.push(text_part(format!("Tool result: {text}")));
            }
            // Texts are parts as they are. Parsing the chat refuses unknown blocks.
            _ => parts.push(block),
        }
    }

    if role != "user" || !parts.is_empty() {
        if !parts.is_empty() {
            message["content"] = content_of(parts);
        }
        if !calls.is_empty() {
            message["tool_calls"] = calls.into();
        }
        messages.push(message);
    }
    messages
}

/// The contents of a result's messages. References to tools share no message with other parts.
fn result_contents(content: Value) -> Vec<Value> {
    let Value::Array(items) = content else {
        return vec![content];
    };

    let parts = items
        .into_iter()
        .filter_map(|item| match item["type"].as_str()? {
            "text" => (item["text"] != "").then_some(item),
            "image" => Some(image(item)),
            "search_result" => search_result(&item),
            "tool_reference" => {
                let name = item.get("tool_name").or_else(|| item.get("name"));
                Some(json!({ "type": "tool_reference", "name": name }))
            }
            _ => None,
        });

    let is_reference = |part: &Value| part["type"] == "tool_reference";
    let mut groups: Vec<Vec<Value>> = Vec::new();
    for part in parts {
        match groups.last_mut() {
            Some(group) if is_reference(&group[0]) == is_reference(&part) => group.push(part),
            _ => groups.push(vec![part]),
        }
    }

    if groups.is_empty() {
        return vec![Value::Null];
    }
    groups.into_iter().map(content_of).collect()
}

fn search_result(block: &Value) -> Option<Value> {
    let sources = [
        &block["source"],
        &block["source"]["url"],
        &block["source"]["text"],
    ];
    let content = lines(texts(&block["content"]));
    let fields = [
        ("Title", block["title"].as_str()),
        ("Source", sources.into_iter().find_map(Value::as_str)),
        ("Content", Some(content.as_str())),
    ];

    let mut labelled = Vec::new();
    for (label, text) in fields {
        if let Some(text) = text
            && !text.is_empty()
        {
            labelled.push(format!("{label}: {text}"));
        }
    }
    (!labelled.is_empty()).then(|| text_part(labelled.join("\n")))
}

fn tool(mut tool: Value, rules: SglangConversionRules) -> Option<Value> {
    let kind = tool["type"].as_str().unwrap_or_default();
    if SERVER_TOOLS.iter().any(|prefix| kind.starts_with(prefix)) {
        return None;
    }

    let mut function = json!({ "name": take(&mut tool, "name") });
    match take(&mut tool, "description") {
        Value::Null if rules.engine.since(1, 0, 0) => {}
        Value::Null => function["description"] = "".into(),
        description => function["description"] = description,
    }
    function["parameters"] = take(&mut tool, "input_schema");
    if let Value::Object(schema) = &mut function["parameters"] {
        schema.entry("type").or_insert_with(|| "object".into());
    }
    function["strict"] = (tool["strict"] == true).into();

    let mut converted = json!({ "defer_loading": tool["defer_loading"] });
    converted["function"] = function;
    Some(converted)
}
