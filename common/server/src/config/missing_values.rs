//! Finds the keys whose values were left out by mistake. YAML reads such a key as `null`, which counts
//! as not given. A file of API keys would then be unset, and a selector would match more pods.

use serde_json::Value;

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
    for (position, element) in tree.as_array().into_iter().flatten().enumerate() {
        find_joined_below(element, &path.child(position.to_string()), found);
    }

    for (key, value) in tree.as_object().into_iter().flatten() {
        let path = path.child(key);
        if value.is_null() && key.contains(SEPARATORS) {
            let want = "the value after a colon and a space, as in {key: value}";
            found.push(path.to_string(), "a key without a value", want);
        }
        find_joined_below(value, &path, found);
    }
}
