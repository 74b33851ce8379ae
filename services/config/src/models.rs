//! Sections `models` and `hub`: the configured models, and where their tokenizers come from.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use common_server::config::{HumanDuration, ValidationErrors};
use proto_model::engine::{EngineHasher, EngineVersion, HashAlgorithm, HashRules, HashRulesError};
use proto_model::{Lora, Profile};
use scorer_prompt::{ContentFormat, Engine, HubError, HubModel};
use serde::{Deserialize, Deserializer, Serialize, de};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct ModelSection {
    /// The model's name in requests and in KV event topics. Required.
    pub name: String,
    /// Other names of the same model.
    pub aliases: Vec<String>,
    /// The location of the tokenizer and chat template. Give a Hugging Face model name, or a
    /// directory as a path that is absolute or begins with a dot.
    pub source: Option<String>,
    /// The branch, tag or commit on the Hugging Face Hub, like vLLM's `--revision` and
    /// `--tokenizer-revision`. Default: `main`.
    pub revision: Option<String>,
    /// A chat template file, like vLLM's `--chat-template`. Default: the model's own.
    pub chat_template: Option<PathBuf>,
    /// Default values of template variables, like vLLM's `--default-chat-template-kwargs`.
    pub chat_template_kwargs: serde_json::Map<String, serde_json::Value>,
    /// How the template receives message content, like vLLM's `--chat-template-content-format`. The
    /// values are `string` (one text), `openai` (a list of parts) and `auto` (detected from the
    /// template). Default: `auto`.
    #[serde(deserialize_with = "format_unless_auto")]
    pub content_format: Option<ContentFormat>,
    /// Omit the tools from the prompt if a request forbids tool calls, like vLLM's
    /// `--exclude-tools-when-tool-choice-none`.
    pub exclude_unused_tools: bool,
    /// A map from reasoning efforts in requests to the names that the template knows, like vLLM's
    /// `--reasoning-effort-map`.
    pub reasoning_efforts: BTreeMap<String, String>,
    /// The engines' context length in tokens (`--max-model-len`). It is needed for requests that
    /// truncate their prompt to this length.
    pub max_model_len: Option<usize>,
    /// The kind of engine that serves the model, `vllm` or `sglang`. Add a version (`vllm 0.23.0`)
    /// to always render prompts as that version does. Otherwise [each engine's version is
    /// detected](tokenization.md#settings-learned-from-the-engines), or the newest known version
    /// is assumed. The kind also decides which tiers [`AllBlocksCleared`](kv-events.md#cache-resets)
    /// clears.
    pub server: Engine,
    /// Set this if the engines publish a block again when they reuse it, as vLLM does with
    /// `kv_cache_report_mode: full` and SGLang does with FlexKV. One removal event then removes the
    /// block. Otherwise each store event counts as a separate copy.
    pub reports_reuse: bool,
    /// Index only blocks in GPU memory. Use it with KV offloading tiers that [do not report
    /// evictions](kv-events.md#known-gaps).
    pub gpu_only: bool,
    /// How [block keys](api/block-keys.md#profiles) are computed: `content` or `engine`. The latter
    /// needs either the section `engine` or `server: sglang`.
    pub profile: Profile,
    /// The engines' block size in tokens. An engine with another block size causes a finding.
    pub block_size: Option<u32>,
    /// Set this if the engines use speculative decoding with EAGLE, EAGLE-3 or MTP
    /// (`--speculative-config`). It is needed only for vLLM up to 0.32, which then recomputes the
    /// last matched block without saying so in its KV events.
    pub eagle: bool,
    pub engine: Option<EngineSection>,
    pub adapters: Vec<Lora>,
    /// Those of `aliases` that are only the names of a pool's InferenceModels. They may be adapters.
    #[serde(skip)]
    pub pool_names: Vec<String>,
}

