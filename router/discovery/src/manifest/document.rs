//! Parses text into values, with limits on how far a document can expand.

use std::cell::Cell;
use std::fmt;

use common_server::config::{OPEN_BRACKETS_MAX, is_nested_too_deeply, stray_characters};
use serde::de::{DeserializeSeed, Deserializer, Error, MapAccess, SeqAccess, Visitor};
use serde_json::{Map, Number, Value};

/// Values in one document, after its aliases are resolved.
const DOCUMENT_NODES_MAX: usize = 200_000;
/// Bytes of text in one document, after its aliases are resolved.
const DOCUMENT_BYTES_MAX: usize = 8 << 20;
const DOCUMENTS_MAX: usize = 10_000;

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
    if is_nested_too_deeply(text) {
        let reason = format!("more than {OPEN_BRACKETS_MAX} brackets are open at one place");
        return vec![Document::unreadable(1, reason)];
    }

    // JSON has its own parser, because YAML refuses the surrogate pairs that JSON has for emoji.
    match json_object(text) {
        Some(object) => vec![Document::read(1, object)],
        None => yaml_documents(text),
    }
}

impl Document {
    fn read(number: usize, value: Value) -> Self {
        let content = Ok(value);
        Self { number, content }
    }

    fn unreadable(number: usize, reason: String) -> Self {
        let content = Err(reason);
        Self { number, content }
    }
}

fn json_object(text: &str) -> Option<Value> {
    let mut json = serde_json::Deserializer::from_str(text);
    let value = read_within_budget(&mut json).ok()?;
    json.end().ok()?;
    value.is_object().then_some(value)
}

fn yaml_documents(text: &str) -> Vec<Document> {
    let mut found = Vec::new();
    for (index, yaml) in serde_yaml_ng::Deserializer::from_str(text).enumerate() {
        let number = index + 1;
        if number > DOCUMENTS_MAX {
            let reason = format!("more than {DOCUMENTS_MAX} documents in one file; split the file");
            found.push(Document::unreadable(number, reason));
            break;
        }

        match read_within_budget(yaml) {
            Ok(Value::Null) => {}
            Ok(value) => found.push(Document::read(number, value)),
            Err(error) => {
                let reason = match stray_characters(text) {
                    Some((line, saw)) => format!("{saw}, at line {line}"),
                    None => error.to_string(),
                };
                found.push(Document::unreadable(number, reason));
                break;
            }
        }
    }
    found
}

fn read_within_budget<'de, D: Deserializer<'de>>(document: D) -> Result<Value, D::Error> {
    let budget = &ExpansionBudget::default();
    BoundedValueVisitor { budget }.deserialize(document)
}

/// The values and bytes that a document may still add.
struct ExpansionBudget {
    nodes: Cell<usize>,
    bytes: Cell<usize>,
}

impl Default for ExpansionBudget {
    fn default() -> Self {
        Self {
            nodes: Cell::new(DOCUMENT_NODES_MAX),
            bytes: Cell::new(DOCUMENT_BYTES_MAX),
        }
    }
}

impl ExpansionBudget {
    fn spend<E: Error>(&self, bytes: usize) -> Result<(), E> {
        if self.nodes.get() == 0 || self.bytes.get() < bytes {
            return Err(E::custom(format_args!(
                "the document has more than {DOCUMENT_NODES_MAX} values or {DOCUMENT_BYTES_MAX} \
                 bytes of text (aliases count each time); split it"
            )));
        }

        self.nodes.set(self.nodes.get() - 1);
        self.bytes.set(self.bytes.get() - bytes);
        Ok(())
    }
}

/// Reads one value within the budget, refusing a key that comes twice.
#[derive(Clone, Copy)]
struct BoundedValueVisitor<'b> {
    budget: &'b ExpansionBudget,
}

impl<'de> DeserializeSeed<'de> for BoundedValueVisitor<'_> {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for BoundedValueVisitor<'_> {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a value that JSON knows, without tags")
    }

    fn visit_bool<E: Error>(self, value: bool) -> Result<Value, E> {
        self.budget.spend(0)?;
        Ok(Value::Bool(value))
    }

    fn visit_i64<E: Error>(self, value: i64) -> Result<Value, E> {
        self.budget.spend(0)?;
        Ok(Value::from(value))
    }

    fn visit_u64<E: Error>(self, value: u64) -> Result<Value, E> {
        self.budget.spend(0)?;
        Ok(Value::from(value))
    }

    fn visit_f64<E: Error>(self, value: f64) -> Result<Value, E> {
        self.budget.spend(0)?;
        let number = Number::from_f64(value)
            .ok_or_else(|| E::custom("a number that is infinite or not a number"))?;
        Ok(Value::Number(number))
    }

    fn visit_str<E: Error>(self, value: &str) -> Result<Value, E> {
        self.budget.spend(value.len())?;
        Ok(Value::String(value.to_owned()))
    }

    fn visit_unit<E: Error>(self) -> Result<Value, E> {
        self.budget.spend(0)?;
        Ok(Value::Null)
    }

    fn visit_none<E: Error>(self) -> Result<Value, E> {
        self.visit_unit()
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut items: A) -> Result<Value, A::Error> {
        self.budget.spend(0)?;
        let mut values = Vec::new();
        while let Some(value) = items.next_element_seed(self)? {
            values.push(value);
        }
        Ok(Value::Array(values))
    }

    fn visit_map<A: MapAccess<'de>>(self, mut entries: A) -> Result<Value, A::Error> {
        self.budget.spend(0)?;

        let mut values = Map::new();
        while let Some(key) = entries.next_key::<String>()? {
            self.budget.spend(key.len())?;
            if key.starts_with('\u{a0}') {
                return Err(A::Error::custom("a key begins with a no-break space"));
            }
            if values.contains_key(&key) {
                let key = super::error::quoted(&key);
                return Err(A::Error::custom(format_args!("the key {key} comes twice")));
            }
            values.insert(key, entries.next_value_seed(self)?);
        }
        Ok(Value::Object(values))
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
    fn json_may_have_surrogate_pairs() {
        let found = documents(r#"{"a": "\ud83d\ude00"}"#);
        assert_eq!(found[0].content, Ok(serde_json::json!({"a": "😀"})));
    }

    #[test]
    fn a_key_that_comes_twice_is_refused() {
        assert!(only_error("a: 1\na: 2\n").contains("\"a\" comes twice"));
    }

    #[test]
    fn yaml_alias_expansion_counts_towards_the_size_limit() {
        let mut text = String::from("a: &a [");
        text.push_str(&"x,".repeat(5_000));
        text.push_str("]\nb: [");
        text.push_str(&"*a,".repeat(5_000));
        text.push_str("]\n");
        assert!(only_error(&text).contains("aliases count each time"));
    }

    #[test]
    fn deep_nesting_tags_and_invalid_yaml_are_errors() {
        assert!(only_error(&"[".repeat(4 << 20)).contains("brackets"));
        assert!(!only_error(&"[".repeat(900)).is_empty());
        assert!(!only_error(&"- ".repeat(100_000)).is_empty());
        assert!(!only_error("a: !secret x").is_empty());
        assert!(!only_error("a: .nan").is_empty());
        assert!(only_error("a: [1, 2\nb: 3").contains("line"));
        assert!(only_error("a:\n\tb: 3").contains("a tab where YAML wants spaces, at line 2"));
        assert!(only_error("a:\n\u{a0} b: 3").contains("a no-break space"));
    }
}
