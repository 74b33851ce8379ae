//! Finds the entries of maps whose key and value have run together.
//!
//! In braces, YAML reads `role:decode` as one key without a value, and such a key counts as not given.

use serde_yaml_ng::Value;

use super::key_path::KeyPath;
use super::validation::ValidationErrors;

/// The first is the colon of YAML, and the last that of Chinese and Japanese keyboards.
const SEPARATORS: [char; 4] = [':', '=', ' ', '\u{ff1a}'];

pub(super) fn find(tree: &Value) -> ValidationErrors {
    let mut found = ValidationErrors::new();
    find_below(tree, &KeyPath::root(), &mut found);
    found
}

fn find_below(tree: &Value, path: &KeyPath, found: &mut ValidationErrors) {
    for (position, element) in tree.as_sequence().into_iter().flatten().enumerate() {
        find_below(element, &path.child(position.to_string()), found);
    }

    for (key, value) in tree.as_mapping().into_iter().flatten() {
        let Some(key) = key.as_str() else { continue };
        let path = path.child(key);
        if value.is_null() && key.contains(SEPARATORS) {
            let want = "the value after a colon and a space, as in {key: value}";
            found.push(path.to_string(), "a key without a value", want);
        }
        find_below(value, &path, found);
    }
}
