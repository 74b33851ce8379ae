//! Extracts the fields that routing needs, such as `model` and `stream`, from a JSON request body. If
//! the scorer runs in this process, the same pass also builds the parsed document for it.

mod scan;

use std::cmp::Reverse;
use std::fmt;
use std::ops::Range;

use proto_api::Document;
use serde::de::{Deserializer, Error, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;
use serde_json::{Map, Value};

use crate::{ApiPath, MultimodalItemPlace, MultimodalItemWithUuid, text_bytes};

pub use scan::ChatMessageSpan;
pub(super) use scan::{string_end, value_after_key};

/// The deepest nesting of objects and arrays that most JSON parsers allow.
const DEPTH_MAX: usize = 128;

const MODEL_BYTES_MAX: usize = 512;

/// A scorer parses a longer body itself, on a thread that may block. So it does with a body of more
/// values, which could take 180 times its size.
const DOCUMENT_BYTES_MAX: usize = 256 << 10;
const DOCUMENT_VALUES_MAX: usize = 16_384;

/// The top-level members that a decision reads.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum BodyMemberName {
    Model,
    Stream,
    Priority,
    /// `n`, the number of answers.
    Samples,
    MaxTokens,
    /// `encoding_format` or `dimensions`, which only embeddings have.
    EmbeddingOption,
    Messages,
    Prompt,
    Input,
    Text,
    TokenIds,
    Tools,
    System,
    Instructions,
    /// SGLang's `lora_path`.
    Adapter,
    /// `cache_salt`.
    Salt,
    /// SGLang's second salt.
    ExtraKey,
    /// vLLM's `kv_transfer_params`.
    TransferParams,
    /// `sampling_params` of the engines' native routes.
    SamplingParams,
    /// SGLang's `return_logprob`.
    ReturnLogprob,
    /// SGLang's `logprob_start_len`.
    LogprobStart,
    /// A conversation's id, as vLLM and SGLang take it.
    SessionId,
    /// A conversation's id, as OpenAI takes it.
    CacheKey,
}

impl BodyMemberName {
    fn named(name: &str) -> Option<Self> {
        Some(match name {
            "model" => Self::Model,
            "stream" => Self::Stream,
            "priority" => Self::Priority,
            "n" => Self::Samples,
            "max_tokens" => Self::MaxTokens,
            "encoding_format" | "dimensions" => Self::EmbeddingOption,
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
            "sampling_params" => Self::SamplingParams,
            "return_logprob" => Self::ReturnLogprob,
            "logprob_start_len" => Self::LogprobStart,
            "session_id" => Self::SessionId,
            "prompt_cache_key" => Self::CacheKey,
            _ => return None,
        })
    }
}

/// Where a member's value is in the body.
#[derive(Clone)]
struct ValueSpan {
    range: Range<usize>,
    /// The value is other than null or empty.
    is_given: bool,
}

/// The value of each [`BodyMemberName`]. Of a name that stands twice the last counts, as in engines. The
/// length must name the enum's last variant.
type Values = [Option<ValueSpan>; BodyMemberName::CacheKey as usize + 1];

/// What one pass over a JSON body has found. All ranges and positions are byte offsets in that body.
pub struct BodyFields {
    /// `None` where it is missing, null or empty.
    pub model: Option<String>,
    values: Values,
    /// A field that makes an engine connect to another host.
    pub connecting: Option<&'static str>,
    /// The position behind the opening brace.
    members_start: usize,
    /// Strings that are [multimodal data](crate::request::multimodal), without their quotes.
    pub multimodal_data: Vec<Range<usize>>,
    /// The body seems to have a picture, a sound or a video, also one that a URL names.
    pub has_multimodal_parts: bool,
    /// Where the first such content parts have their `type`.
    pub multimodal_types: Vec<usize>,
    pub named_multimodal_items: Vec<MultimodalItemWithUuid>,
    /// The bytes that comparisons of prompts skip, in order: all but the end of each multimodal string,
    /// and text that clients change in every turn without effect on the tokens.
    pub ignored: Vec<Range<usize>>,
    /// The first turns of the conversation.
    pub turns: Vec<ChatMessageSpan>,
    /// Where the objects and lists within the members end, such as tools and messages.
    pub item_ends: Vec<usize>,
    /// The parsed body, for a scorer of this process. Empty if it was not asked for or is too large.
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
    #[error("the field `model` appears twice: give it once")]
    ModelTwice,
    #[error("the field `model` is not a string: give the name of a model")]
    ModelNotText,
    #[error("the field `model` has {0} bytes: at most {MODEL_BYTES_MAX}")]
    ModelTooLong(usize),
}

