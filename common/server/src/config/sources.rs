//! Merges the three sources of settings.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_yaml_ng::{Mapping, Value};

use super::key_path::{KeyPath, MAX_DEPTH};
use super::lines::{line_of, nearest_line_of};
use super::missing_values::{bare_keys, joined_entries, key_text};
use super::read::read_all;
use super::relative_paths;
use super::text::{from_home, read_text};
use super::validation::{NO_BREAK_SPACE, Origin, ValidationErrors};

/// The largest configuration file that is read, in bytes.
pub const MAX_FILE_BYTES: u64 = 1 << 20;
/// The deepest nesting of brackets. Parsing time is quadratic in it.
pub const OPEN_BRACKETS_MAX: usize = 1_000;
const ENV_PREFIX: &str = "KVATLAS__";
const NULLS: [&str; 4] = ["null", "Null", "NULL", "~"];

/// Where settings come from. Later sources win: file, environment, overrides.
#[derive(Clone, Debug, Default)]
pub struct Sources {
    file: Option<PathBuf>,
    path_settings: &'static [&'static str],
    environment: Vec<SettingOverride>,
    overrides: Vec<SettingOverride>,
}

/// One setting that does not come from the file.
#[derive(Clone, Debug)]
struct SettingOverride {
    path: Result<KeyPath, &'static str>,
    text: String,
    origin: Origin,
}

/// The settings as YAML that [`Sources::load`] reads back.
pub fn to_yaml<T: Serialize>(settings: &T) -> Result<String, serde_yaml_ng::Error> {
    serde_yaml_ng::to_string(settings)
}

impl Sources {
    /// A file, if any, and `section.key`, `value` pairs of the command line.
    #[must_use]
    pub fn new(yaml_path: Option<&Path>, overrides: Vec<(String, String)>) -> Self {
        let setting = |(path, text): (String, String)| SettingOverride {
            path: path.parse(),
            text,
            origin: Origin::Override(path),
        };
        Self {
            file: yaml_path.map(Path::to_path_buf),
            path_settings: &[],
            environment: Vec::new(),
            overrides: overrides.into_iter().map(setting).collect(),
        }
    }

    /// Names the settings that hold paths, as `section.key` without the positions in lists. The
    /// file's relative paths there are also looked for in the file's own folder.
    #[must_use]
    pub fn with_path_settings(mut self, settings: &'static [&'static str]) -> Self {
        self.path_settings = settings;
        self
    }

    /// Adds this process's variables.
    #[must_use]
    pub fn with_process_environment(self) -> Self {
        let variables = std::env::vars_os().map(|(name, value)| {
            let text = |part: std::ffi::OsString| part.to_string_lossy().into_owned();
            (text(name), text(value))
        });
        self.with_environment(variables)
    }

    /// Adds those of `variables` that are settings: `KVATLAS__SCORER__LISTEN` is `scorer.listen`.
    #[must_use]
    pub fn with_environment(
        mut self,
        variables: impl IntoIterator<Item = (String, String)>,
    ) -> Self {
        // The order of a process's variables is arbitrary, so sort them.
        let variables: BTreeMap<_, _> = variables.into_iter().collect();
        for (name, text) in variables {
            if let Some(keys) = name.strip_prefix(ENV_PREFIX) {
                let keys = keys.to_lowercase().split("__").map(str::to_owned).collect();
                self.environment.push(SettingOverride {
                    path: KeyPath::checked(keys),
                    text,
                    origin: Origin::Environment(name),
                });
            }
        }
        self
    }

    /// Reads the configuration, then calls `check` to validate the relations between settings.
    /// `check` also runs after errors, with defaults in place of the wrong values.
    ///
    /// # Errors
    /// All errors, each with the origin of its setting.
    pub fn load<T: DeserializeOwned + Serialize + Default>(
        &self,
        check: impl FnOnce(&T, &mut ValidationErrors),
    ) -> Result<T, ValidationErrors> {
        let mut errors = ValidationErrors::new();
        let defaults = serde_yaml_ng::to_value(T::default()).unwrap_or(Value::Null);

        // An unreadable file is reported alone: any setting that seems to be missing may be in it.
        let (text, file_tree) = match &self.file {
            Some(path) => read_file(path)?,
            None => (String::new(), Value::Null),
        };

        let mut tree = normalise(file_tree, &defaults);
        let file = self.file.as_deref().map(from_home);
        if let Some(folder) = file.as_deref().and_then(Path::parent) {
            for setting in self.path_settings {
                relative_paths::find_in(folder, setting, &mut tree);
            }
        }

        let mut bare = bare_keys(&text, KeyPath::root());
        let mut applied = BTreeMap::new();
        for setting in self.environment.iter().chain(&self.overrides) {
            if let Some(path) = apply(&mut tree, setting, &defaults, &mut errors) {
                if !is_nested_too_deeply(&setting.text) {
                    bare.extend(bare_keys(&setting.text, path.clone()));
                }
                applied.insert(path, setting);
            }
        }

        let raw_texts = applied
            .iter()
            .map(|(path, setting)| (path.clone(), setting.text.clone()))
            .collect();
        let settings = read_all::<T>(tree.clone(), &defaults, raw_texts, &mut errors);
        if let Some(settings) = &settings {
            check_bare_keys(&bare, &tree, settings, &mut errors);
            check(settings, &mut errors);
        }

        let origin_of = |path: &str| {
            let path: KeyPath = path.parse().ok()?;
            match path.with_ancestors().find_map(|above| applied.get(&above)) {
                Some(setting) => Some(setting.origin.clone()),
                None => self.origin_in_file(&text, &tree, &path),
            }
        };
        errors.add_causes(joined_entries(&tree));
        errors.locate(origin_of);

        match settings {
            Some(settings) if errors.is_empty() => Ok(settings),
            _ => Err(errors.sorted()),
        }
    }

    /// The line of a setting in the file's `text`. A setting that is absent from `tree` gets the
    /// line of its section. `None` if there is no file.
    fn origin_in_file(&self, text: &str, tree: &Value, path: &KeyPath) -> Option<Origin> {
        let file = self.file.clone()?;
        let line = if value_at(tree, path).is_some() {
            line_of(text, path)
        } else {
            nearest_line_of(text, path)
        };

        if line.is_none() {
            return Some(Origin::Default);
        }
        Some(Origin::File { path: file, line })
    }
}

