//! Reads YAML 1.2, and so JSON too, within limits on how far a text can expand.

use serde::Serialize;
use serde_json::Value;
use serde_saphyr::budget::EnforcingPolicy;
use serde_saphyr::{Options, SerializeError, UserMessageFormatter};

/// Pasted from a web page, it looks like indentation and is none.
pub const NO_BREAK_SPACE: &str = "a no-break space where YAML wants an ordinary one";

#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{message}")]
pub struct YamlError {
    message: String,
    pub(super) line: Option<usize>,
}

/// Reads a text of one document.
pub fn parse(text: &str) -> Result<Value, YamlError> {
    serde_saphyr::from_str_with_options(text, options()).map_err(|error| explain(&error, text))
}

/// Reads each document of a text. An empty one is `null`.
pub fn documents(text: &str) -> impl Iterator<Item = Result<Value, YamlError>> {
    serde_saphyr::iter_from_str_with_options(text, options())
        .map(|document| document.map_err(|error| explain(&error, text)))
}

pub fn to_string(value: &impl Serialize) -> Result<String, SerializeError> {
    let options = serde_saphyr::ser_options! { prefer_block_scalars: false };
    serde_saphyr::to_string_with_options(value, options)
}

fn options() -> Options {
    serde_saphyr::options! {
        // Aliases count each time.
        budget: serde_saphyr::budget! {
            max_nodes: 200_000,
            max_total_scalar_bytes: 8 << 20,
            max_documents: 10_000,
            enforce_alias_anchor_ratio: false,
        },
        budget_scope: EnforcingPolicy::PerDocumentCounting,
        // `no`, `007` and `1_000` are texts.
        strict_booleans: true,
        leading_zero_numbers_as_strings: true,
        allow_numeric_underscores: false,
        reject_unsupported_tags: true,
        skip_null_documents: false,
        // A manifest may hold a secret, and errors are logged.
        with_snippet: false,
    }
}

fn explain(error: &serde_saphyr::Error, text: &str) -> YamlError {
    // The parser fails some lines after such a space.
    let has_no_break_space =
        |line: &str| line.trim_start_matches(' ').starts_with('\u{a0}') || line.contains(":\u{a0}");
    if let Some(position) = text.lines().position(has_no_break_space) {
        let line = position + 1;
        return YamlError {
            message: format!("{NO_BREAK_SPACE}, at line {line}"),
            line: Some(line),
        };
    }

    YamlError {
        message: error.render_with_formatter(&UserMessageFormatter),
        line: error.location().map(|location| location.line() as usize),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn yaml_scalars_and_keys_are_read_as_yaml_1_2() {
        let text = r#"{a: no, b: 007, c: 1_000, d: 6.7108864e+07, e: True, 1: "\ud83d\ude00"}"#;

        let expected =
            json!({"a": "no", "b": "007", "c": "1_000", "d": 67_108_864.0, "e": true, "1": "😀"});
        assert_eq!(parse(text), Ok(expected));
    }

    #[test]
    fn yaml_errors_name_their_cause_and_line() {
        for (text, cause, line) in [
            ("a: 1\na: 2", "duplicate", 2),
            ("a:\n\tb: 3", "tab", 2),
            ("a:\u{a0}3\nb: 2", "no-break space", 1),
            ("```yaml\na: 1\n```", "`", 1),
            ("a: !secret x", "!secret", 1),
            ("a: .nan", ".nan", 1),
            ("a: 1\n---\nb: 2", "document", 3),
        ] {
            let error = parse(text).unwrap_err();

            assert!(error.message.contains(cause), "{error}");
            assert!(!error.message.contains("Options"), "{error}");
            assert_eq!(error.line, Some(line), "{error}");
        }
    }

    #[test]
    fn yaml_that_expands_or_nests_too_far_is_refused() {
        let aliases = format!("a: &a [{}]\nb: [{}]", "x,".repeat(500), "*a,".repeat(500));
        let many_documents = "---\n".repeat(10_001);

        for text in [
            aliases,
            many_documents,
            "[".repeat(4 << 20),
            "- ".repeat(100_000),
        ] {
            assert!(documents(&text).any(|document| document.is_err()));
        }
    }
}
