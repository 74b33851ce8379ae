//! The tools of a `/v1/responses` body as the functions that a model is shown.

use serde_json::{Map, Value, json};

use super::BodyError;
use super::fields::{Path, within};
use crate::engine::Engine;
use crate::limits::RequestLimits;

/// The function name of a client-side tool search.
pub(super) const SEARCH: &str = "tool_search";
/// The one argument of a custom tool.
pub(super) const CUSTOM_INPUT: &str = "input";

/// The description of that argument in SGLang, and in vLLM until 0.35.
pub(super) const FREEFORM_INPUT: &str = "The freeform text payload for this tool.";

/// What the model is shown for a tool search.
const SEARCH_DESCRIPTION: &str =
    "Search for tools that are not loaded yet and load the matching ones.";
const SEARCH_SCHEMA: &str = r#"{"type": "object", "properties": {"query": {"type": "string", "description": "What to search the available tools for."}}, "required": ["query"]}"#;

/// The fields that a function has in both interfaces.
const FIELDS: [&str; 5] = [
    "name",
    "description",
    "parameters",
    "strict",
    "defer_loading",
];

pub(super) fn name_within(namespace: &str, name: &str) -> String {
    format!("{namespace}__{name}")
}

/// Moves the tools that input items declare to `tools`. A later tool replaces an earlier one of the
/// same name, and keeps its position. Returns the other items with their indexes.
pub(super) fn hoist(
    items: Vec<Value>,
    tools: &mut Vec<Value>,
    limits: &RequestLimits,
) -> Result<Vec<(usize, Value)>, BodyError> {
    let mut rest = Vec::with_capacity(items.len());
    for (index, mut item) in items.into_iter().enumerate() {
        if item["type"] != "additional_tools" {
            rest.push((index, item));
            continue;
        }

        if let Some(Value::Array(added)) = item.get_mut("tools").map(Value::take) {
            merge(tools, added);
            *tools = within(
                Path::Root.field("tools"),
                std::mem::take(tools),
                limits.items,
            )?;
        }
    }
    Ok(rest)
}

fn merge(tools: &mut Vec<Value>, added: Vec<Value>) {
    for mut tool in added {
        let is_same =
            |known: &&mut Value| known["type"] == tool["type"] && known["name"] == tool["name"];
        let known = match tools.iter_mut().find(is_same) {
            Some(known) if tool["name"].is_string() => known,
            _ => {
                tools.push(tool);
                continue;
            }
        };

        // A namespace keeps the members that the later one does not replace.
        let old_members = known.get_mut("tools").map(Value::take);
        let new_members = tool.get_mut("tools").map(Value::take);
        if let Some(Value::Array(mut members)) = old_members
            && let Some(Value::Array(new_members)) = new_members
        {
            merge(&mut members, new_members);
            tool["tools"] = Value::Array(members);
        }
        *known = tool;
    }
}

/// The tools as chat functions. Tools that the model is never shown are left out.
pub(super) fn functions(tools: Vec<Value>, engine: Engine) -> Value {
    let mut functions = Vec::with_capacity(tools.len());
    for tool in tools {
        match tool["type"].as_str() {
            Some("function") => functions.push(function(tool)),
            Some("custom") => functions.push(custom(tool, engine)),
            Some("tool_search") if tool["execution"] == "client" => functions.push(search(tool)),
            Some("namespace") => push_namespace(&mut functions, tool, engine),
            _ => {}
        }
    }
    Value::Array(functions)
}

/// Adds the functions of a namespace, each with the namespace's name before its own.
fn push_namespace(functions: &mut Vec<Value>, mut tool: Value, engine: Engine) {
    let namespace = tool["name"].as_str().unwrap_or_default().to_owned();
    let Some(Value::Array(members)) = tool.get_mut("tools").map(Value::take) else {
        return;
    };

    for mut member in members {
        let is_custom = member["type"] == "custom" && engine.since(0, 36, 0);
        if !is_custom && member["type"] != "function" {
            continue;
        }

        let name = member["name"].as_str().unwrap_or_default();
        member["name"] = name_within(&namespace, name).into();
        functions.push(if is_custom {
            custom(member, engine)
        } else {
            function(member)
        });
    }
}

/// A custom tool as a function that takes one text.
fn custom(mut tool: Value, engine: Engine) -> Value {
    let mut shown = json!({ "name": tool["name"], "description": tool["description"] });
    if !engine.since(0, 36, 0) {
        shown["parameters"] = custom_schema(FREEFORM_INPUT);
        return function(shown);
    }

    shown["parameters"] = custom_schema("The text payload for this tool.");
    shown["defer_loading"] = tool["defer_loading"].take();

    let format = &tool["format"];
    if format["type"] == "grammar" {
        let syntax = format["syntax"].as_str().unwrap_or_default();
        let definition = format["definition"].as_str().unwrap_or_default();
        let rule = format!(
            "The `{CUSTOM_INPUT}` argument must match this {syntax} grammar:\n{definition}"
        );
        shown["description"] = match tool["description"].as_str() {
            None | Some("") => rule.into(),
            Some(description) => format!("{description}\n\n{rule}").into(),
        };
    }
    function(shown)
}

fn function(mut tool: Value) -> Value {
    let mut function = Map::new();
    for name in FIELDS {
        match tool.get_mut(name).map(Value::take) {
            None | Some(Value::Null) => {}
            Some(value) => {
                function.insert(name.to_owned(), value);
            }
        }
    }
    json!({ "type": "function", "function": function })
}

fn search(mut tool: Value) -> Value {
    let description = match tool["description"].take() {
        Value::Null => SEARCH_DESCRIPTION.into(),
        description => description,
    };
    let parameters = match tool["parameters"].take() {
        Value::Null => serde_json::from_str(SEARCH_SCHEMA).unwrap_or_default(),
        parameters => parameters,
    };
    function(json!({ "name": SEARCH, "description": description, "parameters": parameters }))
}

pub(super) fn custom_schema(description: &str) -> Value {
    json!({
        "type": "object",
        "properties": { CUSTOM_INPUT: { "type": "string", "description": description } },
        "required": [CUSTOM_INPUT],
        "additionalProperties": false,
    })
}