/// The text of a configuration file, and its tree.
fn read_file(path: &Path) -> Result<(String, Value), ValidationErrors> {
    let invalid = |saw: &str, want: &str, line| {
        let mut errors = ValidationErrors::new();
        let path = path.to_owned();
        errors.push_from("", saw, want, Origin::File { path, line });
        errors
    };

    let text = read_text(path, MAX_FILE_BYTES)
        .map_err(|error| invalid(&error.to_string(), "a file of at most 1 MiB of text", None))?;

    let too_deep = || {
        let want = "at most 16 sections or lists inside each other";
        invalid("deeper nesting", want, None)
    };
    if is_nested_too_deeply(&text) {
        return Err(too_deep());
    }

    // YAML refuses the surrogate pairs that JSON has for emoji, so JSON is tried too.
    let parsed = serde_yaml_ng::from_str::<Value>(&text)
        .or_else(|yaml_error| serde_json::from_str(&text).map_err(|_| yaml_error));
    let tree = parsed.map_err(|error| match stray_characters(&text) {
        Some((line, saw)) => invalid(saw, "valid YAML", Some(line)),
        None => {
            let line = error.location().map(|location| location.line());
            invalid(&error.to_string(), "valid YAML", line)
        }
    })?;

    if depth(&tree) > MAX_DEPTH {
        return Err(too_deep());
    }
    if !matches!(tree, Value::Mapping(_) | Value::Null) {
        return Err(invalid("no section", "lines of the form key: value", None));
    }
    Ok((text, tree))
}

/// Also counts brackets in strings and comments: real files stay far below the limit.
#[must_use]
pub fn is_nested_too_deeply(text: &str) -> bool {
    let mut open = 0_usize;
    for byte in text.bytes() {
        match byte {
            b'[' | b'{' => open += 1,
            b']' | b'}' => open = open.saturating_sub(1),
            _ => {}
        }
        if open > OPEN_BRACKETS_MAX {
            return true;
        }
    }
    false
}

/// Finds characters that break YAML and are invisible or come from copy and paste. Returns the line
/// number and a description.
#[must_use]
pub fn stray_characters(yaml: &str) -> Option<(usize, &'static str)> {
    (1..)
        .zip(yaml.lines())
        .find_map(|(number, line)| Some((number, stray_character_in(line)?)))
}

fn stray_character_in(line: &str) -> Option<&'static str> {
    let content = line.trim_start();
    let indentation = &line[..line.len() - content.len()];

    if content.starts_with("```") {
        Some("the ``` that marks code in Markdown")
    } else if indentation.contains('\t') {
        Some("a tab where YAML wants spaces")
    } else if indentation.contains('\u{a0}') || line.contains(":\u{a0}") {
        Some(NO_BREAK_SPACE)
    } else {
        None
    }
}

