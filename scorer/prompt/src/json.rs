//! JSON text to values, refusing what cannot be represented exactly.

use serde_json::Value;

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum JsonError {
    #[error("line {line}, column {column}: {reason}")]
    Syntax {
        line: usize,
        column: usize,
        reason: String,
    },
    #[error("byte {at}: integer beyond 64 bits; write it as a string")]
    Integer { at: usize },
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

/// Parses `text`, keeping the order of keys.
pub(crate) fn parse(text: &[u8]) -> Result<Value, JsonError> {
    exact(parse_standard(text)?, text)
}

/// Refuses `value`, which was parsed from `text`, if an integer was rounded.
pub(crate) fn exact(value: Value, text: &[u8]) -> Result<Value, JsonError> {
    if has_large_float(&value)
        && let Some(offset) = oversized_integer(text)
    {
        return Err(JsonError::Integer { at: offset });
    }
    Ok(value)
}

/// Whether any float is large enough to have been an integer beyond 64 bits.
fn has_large_float(value: &Value) -> bool {
    match value {
        Value::Number(number) => {
            number.is_f64() && number.as_f64().is_some_and(|float| float.abs() >= 9.2e18)
        }
        Value::Array(values) => values.iter().any(has_large_float),
        Value::Object(fields) => fields.values().any(has_large_float),
        Value::Null | Value::Bool(_) | Value::String(_) => false,
    }
}

fn syntax(error: &serde_json::Error) -> JsonError {
    let text = error.to_string();
    let reason = text
        .split(" at line ")
        .next()
        .unwrap_or_default()
        .to_owned();
    JsonError::Syntax {
        line: error.line(),
        column: error.column(),
        reason,
    }
}

/// The position of the first integer in valid JSON that fits neither `u64` nor `i64`. The parser
/// silently rounds such integers to floats.
fn oversized_integer(text: &[u8]) -> Option<usize> {
    let mut offset = 0;
    while let Some(&byte) = text.get(offset) {
        match byte {
            b'"' => offset = string_end(text, offset + 1),
            b'-' | b'0'..=b'9' => {
                let end = number_end(text, offset);
                if is_oversized(&text[offset..end]) {
                    return Some(offset);
                }
                offset = end;
            }
            _ => offset += 1,
        }
    }
    None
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

fn number_end(text: &[u8], start: usize) -> usize {
    let length = text[start..]
        .iter()
        .take_while(|byte| matches!(byte, b'-' | b'+' | b'.' | b'e' | b'E' | b'0'..=b'9'))
        .count();
    start + length
}

fn is_oversized(number: &[u8]) -> bool {
    if number.len() < 19 || number.iter().any(|byte| matches!(byte, b'.' | b'e' | b'E')) {
        return false;
    }
    std::str::from_utf8(number)
        .is_ok_and(|text| text.parse::<u64>().is_err() && text.parse::<i64>().is_err())
}

/// The JSON type's name, for errors.
pub(crate) fn kind(value: &Value) -> &'static str {
    match value {
        Value::Null => "null",
        Value::Bool(_) => "a boolean",
        Value::Number(_) => "a number",
        Value::String(_) => "a string",
        Value::Array(_) => "an array",
        Value::Object(_) => "an object",
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn integers_beyond_64_bits_are_refused_with_their_offset() {
        assert_eq!(
            parse(br#"{"a": 18446744073709551616}"#),
            Err(JsonError::Integer { at: 6 })
        );
        assert_eq!(
            parse(br#"[-9223372036854775809]"#),
            Err(JsonError::Integer { at: 1 })
        );

        assert!(parse(br#"[18446744073709551615, -9223372036854775808, 1e30]"#).is_ok());
        assert!(parse(br#"["\"99999999999999999999999\\", 1.00000000000000000000001]"#).is_ok());
    }

    #[test]
    fn json_files_may_contain_infinity_and_nan() {
        let parsed = parse_file(br#"["a \" NaN", Infinity, -Infinity, NaN]"#);
        assert_eq!(parsed, parse(br#"["a \" NaN", 0, -0, 0]"#));
        assert!(parsed.is_ok());
        assert!(parse_file(b"[Infinity").is_err());
    }

    #[test]
    fn malformed_or_too_deep_json_is_a_syntax_error() {
        let deep = "[".repeat(100_000);
        for text in [
            deep.as_bytes(),
            br#""\ud800""#,
            b"\"\xff\"",
            b"1e400",
            b"NaN",
            b"",
            b"{} {}",
        ] {
            assert!(matches!(parse(text), Err(JsonError::Syntax { .. })));
        }
    }
}
