//! The fields of a body that the decision needs, found without building the document.

use std::fmt;
use std::ops::Range;

use memchr::memchr2;
use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::multimodal::is_media;

/// The deepest nesting of objects and arrays that most JSON parsers allow.
const DEPTH_MAX: usize = 128;

const NUMBER_BYTES_MAX: usize = 512;

const MODEL_BYTES_MAX: usize = 512;

#[derive(Debug, Clone, PartialEq, Eq)]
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

/// The relevant top-level members, unparsed.
#[derive(Default)]
struct Members<'a> {
    models: Vec<&'a RawValue>,
    prompt: Option<&'a RawValue>,
    stream: Option<&'a RawValue>,
}

#[derive(Deserialize)]
#[serde(field_identifier, rename_all = "lowercase")]
enum MemberName {
    Model,
    Messages,
    Prompt,
    Input,
    Stream,
    #[serde(other)]
    Other,
}

impl<'de> Visitor<'de> for Members<'de> {
    type Value = Self;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut members: A) -> Result<Self, A::Error> {
        while let Some(name) = members.next_key()? {
            match name {
                MemberName::Model => self.models.push(members.next_value()?),
                MemberName::Messages | MemberName::Prompt | MemberName::Input => {
                    self.prompt = Some(members.next_value()?);
                }
                MemberName::Stream => self.stream = Some(members.next_value()?),
                MemberName::Other => {
                    members.next_value::<IgnoredAny>()?;
                }
            }
        }
        Ok(self)
    }
}

impl BodyFields {
    /// Reads a body to its end: what follows the model must be JSON too.
    pub(crate) fn read(bytes: &[u8]) -> Result<Self, BodyError> {
        let text =
            str::from_utf8(bytes).map_err(|error| BodyError::NotUtf8(error.valid_up_to()))?;
        let before_object = text.len() - text.trim_ascii_start().len();
        if bytes.get(before_object).is_some_and(|first| *first != b'{') {
            return Err(BodyError::NotAnObject);
        }
        let media = media_in(bytes)?;
        let mut json = serde_json::Deserializer::from_str(text);
        let members = json.deserialize_map(Members::default());
        let members = members.and_then(|members| json.end().map(|()| members));
        let members = members.map_err(|error| BodyError::NotJson(error.to_string()))?;
        if members.models.len() > 1 {
            return Err(BodyError::ModelTwice);
        }
        let model = members.models.first();
        let after_brace = before_object + 1;
        Ok(Self {
            model: model.map_or(Ok(None), |value| model_name(value.get()))?,
            model_at: model.map_or(after_brace..after_brace, |value| range_of(text, value)),
            prompt_at: members.prompt.map_or(0..0, |value| range_of(text, value)),
            media,
            is_streamed: members.stream.is_some_and(|value| value.get() == "true"),
        })
    }

    /// The body with another model name, and every other byte as it was.
    pub(crate) fn renamed(&self, bytes: &[u8], model: &str) -> Vec<u8> {
        let mut value = serde_json::Value::from(model).to_string();
        let (before, after) = (&bytes[..self.model_at.start], &bytes[self.model_at.end..]);
        if self.model_at.is_empty() {
            let alone = after.trim_ascii_start().starts_with(b"}");
            value = format!("\"model\":{value}{}", if alone { "" } else { "," });
        }
        [before, value.as_bytes(), after].concat()
    }
}

