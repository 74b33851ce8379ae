//! Deserializes a tree of settings and collects all its errors.
//!
//! serde stops at the first error. So each wrong value is recorded and removed from the tree, its
//! default applies, and the tree is deserialized again.

use std::collections::{BTreeMap, BTreeSet};

use serde::de::DeserializeOwned;
use serde_json::Value;
use serde_path_to_error::{Path, Segment};

use super::key_path::KeyPath;
use super::text::from_home;
use super::tree::Tree;
use super::validation::ValidationErrors;
use super::yaml::{self, NO_BREAK_SPACE};

/// Deserialization gives up after this many attempts: such a file is not a KVAtlas configuration.
const ERRORS_MAX: usize = 200;

/// The longest part of a value that a message quotes.
const SHOWN_CHARS_MAX: usize = 60;

/// The settings, with defaults in place of wrong values, or `None` if they cannot be built.
/// `raw_texts` holds the values from the environment and the command line as they were written.
pub(super) fn read_all<T: DeserializeOwned>(
    mut tree: Value,
    defaults: &Value,
    mut raw_texts: BTreeMap<KeyPath, String>,
    errors: &mut ValidationErrors,
) -> Option<T> {
    expand_homes(&mut tree);
    let mut remaining = PrunedSettingsTree {
        tree,
        removed: BTreeSet::new(),
    };

    for _ in 0..ERRORS_MAX {
        let error = match serde_path_to_error::deserialize::<_, T>(Tree(&remaining.tree)) {
            Ok(settings) => return Some(settings),
            Err(error) => error,
        };
        let setting = remaining.locate(error.path());
        let message = error.into_inner().to_string();

        if let Some(value) = remaining.value_mut(&setting) {
            let raw_text = raw_texts.remove(&setting.original);
            if let Some(coerced) = coerce(value, raw_text, expectation(&message)) {
                *value = coerced;
                expand_homes(value);
                continue;
            }
        }

        remaining.report(&setting, &message, defaults, errors);
        if !remaining.remove(setting) {
            return None;
        }
    }

    None
}

/// The part of serde's message that says what was expected.
fn expectation(message: &str) -> Option<&str> {
    let (_, expected) = message.rsplit_once(", expected ")?;
    Some(expected)
}

/// The tree without the wrong values found so far.
struct PrunedSettingsTree {
    tree: Value,
    removed: BTreeSet<KeyPath>,
}

struct PathInPrunedTree {
    /// Keys and positions in the remaining tree.
    current: Vec<Segment>,
    /// The path as the user wrote it: list indexes still count removed elements.
    original: KeyPath,
}

impl PrunedSettingsTree {
    fn locate(&self, path: &Path) -> PathInPrunedTree {
        let mut setting = PathInPrunedTree {
            current: Vec::new(),
            original: KeyPath::root(),
        };

        for segment in path {
            let original_key = match segment {
                Segment::Seq { index } => {
                    self.original_index(&setting.original, *index).to_string()
                }
                Segment::Map { key } => key.clone(),
                Segment::Enum { .. } | Segment::Unknown => break,
            };
            setting.current.push(segment.clone());
            setting.original = setting.original.child(original_key);
        }

        setting
    }

    /// The index that an element of `list` had before any element was removed.
    fn original_index(&self, list: &KeyPath, index: usize) -> usize {
        let is_kept = |original: &usize| !self.removed.contains(&list.child(original.to_string()));
        (0..).filter(is_kept).nth(index).unwrap_or(index)
    }

    /// Records the error that serde's `message` describes, in words for an operator.
    fn report(
        &mut self,
        setting: &PathInPrunedTree,
        message: &str,
        defaults: &Value,
        errors: &mut ValidationErrors,
    ) {
        if let Some(field) = message.strip_prefix("missing field ") {
            // A field that was removed for a wrong value has been reported already.
            let missing = setting.original.child(field.trim_matches('`')).to_string();
            if !errors.has_any_at(&missing) {
                errors.push(missing, "nothing", "a value: it has no default");
            }
            return;
        }

        if message.starts_with("unknown field ") {
            let key = setting.original.keys().last().map_or("", String::as_str);
            let saw = if key.starts_with('\u{a0}') {
                NO_BREAK_SPACE
            } else {
                "an unknown key"
            };
            let known = names_in(expectation(message).unwrap_or_default());
            let path = setting.original.to_string();
            let want = hint(&path, key.trim_start(), &known, defaults);
            errors.push(path, saw, want);
            return;
        }

        // `key:` with nothing after it means that the key is not given, so its default applies.
        let value = self.value_mut(setting).map(|value| &*value);
        let is_given = value.is_some_and(|value| !value.is_null());
        if is_given || setting.current.is_empty() {
            let want = in_words(expectation(message).unwrap_or(message));
            errors.push(setting.original.to_string(), shown(value), want);
        }
    }

    fn value_mut(&mut self, setting: &PathInPrunedTree) -> Option<&mut Value> {
        setting
            .current
            .iter()
            .try_fold(&mut self.tree, |value, segment| match segment {
                Segment::Map { key } => value.get_mut(key),
                Segment::Seq { index } => value.get_mut(*index),
                Segment::Enum { .. } | Segment::Unknown => None,
            })
    }

    /// `false` if there is nothing to remove.
    fn remove(&mut self, mut setting: PathInPrunedTree) -> bool {
        let Some(last) = setting.current.pop() else {
            return false;
        };

        let parent = self.value_mut(&setting);
        let was_removed = match (parent, last) {
            (Some(Value::Object(section)), Segment::Map { key }) => {
                section.shift_remove(&key).is_some()
            }
            (Some(Value::Array(list)), Segment::Seq { index }) if index < list.len() => {
                list.remove(index);
                true
            }
            _ => false,
        };

        self.removed.insert(setting.original);
        was_removed
    }
}

