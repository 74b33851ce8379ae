//! Merges the three sources of settings.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::{Map, Value};

use super::key_path::KeyPath;
use super::missing_values::joined_entries;
use super::outline::Outline;
use super::read::read_all;
use super::text::{from_home, read_text};
use super::validation::{Origin, ValidationErrors};
use super::{relative_paths, yaml};

/// The largest configuration file that is read, in bytes.
pub const MAX_FILE_BYTES: u64 = 1 << 20;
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
        let defaults = serde_json::to_value(T::default()).unwrap_or(Value::Null);

        // An unreadable file is reported alone: any setting that seems to be missing may be in it.
        let (text, file_tree) = match &self.file {
            Some(path) => read_file(path)?,
            None => (String::new(), Value::Null),
        };

        let mut tree = without_bare_lists(file_tree, &defaults);
        let file = self.file.as_deref().map(from_home);
        if let Some(folder) = file.as_deref().and_then(Path::parent) {
            for setting in self.path_settings {
                relative_paths::find_in(folder, setting, &mut tree);
            }
        }

        let outline = Outline::of(&text, &KeyPath::root());
        let mut bare = outline.bare_keys.clone();
        let mut applied = BTreeMap::new();
        for setting in self.environment.iter().chain(&self.overrides) {
            if let Some(path) = apply(&mut tree, setting, &defaults, &mut errors) {
                if yaml::parse(&setting.text).is_ok() {
                    bare.extend(Outline::of(&setting.text, &path).bare_keys);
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
                None => self.origin_in_file(&outline, &tree, &path),
            }
        };
        errors.add_causes(joined_entries(&tree));
        errors.locate(origin_of);

        match settings {
            Some(settings) if errors.is_empty() => Ok(settings),
            _ => Err(errors.sorted()),
        }
    }

    /// The line of a setting in the file. A setting that is absent from `tree` gets the
    /// line of its section. `None` if there is no file.
    fn origin_in_file(&self, outline: &Outline, tree: &Value, path: &KeyPath) -> Option<Origin> {
        let file = self.file.clone()?;
        let line = if value_at(tree, path).is_some() {
            outline.line_of(path)
        } else {
            outline.nearest_line_of(path)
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

    let tree = yaml::parse(&text)
        .map_err(|error| invalid(&error.to_string(), "valid YAML", error.line))?;

    if !matches!(tree, Value::Object(_) | Value::Null) {
        return Err(invalid("no section", "lines of the form key: value", None));
    }
    Ok((text, tree))
}

/// Drops a list setting without a value (`key:`), so that its default applies.
fn without_bare_lists(tree: Value, defaults: &Value) -> Value {
    let Value::Object(section) = tree else {
        return tree;
    };

    let mut kept = Map::new();
    for (key, value) in section {
        let default = defaults.get(&key).unwrap_or(&Value::Null);
        if !(value.is_null() && default.is_array()) {
            kept.insert(key, without_bare_lists(value, default));
        }
    }

    Value::Object(kept)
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

    // A value that is not valid YAML is taken as a string.
    let value = yaml::parse(&setting.text).unwrap_or_else(|_| setting.text.as_str().into());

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
    let known = default.and_then(Value::as_object);
    match (present, value, known) {
        (Value::Object(section), Value::Object(given), Some(known)) if !known.is_empty() => {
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
    let in_effect = serde_json::to_value(settings).unwrap_or(Value::Null);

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
        *tree = Value::Object(Map::new());
    }
    let next = match tree {
        Value::Object(section) => section.entry(key).or_insert(Value::Null),
        Value::Array(list) => {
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
        Value::Array(list) => list.get(key.parse::<usize>().ok()?),
        other => other.get(key),
    })
}
