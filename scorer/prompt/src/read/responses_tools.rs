//! The tools of a `/v1/responses` body as the functions that a model is shown.

use serde_json::{Map, Value, json};

use super::BodyError;
use super::fields::{Path, within};
use crate::limits::RequestLimits;

/// The function name of a client-side tool search.
pub(super) const SEARCH: &str = "tool_search";
/// The one argument of a custom tool.
pub(super) const CUSTOM_INPUT: &str = "input";

/// The schemas and the description that the model is shown for custom tools and tool search.
const CUSTOM_SCHEMA: &str = r#"{"type": "object", "properties": {"input": {"type": "string", "description": "The freeform text payload for this tool."}}, "required": ["input"], "additionalProperties": false}"#;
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
pub(super) fn functions(tools: Vec<Value>) -> Value {
    let mut functions = Vec::with_capacity(tools.len());
    for mut tool in tools {
        match tool["type"].as_str() {
            Some("function") => functions.push(function(tool)),
            Some("custom") => functions.push(function(json!({
                "name": tool["name"].take(),
                "description": tool["description"].take(),
                "parameters": custom_schema(),
            }))),
            Some("tool_search") if tool["execution"] == "client" => functions.push(search(tool)),
            Some("namespace") => push_namespace(&mut functions, tool),
            _ => {}
        }
    }
    Value::Array(functions)
}

/// Adds the functions of a namespace, each with the namespace's name before its own.
fn push_namespace(functions: &mut Vec<Value>, mut tool: Value) {
    let namespace = tool["name"].as_str().unwrap_or_default().to_owned();
    let Some(Value::Array(members)) = tool.get_mut("tools").map(Value::take) else {
        return;
    };

    for mut member in members {
        if member["type"] == "function" {
            let name = member["name"].as_str().unwrap_or_default();
            member["name"] = name_within(&namespace, name).into();
            functions.push(function(member));
        }
    }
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
        Value::Null => schema(SEARCH_SCHEMA),
        parameters => parameters,
    };
    function(json!({ "name": SEARCH, "description": description, "parameters": parameters }))
}

pub(super) fn custom_schema() -> Value {
    schema(CUSTOM_SCHEMA)
}

fn schema(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_default()
}