/// Converts all keys to strings. Drops a list setting without a value (`key:`), so that its default
/// applies.
fn normalise(tree: Value, defaults: &Value) -> Value {
    let Value::Mapping(section) = tree else {
        return tree;
    };

    let mut normalised = Mapping::new();
    for (key, value) in section {
        let key = key_text(&key);
        let default = defaults.get(&key).unwrap_or(&Value::Null);
        if !(value.is_null() && default.is_sequence()) {
            normalised.insert(key.into(), normalise(value, default));
        }
    }

    Value::Mapping(normalised)
}

/// Writes a setting into the tree and returns its path. Records an error if the setting does not
/// fit.
fn apply(
    tree: &mut Value,
    setting: &SettingOverride,
    defaults: &Value,
    errors: &mut ValidationErrors,
) -> Option<KeyPath> {
    let mut wrong = |path: &str, saw: &str, want: &str| {
        errors.push_from(path, saw, want, setting.origin.clone());
        None
    };

    let path = match &setting.path {
        Ok(path) => path,
        Err(error) => {
            let want = "section.key, or models.\"a.b\".key";
            return wrong("", error, want);
        }
    };
    if setting.text.len() as u64 > MAX_FILE_BYTES {
        return wrong(&path.to_string(), "more than 1 MiB", "less");
    }

    // A value that is not valid YAML, or is nested too deeply, is taken as a string.
    let yaml = Some(setting.text.as_str()).filter(|text| !is_nested_too_deeply(text));
    let value = match yaml.map(serde_yaml_ng::from_str::<Value>) {
        Some(Ok(value)) if depth(&value) <= MAX_DEPTH => normalise(value, &Value::Null),
        _ => Value::String(setting.text.clone()),
    };

    // That is what a script passes when a variable of its own is unset.
    if value.is_null() && !NULLS.contains(&setting.text.trim()) {
        let want = "a value, or `null` to unset the setting";
        return wrong(&path.to_string(), "nothing", want);
    }

    let Some(slot) = slot(tree, path.keys()) else {
        let saw = "a setting below one that has none";
        return wrong(&path.to_string(), saw, "the path of a section");
    };
    merge(slot, value, value_at(defaults, path));
    Some(path.clone())
}

/// A section keeps the settings that `value` does not name, or `gateway={...}` would unset
/// `gateway.keys`. Lists and maps, such as selectors, are replaced.
fn merge(present: &mut Value, value: Value, default: Option<&Value>) {
    let known = default.and_then(Value::as_mapping);
    match (present, value, known) {
        (Value::Mapping(section), Value::Mapping(given), Some(known)) if !known.is_empty() => {
            for (key, value) in given {
                let default = known.get(&key);
                merge(section.entry(key).or_insert(Value::Null), value, default);
            }
        }
        (present, value, _) => *present = value,
    }
}

/// A key without a value takes its default. Without a default it would turn something off, and so it
/// is an error.
fn check_bare_keys(
    bare: &[KeyPath],
    tree: &Value,
    settings: &impl Serialize,
    errors: &mut ValidationErrors,
) {
    let in_effect = serde_yaml_ng::to_value(settings).unwrap_or(Value::Null);
    let in_effect = normalise(in_effect, &Value::Null);

    for path in bare {
        let is_unset = value_at(tree, path).is_some_and(Value::is_null)
            && value_at(&in_effect, path).is_none_or(Value::is_null);
        let path = path.to_string();
        if is_unset && !errors.has_any_at(&path) {
            let want = "a value; to leave the setting unset, remove it or write `null`";
            errors.push(path, "a key without a value", want);
        }
    }
}

/// The value at `keys`, created if it is missing. A list can grow by one element.
fn slot<'a>(tree: &'a mut Value, keys: &[String]) -> Option<&'a mut Value> {
    let Some((key, below)) = keys.split_first() else {
        return Some(tree);
    };

    if tree.is_null() {
        *tree = Value::Mapping(Mapping::new());
    }
    let next = match tree {
        Value::Mapping(section) => section.entry(key.as_str().into()).or_insert(Value::Null),
        Value::Sequence(list) => {
            let position = key.parse::<usize>().ok()?;
            if position == list.len() {
                list.push(Value::Null);
            }
            list.get_mut(position)?
        }
        _ => return None,
    };

    slot(next, below)
}

fn value_at<'a>(tree: &'a Value, path: &KeyPath) -> Option<&'a Value> {
    path.keys().iter().try_fold(tree, |value, key| match value {
        Value::Sequence(list) => list.get(key.parse::<usize>().ok()?),
        other => other.get(key),
    })
}

/// The nesting depth of sections and lists.
fn depth(value: &Value) -> usize {
    match value {
        Value::Sequence(list) => 1 + list.iter().map(depth).max().unwrap_or(0),
        Value::Mapping(mapping) => 1 + mapping.values().map(depth).max().unwrap_or(0),
        Value::Tagged(tagged) => depth(&tagged.value),
        _ => 0,
    }
}
