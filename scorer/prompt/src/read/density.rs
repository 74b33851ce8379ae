//! Estimates the memory of a body's JSON values before any is built. Text takes about its own size,
//! but a nested list of two bytes takes 288.

use memchr::memchr_iter;

use super::BodyError;
use crate::budget::Budget;
use crate::json;

/// A body's values may take this many times its size, and [`FREE_BYTES`]. The densest real bodies
/// are schemas without descriptions and lists of token ids.
pub(super) const SIZE_FACTOR_MAX: usize = 36;
const FREE_BYTES: usize = 1 << 20;

/// Building more than this takes milliseconds.
const BRIEF_BYTES: usize = 2 << 20;

/// The first allocation of an array or object has room for several values.
const CONTAINER_BYTES: usize = 320;
/// A value has 72 bytes, and is in memory twice while its array grows.
const VALUE_BYTES: usize = 144;
/// A key and its place in a hash table.
const KEY_BYTES: usize = 96;
const WRAPPED_NUMBER_BYTES: usize = CONTAINER_BYTES + KEY_BYTES;

/// The string of a member with this name is parsed as JSON too.
const EMBEDDED_JSON: &[u8] = b"arguments";

pub(super) fn check(body: &[u8], budget: &Budget) -> Result<(), BodyError> {
    let limit = SIZE_FACTOR_MAX * body.len() + FREE_BYTES;
    let memory = parsed_bytes(body, true);
    if memory > limit {
        let bytes = body.len();
        let too_deep = json::too_deep_at_start(body).map(BodyError::Json);
        return Err(too_deep.unwrap_or(BodyError::TooDense { bytes, memory }));
    }
    if memory > BRIEF_BYTES {
        budget.allow_long_step()?;
    }
    Ok(())
}

/// The text need not be valid JSON.
fn parsed_bytes(mut json: &[u8], may_embed: bool) -> usize {
    let mut total = 0;
    let mut is_embedded = false;

    loop {
        let quote = json.iter().position(|byte| *byte == b'"');
        let (before, rest) = json.split_at(quote.unwrap_or(json.len()));
        total += structure_bytes(before);
        let Some((string, after)) = rest.get(1..).and_then(split_string) else {
            return total;
        };

        if is_embedded {
            total += embedded_bytes(&rest[..string.len() + 2]);
        }
        // An escape could spell the name too. It has at most six bytes for each letter.
        let may_spell_name = string.len() <= 6 * EMBEDDED_JSON.len() && string.contains(&b'\\');
        is_embedded = may_embed && (string == EMBEDDED_JSON || may_spell_name);
        json = after;
    }
}

/// The memory of the JSON in a string, which is given with its quotes.
fn embedded_bytes(quoted: &[u8]) -> usize {
    match serde_json::from_slice::<String>(quoted) {
        Ok(json) => parsed_bytes(json.as_bytes(), false),
        Err(_) => structure_bytes(quoted),
    }
}

/// A string's content, and the text after its closing quote. `text` follows the opening quote.
fn split_string(text: &[u8]) -> Option<(&[u8], &[u8])> {
    let is_escaped = |quote: usize| {
        let before = text[..quote].iter().rev();
        before.take_while(|byte| **byte == b'\\').count() % 2 == 1
    };
    let end = memchr_iter(b'"', text).find(|quote| !is_escaped(*quote))?;
    Some((&text[..end], &text[end + 1..]))
}

/// The memory that the brackets, commas and colons of this text stand for.
fn structure_bytes(text: &[u8]) -> usize {
    let bytes_at = |offset| match text[offset..] {
        // An empty array or object allocates nothing.
        [b'[' | b'{', b']' | b'}', ..] => 0,
        [b'[' | b'{', ..] => CONTAINER_BYTES,
        [b',', ..] => VALUE_BYTES,
        [b':', ..] => KEY_BYTES,
        // `NaN`, `Infinity` and a number such as `1e400` become objects; see `json`.
        [b'N', b'a', ..] | [b'I', ..] => WRAPPED_NUMBER_BYTES,
        [
            b'e' | b'E',
            b'+' | b'0'..=b'9',
            b'0'..=b'9',
            b'0'..=b'9',
            ..,
        ] => WRAPPED_NUMBER_BYTES,
        _ => 0,
    };
    (0..text.len()).map(bytes_at).sum()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_structure_and_tool_arguments_count_as_values() {
        let member = CONTAINER_BYTES + KEY_BYTES;
        for (json, expected) in [
            (r#"{"content":"[[,,{:"}"#, member),
            (r#"{"content":"\"[[\\"}"#, member),
            (r#"{"a":[[],{}]}"#, member + CONTAINER_BYTES + VALUE_BYTES),
            (r#"{"arguments":"[[1]]"}"#, member + 2 * CONTAINER_BYTES),
            (r#"{"\u0061rguments":"[1]"}"#, member + CONTAINER_BYTES),
            (r#"{"arguments":"{\"a\":\"0,1,[\"}"}"#, 2 * member),
            (r#"{"a":NaN}"#, member + WRAPPED_NUMBER_BYTES),
            (r#"{"a":1e400}"#, member + WRAPPED_NUMBER_BYTES),
            (r#"{"unclosed"#, CONTAINER_BYTES),
        ] {
            assert_eq!(parsed_bytes(json.as_bytes(), true), expected, "{json}");
        }
    }
}
