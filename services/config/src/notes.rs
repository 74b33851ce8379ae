//! Warnings about settings and environment variables that are valid, but probably mistakes.

use common_server::access::check_clients;
use futures::future::BoxFuture;
use indexer_store::{Backend, RedisSource};

use crate::config::Config;

/// The beginning of every variable that stands for a setting.
const SETTING_PREFIX: &str = "KVATLAS__";

impl Config {
    /// A role logs these at its start, and `kvatlas config check` prints them. `of_commands` are the
    /// environment variables that commands read.
    pub fn notes(&self, of_commands: Vec<String>) -> BoxFuture<'_, Vec<String>> {
        Box::pin(async move {
            let mut notes = Vec::from_iter(self.telemetry.note());
            notes.extend(self.ingest.note().map(str::to_owned));
            notes.extend(unread_variables(&of_commands));
            notes.extend(empty_variables());
            notes.extend(uninherited_store_settings(self));

            if self.store.peers.len() == 2 {
                let note =
                    "store.peers has two nodes, so the loss of either stops the store; list three";
                notes.push(note.to_owned());
            }
            if let Some(file) = &self.access.clients {
                notes.extend(check_clients(file).await.unwrap_or_default());
            }
            if self.epp.scorer_timeout > self.epp.serve.decision_timeout {
                let note =
                    "epp.scorer_timeout ends at epp.serve.decision_timeout, which is shorter";
                notes.push(note.to_owned());
            }
            notes
        })
    }
}

/// Notes on what section `store` sets, and an entry of `scorer.stores` lacks.
fn uninherited_store_settings(config: &Config) -> Vec<String> {
    let store = &config.store;
    let has_credentials = |redis: &RedisSource| redis.password_file.is_some() || redis.ca.is_some();
    let has_prefix = |redis: &RedisSource| redis.prefix != RedisSource::default().prefix;

    let mut notes = Vec::new();
    for (index, entry) in config.scorer.stores.iter().enumerate() {
        let lacks = |has: fn(&RedisSource) -> bool| has(&store.redis) && !has(&entry.redis);
        let key = match entry.backend {
            Backend::Raft if store.tls.ca.is_some() && entry.tls.ca.is_none() => "tls",
            Backend::Redis if lacks(has_credentials) || lacks(has_prefix) => "redis",
            Backend::Redis if store.blocks.is_some() && entry.blocks.is_none() => "blocks",
            _ => continue,
        };
        notes.push(format!(
            "store.{key} does not apply to scorer.stores.{index}; if that store needs it, repeat it \
             in scorer.stores.{index}.{key}"
        ));
    }
    notes
}

/// Notes on variables that look like ours, but that no command and no setting reads.
fn unread_variables(of_commands: &[String]) -> Vec<String> {
    let mut notes = Vec::new();

    for (name, _) in std::env::vars_os() {
        let name = name.to_string_lossy().into_owned();
        if of_commands.contains(&name) || name.starts_with(SETTING_PREFIX) {
            continue;
        }
        if let Some(meant) = probably_meant(&name) {
            notes.push(format!(
                "the variable {name} is not read; a setting is written {meant}"
            ));
        }
    }
    notes
}

fn empty_variables() -> Vec<String> {
    let mut notes = Vec::new();
    for (name, value) in std::env::vars_os() {
        if let Some(name) = name.to_str()
            && name.starts_with(SETTING_PREFIX)
            && value.to_str().is_some_and(|value| value.trim().is_empty())
        {
            notes.push(format!(
                "the variable {name} is empty, which unsets the setting, also where the \
                 configuration file has it; give it a value or remove it"
            ));
        }
    }
    notes
}

/// The setting's variable that `name` resembles, or the general form if no single one does. `None`
/// if `name` is not meant for this program.
fn probably_meant(name: &str) -> Option<String> {
    let upper = name.to_uppercase();
    let rest = upper.strip_prefix("KVATLAS_")?;
    let words: Vec<_> = rest.split('_').filter(|word| !word.is_empty()).collect();

    let defaults = serde_json::to_value(Config::default()).ok()?;
    let mut similar = Vec::new();
    collect_variables("KVATLAS", &defaults, &mut similar);
    let ending = format!("_{}", words.join("_"));
    similar.retain(|variable| variable.replace("__", "_").ends_with(&ending));

    // Kubernetes sets variables such as KVATLAS_EPP_SERVICE_HOST and KVATLAS_PORT for each Service.
    let is_of_service = words.contains(&"SERVICE") || words.contains(&"PORT");
    match &similar[..] {
        [only] if words != ["PORT"] => Some(only.clone()),
        _ if is_of_service => None,
        _ => Some("KVATLAS__SECTION__KEY".to_owned()),
    }
}

/// Adds the variable of each setting in `value`, whose own variable is `name`.
fn collect_variables(name: &str, value: &serde_json::Value, found: &mut Vec<String>) {
    match value.as_object() {
        Some(section) if !section.is_empty() => {
            for (key, value) in section {
                collect_variables(&format!("{name}__{}", key.to_uppercase()), value, found);
            }
        }
        _ => found.push(name.to_owned()),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn uninherited_store_settings_are_noted_with_their_path() {
        let config = json!({
            "store": {"tls": {"ca": "ca.crt"}, "redis": {"password_file": "secret"}},
            "scorer": {"stores": [
                {"backend": "raft", "tls": {"ca": "other.crt"}},
                {"backend": "raft"},
                {"backend": "redis"},
            ]},
        });

        let notes = uninherited_store_settings(&serde_json::from_value(config).unwrap());

        let places: Vec<_> = notes
            .iter()
            .filter_map(|note| note.rsplit(' ').next())
            .collect();
        assert_eq!(places, ["scorer.stores.1.tls", "scorer.stores.2.redis"]);
    }
}
