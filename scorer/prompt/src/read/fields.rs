//! Typed reading of a body's fields, by taking them out of their object.
//!
//! Like the engines, the scorer accepts numbers and booleans in quotes. It accepts a value that
//! either vLLM or SGLang accepts.

use std::fmt;

use proto_model::CacheSalt;
use serde_json::{Map, Value};

use super::{
    Body, BodyError, CommonRequestFields, PromptLogprobs, REUSE_LIMIT_FIELD, TokenizeOptions,
    TruncationTarget, density,
};
use crate::json;
use crate::limits::RequestLimits;

/// An object of the body whose fields are taken out one by one.
pub(super) struct ObjectFields<'a> {
    map: Map<String, Value>,
    path: Path<'a>,
}

impl<'a> ObjectFields<'a> {
    pub(super) fn of_body(
        body: Body<'_>,
        limits: &RequestLimits,
    ) -> Result<ObjectFields<'static>, BodyError> {
        if body.bytes.len() > limits.body_bytes {
            return Err(BodyError::TooLarge {
                bytes: body.bytes.len(),
                limit: limits.body_bytes,
            });
        }

        density::check(body.bytes, body.budget)?;

        let parsed = match body.document {
            Some(document) => Ok(json::exact(Value::Object(document), body.bytes)),
            None => json::parse_json(body.bytes),
        };
        match parsed.map_err(BodyError::Json)? {
            Value::Object(map) => Ok(ObjectFields {
                map,
                path: Path::Root,
            }),
            other => Err(BodyError::WrongType {
                path: "body".to_owned(),
                found: json::kind(&other),
                allowed: "a JSON object",
            }),
        }
    }

    pub(super) fn of(value: Value, path: Path<'a>) -> Result<Self, BodyError> {
        match value {
            Value::Object(map) => Ok(Self { map, path }),
            other => Err(wrong_type(path, &other, "an object")),
        }
    }

    pub(super) fn path(&self) -> Path<'a> {
        self.path
    }

    /// The fields that were not taken; those that were are null.
    pub(super) fn into_rest(self) -> Map<String, Value> {
        self.map
    }

    /// The field's value; a null counts as absent.
    pub(super) fn take(&mut self, name: &str) -> Option<Value> {
        // Most objects have two fields, so a linear search is faster than hashing the name.
        let (_, value) = self.map.iter_mut().find(|(field, _)| *field == name)?;
        if value.is_null() {
            return None;
        }
        Some(value.take())
    }

    /// The last item of an array.
    pub(super) fn last_of(&self, name: &str) -> Option<&Value> {
        self.map.get(name)?.as_array()?.last()
    }

    pub(super) fn has(&self, name: &str) -> bool {
        self.map.get(name).is_some_and(|value| !value.is_null())
    }

    pub(super) fn missing(&self, name: &str, allowed: &'static str) -> BodyError {
        BodyError::Missing {
            path: self.path.field(name).to_string(),
            allowed,
        }
    }

    /// `None` also for a value that is no boolean.
    pub(super) fn bool(&mut self, name: &str) -> Option<bool> {
        boolean(&self.take(name)?)
    }

    pub(super) fn string(&mut self, name: &str) -> Result<Option<String>, BodyError> {
        match self.take(name) {
            None => Ok(None),
            Some(Value::String(value)) => Ok(Some(value)),
            Some(other) => Err(wrong_type(self.path.field(name), &other, "a string")),
        }
    }

    pub(super) fn object(&mut self, name: &str) -> Result<Option<Map<String, Value>>, BodyError> {
        match self.take(name) {
            None => Ok(None),
            Some(Value::Object(value)) => Ok(Some(value)),
            Some(other) => Err(wrong_type(self.path.field(name), &other, "an object")),
        }
    }

    pub(super) fn array(
        &mut self,
        name: &str,
        limit: usize,
    ) -> Result<Option<Vec<Value>>, BodyError> {
        let value = self.take(name);
        let path = self.path.field(name);
        match value {
            None => Ok(None),
            Some(Value::Array(values)) => within(path, values, limit).map(Some),
            Some(other) => Err(wrong_type(path, &other, "an array")),
        }
    }

    /// The fields that chat and completion bodies share. Their defaults differ.
    pub(super) fn common(&mut self, is_completion: bool) -> Result<CommonRequestFields, BodyError> {
        Ok(CommonRequestFields {
            model: self.string("model")?,
            salt: self.salt()?,
            lora_path: self.lora_path().map(str::to_owned),
            prompt_logprobs: self.prompt_logprobs(is_completion),
            tokenize: TokenizeOptions {
                add_special_tokens: self.bool("add_special_tokens").unwrap_or(is_completion),
                truncate: self.truncate(is_completion),
                truncate_right: self
                    .take("truncation_side")
                    .is_some_and(|side| side == "right"),
            },
        })
    }

    /// A chat's `kv_transfer_params.prompt_token_ids`, which vLLM uses in place of messages without
    /// multimodal items. From 0.36 on it needs a KV connector or a flag for that, which the sender
    /// is taken to know. Other engines ignore the field, so malformed ids are not refused.
    ///
    /// Call this before [`common`](Self::common), which takes `echo`.
    pub(super) fn forwarded_ids(
        &mut self,
        limits: &RequestLimits,
    ) -> Result<Option<Vec<u32>>, BodyError> {
        let mut params = self.take("kv_transfer_params").unwrap_or_default();
        let Some(Value::Array(ids)) = params.get_mut("prompt_token_ids").map(Value::take) else {
            return Ok(None);
        };

        let is_set = |name: &str| self.map.get(name).and_then(boolean) == Some(true);
        if ids.is_empty() || is_set("echo") || is_set("return_prompt_text") {
            return Ok(None);
        }

        let path = Path::Root.field("kv_transfer_params.prompt_token_ids");
        let ids = within(path, ids, limits.token_ids)?;
        Ok(serde_json::from_value(ids.into()).ok())
    }

    /// SGLang's field for an adapter's name. A list has a name for each prompt.
    pub(super) fn lora_path(&self) -> Option<&str> {
        let given = self.map.get("lora_path")?;
        let name = given.get(0).unwrap_or(given).as_str();
        name.filter(|name| !name.is_empty())
    }

    fn prompt_logprobs(&mut self, is_completion: bool) -> PromptLogprobs {
        let echo = self.bool("echo") == Some(true);
        let name = if is_completion {
            "logprobs"
        } else {
            "top_logprobs"
        };
        let count = match self.map.get(name) {
            Some(count) => integer(count),
            None if is_completion => None,
            // vLLM's default for chats is 0, which counts as asking.
            None => Some(0),
        };

        // The count applies to the prompt only if the prompt is echoed.
        let count = if echo { count } else { None };
        PromptLogprobs {
            vllm: count.is_some() || self.has("prompt_logprobs"),
            sglang: is_completion && count.is_some_and(|count| count != 0),
            native_limit: self
                .take(REUSE_LIMIT_FIELD)
                .as_ref()
                .and_then(token_id_or_count),
        }
    }

    /// SGLang takes an empty salt as none, and a list with a salt for each prompt.
    pub(super) fn salt(&mut self) -> Result<Option<CacheSalt>, BodyError> {
        let name = "cache_salt";
        let Some(given) = self.take(name) else {
            return Ok(None);
        };

        match given.get(0).unwrap_or(&given).as_str() {
            Some("") => Ok(None),
            Some(salt) => Ok(Some(CacheSalt::new(salt.to_owned()))),
            None => Err(wrong_type(self.path.field(name), &given, "a string")),
        }
    }

    fn truncate(&mut self, is_completion: bool) -> Option<TruncationTarget> {
        match integer(&self.take("truncate_prompt_tokens")?)? {
            -1 => Some(TruncationTarget::ToContext {
                output_tokens: self.output_tokens(is_completion),
            }),
            count => usize::try_from(count).ok().map(TruncationTarget::To),
        }
    }

    /// The most tokens of the answer; `None` for a chat without a limit.
    fn output_tokens(&mut self, is_completion: bool) -> Option<usize> {
        // A completion has 16 tokens by default, but an explicit null reserves none.
        let default = if self.map.contains_key("max_tokens") {
            0
        } else {
            16
        };

        let given = ["max_completion_tokens", "max_tokens"]
            .iter()
            .find_map(|name| integer(&self.take(name)?))
            .and_then(|count| usize::try_from(count).ok());
        if is_completion {
            Some(given.unwrap_or(default))
        } else {
            given
        }
    }
}

