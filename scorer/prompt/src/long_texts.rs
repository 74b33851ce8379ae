//! Copies of long texts that are fast on all processors.
//!
//! glibc copies more than 2 KiB with the instruction `rep movsb`. On AMD's Zen 3 that instruction is
//! twelve times slower if, within their pages, the destination begins up to 31 bytes behind the source.
//! Rendering makes two such copies of each message: large allocations begin at a page, the text of a
//! [`Value`] begins 16 bytes into its allocation, and a template prints a few bytes before it. For 200 KB
//! each copy took 74 us instead of 6.

use minijinja::Value;

/// The most bytes that glibc copies with vector instructions.
const PIECE_BYTES: usize = 2048;

/// Moves the source behind the destination's offset in its page.
const PADDING: &str = "                                ";

/// The text as a template's value.
pub(crate) fn text_value(mut text: String) -> Value {
    if text.len() <= PIECE_BYTES {
        return Value::from(text);
    }

    text.reserve_exact(PADDING.len());
    text.insert_str(0, PADDING);
    Value::from(&text[PADDING.len()..])
}

pub(crate) fn append(output: &mut Vec<u8>, bytes: &[u8]) {
    output.reserve(bytes.len());
    for piece in bytes.chunks(PIECE_BYTES) {
        output.extend_from_slice(piece);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn texts_of_any_length_are_copied_unchanged() {
        for words in [0, 1, 512, 513, 5000] {
            let text: String = (0..words).map(|word| format!(" é{}", word % 10)).collect();
            assert_eq!(text_value(text.clone()).as_str(), Some(text.as_str()));

            let mut output = b"<".to_vec();
            append(&mut output, text.as_bytes());
            assert_eq!(output, format!("<{text}").as_bytes());
        }
    }
}
