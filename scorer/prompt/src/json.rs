//! JSON as Python's `json` module reads it, which accepts more than the standard and `serde_json`.
//!
//! A [`Value`] cannot hold an integer beyond 64 bits, `NaN` or an infinity. Such a number becomes a
//! *wrapped number*: an object whose only field, [`WRAPPER`], has the number's text. A lone surrogate
//! becomes U+FFFD. No engine can tokenize one, but vLLM accepts it outside the prompt.

use serde::Serialize;
use serde::de::IgnoredAny;
use serde_json::{Map, Value};

/// A noncharacter, which Unicode reserves for a program's internal use.
const WRAPPER: &str = "\u{fdd1}";

const NON_FINITE: [&str; 3] = ["NaN", "Infinity", "-Infinity"];

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("line {line}, column {column}: {reason}")]
pub struct JsonError {
    line: usize,
    column: usize,
    reason: String,
}

/// Parses a request's JSON, keeping the order of keys. Write the value with [`json_text`].
pub fn parse_json(text: &[u8]) -> Result<Value, JsonError> {
    match parse_standard(text) {
        Ok(value) => Ok(exact(value, text)),
        Err(error) => parse_rewritten(text).ok_or(error),
    }
}

/// `value`, which `serde_json` has parsed from `text`, without that parser's rounding of integers.
pub(crate) fn exact(value: Value, text: &[u8]) -> Value {
    if may_have_rounded_integer(&value)
        && let Some(standard) = to_standard_json(text)
    {
        // A wrapped number may nest too deep. Two trees at once would take twice the memory.
        drop(value);
        let parsed = parse_standard(&standard).or_else(|_| parse_standard(text));
        return parsed.unwrap_or_default();
    }
    value
}

/// The parser's error if the text's first kilobytes nest too deep. The rest is not read.
pub(crate) fn too_deep_at_start(text: &[u8]) -> Option<JsonError> {
    let error = parse_standard(&text[..text.len().min(4096)]).err()?;
    error.reason.starts_with("recursion limit").then_some(error)
}

fn parse_rewritten(text: &[u8]) -> Option<Value> {
    parse_standard(&to_standard_json(text)?).ok()
}

