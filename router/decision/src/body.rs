//! The fields of a body that the decision needs. The same pass builds the document, if a scorer of
//! this process will read it.

use std::fmt;
use std::ops::Range;

use memchr::memchr2;
use proto_api::Document;
use serde::de::{Deserializer, Error, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use crate::multimodal::is_media;

/// The deepest nesting of objects and arrays that most JSON parsers allow.
const DEPTH_MAX: usize = 128;

const NUMBER_BYTES_MAX: usize = 512;

const MODEL_BYTES_MAX: usize = 512;

/// A scorer parses a longer body itself, on a thread that may block.
const DOCUMENT_BYTES_MAX: usize = 256 << 10;

pub(crate) struct BodyFields {
    /// `None` where it is missing, null or empty.
    pub(crate) model: Option<String>,
    /// The model's value, with its quotes. Without a field `model`: the empty range where one can
    /// be inserted.
    model_at: Range<usize>,
    /// The value of `messages`, `prompt` or `input`; empty without any.
    pub(crate) prompt_at: Range<usize>,
    /// Strings that are [media](crate::multimodal), without their quotes.
    pub(crate) media: Vec<Range<usize>>,
    pub(crate) is_streamed: bool,
    pub(crate) document: Document,
}

/// Why a body is invalid. The messages never quote the body.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub(crate) enum BodyError {
    #[error("the body is not UTF-8: see byte {0}")]
    NotUtf8(usize),
    #[error("the body is not JSON: {0}")]
    NotJson(String),
    #[error("the body has more than {DEPTH_MAX} objects and arrays within each other, at byte {0}")]
    TooDeep(usize),
    #[error("the number at byte {0} is too large: at most 1.7976931348623157e308")]
    NumberTooLarge(usize),
    #[error("the body is not a JSON object")]
    NotAnObject,
    #[error("the field `model` stands twice: give it once")]
    ModelTwice,
    #[error("the field `model` is not a string: give the name of a model")]
    ModelNotText,
    #[error("the field `model` has {0} bytes: at most {MODEL_BYTES_MAX}")]
    ModelTooLong(usize),
}

/// Where the values of the relevant top-level members are in `text`.
#[derive(Default)]
struct Members<'a> {
    text: &'a str,
    models: usize,
    model: Range<usize>,
    prompt: Range<usize>,
    stream: Range<usize>,
    document: Option<Map<String, Value>>,
}

impl<'a> Members<'a> {
    fn of(text: &'a str, keeps_document: bool) -> serde_json::Result<Self> {
        let mut json = serde_json::Deserializer::from_str(text);
        let members = json.deserialize_map(Self {
            text,
            document: keeps_document.then(Map::new),
            ..Self::default()
        });
        members.and_then(|members| json.end().map(|()| members))
    }
}

impl<'de> Visitor<'de> for Members<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut members: A) -> Result<Self, A::Error> {
        let mut next: Option<&RawValue> = members.next_key()?;
        while let Some(key) = next {
            let name: String = serde_json::from_str(key.get()).map_err(A::Error::custom)?;
            let value = match self.document {
                Some(_) => members.next_value()?,
                None => members.next_value().map(|IgnoredAny| Value::Null)?,
            };
            next = members.next_key()?;
            let at = value_between(self.text, key, next);
            match name.as_str() {
                "model" => (self.model, self.models) = (at, self.models + 1),
                "messages" | "prompt" | "input" => self.prompt = at,
                "stream" => self.stream = at,
                _ => {}
            }
            if let Some(document) = &mut self.document {
                document.insert(name, value);
            }
        }
        Ok(self)
    }
}

/// The value that follows `key`. It ends at the comma before `next`, or at the object's end. Both keys
/// must be slices of `text`.
fn value_between(text: &str, key: &RawValue, next: Option<&RawValue>) -> Range<usize> {
    let offset = |part: &str| part.as_ptr().addr() - text.as_ptr().addr();
    let end = next.map_or(text.len(), |next| offset(next.get()));
    let value = text[offset(key.get()) + key.get().len()..end].trim_ascii();
    let value = value.strip_prefix(':').unwrap_or(value);
    let value = value.strip_suffix([',', '}']).unwrap_or(value).trim_ascii();
    offset(value)..offset(value) + value.len()
}

