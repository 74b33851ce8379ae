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
        let same =
            |known: &&mut Value| known["type"] == tool["type"] && known["name"] == tool["name"];
        let known = tools
            .iter_mut()
            .find(same)
            .filter(|_| tool["name"].is_string());
        match known {
            Some(known) => {
                if let (Some(Value::Array(mut members)), Some(Value::Array(new))) = (
                    known.get_mut("tools").map(Value::take),
                    tool.get_mut("tools").map(Value::take),
                ) {
                    merge(&mut members, new);
                    tool["tools"] = Value::Array(members);
                }
                *known = tool;
            }
            None => tools.push(tool),
        }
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
            Some("namespace") => {
                let namespace = tool["name"].as_str().unwrap_or_default().to_owned();
                let Some(Value::Array(members)) = tool.get_mut("tools").map(Value::take) else {
                    continue;
                };
                let members = members
                    .into_iter()
                    .filter(|tool| tool["type"] == "function");
                functions.extend(members.map(|mut tool| {
                    let name = tool["name"].as_str().unwrap_or_default();
                    tool["name"] = name_within(&namespace, name).into();
                    function(tool)
                }));
            }
            _ => {}
        }
    }
    Value::Array(functions)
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
    let given = |value: Value| Some(value).filter(|value| !value.is_null());
    let description =
        given(tool["description"].take()).unwrap_or_else(|| SEARCH_DESCRIPTION.into());
    let parameters = given(tool["parameters"].take()).unwrap_or_else(|| schema(SEARCH_SCHEMA));
    function(json!({ "name": SEARCH, "description": description, "parameters": parameters }))
}

pub(super) fn custom_schema() -> Value {
    schema(CUSTOM_SCHEMA)
}

fn schema(text: &str) -> Value {
    serde_json::from_str(text).unwrap_or_default()
}
