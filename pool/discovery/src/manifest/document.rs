//! Splits a file into its documents.

use common_server::config::yaml::{self, NO_BREAK_SPACE};
use serde_json::Value;

/// One document of a file.
#[derive(Debug)]
pub(crate) struct Document {
    /// Its position in the file, from 1.
    pub(crate) number: usize,
    /// The value, or the parse error. An error ends the list, because the start of the next
    /// document is unknown.
    pub(crate) content: Result<Value, String>,
}

/// The documents of a YAML or JSON text; empty ones are left out.
pub(crate) fn documents(text: &str) -> Vec<Document> {
    let mut found = Vec::new();
    for (number, parsed) in (1..).zip(yaml::documents(text)) {
        let content = match parsed {
            Ok(Value::Null) => continue,
            Ok(value) if has_key_after_no_break_space(&value) => Err(NO_BREAK_SPACE.to_owned()),
            parsed => parsed.map_err(|error| error.to_string()),
        };

        let is_last = content.is_err();
        found.push(Document { number, content });
        if is_last {
            break;
        }
    }
    found
}

/// Such a key looks indented and is not. Unknown keys are ignored, so nothing else would fail.
fn has_key_after_no_break_space(value: &Value) -> bool {
    match value {
        Value::Array(list) => list.iter().any(has_key_after_no_break_space),
        Value::Object(section) => section
            .iter()
            .any(|(key, value)| key.starts_with('\u{a0}') || has_key_after_no_break_space(value)),
        _ => false,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn only_error(text: &str) -> String {
        let found = documents(text);
        let last = found.last().expect("one document");
        last.content.clone().expect_err("a mistake")
    }

    #[test]
    fn documents_are_numbered_and_empty_ones_left_out() {
        let found = documents("---\n# nothing\n---\na: 1\n---\n{\"b\": [true, null, 2.5]}\n");

        let seen: Vec<(usize, String)> = found
            .into_iter()
            .map(|document| (document.number, document.content.expect("fine").to_string()))
            .collect();
        assert_eq!(
            seen,
            [
                (2, r#"{"a":1}"#.to_owned()),
                (3, r#"{"b":[true,null,2.5]}"#.to_owned()),
            ]
        );
    }

    #[test]
    fn document_that_is_indented_with_a_no_break_space_is_an_error() {
        assert!(only_error("a:\n\u{a0} b: 3").contains("a no-break space"));
    }

    #[test]
    fn documents_end_at_the_first_error() {
        assert!(only_error("a: [\n---\nb: 1").contains("line 1"));
    }
}
