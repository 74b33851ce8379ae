//! `kvatlas config`: check or print the configuration.

use std::process::ExitCode;

use anyhow::{Error, Result, bail};
use scorer_prompt::{HubError, LibraryError, ModelLibrary, with_causes};
use serde_json::{Value, json};
use services_edge::config::{Mistakes, to_yaml};

use crate::cli::{ConfigAction, ConfigArgs};
use crate::config::{self, Config, Role};
use crate::progress::Progress;
use crate::wiring;

/// Checks or prints. A wrong configuration is an error that lists every mistake.
#[expect(
    clippy::print_stdout,
    reason = "the configuration is this command's output"
)]
pub(crate) fn run(action: &ConfigAction) -> Result<ExitCode> {
    match action {
        ConfigAction::Check { source, role, json } => {
            let checked = check(source, *role);
            if *json {
                let notes = checked.as_deref().unwrap_or_default();
                let mistakes = checked.as_ref().err().map(mistakes).unwrap_or_default();
                println!("{}", json!({ "mistakes": mistakes, "notes": notes }));
                return Ok(ExitCode::from(if checked.is_ok() { 0 } else { 2 }));
            }
            let notes = checked?;
            println!("configuration is right");
            notes.iter().for_each(|note| println!("{note}"));
        }
        ConfigAction::Print { source, json } => {
            let config = config::load(source, Vec::new(), None)?;
            match json {
                true => println!("{}", serde_json::to_string(&config)?),
                false => print!("{}", to_yaml(&config)?),
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn mistakes(error: &Error) -> Vec<Value> {
    let Some(errors) = error.downcast_ref::<Mistakes>() else {
        return vec![json!({ "seen": format!("{error:#}") })];
    };
    let mistakes = errors.list().iter().map(|mistake| {
        json!({
            "setting": mistake.path,
            "seen": mistake.saw,
            "expected": mistake.want,
            "from": mistake.origin.as_ref().map(ToString::to_string),
        })
    });
    mistakes.collect()
}

/// Checks the configuration, and returns notes on settings that are valid but noteworthy.
fn check(source: &ConfigArgs, role: Option<Role>) -> Result<Vec<String>> {
    let config = config::load(source, Vec::new(), role)?;
    let mut notes = match role.is_none_or(Role::scores) {
        true => check_models(&config)?,
        false => Vec::new(),
    };
    notes.extend(config.scorer.without_effect().map(str::to_owned));
    notes.extend(config.epp.policy.without_effect());
    Ok(notes)
}

/// Loads every model's tokenizer and chat template, as a scorer does, but without
/// the network.
fn check_models(config: &Config) -> Result<Vec<String>> {
    let mut library = wiring::library(&config.hub)?;
    let offline = std::mem::replace(&mut library.hub.offline, true);
    let library = ModelLibrary::new(wiring::models(config)?.with_sources(library));
    let (mut notes, mut unusable) = (Vec::new(), Vec::new());
    for model in config.models.iter().filter(|model| model.source.is_some()) {
        let name = &model.name;
        let _progress = Progress::of(format!("loading the tokenizer of {name}"));
        match library.get(name) {
            Err(LibraryError::Hub(error))
                if !offline && matches!(*error, HubError::NotCached { .. }) =>
            {
                notes.push(format!(
                    "model {name}: not looked at; scorers fetch it from the hub"
                ));
            }
            Err(error) if config.scorer.engines.prompts => {
                let reason = with_causes(&error);
                notes.push(format!("model {name}: left to its engines: {reason}"));
            }
            Err(error) => unusable.push(format!("\n  model {name}: {}", with_causes(&error))),
            Ok(loaded) => notes.extend(
                loaded
                    .chat_error()
                    .map(|reason| format!("model {name}: chats have no tokens here: {reason}")),
            ),
        }
    }
    if !unusable.is_empty() {
        bail!(
            "{} models cannot be used{}",
            unusable.len(),
            unusable.concat()
        );
    }
    Ok(notes)
}
