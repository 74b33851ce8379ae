//! Converts configuration sections to each crate's settings.

pub(crate) mod memory;
pub(crate) mod policy_model;
pub(crate) mod stores;

use std::num::{NonZeroU32, NonZeroUsize};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result, anyhow};
use indexer_ingest::{
    BindSettings, ConnectSettings, EngineKind, Identity, IngestSettings, MediumLifetimes,
};
use indexer_store::EmbeddedSettings;
use proto_model::engine::EngineHasher;
use scorer_prompt::{
    Engine, HubModel, HubSettings, LibrarySettings, ModelLocation, ModelSource, RequestLimits,
    ServingSettings,
};
use scorer_server::{InstanceNames, ModelsSettings, ScorerLimits};
use services_edge::config::{ByteSize, read_bounded};

use crate::config::{
    Backend, BindTarget, Config, ConnectTarget, EngineSection, HubSection, IngestSection,
    ModelSection, ScorerSection, is_directory,
};

/// The revision of a hub's model where none is named.
const MAIN: &str = "main";

/// The longest pause before a replay when other ingestors may subscribe to the same engine.
const SHARED_REPLAY_PAUSE: Duration = Duration::from_secs(1);

/// The largest chat template file that is read, in bytes.
const TEMPLATE_LIMIT: u64 = 1 << 20;

/// The largest template that a trusted request may bring, in bytes.
const REQUEST_TEMPLATE_BYTES: usize = 64 << 10;

/// The ingestor's configuration, checked by the ingestor too.
pub(crate) fn ingest(config: &Config) -> Result<IngestSettings> {
    let section = &config.ingest;
    let mut ingest = IngestSettings {
        cluster: config.cluster.clone(),
        is_alone: config.store.backend == Backend::Embedded,
        ..Default::default()
    };
    for target in &section.bind {
        ingest.bind.push(bind(target, section)?);
    }
    for target in &section.connect {
        ingest.connect.push(connect(target, section)?);
    }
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
    ingest.bounds.message_bytes = at_least_one(section.message_bytes.as_usize());
    ingest.bounds.connections = at_least_one(section.connections);
    ingest.bounds.publishers = at_least_one(section.publishers);
    ingest.bounds.queue_messages = at_least_one(section.queue_messages);
    let buffers = memory::share(32).max(section.message_bytes.as_usize());
    let queue_bytes = section.queue_bytes.map_or(buffers, ByteSize::as_usize);
    ingest.bounds.queue_bytes = at_least_one(queue_bytes);
    ingest.bounds.offloaded_bytes = at_least_one(memory::share(8));
    ingest.older_readers = section.older_readers;
    ingest.lifetimes = MediumLifetimes {
        cpu: section.medium_lifetimes.cpu.duration(),
        disk: section.medium_lifetimes.disk.duration(),
        remote: section.medium_lifetimes.remote.duration(),
    };
    ingest.batching.delay = section.batch_delay.duration();
    ingest.replay.timeout = section.replay_timeout.duration();
    if config.store.backend != Backend::Embedded {
        ingest.replay.pause = SHARED_REPLAY_PAUSE;
    }
    ingest.validate().map_err(|mistakes| {
        let list = mistakes.iter();
        let list: String = list
            .map(|mistake| format!("\n  ingest: {mistake}"))
            .collect();
        anyhow!("{} mistakes in the configuration{list}", mistakes.len())
    })?;
    Ok(ingest)
}

fn bind(target: &BindTarget, section: &IngestSection) -> Result<BindSettings> {
    let address = target.address.parse().context("ingest.bind")?;
    Ok(BindSettings {
        ranks: NonZeroU32::new(target.ranks).unwrap_or(NonZeroU32::MIN),
        identity: identity(target.endpoint.as_ref(), target.model.as_ref()),
        replay_port: section.replay_port,
        require_source_address: section.require_source_address,
        topic_prefix: section.topic_prefix.clone(),
        ..BindSettings::new(address)
    })
}

