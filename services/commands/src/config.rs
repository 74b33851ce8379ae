//! `kvatlas config`: check or print the configuration.

use std::collections::{BTreeSet, HashSet};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Error, Result, bail};
use common_server::access::{check_clients, read_keys};
use common_server::config::{ValidationErrors, yaml};
use common_server::finding::Finding;
use common_server::tls::{ClientTlsPaths, ReloadingServerCertificate, TlsClient, TlsSource};
use pool_discovery::{ENDPOINTS_MAX, EndpointLists, follow_files};
use router_decision::PickerSettings;
use router_gateway::Keys;
use scorer_prompt::{HubError, LibraryError, LoadError, ModelLibrary, with_causes};
use serde_json::{Value, json};
use services_config::{Config, ConfigArgs, Role};

use crate::cli::{Cli, ConfigAction};
use crate::progress::ProgressLine;

/// Checks or prints. A wrong configuration fails with all its validation errors.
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
                let errors = checked
                    .as_ref()
                    .err()
                    .map(errors_as_json)
                    .unwrap_or_default();
                println!("{}", json!({ "mistakes": errors, "notes": notes }));
                return Ok(ExitCode::from(if checked.is_ok() { 0 } else { 2 }));
            }

            let notes = checked?;
            println!("configuration is valid");
            for note in notes {
                println!("{note}");
            }
        }
        ConfigAction::Print { source, json } => {
            let config = services_config::load(source, Vec::new(), None)?;
            if *json {
                println!("{}", serde_json::to_string(&config)?);
            } else {
                print!("{}", yaml::to_string(&config)?);
            }
        }
    }
    Ok(ExitCode::SUCCESS)
}

fn errors_as_json(error: &Error) -> Vec<Value> {
    let Some(errors) = error.downcast_ref::<ValidationErrors>() else {
        return vec![json!({ "seen": format!("{error:#}") })];
    };
    let rows = errors.list().iter().map(|error| {
        json!({
            "setting": error.path,
            "seen": error.saw,
            "expected": error.want,
            "from": error.origin.as_ref().map(ToString::to_string),
        })
    });
    rows.collect()
}

/// Checks the configuration, and returns notes on settings that are valid but noteworthy.
async fn check(source: &ConfigArgs, role: Option<Role>, no_files: bool) -> Result<Vec<String>> {
    let config = services_config::load(source, Vec::new(), role)?;

    let warnings = config.warnings.iter();
    let mut notes =
        Vec::from_iter(warnings.map(|warning| format!("warning: {}", as_note(warning))));
    notes.extend(services_config::check_variables(&Cli::variables())?);
    notes.extend(config.notes().await);
    check_endpoint_count(&config.epp, no_files)?;
    if !no_files {
        check_files(&config, role, &mut notes).await?;
    }
    if role.is_none_or(Role::scores) {
        notes.extend(check_models(&config)?);
    }
    Ok(notes)
}

fn as_note(found: &Finding) -> String {
    format!("{}: {}; {}", found.subject, found.seen, found.fix)
}

/// Other checks report the endpoints and files that cannot be read.
fn check_endpoint_count(section: &PickerSettings, no_files: bool) -> Result<(), ValidationErrors> {
    let mut named: Vec<_> = section.named_endpoints().flatten().collect();
    named.extend(section.disaggregated_endpoints().unwrap_or_default());

    let mut setting = "epp.endpoints";
    if named.len() <= ENDPOINTS_MAX
        && !no_files
        && let Ok((lists, _)) = EndpointLists::among(&section.manifests)
    {
        named.extend(lists.endpoints());
        setting = "epp.manifests";
    }

    let urls: HashSet<_> = named
        .iter()
        .map(|endpoint| endpoint.url().to_string())
        .collect();
    let mut errors = ValidationErrors::new();
    if urls.len() > ENDPOINTS_MAX {
        let want = format!("at most {ENDPOINTS_MAX} in a pool; split it");
        errors.push(setting, format!("{} endpoints", urls.len()), want);
    }
    errors.into_result()
}

/// Reads the files that `role` reads at its start, or those of all roles. A file that the role
/// starts without is a note.
async fn check_files(config: &Config, role: Option<Role>, notes: &mut Vec<String>) -> Result<()> {
    let is_one_of = |roles: &[Role]| role.is_none_or(|role| roles.contains(&role));
    let epp = &config.epp;
    let gateway = &config.gateway;
    let mut results: Vec<(&str, Result<()>)> = Vec::new();
    let mut certificates = vec![("access.certificate", config.access.server_tls())];

    if let Some(file) = &config.access.clients {
        let checked = check_clients(file).await;
        results.push(("access.clients", checked.map(drop).map_err(Error::from)));
    }
    if is_one_of(&[Role::Standalone, Role::Epp, Role::Gateway]) {
        results.push(("epp.manifests", check_manifests(epp).await));
    }
    if is_one_of(&[Role::Standalone, Role::Epp]) && epp.is_used() {
        certificates.push(("epp.serve.certificates", epp.serve.tls_source()));
    }
    if is_one_of(&[Role::Store]) {
        certificates.push((
            "store.tls",
            services_config::store_server_tls(&config.store.tls)?,
        ));
    }
    if is_one_of(&[Role::Gateway]) {
        results.push((
            "gateway.keys",
            Keys::check_files(gateway.keys.clone(), None).map_err(Error::from),
        ));
        results.push((
            "gateway.engine_key",
            Keys::check_files(None, gateway.engine_key.clone()).map_err(Error::from),
        ));
        if let Some(folder) = &gateway.certificates {
            certificates.push(("gateway.certificates", TlsSource::directory(folder)));
        }
    }

    let mut findings = client_certificate_findings(config).await;
    for (setting, source) in certificates {
        let loaded = ReloadingServerCertificate::load(&source, &[], Duration::from_secs(60)).await;
        findings.extend(
            loaded
                .iter()
                .flatten()
                .flat_map(ReloadingServerCertificate::findings),
        );
        results.push((setting, loaded.map(drop).map_err(Error::from)));
    }
    notes.extend(findings.iter().map(as_note).collect::<BTreeSet<_>>());
    notes.extend(unreadable_key_files(config));
    notes.extend(unreadable_peer_authorities(config).await);

    let mut errors = ValidationErrors::new();
    for (setting, result) in results {
        if let Err(error) = result {
            errors.push(setting, format!("{error:#}"), "files that can be used");
        }
    }
    Ok(errors.into_result()?)
}

