//! Tool definitions and tool calls, as the client wrote them.

use serde_json::{Map, Value};

use super::BodyError;
use super::body::ChatErrorJsonPaths;
use super::fields::{ObjectFields, Path, bad_value, boolean, within, wrong_type};
use crate::json::parse_json;
use crate::limits::RequestLimits;

/// A tool that the model may call.
#[derive(Debug, Clone)]
pub(crate) struct Tool {
    /// The field `type`. Only SGLang accepts another one than `function`.
    pub(crate) kind: Option<Value>,
    /// Name, description, parameters and any other fields, in the client's order.
    pub(crate) function: Map<String, Value>,
    /// The fields other than `type` and `function`.
    pub(crate) extra: Map<String, Value>,
}

/// Which tools the model may call.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub(crate) enum ToolChoice {
    #[default]
    Any,
    None,
    Named(String),
}

/// An assistant message's call of a tool.
#[derive(Debug, Clone)]
pub(crate) struct ToolCall {
    pub(crate) id: Option<Value>,
    pub(crate) name: String,
    /// Any JSON; an empty object if the arguments are missing or cannot be parsed.
    pub(crate) arguments: Value,
    /// The arguments as the client wrote them, if it sent a text.
    pub(crate) text: Option<String>,
}

/// An assistant message's tool calls.
pub(super) fn calls(
    fields: &mut ObjectFields<'_>,
    limits: &RequestLimits,
) -> Result<Option<Vec<ToolCall>>, BodyError> {
    let calls = match fields.take("tool_calls") {
        Some(Value::Array(calls)) => calls,
        // vLLM iterates over these as over an empty array.
        Some(Value::Object(object)) if object.is_empty() => return Ok(None),
        Some(Value::String(text)) if text.is_empty() => return Ok(None),
        Some(other) => {
            return Err(wrong_type(
                fields.path().field("tool_calls"),
                &other,
                "an array",
            ));
        }
        None => return Ok(None),
    };

    let message = fields.path();
    let path = message.field("tool_calls");
    let calls = within(path, calls, limits.items)?
        .into_iter()
        .enumerate()
        .map(|(index, call)| parse_call(call, path.index(index)))
        .collect::<Result<Vec<_>, _>>()?;
    Ok(Some(calls))
}

fn parse_call(call: Value, path: Path<'_>) -> Result<ToolCall, BodyError> {
    let mut fields = ObjectFields::of(call, path)?;
    check_type(&mut fields)?;
    let Some(function) = fields.take("function") else {
        return Err(fields.missing("function", "an object with name and arguments"));
    };

    let function_path = path.field("function");
    let mut function = ObjectFields::of(function, function_path)?;
    let Some(name) = function.string("name")? else {
        return Err(function.missing("name", "the function's name"));
    };
    let (arguments, text) =
        arguments(function.take("arguments"), function_path.field("arguments"))?;

    Ok(ToolCall {
        id: fields.take("id"),
        name,
        arguments,
        text,
    })
}

fn check_type(fields: &mut ObjectFields<'_>) -> Result<(), BodyError> {
    match fields.string("type")? {
        Some(kind) if kind != "function" => {
            let path = fields.path();
            Err(bad_value(path.field("type"), &kind, "\"function\""))
        }
        _ => Ok(()),
    }
}

/// A call's parsed arguments, and their JSON text if the client sent one.
fn arguments(given: Option<Value>, path: Path<'_>) -> Result<(Value, Option<String>), BodyError> {
    let text = match given {
        Some(value @ (Value::Object(_) | Value::Array(_))) => return Ok((value, None)),
        Some(Value::String(text)) => text,
        Some(other) => return Err(wrong_type(path, &other, "a string of JSON, or an object")),
        None => String::new(),
    };

    let value = match parse_json(text.as_bytes()) {
        Ok(Value::Null) | Err(_) => Value::Object(Map::new()),
        Ok(value) => value,
    };
    Ok((value, Some(text)))
}

pub(super) fn definitions(
    fields: &mut ObjectFields<'_>,
    paths: &ChatErrorJsonPaths,
    limits: &RequestLimits,
) -> Result<Option<Vec<Tool>>, BodyError> {
    let Some(tools) = fields.array("tools", limits.items)? else {
        return Ok(None);
    };

    let tools = tools
        .into_iter()
        .enumerate()
        .map(|(index, tool)| paths.tool(index, |path| parse_definition(tool, path)))
        .collect::<Result<_, _>>()?;
    Ok(Some(tools))
}

fn parse_definition(tool: Value, path: Path<'_>) -> Result<Tool, BodyError> {
    let mut fields = ObjectFields::of(tool, path)?;
    let kind = fields.take("type");
    let Some(mut function) = fields.object("function")? else {
        return Err(fields.missing(
            "function",
            "an object with name, description and parameters",
        ));
    };

    let function_path = path.field("function");
    for (name, required, allowed) in [
        ("name", true, "a string"),
        ("description", false, "a string or null"),
        ("parameters", false, "an object or null"),
    ] {
        let value = function.get(name).unwrap_or(&Value::Null);
        let fits = match name {
            // A boolean is a JSON schema too, and SGLang accepts it.
            "parameters" => value.is_object() || value.is_boolean(),
            _ => value.is_string(),
        };
        if !fits && (required || !value.is_null()) {
            return Err(wrong_type(function_path.field(name), value, allowed));
        }
    }

    let mut extra = fields.into_rest();
    extra.retain(|name, _| name != "type" && name != "function");
    normalize_flags(&mut function);
    normalize_flags(&mut extra);
    Ok(Tool {
        kind,
        function,
        extra,
    })
}

/// Templates get these fields as booleans, in whatever form the client has sent them.
fn normalize_flags(fields: &mut Map<String, Value>) {
    for (name, value) in fields {
        if matches!(name.as_str(), "strict" | "defer_loading")
            && let Some(flag) = boolean(value)
        {
            *value = flag.into();
        }
    }
}

/// `tool_choice`. Values other than `none` or a named function do not change the prompt.
pub(super) fn choice(fields: &mut ObjectFields<'_>) -> ToolChoice {
    match fields.take("tool_choice") {
        Some(Value::String(choice)) if choice == "none" => ToolChoice::None,
        Some(choice) => match choice.pointer("/function/name").and_then(Value::as_str) {
            Some(name) => ToolChoice::Named(name.to_owned()),
            None => ToolChoice::Any,
        },
        None => ToolChoice::Any,
    }
}