/// A boolean in any form that engines accept, including `1` and `"yes"`.
pub(super) fn boolean(value: &Value) -> Option<bool> {
    let text = value.as_str().map(str::to_ascii_lowercase);
    match (integer(value), text.as_deref()) {
        (Some(1), _) | (_, Some("true" | "t" | "yes" | "y" | "on")) => Some(true),
        (Some(0), _) | (_, Some("false" | "f" | "no" | "n" | "off")) => Some(false),
        _ => None,
    }
}

pub(super) fn token_id_or_count(value: &Value) -> Option<u32> {
    u32::try_from(integer(value)?).ok()
}

/// An integer in any form that engines accept, including `24.0`, `"24"` and `true`.
fn integer(value: &Value) -> Option<i64> {
    let whole =
        |number: f64| (number.fract() == 0.0 && number.abs() < 9e15).then_some(number as i64);
    match value {
        Value::Bool(value) => Some(i64::from(*value)),
        Value::Number(number) => number.as_i64().or_else(|| whole(number.as_f64()?)),
        Value::String(text) => text
            .trim()
            .parse()
            .ok()
            .or_else(|| whole(text.trim().parse().ok()?)),
        _ => None,
    }
}

/// The values, unless there are more than `limit`.
pub(super) fn within(
    path: Path<'_>,
    values: Vec<Value>,
    limit: usize,
) -> Result<Vec<Value>, BodyError> {
    if values.len() > limit {
        return Err(BodyError::TooMany {
            path: path.to_string(),
            count: values.len(),
            limit,
        });
    }
    Ok(values)
}

