//! Near misses: what a process starts with, although it was probably meant otherwise.

use common_server::access::check_clients;

use super::Config;
use crate::config::cli::Cli;

impl Config {
    /// A role logs these at its start, and `kvatlas config check` prints them.
    pub(crate) async fn notes(&self) -> Vec<String> {
        let mut notes = Vec::from_iter(self.telemetry.note());
        let names = std::env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
        let known = Cli::variables();
        notes.extend(
            names
                .filter(|name| !known.contains(name))
                .filter_map(|name| unread(&name)),
        );
        notes.extend(std::env::vars_os().filter_map(|(name, value)| {
            let name = name.into_string().ok()?;
            let is_empty = value.to_str()?.trim().is_empty();
            (is_empty && name.starts_with("KVATLAS__")).then(|| {
                format!(
                    "the variable {name} is empty, which unsets the setting, also where the \
                     configuration file has it; give it a value or remove it"
                )
            })
        }));
        if let Some(file) = &self.access.clients {
            notes.extend(check_clients(file).await.unwrap_or_default());
        }
        if self.epp.scorer_timeout > self.epp.serve.decision_timeout {
            let note = "epp.scorer_timeout ends at epp.serve.decision_timeout, which is shorter";
            notes.push(note.to_owned());
        }
        notes
    }
}

/// A note on a variable that looks like ours and is no setting.
fn unread(name: &str) -> Option<String> {
    let upper = name.to_uppercase();
    let rest = upper
        .strip_prefix("KVATLAS_")
        .filter(|_| !name.starts_with("KVATLAS__"))?;
    let words: Vec<_> = rest.split('_').filter(|word| !word.is_empty()).collect();
    let mut meant = Vec::new();
    let defaults = serde_json::to_value(Config::default()).ok()?;
    variables_of("KVATLAS", &defaults, &mut meant);
    let ending = format!("_{}", words.join("_"));
    meant.retain(|variable| variable.replace("__", "_").ends_with(&ending));
    // Kubernetes sets variables such as KVATLAS_EPP_SERVICE_HOST for each Service.
    let is_of_service = words.contains(&"SERVICE") || words.contains(&"PORT");
    let meant = match &meant[..] {
        [only] if words != ["PORT"] => only.as_str(),
        _ if is_of_service => return None,
        _ => "KVATLAS__SECTION__KEY",
    };
    Some(format!(
        "the variable {name} is not read; a setting is written {meant}"
    ))
}

fn variables_of(name: &str, value: &serde_json::Value, found: &mut Vec<String>) {
    match value.as_object().filter(|section| !section.is_empty()) {
        None => found.push(name.to_owned()),
        Some(section) => {
            for (key, value) in section {
                variables_of(&format!("{name}__{}", key.to_uppercase()), value, found);
            }
        }
    }
}
