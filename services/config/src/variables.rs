//! Finds the environment variables that look like ours, but that no command and no setting reads.

use common_server::config::{Origin, ValidationErrors};

use crate::config::Config;

/// The beginning of every variable that stands for a setting.
const SETTING_PREFIX: &str = "KVATLAS__";

/// Whoever sets a variable with such a word believes that it protects something.
const ACCESS_WORDS: [&str; 10] = [
    "ACCESS",
    "ALLOW",
    "CERTIFICATE",
    "CERTIFICATES",
    "CLIENTS",
    "KEY",
    "KEYS",
    "NETWORKS",
    "PRIVATE",
    "TLS",
];

/// Returns a note on each unread variable that may be a script's own. `of_commands` are the variables
/// that commands read.
///
/// # Errors
/// For each unread variable that spells a setting, or that concerns access.
pub fn check_variables(of_commands: &[String]) -> Result<Vec<String>, ValidationErrors> {
    let names = std::env::vars_os().map(|(name, _)| name.to_string_lossy().into_owned());
    check(names.filter(|name| !of_commands.contains(name)))
}

fn check(names: impl Iterator<Item = String>) -> Result<Vec<String>, ValidationErrors> {
    let mut settings = Vec::new();
    let defaults = serde_json::to_value(Config::default()).unwrap_or_default();
    collect_variables("KVATLAS", &defaults, &mut settings);

    let mut notes = Vec::new();
    let mut errors = ValidationErrors::new();
    for name in names.filter(|name| !name.starts_with(SETTING_PREFIX)) {
        let upper = name.to_uppercase();
        let all_words = words(&upper);
        let ["KVATLAS", own_words @ ..] = &all_words[..] else {
            continue;
        };

        // Kubernetes sets variables such as KVATLAS_EPP_SERVICE_HOST and KVATLAS_PORT for each Service.
        let may_be_of_service = own_words.contains(&"SERVICE") || own_words.contains(&"PORT");

        let spelt = settings.iter().find(|setting| words(setting) == all_words);
        let meant = match spelt.or_else(|| only_one_ending_with(own_words, &settings)) {
            Some(setting) if own_words != ["PORT"] => setting.as_str(),
            _ if may_be_of_service || own_words.is_empty() => continue,
            _ => "KVATLAS__SECTION__KEY",
        };

        let concerns_access = own_words.iter().any(|word| ACCESS_WORDS.contains(word));
        if (spelt.is_some() || concerns_access) && !may_be_of_service {
            let want =
                format!("{meant}, or a name without KVATLAS if it is meant for another program");
            errors.push_from(
                "",
                "a variable that is not read",
                &want,
                Origin::Environment(name),
            );
        } else {
            notes.push(format!(
                "the variable {name} is not read; a setting is written {meant}"
            ));
        }
    }
    errors.into_result().map(|()| notes)
}

fn words(name: &str) -> Vec<&str> {
    name.split('_').filter(|word| !word.is_empty()).collect()
}

fn only_one_ending_with<'a>(ending: &[&str], settings: &'a [String]) -> Option<&'a String> {
    let mut similar = settings
        .iter()
        .filter(|setting| words(setting).ends_with(ending));
    similar.next().filter(|_| similar.next().is_none())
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
    use super::*;

    fn check_one(name: &str) -> Result<Vec<String>, ValidationErrors> {
        check(std::iter::once(name.to_owned()))
    }

    #[test]
    fn misspelt_variable_of_a_setting_or_of_access_is_an_error() {
        for (name, meant) in [
            ("KVATLAS_GATEWAY_KEYS", "KVATLAS__GATEWAY__KEYS"),
            ("kvatlas__gateway__keys", "KVATLAS__GATEWAY__KEYS"),
            ("KVATLAS_PRIVATE", "KVATLAS__ACCESS__PRIVATE"),
            ("KVATLAS_STORE__DATA", "KVATLAS__STORE__DATA"),
            ("KVATLAS_ACCESS_CLIENT", "KVATLAS__SECTION__KEY"),
            ("KVATLAS_API_KEY", "KVATLAS__SECTION__KEY"),
        ] {
            let said = check_one(name).unwrap_err().to_string();

            assert!(said.contains(name) && said.contains(meant), "{said}");
        }
    }

    #[test]
    fn variables_of_kubernetes_and_of_scripts_are_no_errors() {
        for (name, notes) in [
            ("KVATLAS__GATEWAY__KEYS", 0),
            ("KVATLAS_ACCESS_SERVICE_HOST", 0),
            ("KVATLAS_TLS_PORT_443_TCP", 0),
            ("KVATLAS_PORT", 0),
            ("OPENAI_API_KEY", 0),
            ("KVATLAS_SCORER_ENGINES_PORT", 1),
            ("KVATLAS_NAMESPACE", 1),
            ("KVATLAS_GATEWAY_URL", 1),
        ] {
            assert_eq!(
                check_one(name).map(|found| found.len()),
                Ok(notes),
                "{name}"
            );
        }
    }
}