/// What a value of the wrong type plainly means: `a,b` is a list, `JSON` is `json`, and `"0.9"`, as
/// `helm --set` writes it, is a number. Variables and flags are untyped and have a `raw_text`: if serde
/// wants a string, `1.10` is that string.
fn coerce(value: &Value, raw_text: Option<String>, want: Option<&str>) -> Option<Value> {
    let list = |text: &str| {
        text.split(',')
            .map(str::trim)
            .filter(|element| !element.is_empty())
            .collect()
    };

    match (value, want?) {
        (Value::Number(_) | Value::Bool(_) | Value::Null, "a string" | "path string") => {
            raw_text.map(Value::String)
        }
        (Value::Number(_), "a sequence") => Some(list(&raw_text?)),
        (Value::String(text), "a sequence") => Some(list(text)),
        (Value::String(text), "a boolean") => text.trim().parse().ok().map(Value::Bool),
        (Value::String(text), want) if is_number_type(want) => {
            yaml::parse(text).ok().filter(Value::is_number)
        }
        (Value::String(text), want) => names_in(want)
            .into_iter()
            .find(|name| name != text && name.eq_ignore_ascii_case(text.trim()))
            .map(Value::from),
        _ => None,
    }
}

/// Such as `f64`, `usize` or `a nonzero u32`.
fn is_number_type(want: &str) -> bool {
    let name = want.trim_start_matches("a nonzero ");
    let width = name.strip_prefix(['u', 'i', 'f']);
    matches!(width, Some("8" | "16" | "32" | "64" | "size"))
}

/// Expands `~/` in every text. No shell has done that for a value in a file or after a `=`.
fn expand_homes(value: &mut Value) {
    match value {
        Value::String(text) if text.starts_with("~/") => {
            *text = from_home(text.as_ref()).to_string_lossy().into_owned();
        }
        Value::Array(list) => list.iter_mut().for_each(expand_homes),
        Value::Object(section) => section.values_mut().for_each(expand_homes),
        _ => {}
    }
}

fn shown(value: Option<&Value>) -> String {
    match value {
        None | Some(Value::Null) => "nothing".to_owned(),
        Some(Value::Bool(value)) => value.to_string(),
        Some(Value::Number(number)) => number.to_string(),
        Some(Value::String(text)) => match text.char_indices().nth(SHOWN_CHARS_MAX) {
            Some((end, _)) => format!("{:?}...", &text[..end]),
            None => format!("{text:?}"),
        },
        Some(Value::Array(_)) => "a list".to_owned(),
        Some(Value::Object(_)) => "a section".to_owned(),
    }
}

/// The names that serde lists: `` one of `a`, `b` ``.
fn names_in(expected: &str) -> Vec<&str> {
    expected.split('`').skip(1).step_by(2).collect()
}

/// Rewrites serde's expectation, often a Rust type, in words for an operator.
fn in_words(want: &str) -> String {
    let words = match want {
        "u8" => "a whole number from 0 to 255",
        "u16" => "a whole number from 0 to 65535",
        "u32" => "a whole number from 0 to 4294967295",
        "u64" | "usize" => "a whole number, 0 or more",
        "i8" | "i16" | "i32" | "i64" | "isize" => "a whole number",
        "f32" | "f64" => "a number",
        "a boolean" => "true or false",
        "a string" | "path string" => "text",
        "a sequence" => "a list",
        "a map" => "a section",
        "a nonzero u16" | "a nonzero u32" | "a nonzero u64" | "a nonzero usize" => {
            "a whole number, 1 or more"
        }
        "string or map" => "the name of one alternative",
        other if other.starts_with("struct ") => "a section with keys",
        other => match names_in(other).as_slice() {
            [] => other,
            [only] => only,
            many => return format!("one of {}", many.join(", ")),
        },
    };
    words.to_owned()
}

/// Suggests the key that an unknown key probably stands for.
fn hint(path: &str, key: &str, known: &[&str], defaults: &Value) -> String {
    let folded = key.to_lowercase().replace('-', "_");
    let distance_max = (folded.chars().count() / 3).clamp(1, 3);
    let nearest = known
        .iter()
        .map(|name| (strsim::damerau_levenshtein(&folded, name), name))
        .filter(|(distance, _)| *distance <= distance_max)
        .min_by_key(|(distance, _)| *distance);
    if let Some((_, name)) = nearest {
        return format!("{name} (the nearest known key)");
    }

    let mut elsewhere = Vec::new();
    find_key(key, defaults, &KeyPath::root(), &mut elsewhere);

    // A key of the same name in another section often means something else.
    let is_in_other_section = |other: &KeyPath| {
        let section = path.split_once('.').map(|(section, _)| section);
        section.is_some_and(|section| other.to_string().split('.').next() != Some(section))
    };
    match (elsewhere.as_slice(), known) {
        ([only], [_, ..]) if is_in_other_section(only) => {
            format!("one of {}; another section has {only}", known.join(", "))
        }
        ([only], _) => format!("{only} (the same key, where it is known)"),
        (_, []) => "no keys here".to_owned(),
        _ => format!("one of {}", known.join(", ")),
    }
}

/// Adds the path of every setting named `key` in `section` or below it to `found`.
fn find_key(key: &str, section: &Value, section_path: &KeyPath, found: &mut Vec<KeyPath>) {
    for (name, value) in section.as_object().into_iter().flatten() {
        let path = section_path.child(name);
        find_key(key, value, &path, found);
        if name == key {
            found.push(path);
        }
    }
}
