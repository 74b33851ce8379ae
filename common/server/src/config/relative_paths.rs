//! Finds the files that a configuration file names by relative paths.

use std::path::Path;

use serde_json::Value;

/// Rewrites the paths at `setting` that exist in `folder` but not in the working directory. The
/// working directory comes first, because released configurations rely on it.
pub(super) fn find_in(folder: &Path, setting: &str, tree: &mut Value) {
    match tree {
        Value::Array(list) => {
            for element in list {
                find_in(folder, setting, element);
            }
        }
        Value::Object(section) => {
            let (key, below) = setting.split_once('.').unwrap_or((setting, ""));
            if let Some(value) = section.get_mut(key) {
                find_in(folder, below, value);
            }
        }
        Value::String(path) if setting.is_empty() && !path.is_empty() => {
            let in_folder = folder.join(path.as_str());
            if !Path::new(path.as_str()).exists() && in_folder.exists() {
                *path = in_folder.to_string_lossy().into_owned();
            }
        }
        _ => {}
    }
}