impl BodyFields {
    /// Reads a body to its end: what follows the model must be JSON too.
    pub(crate) fn read(bytes: &[u8], keeps_document: bool) -> Result<Self, BodyError> {
        let text =
            str::from_utf8(bytes).map_err(|error| BodyError::NotUtf8(error.valid_up_to()))?;
        let before_object = text.len() - text.trim_ascii_start().len();
        if bytes.get(before_object).is_some_and(|first| *first != b'{') {
            return Err(BodyError::NotAnObject);
        }
        let media = media_in(bytes)?;
        let members = match keeps_document && text.len() <= DOCUMENT_BYTES_MAX {
            // A lone surrogate is valid JSON, but fits no document.
            true => Members::of(text, true).or_else(|_| Members::of(text, false)),
            false => Members::of(text, false),
        };
        let members = members.map_err(|error| BodyError::NotJson(error.to_string()))?;
        let (model, model_at) = match members.models {
            0 => (None, before_object + 1..before_object + 1),
            1 => (model_name(&text[members.model.clone()])?, members.model),
            _ => return Err(BodyError::ModelTwice),
        };
        Ok(Self {
            model,
            model_at,
            prompt_at: members.prompt,
            media,
            is_streamed: &text[members.stream] == "true",
            document: Document::new(members.document),
        })
    }

    /// The body with another model name, and every other byte as it was.
    pub(crate) fn renamed(&self, bytes: &[u8], model: &str) -> Vec<u8> {
        let mut value = Value::from(model).to_string();
        let (before, after) = (&bytes[..self.model_at.start], &bytes[self.model_at.end..]);
        if self.model_at.is_empty() {
            let alone = after.trim_ascii_start().starts_with(b"}");
            value = format!("\"model\":{value}{}", if alone { "" } else { "," });
        }
        [before, value.as_bytes(), after].concat()
    }
}

/// Parses the JSON value of `model`.
fn model_name(value: &str) -> Result<Option<String>, BodyError> {
    // Escapes make a string at most six times longer.
    if value.len() > 6 * MODEL_BYTES_MAX + 2 {
        return Err(BodyError::ModelTooLong(value.len() - 2));
    }
    // A lone surrogate is valid JSON, but not a valid string.
    let model: Option<String> = serde_json::from_str(value).map_err(|_| BodyError::ModelNotText)?;
    match model.as_ref().map_or(0, String::len) {
        0 => Ok(None),
        length if length > MODEL_BYTES_MAX => Err(BodyError::ModelTooLong(length)),
        _ => Ok(model),
    }
}

/// Finds the media strings, assuming valid JSON. Rejects nesting and numbers that JSON allows but
/// engines' parsers do not.
fn media_in(json: &[u8]) -> Result<Vec<Range<usize>>, BodyError> {
    let (mut media, mut depth, mut at) = (Vec::new(), 0_usize, 0);
    while let Some(byte) = json.get(at) {
        match byte {
            b'"' => {
                let string = at + 1..string_end(json, at + 1);
                at = string.end;
                let after = json.get(at + 1..).unwrap_or_default();
                let is_name = || after.trim_ascii_start().starts_with(b":");
                if is_media(&json[string.clone()]) && !is_name() {
                    media.push(string);
                }
            }
            b'{' | b'[' => {
                depth += 1;
                if depth > DEPTH_MAX {
                    return Err(BodyError::TooDeep(at));
                }
            }
            b'}' | b']' => depth = depth.saturating_sub(1),
            b'0'..=b'9' => {
                let is_in_number =
                    |byte: &&u8| matches!(byte, b'0'..=b'9' | b'.' | b'e' | b'E' | b'+' | b'-');
                let length = json[at..].iter().take_while(is_in_number).count();
                let number = &json[at..at + length];
                if !is_finite(number) {
                    return Err(BodyError::NumberTooLarge(at));
                }
                at += length - 1;
            }
            _ => {}
        }
        at += 1;
    }
    Ok(media)
}

/// The position of a string's closing quote.
pub(crate) fn string_end(json: &[u8], mut at: usize) -> usize {
    while let Some(next) = memchr2(b'"', b'\\', json.get(at..).unwrap_or_default()) {
        at += next;
        if json[at] == b'"' {
            return at;
        }
        at += 2;
    }
    json.len()
}

fn is_finite(number: &[u8]) -> bool {
    // Fewer than 300 digits without an exponent always fit.
    if number.len() < 300 && !number.iter().any(|byte| matches!(byte, b'e' | b'E')) {
        return true;
    }
    let text = str::from_utf8(number).unwrap_or_default();
    text.len() <= NUMBER_BYTES_MAX && text.parse::<f64>().is_ok_and(f64::is_finite)
}

#[cfg(test)]
mod tests;
