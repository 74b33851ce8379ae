//! Recognizes multimodal data in a request: images, audio and also ciphertext, in long base64 strings.
//! Models do not read these strings as text, so their size says nothing about their cost.

use std::ops::Range;

use serde_json::Value;
use sha2::{Digest, Sha256};

/// For a prompt whose tokens are unknown.
pub const BYTES_PER_TOKEN: usize = 4;

/// A longer string may be multimodal data, and then counts as this many bytes of text: 1,024 tokens, about
/// the cost of an image.
pub const MULTIMODAL_ITEM_BYTES: usize = 4096;

/// The bytes of a long string that are checked for base64.
const HEAD_BYTES: usize = 1024;

/// The members of a content part that only describe its data.
const DESCRIPTIONS: [&str; 4] = ["type", "uuid", "detail", "format"];

/// The [`text_bytes`] that follow the type of a multimodal content part.
#[derive(Debug, Clone, Copy)]
pub struct MultimodalItemPlace {
    pub bytes_to_message_end: usize,
    pub bytes_to_prompt_end: usize,
}

/// A content part with vLLM's `uuid`, by which a later request can name it without its data.
pub struct MultimodalItemWithUuid {
    /// Where the uuid is in the body, without its quotes.
    pub uuid: Range<usize>,
    pub has_data: bool,
}

impl MultimodalItemWithUuid {
    /// `part` is the JSON of the whole content part.
    pub(crate) fn new(uuid: Range<usize>, part: &[u8]) -> Self {
        let has_data = part.len() > uuid.len() + HEAD_BYTES
            || serde_json::from_slice(part).is_ok_and(|part: Value| holds_data(&part));
        Self { uuid, has_data }
    }
}

/// Clients omit data as `null`, as an empty object, or as an object whose `url` is `null` or empty.
fn holds_data(value: &Value) -> bool {
    match value {
        Value::String(text) => !text.is_empty(),
        Value::Object(members) => members
            .iter()
            .any(|(name, value)| !DESCRIPTIONS.contains(&name.as_str()) && holds_data(value)),
        _ => false,
    }
}

/// Whether a JSON string, as it stands between its quotes, is a `data:` URL or
/// base64 alone. Text has a blank, a line end or punctuation long before
/// [`HEAD_BYTES`].
pub(crate) fn is_multimodal_data(text: &[u8]) -> bool {
    // Some encoders write `/` as `\/`.
    let is_base64 = |index: usize| match text[index] {
        b'\\' => text[index + 1] == b'/',
        byte => byte.is_ascii_alphanumeric() || b"+/=-_".contains(&byte),
    };
    text.len() > MULTIMODAL_ITEM_BYTES
        && (text.starts_with(b"data:") || (0..HEAD_BYTES).all(is_base64))
}

/// Bytes of a body that count as text.
pub fn text_bytes(body: &[u8], multimodal_data: &[Range<usize>]) -> usize {
    let beyond: usize = multimodal_data
        .iter()
        .map(|range| range.len() - MULTIMODAL_ITEM_BYTES)
        .sum();
    body.len() - beyond
}

/// The body with each multimodal item replaced by its SHA-256, by which scorers compare items.
pub fn with_hashed_multimodal_data(body: &[u8], multimodal_data: &[Range<usize>]) -> Vec<u8> {
    let mut short = Vec::with_capacity(text_bytes(body, multimodal_data));
    let mut copied_to = 0;
    for range in multimodal_data {
        short.extend_from_slice(&body[copied_to..range.start]);
        for byte in Sha256::digest(&body[range.clone()]) {
            short.extend_from_slice(format!("{byte:02x}").as_bytes());
        }
        copied_to = range.end;
    }

    short.extend_from_slice(&body[copied_to..]);
    short
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn multimodal_data_is_distinguished_from_text() {
        let base64 = "iVBORw0K".repeat(MULTIMODAL_ITEM_BYTES / 8);
        let prose = "Never delete a file. ".repeat(MULTIMODAL_ITEM_BYTES / 8);

        for (text, expected) in [
            (format!("{base64}AAAA"), true),
            (base64.clone(), false),
            (format!("data:image/svg+xml,<svg {prose}"), true),
            (format!("iVBOR\\/{base64}"), true),
            (prose, false),
            ("\u{5317}".repeat(MULTIMODAL_ITEM_BYTES), false),
            (
                format!("{}\\n", "x".repeat(76)).repeat(MULTIMODAL_ITEM_BYTES),
                false,
            ),
        ] {
            assert_eq!(is_multimodal_data(text.as_bytes()), expected, "{text:.30}");
        }
    }

    #[test]
    fn multimodal_data_is_replaced_by_its_hash() {
        let picture = "A".repeat(10_000);
        let body = format!(r#"{{"a":"{picture}","b":"{picture}"}}"#);
        let second = 6 + 10_000 + 7;
        let multimodal_data = [6..10_006, second..second + 10_000];
        assert_eq!(&body[multimodal_data[1].clone()], picture);
        assert_eq!(
            text_bytes(body.as_bytes(), &multimodal_data),
            body.len() - 2 * 5_904
        );
        let hash = "85757d9ef5868bb53472a6be8d81d1e3c398546b69b107141ad336053c40cb54";
        let short = String::from_utf8(with_hashed_multimodal_data(
            body.as_bytes(),
            &multimodal_data,
        ))
        .unwrap();
        assert_eq!(short, format!(r#"{{"a":"{hash}","b":"{hash}"}}"#));
    }
}