/// Compact JSON, in which each wrapped number is a number again.
pub fn json_text(value: &impl Serialize) -> String {
    // A JSON value or object can always be written.
    let wrapped = serde_json::to_string(value).unwrap_or_default();
    // A string cannot contain this text, because its quotes would be escaped.
    let opening = format!(r#"{{"{WRAPPER}":""#);

    let mut pieces = wrapped.split(&opening);
    let mut text = pieces.next().unwrap_or_default().to_owned();
    for piece in pieces {
        match piece.split_once(r#""}"#) {
            Some((number, rest)) if is_wrappable(number) => text.extend([number, rest]),
            _ => text.extend([&opening, piece]),
        }
    }
    text
}

/// The number's text, if the object is a wrapped number.
pub(crate) fn wrapped_number(object: &Map<String, Value>) -> Option<&str> {
    let (name, number) = object.iter().next()?;
    if name != WRAPPER || object.len() > 1 {
        return None;
    }
    number.as_str().filter(|number| is_wrappable(number))
}

fn is_wrappable(number: &str) -> bool {
    is_wide_integer(number) || NON_FINITE.contains(&number)
}

/// JSON allows no leading zero.
fn is_wide_integer(number: &str) -> bool {
    let has_leading_zero = number.trim_start_matches('-').starts_with('0');
    let fits = number.parse::<u64>().is_ok() || number.parse::<i64>().is_ok();
    is_integer(number) && !has_leading_zero && !fits
}

pub(crate) fn is_integer(number: &str) -> bool {
    let digits = number.strip_prefix('-').unwrap_or(number);
    !digits.is_empty() && digits.bytes().all(|byte| byte.is_ascii_digit())
}

/// Rewrites what only Python reads, so that `serde_json` can parse the text. [`parse_json`] gives the
/// same value for both texts. `None` if there is nothing to rewrite.
pub fn to_standard_json(text: &[u8]) -> Option<Vec<u8>> {
    let mut standard = Vec::new();
    let mut copied = 0;
    let mut offset = 0;
    let mut is_in_string = false;

    while let Some(&byte) = text.get(offset) {
        let rest = &text[offset..];
        let (length, replacement) = match byte {
            b'"' => {
                is_in_string = !is_in_string;
                (1, None)
            }
            b'\\' if is_in_string => standard_escape(rest),
            b'-' | b'0'..=b'9' | b'N' | b'I' if !is_in_string => {
                let number = leading_number(rest);
                (number.len(), standard_number(number))
            }
            _ => (1, None),
        };

        if let Some(replacement) = replacement {
            standard.extend_from_slice(&text[copied..offset]);
            standard.extend_from_slice(replacement.as_bytes());
            copied = offset + length;
        }
        offset += length;
    }

    if standard.is_empty() {
        return None;
    }
    standard.extend_from_slice(&text[copied..]);
    Some(standard)
}

/// How many bytes to skip at an escape, and their replacement if they are a lone surrogate.
fn standard_escape(text: &[u8]) -> (usize, Option<String>) {
    let unit = |offset: usize| {
        let digits = text.get(offset..offset + 6)?.strip_prefix(br"\u")?;
        u16::from_str_radix(str::from_utf8(digits).ok()?, 16).ok()
    };

    match (unit(0), unit(6)) {
        (Some(0xd800..=0xdbff), Some(0xdc00..=0xdfff)) => (12, None),
        (Some(0xd800..=0xdfff), _) => (6, Some(char::REPLACEMENT_CHARACTER.into())),
        _ => (2, None),
    }
}

/// Includes letters, for the numbers that are words.
fn leading_number(text: &[u8]) -> &[u8] {
    let is_in_number = |byte: &&u8| byte.is_ascii_alphanumeric() || b"+-.".contains(byte);
    let length = text.iter().take_while(is_in_number).count();
    &text[..length]
}

/// `None` for a number that `serde_json` reads as Python does, and for a malformed one.
fn standard_number(number: &[u8]) -> Option<String> {
    let number = str::from_utf8(number).ok()?;
    let wrapped = |number: &str| format!(r#"{{"{WRAPPER}":"{number}"}}"#);
    if NON_FINITE.contains(&number) {
        return Some(wrapped(number));
    }

    serde_json::from_str::<IgnoredAny>(number).ok()?;
    if number == "-0" {
        return Some("0".to_owned());
    }
    if is_integer(number) {
        return is_wide_integer(number).then(|| wrapped(number));
    }

    match number.parse().ok()? {
        f64::INFINITY => Some(wrapped("Infinity")),
        f64::NEG_INFINITY => Some(wrapped("-Infinity")),
        _ => None,
    }
}

/// `serde_json` reads `-0` and integers beyond 64 bits as floats.
fn may_have_rounded_integer(value: &Value) -> bool {
    let is_suspect = |float: f64| float.abs() >= 9.2e18 || float.to_bits() == (-0.0_f64).to_bits();
    match value {
        Value::Number(number) => number.is_f64() && number.as_f64().is_some_and(is_suspect),
        Value::Array(values) => values.iter().any(may_have_rounded_integer),
        Value::Object(fields) => fields.values().any(may_have_rounded_integer),
        Value::Null | Value::Bool(_) | Value::String(_) => false,
    }
}

/// Parses a model's file, keeping the order of keys. Integers beyond 64 bits are rounded:
/// `transformers` writes 1e30 in full for tokenizers without a limit, and such values never reach a
/// prompt. For the same reason Python's `Infinity` and `NaN` are read as 0.
pub(crate) fn parse_file(text: &[u8]) -> Result<Value, JsonError> {
    parse_standard(text).or_else(|_| parse_standard(&with_finite_numbers(text)))
}

fn parse_standard(text: &[u8]) -> Result<Value, JsonError> {
    serde_json::from_slice(text).map_err(|error| syntax(&error))
}

/// The text keeps its length, so errors name the right columns.
fn with_finite_numbers(text: &[u8]) -> Vec<u8> {
    let mut text = text.to_vec();
    let mut offset = 0;
    while let Some(&byte) = text.get(offset) {
        if byte == b'"' {
            offset = string_end(&text, offset + 1);
            continue;
        }

        for word in ["Infinity", "NaN"] {
            if text[offset..].starts_with(word.as_bytes()) {
                text[offset..offset + word.len()].fill(b' ');
                text[offset] = b'0';
            }
        }
        offset += 1;
    }
    text
}

fn syntax(error: &serde_json::Error) -> JsonError {
    let text = error.to_string();
    let reason = text
        .split(" at line ")
        .next()
        .unwrap_or_default()
        .to_owned();
    JsonError {
        line: error.line(),
        column: error.column(),
        reason,
    }
}

/// The offset after the closing quote of the string whose content begins at `offset`.
fn string_end(text: &[u8], mut offset: usize) -> usize {
    while let Some(&byte) = text.get(offset) {
        match byte {
            b'\\' => offset += 2,
            b'"' => return offset + 1,
            _ => offset += 1,
        }
    }
    offset
}

/// The JSON type's name, for errors.
pub(crate) fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "an array",
        Value::Object(object) if wrapped_number(object).is_some() => "a number",
        Value::Object(_) => "an object",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn numbers_are_written_as_python_writes_them() {
        for (given, written) in [
            ("[18446744073709551616,-9223372036854775809]", None),
            ("[18446744073709551615,-9223372036854775808,-0.0]", None),
            (r#"{"NaN":NaN,"a\"Infinity\\":[Infinity,-Infinity]}"#, None),
            ("[1e400,-1E+400,-0]", Some("[Infinity,-Infinity,0]")),
            ("[{\"\u{fdd1}\":\"007\"},{\"\u{fdd1}\":\"7\"}]", None),
        ] {
            let value = parse_json(given.as_bytes()).unwrap();
            assert_eq!(json_text(&value), written.unwrap_or(given));
        }
    }

    #[test]
    fn wrapper_around_another_text_stays_an_object() {
        let value = serde_json::json!({ WRAPPER: r#"1,"model":"other""# });

        assert_eq!(wrapped_number(value.as_object().unwrap()), None);
        assert_eq!(json_text(&value), value.to_string());
    }

    #[test]
    fn lone_surrogates_are_replaced_and_pairs_stay() {
        let value = parse_json(br#""\ud83d \ud83d\ud83d\ude00\ude00 \\ud83d""#).unwrap();
        assert_eq!(value, "\u{fffd} \u{fffd}\u{1f600}\u{fffd} \\ud83d");
    }

    #[test]
    fn json_files_may_contain_infinity_and_nan() {
        let parsed = parse_file(br#"["a \" NaN", Infinity, -Infinity, NaN]"#);
        assert_eq!(parsed, parse_standard(br#"["a \" NaN", 0, -0, 0]"#));
        assert!(parsed.is_ok());
        assert!(parse_file(b"[Infinity").is_err());
    }

    #[test]
    fn malformed_or_too_deep_json_is_refused() {
        let deep = "[".repeat(128) + &"]".repeat(128);
        for text in [
            deep.as_bytes(),
            b"\"\xff\"",
            b"\"\\",
            b"-NaN",
            b"+Infinity",
            b"{NaN:1}",
            b"018446744073709551616",
            b"",
            b"{} {}",
        ] {
            assert!(parse_json(text).is_err(), "{}", text.escape_ascii());
        }
    }
}
