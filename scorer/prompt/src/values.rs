//! Converts JSON to the values that a Jinja template reads.

use std::fmt;
use std::sync::Arc;

use minijinja::Value;
use minijinja::value::{Object, ObjectRepr};
use serde_json::Value as Json;

use crate::engine::Engine;
use crate::json::{is_integer, wrapped_number};
use crate::long_texts::text_value;

/// Converts by moving: no text is cloned on the way.
pub(crate) fn from_json(json: Json, engine: Engine) -> Value {
    match json {
        Json::Null => Value::from(()),
        Json::Bool(value) => Value::from(value),
        Json::Number(number) => match (number.as_i64(), number.as_u64()) {
            (Some(value), _) => Value::from(value),
            (None, Some(value)) => Value::from(value),
            (None, None) => Value::from(number.as_f64().unwrap_or(f64::NAN)),
        },
        Json::String(text) => text_value(text),
        Json::Array(values) => {
            // `collect` would keep the JSON's buffer, which is up to twelve times as large.
            let mut list = Vec::with_capacity(values.len());
            list.extend(values.into_iter().map(|value| from_json(value, engine)));
            Value::from(list)
        }
        Json::Object(map) => match wrapped_number(&map) {
            Some(number) => from_wrapped_number(number, engine),
            None => Value::from_pairs(
                map.into_iter()
                    .map(|(name, value)| (name, from_json(value, engine))),
            ),
        },
    }
}

/// From 0.5.17 to 1.0.1, SGLang's parser rounds an integer beyond 64 bits to a float. Older versions do that
/// only in a tool call's arguments, which is not reproduced.
fn from_wrapped_number(number: &str, engine: Engine) -> Value {
    let is_rounded =
        matches!(engine, Engine::Sglang(_)) && engine.since(0, 5, 17) && !engine.since(1, 0, 2);
    if is_rounded || !is_integer(number) {
        return Value::from(number.parse().unwrap_or(f64::NAN));
    }

    match number.parse::<i128>() {
        Ok(integer) => Value::from(integer),
        Err(_) => Value::from_object(HugeInteger(number.to_owned())),
    }
}

/// The digits of an integer beyond 128 bits. A template can print it, but cannot compute with it.
#[derive(Debug)]
pub(crate) struct HugeInteger(String);

impl Object for HugeInteger {
    fn repr(self: &Arc<Self>) -> ObjectRepr {
        ObjectRepr::Plain
    }

    fn render(self: &Arc<Self>, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.0)
    }
}