fn connect(target: &ConnectTarget, section: &IngestSection) -> Result<ConnectSettings> {
    let address = target.address.parse().context("ingest.connect")?;
    let replay = target.replay.as_deref().map(str::parse).transpose();
    Ok(ConnectSettings {
        replay: replay.context("ingest.connect")?,
        identity: identity(target.endpoint.as_ref(), target.model.as_ref()),
        ranks: NonZeroU32::new(target.ranks).unwrap_or(NonZeroU32::MIN),
        topic_prefix: section.topic_prefix.clone(),
        ..ConnectSettings::new(address)
    })
}

/// Both parts are configured, or neither.
fn identity(address: Option<&String>, model: Option<&String>) -> Option<Identity> {
    let (address, model) = address.zip(model)?;
    Some(Identity {
        cluster: None,
        address: address.clone(),
        model: model.clone(),
    })
}

/// The scorer's models, checked by the scorer too.
pub(crate) fn models(config: &Config) -> Result<ModelsSettings> {
    let models = config.models.iter().map(|model| {
        Ok(scorer_server::ModelSettings {
            name: model.name.clone(),
            aliases: model.aliases.clone(),
            source: model
                .source
                .as_deref()
                .map(|text| source(text, model))
                .transpose()?,
            profile: model.profile,
            hasher: hasher(model)?,
            block_size: model.block_size,
            eagle: model.eagle,
            adapters: model.adapters.clone(),
        })
    });
    Ok(ModelsSettings {
        models: models.collect::<Result<_>>()?,
    })
}

/// A directory, or else a name on the hub.
fn source(text: &str, model: &ModelSection) -> Result<ModelSource> {
    let location = if is_directory(text) {
        ModelLocation::Directory(text.into())
    } else {
        let revision = model.revision.as_deref().unwrap_or(MAIN);
        let name = HubModel::at_revision(text, revision)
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
    read_bounded(path, TEMPLATE_LIMIT)
        .with_context(|| format!("models[].chat_template {}", path.display()))
}

fn hasher(model: &ModelSection) -> Result<Option<EngineHasher>> {
    let hasher = model.engine.as_ref().map(EngineSection::hasher).transpose();
    hasher.with_context(|| format!("models {}", model.name))
}

pub(crate) fn library(hub: &HubSection) -> Result<LibrarySettings> {
    let mut settings = HubSettings::from_variables(|name| std::env::var(name).ok());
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
        ..Default::default()
    })
}

/// The memory per block in the store's tables.
const BLOCK_BYTES: usize = 48;

/// The embedded store's settings. Processes that apply the same log need equal limits, whatever
/// their memory. An embedded store has only one process, so by default it may fill a quarter of the
/// memory.
pub(crate) fn store(config: &Config) -> EmbeddedSettings {
    let mut history = stores::history(config.store.blocks);
    history.ring_bytes = config.store.history.as_usize();
    if config.store.blocks.is_none() {
        let room = memory::share(4) / BLOCK_BYTES;
        history.limits.blocks = history.limits.blocks.max(room);
    }
    EmbeddedSettings {
        history,
        ..Default::default()
    }
}

pub(crate) fn scorer_limits(section: &ScorerSection) -> ScorerLimits {
    let cores = ScorerLimits::default().tokenizing;
    ScorerLimits {
        in_flight: section.in_flight,
        tokenizing: if section.tokenizing == 0 {
            cores
        } else {
            section.tokenizing
        },
        streams: section.streams,
        deadline: section.deadline.duration(),
        estimated_lifetime: section.estimated_lifetime.duration(),
        ..Default::default()
    }
}

pub(crate) fn request_limits(section: &ScorerSection) -> RequestLimits {
    let trusted = section.trust_request_chat_template;
    RequestLimits {
        body_bytes: section.request_bytes.as_usize(),
        template_bytes: if trusted { REQUEST_TEMPLATE_BYTES } else { 0 },
        ..Default::default()
    }
}

/// The endpoints' names in the APIs that are compatible with other indexes.
pub(crate) fn instances(section: &ScorerSection) -> Result<InstanceNames> {
    let named = section
        .instances
        .iter()
        .map(|(endpoint, id)| Ok((endpoint.parse()?, id.clone())));
    Ok(InstanceNames::new(named.collect::<Result<_>>()?))
}

fn at_least_one(value: usize) -> NonZeroUsize {
    NonZeroUsize::new(value).unwrap_or(NonZeroUsize::MIN)
}
