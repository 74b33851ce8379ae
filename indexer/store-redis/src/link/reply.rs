//! Parses script replies: lists of strings and numbers.

use redis::{FromRedisValue, ParsingError, Value};

use crate::error::LinkError;

/// A script's reply, read item by item.
#[derive(Debug)]
pub(crate) struct ScriptReply {
    items: std::vec::IntoIter<Value>,
}

impl FromRedisValue for ScriptReply {
    fn from_redis_value(value: Value) -> Result<Self, ParsingError> {
        let items = match value {
            Value::Array(items) => items,
            single => vec![single],
        };
        Ok(Self {
            items: items.into_iter(),
        })
    }
}

impl ScriptReply {
    pub(crate) fn text(&mut self) -> Result<String, LinkError> {
        let value = self.items.next();
        value
            .as_ref()
            .and_then(text_of)
            .ok_or(LinkError::Malformed {
                what: "a script's response",
            })
    }

    pub(crate) fn number(&mut self) -> Result<u64, LinkError> {
        let value = self.items.next();
        value
            .as_ref()
            .and_then(number_of)
            .ok_or(LinkError::Malformed {
                what: "a number in a script's response",
            })
    }

    /// The next item as it is; `None` at the end.
    pub(crate) fn value(&mut self) -> Option<Value> {
        self.items.next()
    }
}

fn text_of(value: &Value) -> Option<String> {
    match value {
        Value::BulkString(bytes) => String::from_utf8(bytes.clone()).ok(),
        Value::SimpleString(text) => Some(text.clone()),
        Value::Int(number) => Some(number.to_string()),
        _ => None,
    }
}

fn number_of(value: &Value) -> Option<u64> {
    match value {
        Value::Int(number) => u64::try_from(*number).ok(),
        other => text_of(other)?.parse().ok(),
    }
}

/// The fields of a hash, and their values.
pub(crate) type HashFields = Vec<(Vec<u8>, Vec<u8>)>;

/// Parses a hash as scripts return it: field, value, field, value.
pub(crate) fn flat_pairs(value: Value) -> Result<HashFields, LinkError> {
    let malformed = LinkError::Malformed { what: "a hash" };
    let Value::Array(items) = value else {
        return Err(malformed);
    };

    let mut pairs = Vec::with_capacity(items.len() / 2);
    let mut items = items.into_iter();
    while let Some(field) = items.next() {
        match (field, items.next()) {
            (Value::BulkString(field), Some(Value::BulkString(value))) => {
                pairs.push((field, value))
            }
            _ => return Err(malformed),
        }
    }
    Ok(pairs)
}