pub(super) fn wrong_type(path: Path<'_>, found: &Value, allowed: &'static str) -> BodyError {
    BodyError::WrongType {
        path: path.to_string(),
        found: json::kind(found),
        allowed,
    }
}

pub(super) fn bad_value(path: Path<'_>, found: &str, allowed: &'static str) -> BodyError {
    let shown: String = found.chars().take(64).collect();
    BodyError::BadValue {
        path: path.to_string(),
        found: format!("{shown:?}"),
        allowed,
    }
}

/// The error for a number out of range, or for a value that is not a number.
pub(super) fn bad_number(path: Path<'_>, found: &Value, allowed: &'static str) -> BodyError {
    match found {
        Value::Number(number) => BodyError::BadValue {
            path: path.to_string(),
            found: number.to_string(),
            allowed,
        },
        other => wrong_type(path, other, allowed),
    }
}

/// A path in a JSON document, as a linked list on the stack.
#[derive(Clone, Copy)]
pub(super) enum Path<'a> {
    Root,
    Field(&'a Path<'a>, &'a str),
    Index(&'a Path<'a>, usize),
    /// The path in the client's body from which a part of the chat was converted.
    Converted(&'a Path<'a>),
}

impl<'a> Path<'a> {
    pub(super) fn field(&'a self, name: &'a str) -> Path<'a> {
        Path::Field(self, name)
    }

    pub(super) fn index(&'a self, index: usize) -> Path<'a> {
        Path::Index(self, index)
    }

    fn is_converted(&self) -> bool {
        match self {
            Self::Root => false,
            Self::Field(parent, _) | Self::Index(parent, _) => parent.is_converted(),
            Self::Converted(_) => true,
        }
    }
}

impl fmt::Display for Path<'_> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Root => Ok(()),
            Self::Converted(path) => path.fmt(f),
            // Only chat completions have these levels.
            Self::Field(parent, "tool_calls" | "function")
            | Self::Index(Path::Field(parent, "tool_calls"), _)
                if self.is_converted() =>
            {
                parent.fmt(f)
            }
            Self::Field(Path::Root, name) => f.write_str(name),
            Self::Field(parent, name) => write!(f, "{parent}.{name}"),
            Self::Index(parent, index) => write!(f, "{parent}[{index}]"),
        }
    }
}