/// Where the values of the relevant top-level members are in `text`.
#[derive(Default)]
struct MemberSpans<'a> {
    text: &'a str,
    models: usize,
    values: Values,
    document: Option<Map<String, Value>>,
}

impl<'a> MemberSpans<'a> {
    fn of(text: &'a str, keeps_document: bool) -> serde_json::Result<Self> {
        let mut json = serde_json::Deserializer::from_str(text);
        let members = json.deserialize_map(Self {
            text,
            document: keeps_document.then(Map::new),
            ..Self::default()
        })?;
        json.end()?;
        Ok(members)
    }
}

impl<'de> Visitor<'de> for MemberSpans<'de> {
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

            // The next key shows where this value ends.
            next = members.next_key()?;
            if let Some(member) = BodyMemberName::named(&name) {
                let range = value_between(self.text, key, next);
                let is_given = !matches!(&self.text[range.clone()], "null" | "\"\"" | "[]");
                self.values[member as usize] = Some(ValueSpan { range, is_given });
                if member == BodyMemberName::Model {
                    self.models += 1;
                }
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
    let start = offset(key.get()) + key.get().len();
    let end = next.map_or(text.len(), |next| offset(next.get()));

    let value = text[start..end].trim_ascii();
    let value = value.strip_prefix(':').unwrap_or(value);
    let value = value.strip_suffix([',', '}']).unwrap_or(value).trim_ascii();
    offset(value)..offset(value) + value.len()
}

impl BodyFields {
    /// Reads a body to its end, so the bytes after the model must be JSON too. `keeps_document` asks
    /// for [`document`](Self::document).
    pub fn read(bytes: &[u8], keeps_document: bool) -> Result<Self, BodyError> {
        let text =
            str::from_utf8(bytes).map_err(|error| BodyError::NotUtf8(error.valid_up_to()))?;
        let before_object = text.len() - text.trim_ascii_start().len();
        if bytes.get(before_object).is_some_and(|first| *first != b'{') {
            return Err(BodyError::NotAnObject);
        }

        let scanned = scan::scan(bytes)?;
        let is_small = text.len() <= DOCUMENT_BYTES_MAX && scanned.values <= DOCUMENT_VALUES_MAX;
        let members = if keeps_document && is_small {
            // A lone surrogate is valid JSON, but fits no document.
            MemberSpans::of(text, true).or_else(|_| MemberSpans::of(text, false))
        } else {
            MemberSpans::of(text, false)
        };
        let members = members.map_err(|error| BodyError::NotJson(error.to_string()))?;

        if members.models > 1 {
            return Err(BodyError::ModelTwice);
        }
        let model = match &members.values[BodyMemberName::Model as usize] {
            Some(value) => model_name(&text[value.range.clone()])?,
            None => None,
        };

        Ok(Self {
            model,
            values: members.values,
            connecting: scanned.connecting,
            members_start: before_object + 1,
            multimodal_data: scanned.multimodal_data,
            has_multimodal_parts: scanned.has_multimodal_parts,
            multimodal_types: scanned.multimodal_types,
            named_multimodal_items: scanned.named_multimodal_items,
            ignored: scanned.ignored,
            turns: scanned.turns,
            item_ends: scanned.item_ends,
            document: Document::new(members.document),
        })
    }

    /// Where a member's value is; `None` if it is missing, null or empty.
    pub fn at(&self, member: BodyMemberName) -> Option<Range<usize>> {
        let value = self.values[member as usize].clone()?;
        value.is_given.then_some(value.range)
    }

