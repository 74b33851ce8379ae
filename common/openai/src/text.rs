//! Bounds a client's text before it enters a log or a message.

/// The longest client-supplied text in a log line.
const LOGGED_BYTES: usize = 256;

/// Truncates a client-supplied text for logs and error messages.
pub fn truncated(text: &str) -> &str {
    truncated_to(text, LOGGED_BYTES)
}

/// Truncates to at most `bytes`, at a character boundary.
pub fn truncated_to(text: &str, bytes: usize) -> &str {
    if text.len() <= bytes {
        return text;
    }
    let mut end = bytes;
    while !text.is_char_boundary(end) {
        end -= 1;
    }
    &text[..end]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn long_texts_are_cut_at_a_character() {
        assert_eq!(truncated("short"), "short");
        let long = "é".repeat(300);
        assert_eq!(truncated(&long).len(), 256);
        assert_eq!(truncated_to("aé", 2), "a");
    }
}