impl ModelSection {
    /// A model with default settings.
    pub(crate) fn named(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            ..Self::default()
        }
    }

    /// Whether block keys are SGLang's hashes. Section `engine` describes only vLLM's.
    pub(crate) fn has_sglang_keys(&self) -> bool {
        self.profile == Profile::Engine
            && matches!(self.server, Engine::Sglang(_))
            && self.engine.is_none()
    }

    /// The model `name` on the hub, at this section's revision.
    pub(crate) fn hub_model(&self, name: &str) -> Result<HubModel, HubError> {
        HubModel::at_revision(name, self.revision.as_deref().unwrap_or("main"))
    }
}

/// How a model's engines hash blocks.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct EngineSection {
    /// The engines' `--prefix-caching-hash-algo`: `sha256_cbor_64bit`, `sha256_cbor`,
    /// `xxhash_cbor`, `sha256`, `xxhash` or `builtin`. Required.
    pub algorithm: HashAlgorithm,
    /// The engines' `PYTHONHASHSEED`, if they set it.
    #[serde(default, deserialize_with = "number_or_text")]
    pub hash_seed: Option<String>,
    /// The engine's version. Default: newest known.
    #[serde(default)]
    pub version: Option<EngineVersion>,
    /// The number of tokens after a block that the engine includes in the block's hash. Use 1 with
    /// EAGLE, EAGLE-3 or MTP in vLLM 0.33 and later.
    #[serde(default)]
    pub lookahead_tokens: u32,
}

impl EngineSection {
    pub(crate) fn hasher(&self) -> Result<EngineHasher, HashRulesError> {
        EngineHasher::new(HashRules {
            lookahead_tokens: self.lookahead_tokens,
            ..HashRules::new(self.algorithm, self.hash_seed.clone(), self.version)
        })
    }
}

/// Whether `source` is an existing directory or is written like a path. A missing directory fails
/// only that model, when it is loaded.
pub(crate) fn is_directory(source: &str) -> bool {
    let path = Path::new(source);
    path.is_dir() || path.is_absolute() || source.starts_with('.')
}

/// Reads `auto`, the engines' word for automatic detection, as `None`.
fn format_unless_auto<'de, D: Deserializer<'de>>(
    deserializer: D,
) -> Result<Option<ContentFormat>, D::Error> {
    match Option::<String>::deserialize(deserializer)? {
        Some(text) if text != "auto" => {
            ContentFormat::deserialize(de::value::StringDeserializer::new(text)).map(Some)
        }
        _ => Ok(None),
    }
}

/// Accepts the seed as a number too. The engine hashes its text.
fn number_or_text<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Option<String>, D::Error> {
    #[derive(Deserialize)]
    #[serde(untagged, expecting = "the text of PYTHONHASHSEED, such as 42")]
    enum Seed {
        Number(u64),
        Text(String),
    }

    let seed = Option::<Seed>::deserialize(deserializer)?;
    Ok(seed.map(|seed| match seed {
        Seed::Number(number) => number.to_string(),
        Seed::Text(text) => text,
    }))
}

/// The model hub from which tokenizers are fetched by name.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct HubSection {
    /// The URL of the Hugging Face Hub or of a mirror. Default: `HF_ENDPOINT`, or the public Hub.
    pub endpoint: Option<String>,
    /// The Hugging Face cache directory. Default: `HF_HUB_CACHE`, `HF_HOME/hub`, or
    /// `~/.cache/huggingface/hub`.
    pub cache: Option<PathBuf>,
    /// A file with the access token. It is read each time a model is loaded. Default: `HF_TOKEN`,
    /// or the token that `hf auth login` saved.
    pub token_file: Option<PathBuf>,
    /// Use only the local cache, and download nothing.
    pub offline: bool,
    /// How long the download of one file may take.
    pub timeout: HumanDuration,
}

impl Default for HubSection {
    fn default() -> Self {
        Self {
            endpoint: None,
            cache: None,
            token_file: None,
            offline: false,
            timeout: HumanDuration::from_secs(60),
        }
    }
}

