//! Settings that a crate takes from several sections, or shares with another crate.

pub(crate) mod policy_model;
pub(crate) mod pools;
pub(crate) mod stores;

use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use common_server::config::read_bounded;
use common_server::memory;
use common_server::proxy::bypasses_proxy;
use indexer_ingest::{EngineKind, IngestSettings};
use indexer_store::{Backend, EmbeddedSettings, MemoryCapacity};
use proto_model::Medium;
use proto_model::engine::EngineHasher;
use scorer_prompt::{
    Engine, HubSettings, LibrarySettings, ModelLocation, ModelSource, ServingSettings,
};
use scorer_server::{ModelsSettings, SharedTierSettings};

use crate::config::Config;
use crate::models::{EngineSection, ModelSection, is_directory};

/// The longest pause before a replay when other ingestors may subscribe to the same engine.
const SHARED_REPLAY_PAUSE: Duration = Duration::from_secs(1);

/// How long an engine's pod may take from its first connection until it is ready.
const POD_JOINING_TIME: Duration = Duration::from_secs(300);

/// The largest chat template file that is read, in bytes.
const TEMPLATE_LIMIT: u64 = 1 << 20;

/// Section `ingest`, with what the ingestor needs of other sections.
pub fn ingest_settings(config: &Config) -> Result<IngestSettings> {
    let is_common_cpu_tier = |tier: &SharedTierSettings| {
        tier.endpoints.is_empty() && matches!(tier.medium.parse(), Ok(Medium::Cpu))
    };
    let mut ingest = IngestSettings {
        cluster: config.cluster.clone(),
        is_alone: config.store.backend == Backend::Embedded,
        is_cpu_tier_shared: config.scorer.shared_tiers.iter().any(is_common_cpu_tier),
        ..config.ingest.clone()
    };

    for model in &config.models {
        ingest.models.push(indexer_ingest::ModelSettings {
            aliases: model.aliases.clone(),
            profile: model.profile,
            block_size: model.block_size,
            hash: hasher(model)?.map(|hasher| hasher.rules().clone()),
            adapters: model.adapters.clone(),
            engine: match model.server {
                Engine::Vllm(_) => EngineKind::Vllm,
                Engine::Sglang(_) => EngineKind::Sglang,
            },
            reports_reuse: model.reports_reuse,
            gpu_only: model.gpu_only,
            ..indexer_ingest::ModelSettings::new(&model.name)
        });
    }

    if !ingest.is_alone {
        ingest.replay_pause = SHARED_REPLAY_PAUSE;
    }
    if config.epp.is_in_kubernetes() {
        ingest.joining_time = POD_JOINING_TIME;
    }
    Ok(ingest)
}

/// The scorer's models, checked by the scorer too.
pub fn models_settings(config: &Config) -> Result<ModelsSettings> {
    let mut models = Vec::new();
    for model in &config.models {
        let source = match &model.source {
            Some(text) => Some(source(text, model)?),
            None => None,
        };
        models.push(scorer_server::ModelSettings {
            name: model.name.clone(),
            aliases: model.aliases.clone(),
            source,
            profile: model.profile,
            hasher: hasher(model)?,
            has_sglang_keys: model.has_sglang_keys(),
            block_size: model.block_size,
            eagle: model.eagle,
            has_event_settings: model.gpu_only
                || model.reports_reuse
                || model.profile == proto_model::Profile::Engine,
            adapters: model.adapters.clone(),
        });
    }
    Ok(ModelsSettings { models })
}

/// A directory, or else a name on the hub.
fn source(text: &str, model: &ModelSection) -> Result<ModelSource> {
    let location = if is_directory(text) {
        ModelLocation::Directory(text.into())
    } else {
        let name = model
            .hub_model(text)
            .with_context(|| format!("models {}", model.name))?;
        ModelLocation::Hub(name)
    };

    let chat_template = model
        .chat_template
        .as_deref()
        .map(template_file)
        .transpose()?;
    let options = ServingSettings {
        chat_template,
        engine: rendered_by(model),
        content_format: model.content_format,
        exclude_unused_tools: model.exclude_unused_tools,
        reasoning_efforts: model.reasoning_efforts.clone(),
        template_variables: model.chat_template_kwargs.clone(),
        max_model_len: model.max_model_len,
        ..Default::default()
    };
    Ok(ModelSource { location, options })
}

/// The engine that renders the model's prompts. A vLLM without a version takes `engine.version`.
fn rendered_by(model: &ModelSection) -> Engine {
    let hashed = model.engine.as_ref().and_then(|engine| engine.version);
    match model.server {
        Engine::Vllm(None) => Engine::Vllm(hashed),
        engine => engine,
    }
}

fn template_file(path: &Path) -> Result<String> {
    // A byte order mark is kept, because engines keep it too and begin every prompt with it.
    read_bounded(path, TEMPLATE_LIMIT)
        .and_then(|bytes| String::from_utf8(bytes).map_err(std::io::Error::other))
        .with_context(|| format!("models[].chat_template {}", path.display()))
}

fn hasher(model: &ModelSection) -> Result<Option<EngineHasher>> {
    let hasher = model.engine.as_ref().map(EngineSection::hasher).transpose();
    hasher.with_context(|| format!("models {}", model.name))
}

pub fn library_settings(config: &Config) -> Result<LibrarySettings> {
    let hub = &config.hub;
    let mut settings = HubSettings::from_variables(|name| std::env::var(name).ok());
    settings.proxies.bypass = Some(bypasses_proxy);

    if let Some(endpoint) = &hub.endpoint {
        settings.endpoint.clone_from(endpoint);
    }
    if let Some(cache) = &hub.cache {
        settings.cache.clone_from(cache);
    }
    if let Some(path) = &hub.token_file {
        settings.token = None;
        settings.token_file = Some(path.clone());
    }
    settings.offline |= hub.offline;
    settings.timeout = hub.timeout.duration();

    Ok(LibrarySettings {
        hub: settings,
        token_cache_bytes: config.scorer.token_cache.map(|size| size.0),
        ..Default::default()
    })
}

/// The memory per block in the store's tables.
const BLOCK_BYTES: usize = 48;

/// The embedded store's settings. It has only one process, so its default limit may exceed that of
/// other stores, if the blocks fit into a quarter of the memory.
pub fn embedded_settings(config: &Config) -> EmbeddedSettings {
    let mut state = stores::state_settings(&config.store.source());
    state.ring_bytes = stores::history_bytes(config);
    state.read_capacity = || Some(MemoryCapacity::of_embedded(memory::share(1) as u64));
    // With a journal, a client of `Index.Watch` may resume from before the start.
    state.expects_one_watch = config.store.data.is_none();
    if config.store.blocks.is_none() {
        let capacity = memory::share(4) / BLOCK_BYTES;
        state.limits.blocks = state.limits.blocks.max(capacity);
    }

    EmbeddedSettings {
        state,
        ..Default::default()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hub_settings_get_the_exceptions_of_no_proxy() {
        let settings = library_settings(&Config::default()).unwrap();
        assert!(settings.hub.proxies.bypass.is_some());
    }
}
