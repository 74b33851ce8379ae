//! The parts of one line of Prometheus text: `name{label="value",...} number`.

use std::str::FromStr;

/// The first word as a number: a timestamp may follow a sample's value.
pub(super) fn number<T: FromStr>(text: &[u8]) -> Option<T> {
    let text = std::str::from_utf8(text).ok()?;
    text.split_ascii_whitespace().next()?.parse().ok()
}

/// Calls `visit` with the name and raw value of each label in `{name="value",...}`. Returns the
/// text after the labels, or `None` if they are malformed.
pub(super) fn labels(text: &[u8], mut visit: impl FnMut(&[u8], &[u8])) -> Option<&[u8]> {
    let Some(mut rest) = text.strip_prefix(b"{") else {
        return Some(text);
    };

    loop {
        rest = rest.trim_ascii_start();
        if let Some(after) = rest.strip_prefix(b"}") {
            return Some(after);
        }

        let equals = rest.iter().position(|byte| *byte == b'=')?;
        let name = rest[..equals].trim_ascii();
        let value = rest[equals + 1..].trim_ascii_start().strip_prefix(b"\"")?;
        let end = closing_quote(value)?;
        visit(name, &value[..end]);

        rest = value[end + 1..].trim_ascii_start();
        rest = rest.strip_prefix(b",").unwrap_or(rest);
    }
}

/// The index of the first quote that no backslash escapes.
fn closing_quote(text: &[u8]) -> Option<usize> {
    let mut is_escaped = false;
    text.iter().position(|byte| {
        let is_end = *byte == b'"' && !is_escaped;
        is_escaped = *byte == b'\\' && !is_escaped;
        is_end
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    fn shown(text: &str) -> (Vec<String>, Option<&[u8]>) {
        let mut all = Vec::new();
        let rest = labels(text.as_bytes(), |name, value| {
            let [name, value] = [name, value].map(String::from_utf8_lossy);
            all.push(format!("{name}: {value}"));
        });
        (all, rest)
    }

    #[test]
    fn label_values_may_contain_braces_commas_and_escaped_quotes() {
        let text = r#"{model_name="a}\",engine=\"7",engine="1", block_size = "16" } 3"#;
        let expected = [
            r#"model_name: a}\",engine=\"7"#,
            "engine: 1",
            "block_size: 16",
        ];

        assert_eq!(
            shown(text),
            (expected.map(str::to_owned).to_vec(), Some(&b" 3"[..]))
        );
    }

    #[test]
    fn series_without_labels_yields_only_its_value() {
        assert_eq!(shown(" 3"), (Vec::new(), Some(&b" 3"[..])));
    }

    #[test]
    fn unterminated_or_unquoted_labels_are_rejected() {
        for text in ["{", "{a=\"}", "{a=\"\\\"}", "{a=b,c=\"1\"}"] {
            assert_eq!(shown(text).1, None, "{text}");
        }
    }
}