async fn client_certificate_findings(config: &Config) -> Vec<Finding> {
    let mut findings = config.store.source().client_tls().findings().await;
    for source in &config.scorer.stores {
        findings.extend(source.client_tls().findings().await);
    }
    if config
        .epp
        .scorers
        .iter()
        .any(|name| name.starts_with("https://"))
    {
        findings.extend(config.access.client_tls().findings().await);
    }
    findings
}

/// Reads the files of `epp.manifests` as a picker does, and asks no engine.
async fn check_manifests(section: &PickerSettings) -> Result<()> {
    let (_, manifests) = EndpointLists::among(&section.manifests)?;
    if manifests.is_empty() {
        return Ok(());
    }

    for settings in services_config::manifest_pools(section, &manifests) {
        follow_files(settings).await?;
    }
    Ok(())
}

/// These are not errors, because a scorer starts without its peers.
async fn unreadable_peer_authorities(config: &Config) -> Vec<String> {
    let mut notes = Vec::new();
    for peer in config.peer_scorers() {
        let tls = ClientTlsPaths {
            authority: peer.ca.clone(),
            identity: None,
        };
        if let Err(error) = TlsClient::new(tls).check().await {
            notes.push(format!(
                "scorer.peers[].ca: {} is not followed: {error}",
                peer.name
            ));
        }
    }
    notes
}

/// A note for each unreadable file with a key that this process would send.
fn unreadable_key_files(config: &Config) -> Vec<String> {
    let mut files = vec![
        ("access.token_file", &config.access.token_file),
        ("epp.scrape.key_file", &config.epp.scrape.key_file),
        ("gateway.engine_admin_key", &config.gateway.engine_admin_key),
        ("scorer.engines.key_file", &config.scorer.engines.key_file),
    ];
    files.extend(
        config
            .peers()
            .map(|peer| ("epp.peers[].key_file", &peer.key_file)),
    );
    files.extend(
        config
            .peer_scorers()
            .map(|peer| ("scorer.peers[].token_file", &peer.token_file)),
    );

    let mut notes = Vec::new();
    for (setting, file) in files {
        if let Some(file) = file
            && let Err(error) = read_keys(file)
        {
            notes.push(format!("{setting}: no key is sent: {error}"));
        }
    }
    notes
}

/// By default that holds only for a model's folder without a vocabulary that KVAtlas reads. Any other
/// failure is an error in the configuration.
fn is_left_to_engines(config: &Config, error: &LibraryError) -> bool {
    config.scorer.engines.prompts.unwrap_or_else(|| {
        let LibraryError::Load(error) = error else {
            return false;
        };
        matches!(&**error, LoadError::Missing { directory, .. } if directory.join("config.json").exists())
    })
}

/// Loads every model's tokenizer and chat template, as a scorer does, but without
/// the network.
fn check_models(config: &Config) -> Result<Vec<String>> {
    let mut library = services_config::library_settings(config)?;
    let offline = std::mem::replace(&mut library.hub.offline, true);
    let library =
        ModelLibrary::new(services_config::models_settings(config)?.with_sources(library));

    let mut notes = Vec::new();
    let mut unusable = Vec::new();
    for model in config.models.iter().filter(|model| model.source.is_some()) {
        let name = &model.name;
        let _progress = ProgressLine::of(format!("loading the tokenizer of {name}"));
        match library.get(name) {
            Err(LibraryError::Hub(error))
                if !offline && matches!(*error, HubError::NotCached { .. }) =>
            {
                notes.push(format!(
                    "model {name}: not checked; scorers fetch it from the hub"
                ));
            }
            Err(error) if is_left_to_engines(config, &error) => {
                let reason = with_causes(&error);
                notes.push(format!("model {name}: left to its engines: {reason}"));
            }
            Err(error) => unusable.push(format!("\n  model {name}: {}", with_causes(&error))),
            Ok(loaded) => {
                if let Some(reason) = loaded.chat_error() {
                    notes.push(format!(
                        "model {name}: KVAtlas cannot tokenize its chats: {reason}"
                    ));
                }
            }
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pool_has_a_limit_on_its_endpoints() {
        let is_valid = |count: usize| {
            let section = PickerSettings {
                endpoints: (1..=count)
                    .map(|port| format!("127.0.0.1:{port}"))
                    .collect(),
                ..PickerSettings::default()
            };
            check_endpoint_count(&section, false).is_ok()
        };
        assert!(is_valid(ENDPOINTS_MAX) && !is_valid(ENDPOINTS_MAX + 1));
    }
}
