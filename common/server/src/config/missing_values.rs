//! Finds the keys whose values were left out by mistake. YAML reads such a key as `null`, which counts
//! as not given. A file of API keys would then be unset, and a selector would match more pods.

use std::fmt;

use serde::Deserialize;
use serde::de::{DeserializeSeed, Deserializer, IgnoredAny, MapAccess, SeqAccess, Visitor};
use serde_yaml_ng::Value;

use super::key_path::KeyPath;
use super::validation::ValidationErrors;

/// The first is the colon of YAML, and the last that of Chinese and Japanese keyboards.
const SEPARATORS: [char; 4] = [':', '=', ' ', '\u{ff1a}'];

/// The entries whose key and value have run together. In braces, YAML reads `role:decode` as one key.
pub(super) fn joined_entries(tree: &Value) -> ValidationErrors {
    let mut found = ValidationErrors::new();
    find_joined_below(tree, &KeyPath::root(), &mut found);
    found
}

fn find_joined_below(tree: &Value, path: &KeyPath, found: &mut ValidationErrors) {
    for (position, element) in tree.as_sequence().into_iter().flatten().enumerate() {
        find_joined_below(element, &path.child(position.to_string()), found);
    }

    for (key, value) in tree.as_mapping().into_iter().flatten() {
        let Some(key) = key.as_str() else { continue };
        let path = path.child(key);
        if value.is_null() && key.contains(SEPARATORS) {
            let want = "the value after a colon and a space, as in {key: value}";
            found.push(path.to_string(), "a key without a value", want);
        }
        find_joined_below(value, &path, found);
    }
}

/// The keys in `yaml` that nothing follows, not even `null`. `path` is that of the whole text.
pub(super) fn bare_keys(yaml: &str, path: KeyPath) -> Vec<KeyPath> {
    let mut found = Vec::new();

    // Text that is not YAML has no such keys, and its errors are reported elsewhere.
    if let Ok(tree @ (Value::Mapping(_) | Value::Sequence(_))) = &serde_yaml_ng::from_str(yaml) {
        let visitor = BareKeyVisitor {
            tree,
            path,
            found: &mut found,
        };
        let _ = visitor.deserialize(serde_yaml_ng::Deserializer::from_str(yaml));
    }
    found
}

/// A key of a section as text. YAML also has numbers as keys.
pub(super) fn key_text(key: &Value) -> String {
    match key {
        Value::String(text) => text.clone(),
        other => {
            let text = serde_yaml_ng::to_string(other).unwrap_or_default();
            text.trim_end().to_owned()
        }
    }
}

/// A parsed tree does not tell `key:` from `key: null`. So the text is parsed again beside its tree,
/// and each null is read as a string.
struct BareKeyVisitor<'a> {
    tree: &'a Value,
    path: KeyPath,
    found: &'a mut Vec<KeyPath>,
}

impl<'de> DeserializeSeed<'de> for BareKeyVisitor<'_> {
    type Value = ();

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<(), D::Error> {
        match self.tree {
            Value::Mapping(_) | Value::Sequence(_) => deserializer.deserialize_any(self),
            value if value.is_null() => {
                if String::deserialize(deserializer)?.is_empty() {
                    self.found.push(self.path);
                }
                Ok(())
            }
            _ => IgnoredAny::deserialize(deserializer).map(drop),
        }
    }
}

impl<'de> Visitor<'de> for BareKeyVisitor<'_> {
    type Value = ();

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("a section or a list")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut section: A) -> Result<(), A::Error> {
        for (key, tree) in self.tree.as_mapping().into_iter().flatten() {
            section.next_key::<IgnoredAny>()?;
            section.next_value_seed(BareKeyVisitor {
                tree,
                path: self.path.child(key_text(key)),
                found: &mut *self.found,
            })?;
        }
        Ok(())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<(), A::Error> {
        for (position, tree) in self.tree.as_sequence().into_iter().flatten().enumerate() {
            // An element that is commented out, as in `- # old`, is left out as meant.
            if tree.is_null() {
                list.next_element::<IgnoredAny>()?;
                continue;
            }

            list.next_element_seed(BareKeyVisitor {
                tree,
                path: self.path.child(position.to_string()),
                found: &mut *self.found,
            })?;
        }
        Ok(())
    }
}