/// `value` must be a slice of `text`.
fn range_of(text: &str, value: &RawValue) -> Range<usize> {
    let start = value.get().as_ptr().addr() - text.as_ptr().addr();
    start..start + value.get().len()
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
fn string_end(json: &[u8], mut at: usize) -> usize {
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
mod tests {
    use serde_json::{Value, json};

    use super::*;

    fn model(text: &str) -> Result<String, BodyError> {
        BodyFields::read(text.as_bytes()).map(|fields| fields.model.unwrap_or_default())
    }

    #[test]
    fn the_model_is_found_wherever_it_stands() {
        for text in [
            r#"{"model":"m"}"#,
            r#" { "messages" : [ {"content":"\"model\":\"x\""} , {} , [] ], "model" : "m" } "#,
            r#"{"a":{"model":"x"},"model":"m","b":[{"model":"y"}]}"#,
            r#"{"mod\u0065l":"\u006d","n":-1.5e+3,"t":[true,false,null,0,0.5]}"#,
        ] {
            assert_eq!(model(text), Ok("m".to_owned()), "{text}");
        }
    }

    #[test]
    fn a_new_name_changes_no_other_byte() {
        let body = br#"{ "messages":["\u00e9"],  "model" : "old" ,"x":1.50 }"#;
        let named = BodyFields::read(body).unwrap();
        let changed = named.renamed(body, "new \"one\"");
        let expected = br#"{ "messages":["\u00e9"],  "model" : "new \"one\"" ,"x":1.50 }"#;
        assert_eq!(changed, expected);
        let changed = str::from_utf8(&changed).unwrap();
        assert_eq!(model(changed).unwrap(), "new \"one\"");
    }

    #[test]
    fn a_body_without_a_model_can_be_given_one() {
        for (body, expected) in [
            (r#"{}"#, r#"{"model":"m"}"#),
            (r#" { "x":1}"#, r#" {"model":"m", "x":1}"#),
            (r#"{"x":1,"model":null}"#, r#"{"x":1,"model":"m"}"#),
            (r#"{"model":""}"#, r#"{"model":"m"}"#),
        ] {
            let named = BodyFields::read(body.as_bytes()).unwrap();
            assert_eq!(named.model, None, "{body}");
            assert_eq!(named.renamed(body.as_bytes(), "m"), expected.as_bytes());
        }
    }

    #[test]
    fn media_are_found_wherever_they_stand() {
        let picture = "iVBORw0K".repeat(1_000);
        let body = format!(r#"{{"a":[{{"{picture}":"{picture}"}},"{picture}"],"model":"m"}}"#);
        let media = BodyFields::read(body.as_bytes()).unwrap().media;
        let seen: Vec<_> = media.into_iter().map(|at| &body[at]).collect();
        assert_eq!(seen, [&picture, &picture], "names are none");
    }

    #[test]
    fn what_is_wrong_with_a_model_is_said() {
        for text in [
            r#"{"model":1}"#,
            r#"{"model":["m"]}"#,
            r#"{"model":"\ud800"}"#,
        ] {
            assert_eq!(model(text), Err(BodyError::ModelNotText), "{text}");
        }
        let twice = r#"{"model":"a","mode\u006c":"b"}"#;
        assert_eq!(model(twice), Err(BodyError::ModelTwice));
        let long = format!(r#"{{"model":"{}"}}"#, "m".repeat(513));
        assert_eq!(model(&long), Err(BodyError::ModelTooLong(513)));
        assert_eq!(model("[]"), Err(BodyError::NotAnObject));
        assert_eq!(model("3"), Err(BodyError::NotAnObject));
    }

    #[test]
    fn depth_is_bounded_and_costs_no_stack() {
        let nested = |depth: usize| {
            let (open, close) = ("[".repeat(depth), "]".repeat(depth));
            format!(r#"{{"a":{open}{close},"model":"m"}}"#)
        };
        assert_eq!(model(&nested(127)), Ok("m".to_owned()));
        for depth in [128, 1_000_000] {
            assert!(matches!(model(&nested(depth)), Err(BodyError::TooDeep(_))));
        }
        let objects = r#"{"a":"#.repeat(1_000_000);
        assert!(matches!(model(&objects), Err(BodyError::TooDeep(_))));
    }

    #[test]
    fn numbers_are_bounded() {
        let with = |number: &str| model(&format!(r#"{{"n":{number},"model":"m"}}"#));
        assert!(with("1.7976931348623157e308").is_ok());
        assert!(with(&"9".repeat(300)).is_ok());
        for number in ["1e309", "-1e400", &"9".repeat(400), &"9".repeat(100_000)] {
            assert!(
                matches!(with(number), Err(BodyError::NumberTooLarge(5 | 6))),
                "{number:.10}"
            );
        }
    }

    #[test]
    fn what_is_no_json_says_where() {
        for text in [
            "",
            "{",
            r#"{"a"}"#,
            r#"{"a":1,}"#,
            r#"{"a":[1,]}"#,
            r#"{"a":01}"#,
            r#"{"a":1.}"#,
            r#"{"a":tru}"#,
            r#"{"a":"\x"}"#,
            r#"{"a":"\u12g4"}"#,
            "{\"a\":\"\n\"}",
            r#"{"a":"b"#,
            r#"{"a":"b\"#,
            r#"{"a":}}}"#,
            r#"{"model":"m"} x"#,
        ] {
            let seen = model(text).unwrap_err();
            assert!(matches!(seen, BodyError::NotJson(_)), "{text}: {seen:?}");
            assert!(seen.to_string().contains(" at line "), "{text}: {seen}");
        }
        assert_eq!(
            BodyFields::read(b"{\"model\":\"\xff\"}"),
            Err(BodyError::NotUtf8(10))
        );
    }

    /// Differential test: both parsers must accept the same documents.
    #[test]
    fn random_documents_are_read_as_serde_json_reads_them() {
        let mut seed = 7_u64;
        let mut random = move |below: u64| {
            seed ^= seed << 13;
            seed ^= seed >> 7;
            seed ^= seed << 17;
            seed % below
        };
        let base = json!({
            "messages": [{"role": "user", "content": "a\"b\\c\u{1}\u{e9}"}, {"x": [[], {}, [1, -2.5e-7, true]]}],
            "model": "some/model",
            "stream": null,
        });
        let base = base.to_string().into_bytes();
        let mut agreed = 0;
        for _ in 0..50_000 {
            let mut text = base.clone();
            for _ in 0..=random(2) {
                let at = random(text.len() as u64) as usize;
                match random(3) {
                    0 => drop(text.remove(at)),
                    1 => text[at] = b"{}[]\",:\\u0e-. \ntfn1"[random(19) as usize],
                    _ => text.insert(at, b"{}[]\",:\\u0e-. \ntfn1"[random(19) as usize]),
                }
            }
            let theirs: Option<Value> = serde_json::from_slice(&text).ok();
            let read = BodyFields::read(&text);
            let form = matches!(
                read,
                Err(BodyError::NotJson(_) | BodyError::NotUtf8(_) | BodyError::NumberTooLarge(_))
            );
            // Lone surrogates and duplicate names are valid JSON.
            let shown = String::from_utf8_lossy(&text);
            if theirs.is_some() {
                assert!(!form, "{shown}");
            } else if !shown.contains("\\u") {
                assert!(read.is_err(), "{shown}");
            }
            if let (Some(theirs), Ok(named)) = (theirs, read) {
                let model = theirs.get("model").and_then(Value::as_str);
                let model = model.filter(|model| !model.is_empty());
                assert_eq!(model, named.model.as_deref(), "{shown}");
                agreed += 1;
            }
        }
        assert!(agreed > 1000, "{agreed}");
    }
}
