//! `kvatlas config`: check or print the configuration.

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Error, Result, bail};
use common_server::access::{check_clients, read_keys};
use common_server::config::{Mistakes, to_yaml};
use common_server::tls::{Certificates, TlsSource};
use router_gateway::Keys;
use scorer_prompt::{HubError, LibraryError, ModelLibrary, with_causes};
use serde_json::{Value, json};

use crate::commands::progress::Progress;
use crate::config::cli::{ConfigAction, ConfigArgs};
use crate::config::wiring;
use crate::config::{self, Config, Role};
use crate::roles::epp::Pool;

/// Checks or prints. A wrong configuration is an error that lists every mistake.
#[expect(
    clippy::print_stdout,
    reason = "the configuration is this command's output"
)]
pub(crate) async fn run(action: &ConfigAction) -> Result<ExitCode> {
    match action {
        ConfigAction::Check {
            source,
            role,
            no_files,
            json,
        } => {
            let checked = Box::pin(check(source, *role, *no_files)).await;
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
async fn check(source: &ConfigArgs, role: Option<Role>, no_files: bool) -> Result<Vec<String>> {
    let config = config::load(source, Vec::new(), role)?;
    let mut notes = config.notes().await;
    if !no_files {
        check_files(&config, role, &mut notes).await?;
    }
    if role.is_none_or(Role::scores) {
        notes.extend(check_models(&config)?);
    }
    notes.extend(config.scorer.without_effect().map(str::to_owned));
    notes.extend(config.epp.policy.without_effect());
    Ok(notes)
}

/// Reads the files that `role` reads at its start, or those of all roles. A file that the role
/// starts without is a note.
async fn check_files(config: &Config, role: Option<Role>, notes: &mut Vec<String>) -> Result<()> {
    let is = |roles: &[Role]| role.is_none_or(|role| roles.contains(&role));
    let (epp, gateway) = (&config.epp, &config.gateway);
    let mut read: Vec<(&str, Result<()>)> = Vec::new();
    let mut ports = vec![("access.certificate", config.access.server_tls())];
    if let Some(file) = &config.access.clients {
        read.push((
            "access.clients",
            check_clients(file).await.map(drop).map_err(Error::from),
        ));
    }
    if is(&[Role::Standalone, Role::Epp, Role::Gateway]) {
        read.push(("epp.manifests", Pool::check_files(epp).await));
    }
    if is(&[Role::Standalone, Role::Epp]) && epp.is_used() {
        ports.push(("epp.serve.certificates", epp.serve.tls_source()));
    }
    if is(&[Role::Store]) {
        ports.push(("store.tls", wiring::stores::server_tls(&config.store.tls)?));
    }
    if is(&[Role::Gateway]) {
        let mut keys = |clients, engines| {
            let doubt = Keys::check_files(clients, engines)?;
            notes.extend(doubt.map(|it| format!("gateway.keys, {it}; the whole line is the key")));
            Ok(())
        };
        read.push(("gateway.keys", keys(gateway.keys.clone(), None)));
        read.push(("gateway.engine_key", keys(None, gateway.engine_key.clone())));
        let source = gateway.certificates.as_deref().map(TlsSource::directory);
        ports.extend(source.map(|source| ("gateway.certificates", source)));
    }
    for (key, source) in ports {
        let loaded = Certificates::load(&source, &[], Duration::from_secs(60)).await;
        read.push((key, loaded.map(drop).map_err(Error::from)));
    }
    for (key, file) in [
        ("access.token_file", &config.access.token_file),
        ("epp.scrape.key_file", &epp.scrape.key_file),
        ("scorer.engines.key_file", &config.scorer.engines.key_file),
    ]
    .into_iter()
    .chain(
        config
            .peers()
            .map(|peer| ("epp.peers[].key_file", &peer.key_file)),
    ) {
        let error = file.as_deref().and_then(|file| read_keys(file).err());
        notes.extend(error.map(|error| format!("{key}: no key is sent: {error}")));
    }
    let mut mistakes = Mistakes::new();
    for (key, result) in read {
        if let Err(error) = result {
            mistakes.push(key, format!("{error:#}"), "files that can be used");
        }
    }
    Ok(mistakes.into_result()?)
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