    /// A short member's JSON, without the quotes of a string. `bytes` must be the body that was read.
    pub fn member<'a>(&self, bytes: &'a [u8], member: BodyMemberName) -> Option<&'a str> {
        let json = str::from_utf8(&bytes[self.at(member)?]).ok()?;
        let unquoted = json
            .strip_prefix('"')
            .and_then(|rest| rest.strip_suffix('"'));
        Some(unquoted.unwrap_or(json))
    }

    /// The client's name for the conversation, as [`member`](Self::member) gives it.
    pub fn conversation_name<'a>(&self, bytes: &'a [u8]) -> Option<&'a str> {
        self.member(bytes, BodyMemberName::SessionId)
            .or_else(|| self.member(bytes, BodyMemberName::CacheKey))
    }

    /// Whether the request asks for several answers.
    pub fn has_several_samples(&self, bytes: &[u8]) -> bool {
        let samples = self.member(bytes, BodyMemberName::Samples);
        samples.is_some_and(|samples| samples.parse().is_ok_and(|samples: f64| samples > 1.0))
    }

    /// Where the body has the prompt's messages, text or token ids.
    pub fn prompt_range(&self, path: ApiPath) -> Option<Range<usize>> {
        let members: &[_] = match path {
            ApiPath::Chat | ApiPath::Messages | ApiPath::OllamaChat => &[BodyMemberName::Messages],
            ApiPath::Completion | ApiPath::OllamaGenerate => &[BodyMemberName::Prompt],
            ApiPath::Responses => &[BodyMemberName::Input],
            ApiPath::Generate => &[
                BodyMemberName::TokenIds,
                BodyMemberName::Text,
                BodyMemberName::Prompt,
            ],
            ApiPath::Vertex | ApiPath::Named | ApiPath::Unknown => &[],
        };
        members.iter().find_map(|member| self.at(*member))
    }

    /// `None` unless a part of the prompt has a multimodal type.
    pub fn first_multimodal_item(
        &self,
        bytes: &[u8],
        path: ApiPath,
    ) -> Option<MultimodalItemPlace> {
        let prompt = self.prompt_range(path)?;
        let mut types = self.multimodal_types.iter();
        let start = *types.find(|position| prompt.contains(position))?;
        let message_end = self.item_ends.iter().copied().find(|end| *end > start);

        let strings_before = |end| {
            self.multimodal_data
                .partition_point(|string| string.start < end)
        };
        let bytes_until = |end| {
            let strings = &self.multimodal_data[strings_before(start)..strings_before(end)];
            text_bytes(&bytes[start..end], strings)
        };
        Some(MultimodalItemPlace {
            bytes_to_message_end: bytes_until(
                message_end.map_or(prompt.end, |end| end.min(prompt.end)),
            ),
            bytes_to_prompt_end: bytes_until(prompt.end),
        })
    }

    /// The body with these members set, and every other byte as it was. `bytes` must be the body
    /// that was read. Only the name of a [`BodyMemberName`] replaces an old value; any other is inserted.
    pub fn with(&self, bytes: &[u8], members: Vec<(&str, Value)>) -> Vec<u8> {
        let mut edits: Vec<_> = members
            .into_iter()
            .map(|(name, value)| (self.range_of(name), name, value))
            .collect();
        // The edits go from the end to the start, so that no edit moves the next one.
        edits.sort_by_key(|(old, ..)| Reverse(old.as_ref().map(|range| range.start)));

        let start = self.members_start;
        let mut body = bytes.to_vec();
        for (old, name, value) in edits {
            if let Some(old) = old {
                body.splice(old, value.to_string().into_bytes());
                continue;
            }

            let is_empty = body[start..].trim_ascii_start().starts_with(b"}");
            let comma = if is_empty { "" } else { "," };
            body.splice(
                start..start,
                format!("\"{name}\":{value}{comma}").into_bytes(),
            );
        }
        body
    }

    /// Unlike [`at`](Self::at), also finds a value that is null or empty.
    fn range_of(&self, name: &str) -> Option<Range<usize>> {
        let value = self.values[BodyMemberName::named(name)? as usize].as_ref()?;
        Some(value.range.clone())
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