impl HubSection {
    pub(crate) fn check(&self, errors: &mut ValidationErrors) {
        if let Some(file) = &self.token_file
            && let Err(error) = std::fs::metadata(file)
        {
            errors.push("token_file", error, "a readable file");
        }

        if let Some(endpoint) = &self.endpoint
            && !(endpoint.starts_with("http://") || endpoint.starts_with("https://"))
        {
            let want = "a URL that begins with http:// or https://";
            errors.push("endpoint", endpoint, want);
        }
    }
}

/// From each name, alias and adapter to its model's name.
pub(crate) fn names(models: &[ModelSection]) -> BTreeMap<String, String> {
    let mut names = BTreeMap::new();
    for model in models {
        let adapters = model.adapters.iter().map(|adapter| &adapter.name);
        for name in adapters.chain(&model.aliases).chain([&model.name]) {
            names.insert(name.clone(), model.name.clone());
        }
    }
    names
}

/// From each name that is known to mean a base model to that model's name.
pub(crate) fn aliases(models: &[ModelSection]) -> BTreeMap<String, String> {
    let mut names = BTreeMap::new();
    for model in models {
        let aliases = model.aliases.iter();
        let aliases = aliases.filter(|name| !model.pool_names.contains(name));
        for name in aliases.chain([&model.name]) {
            names.insert(name.clone(), model.name.clone());
        }
    }
    names
}

pub(crate) fn check(models: &[ModelSection], errors: &mut ValidationErrors) {
    let mut names = BTreeSet::new();
    for (index, model) in models.iter().enumerate() {
        errors.below(index, |errors| {
            for name in std::iter::once(&model.name).chain(&model.aliases) {
                if !names.insert(name) {
                    let saw = format!("the name {name:?} twice");
                    errors.push("", saw, "each name for one model only");
                }
            }
            model.check(errors);
        });
    }
}

impl ModelSection {
    fn check(&self, errors: &mut ValidationErrors) {
        if self.name.is_empty() {
            errors.push("name", "empty", "the name that requests use");
        }
        if self.aliases.iter().any(String::is_empty) {
            errors.push("aliases", "an empty name", "other names that requests use");
        }
        self.check_adapters(errors);

        let has_tokenizer_settings = self.chat_template.is_some()
            || self.max_model_len.is_some()
            || !self.chat_template_kwargs.is_empty();
        if has_tokenizer_settings && self.source.is_none() {
            errors.push(
                "source",
                "nothing, but settings of a tokenizer",
                "the tokenizer that chat_template, chat_template_kwargs or max_model_len belong to",
            );
        }

        if let Some(size) = self.block_size
            && !(1..=proto_api::limits::BLOCK_SIZE).contains(&size)
        {
            errors.push("block_size", size, "the engines' --block-size");
        }
        if let Some(source) = &self.source
            && !is_directory(source)
        {
            self.check_hub_name(source, errors);
        }

        if let Some(Err(error)) = self.engine.as_ref().map(EngineSection::hasher) {
            errors.push("engine.algorithm", error, "rules that can be reproduced");
        }
        if self.profile == Profile::Engine && self.engine.is_none() && !self.has_sglang_keys() {
            let want =
                "algorithm and hash_seed, which profile `engine` needs unless server is sglang";
            errors.push("engine", "nothing", want);
        }
    }

    fn check_hub_name(&self, name: &str, errors: &mut ValidationErrors) {
        match self.hub_model(name) {
            Ok(_) => {}
            Err(error @ HubError::BadRevision { .. }) => {
                errors.push("revision", error, "a branch, tag or commit");
            }
            Err(error) => errors.push("source", error, "a directory, or a name on the hub"),
        }
    }

    /// An adapter's name may recur in another model, but not within one.
    fn check_adapters(&self, errors: &mut ValidationErrors) {
        let mut names = BTreeSet::from([&self.name]);
        for Lora { name, .. } in &self.adapters {
            if name.is_empty() {
                errors.push("adapters", "an empty name", "the name that requests use");
            }
            if !names.insert(name) {
                let saw = format!("the name {name:?} twice");
                errors.push("adapters", saw, "each name once");
            }
        }
    }
}
