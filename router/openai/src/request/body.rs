//! The fields of a body that the decision needs. The same pass builds the document, if a scorer of
//! this process will read it.

mod scan;

use std::cmp::Reverse;
use std::fmt;
use std::ops::Range;

use proto_api::Document;
use serde::de::{Deserializer, Error, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

pub use scan::Turn;
pub(crate) use scan::string_end;

/// The deepest nesting of objects and arrays that most JSON parsers allow.
const DEPTH_MAX: usize = 128;

const MODEL_BYTES_MAX: usize = 512;

/// A scorer parses a longer body itself, on a thread that may block.
const DOCUMENT_BYTES_MAX: usize = 256 << 10;

/// The top-level members that a decision reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Member {
    Model,
    Stream,
    Priority,
    Messages,
    Prompt,
    Input,
    Text,
    TokenIds,
    Tools,
    System,
    Instructions,
    Adapter,
    Salt,
    /// SGLang's second salt.
    ExtraKey,
    TransferParams,
    /// A conversation's id.
    CacheKey,
}

impl Member {
    fn named(name: &str) -> Option<Self> {
        Some(match name {
            "model" => Self::Model,
            "stream" => Self::Stream,
            "priority" => Self::Priority,
            "messages" => Self::Messages,
            "prompt" => Self::Prompt,
            "input" => Self::Input,
            "text" => Self::Text,
            "input_ids" | "token_ids" => Self::TokenIds,
            "tools" => Self::Tools,
            "system" => Self::System,
            "instructions" => Self::Instructions,
            "lora_path" => Self::Adapter,
            "cache_salt" => Self::Salt,
            "extra_key" => Self::ExtraKey,
            "kv_transfer_params" => Self::TransferParams,
            "prompt_cache_key" => Self::CacheKey,
            _ => return None,
        })
    }
}

/// Where the value of each [`Member`] is, and whether it is other than null or empty. Of a name that
/// stands twice the last counts, as in engines.
type Values = [Option<(Range<usize>, bool)>; Member::CacheKey as usize + 1];

pub struct BodyFields {
    /// `None` where it is missing, null or empty.
    pub model: Option<String>,
    values: Values,
    /// Behind the opening brace.
    members_start: usize,
    /// Strings that are [media](crate::request::multimodal), without their quotes.
    pub media: Vec<Range<usize>>,
    /// What prompts are compared without, in order: all but the end of each media string, and what
    /// clients change in every turn without effect on the tokens.
    pub ignored: Vec<Range<usize>>,
    /// The first ones.
    pub turns: Vec<Turn>,
    /// Where the objects and lists within the members end, such as tools and messages.
    pub item_ends: Vec<usize>,
    pub document: Document,
}

/// Why a body is invalid. The messages never quote the body.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum BodyError {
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
    values: Values,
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
            if let Some(member) = Member::named(&name) {
                let at = value_between(self.text, key, next);
                let is_given = !matches!(&self.text[at.clone()], "null" | "\"\"" | "[]");
                self.values[member as usize] = Some((at, is_given));
                self.models += usize::from(member == Member::Model);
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
    pub fn read(bytes: &[u8], keeps_document: bool) -> Result<Self, BodyError> {
        let text =
            str::from_utf8(bytes).map_err(|error| BodyError::NotUtf8(error.valid_up_to()))?;
        let before_object = text.len() - text.trim_ascii_start().len();
        if bytes.get(before_object).is_some_and(|first| *first != b'{') {
            return Err(BodyError::NotAnObject);
        }
        let scanned = scan::scan(bytes)?;
        let members = match keeps_document && text.len() <= DOCUMENT_BYTES_MAX {
            // A lone surrogate is valid JSON, but fits no document.
            true => Members::of(text, true).or_else(|_| Members::of(text, false)),
            false => Members::of(text, false),
        };
        let members = members.map_err(|error| BodyError::NotJson(error.to_string()))?;
        let model = match &members.values[Member::Model as usize] {
            _ if members.models > 1 => return Err(BodyError::ModelTwice),
            Some((at, _)) => model_name(&text[at.clone()])?,
            None => None,
        };
        Ok(Self {
            model,
            values: members.values,
            members_start: before_object + 1,
            media: scanned.media,
            ignored: scanned.ignored,
            turns: scanned.turns,
            item_ends: scanned.item_ends,
            document: Document::new(members.document),
        })
    }

    /// A member's value; `None` where it is missing, null or empty.
    pub fn at(&self, member: Member) -> Option<Range<usize>> {
        let (at, is_given) = self.values[member as usize].clone()?;
        is_given.then_some(at)
    }

    /// The body with these members set, and every other byte as it was.
    pub fn with(&self, bytes: &[u8], members: Vec<(&str, Value)>) -> Vec<u8> {
        let old = |name| Some(self.values[Member::named(name)? as usize].clone()?.0);
        let mut edits = Vec::from_iter(members.into_iter().map(|it| (old(it.0), it)));
        // From the end, so that no edit moves the next one.
        edits.sort_by_key(|(old, _)| Reverse(old.as_ref().map(|at| at.start)));
        let (mut body, start) = (bytes.to_vec(), self.members_start);
        for (old, (name, value)) in edits {
            let (at, text) = match (old, body[start..].trim_ascii_start().starts_with(b"}")) {
                (Some(old), _) => (old, value.to_string()),
                (None, true) => (start..start, format!("\"{name}\":{value}")),
                (None, false) => (start..start, format!("\"{name}\":{value},")),
            };
            body.splice(at, text.into_bytes());
        }
        body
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

#[cfg(test)]
mod tests;
