//! Which recordings are played, as which endpoints, under which configuration.

use std::path::Path;

use anyhow::Result;
use common_server::config::ListenAddress;
use indexer_ingest::BindSettings;
use proto_model::{Lora, Profile};
use services_commands::DemoArgs;
use services_config::{Config, EngineSection, ModelSection};

use super::Scenario;
use super::recording::{ADAPTER, EngineMeta, Recording};

/// The model that the recorded servers were started with.
const MODEL: &str = "Qwen3-32B";

/// The recordings in `folder`, each played as an endpoint of its own.
pub(super) fn scenarios(args: &DemoArgs, folder: &Path) -> Result<Vec<Scenario>> {
    let traces = folder.join("traces");
    let by_engine_hash = args.profile == "engine";
    let only = args.only.as_deref().unwrap_or_default();

    let mut scenarios = Vec::new();
    for tag in Recording::tags(&traces)? {
        if !tag.contains(only) {
            continue;
        }
        let recording = Recording::load(&traces, &tag)?;

        // Servers that need no hash rules share one model.
        let model = if needs_hash_rules(&recording.meta, by_engine_hash) {
            format!("{MODEL}/{tag}")
        } else {
            MODEL.to_owned()
        };
        scenarios.push(Scenario {
            address: format!("10.0.0.{}:8000", scenarios.len() + 1),
            model,
            recording,
            by_engine_hash,
        });
    }
    Ok(scenarios)
}

/// A configuration with free ports and one model section per model name.
pub(super) fn config(scenarios: &[Scenario], folder: &Path) -> Config {
    let mut config = on_free_ports();
    for scenario in scenarios {
        if config
            .models
            .iter()
            .all(|model| model.name != scenario.model)
        {
            config.models.push(model(scenario, folder));
        }
    }
    config
}

/// The defaults, with free ports on loopback and a quiet log.
pub(super) fn on_free_ports() -> Config {
    let mut config = Config::default();
    config.ingest.bind = vec![BindSettings::new("tcp://127.0.0.1:0")];
    config.scorer.grpc = ListenAddress::loopback(0);
    config.scorer.http = ListenAddress::loopback(0);
    config.telemetry.log_level = "warn".to_owned();
    config
}

fn model(scenario: &Scenario, folder: &Path) -> ModelSection {
    let meta = &scenario.recording.meta;
    let rules = EngineSection {
        algorithm: meta.algorithm,
        hash_seed: Some(meta.seed.clone()),
        version: meta.vllm.version.parse().ok(),
        lookahead_tokens: meta.lookahead_tokens(),
    };
    let adapter = |path: &str| Lora {
        name: ADAPTER.to_owned(),
        id: None,
        path: Some(path.to_owned()),
    };
    let profile = if scenario.by_engine_hash {
        Profile::Engine
    } else {
        Profile::Content
    };

    ModelSection {
        name: scenario.model.clone(),
        source: Some(folder.join("model").display().to_string()),
        profile,
        engine: needs_hash_rules(meta, scenario.by_engine_hash).then_some(rules),
        adapters: meta.adapter_path().map(adapter).into_iter().collect(),
        ..Default::default()
    }
}

/// Whether the server's own hashes have to be computed. vLLM before 0.17 hashes salts and images,
/// but does not publish them.
fn needs_hash_rules(meta: &EngineMeta, by_engine_hash: bool) -> bool {
    by_engine_hash || meta.vllm.version.starts_with("0.10.")
}
