//! Sections `models` and `hub`: the configured models, and where their tokenizers come from.

use std::collections::{BTreeMap, BTreeSet};
use std::path::{Path, PathBuf};

use proto_model::engine::{EngineHasher, EngineVersion, HashAlgorithm, HashRules, HashRulesError};
use proto_model::{Lora, Profile};
use scorer_prompt::{ContentFormat, Engine, HubError, HubModel};
use serde::{Deserialize, Deserializer, Serialize, de};
use services_edge::config::{HumanDuration, Mistakes};

#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct ModelSection {
    pub(crate) name: String,
    pub(crate) aliases: Vec<String>,
    pub(crate) source: Option<String>,
    pub(crate) revision: Option<String>,
    pub(crate) chat_template: Option<PathBuf>,
    pub(crate) chat_template_kwargs: serde_json::Map<String, serde_json::Value>,
    #[serde(deserialize_with = "format_unless_auto")]
    pub(crate) content_format: Option<ContentFormat>,
    pub(crate) exclude_unused_tools: bool,
    pub(crate) reasoning_efforts: BTreeMap<String, String>,
    pub(crate) max_model_len: Option<usize>,
    pub(crate) server: Engine,
    pub(crate) reports_reuse: bool,
    pub(crate) gpu_only: bool,
    pub(crate) profile: Profile,
    pub(crate) block_size: Option<u32>,
    pub(crate) eagle: bool,
    pub(crate) engine: Option<EngineSection>,
    pub(crate) adapters: Vec<Lora>,
}

impl ModelSection {
    /// A model with default settings.
    pub(crate) fn named(name: &str) -> Self {
        Self {
            name: name.to_owned(),
            ..Self::default()
        }
    }
}

/// How a model's engines hash blocks.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct EngineSection {
    pub(crate) algorithm: HashAlgorithm,
    #[serde(default, deserialize_with = "number_or_text")]
    pub(crate) hash_seed: Option<String>,
    #[serde(default)]
    pub(crate) version: Option<EngineVersion>,
    #[serde(default)]
    pub(crate) lookahead_tokens: u32,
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
    let text = Option::<String>::deserialize(deserializer)?;
    let format = text.filter(|text| text != "auto");
    format
        .map(|text| ContentFormat::deserialize(de::value::StringDeserializer::new(text)))
        .transpose()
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
pub(crate) struct HubSection {
    pub(crate) endpoint: Option<String>,
    pub(crate) cache: Option<PathBuf>,
    pub(crate) token_file: Option<PathBuf>,
    pub(crate) offline: bool,
    pub(crate) timeout: HumanDuration,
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
    pub(super) fn check(&self, mistakes: &mut Mistakes) {
        if let Some(file) = &self.token_file
            && let Err(error) = std::fs::metadata(file)
        {
            mistakes.push("token_file", error, "a readable file");
        }
        if let Some(endpoint) = &self.endpoint
            && !(endpoint.starts_with("http://") || endpoint.starts_with("https://"))
        {
            let want = "a URL that begins with http:// or https://";
            mistakes.push("endpoint", endpoint, want);
        }
    }
}

pub(super) fn check(models: &[ModelSection], mistakes: &mut Mistakes) {
    let mut names = BTreeSet::new();
    for (index, model) in models.iter().enumerate() {
        mistakes.below(index, |mistakes| {
            for name in std::iter::once(&model.name).chain(&model.aliases) {
                if !names.insert(name) {
                    let saw = format!("the name {name:?} twice");
                    mistakes.push("", saw, "each name for one model only");
                }
            }
            model.check(mistakes);
        });
    }
}

impl ModelSection {
    fn check(&self, mistakes: &mut Mistakes) {
        if self.name.is_empty() {
            mistakes.push("name", "empty", "the name that requests use");
        }
        if self.aliases.iter().any(String::is_empty) {
            mistakes.push("aliases", "an empty name", "other names that requests use");
        }
        self.check_adapters(mistakes);
        let for_tokenizer = self.chat_template.is_some()
            || self.max_model_len.is_some()
            || !self.chat_template_kwargs.is_empty();
        if for_tokenizer && self.source.is_none() {
            mistakes.push(
                "source",
                "nothing, but settings of a tokenizer",
                "the tokenizer that chat_template, chat_template_kwargs or max_model_len belong to",
            );
        }
        let sizes = 1..=proto_api::limits::BLOCK_SIZE;
        if let Some(size) = self.block_size.filter(|size| !sizes.contains(size)) {
            mistakes.push("block_size", size, "the engines' --block-size");
        }
        let source = self.source.as_deref();
        if let Some(source) = source.filter(|source| !is_directory(source)) {
            let revision = self.revision.as_deref().unwrap_or("main");
            match HubModel::at_revision(source, revision) {
                Ok(_) => {}
                Err(error @ HubError::BadRevision { .. }) => {
                    mistakes.push("revision", error, "a branch, tag or commit");
                }
                Err(error) => {
                    mistakes.push("source", error, "a directory, or a name on the hub");
                }
            }
        }
        if let Some(Err(error)) = self.engine.as_ref().map(EngineSection::hasher) {
            mistakes.push("engine.algorithm", error, "rules that can be reproduced");
        }
        if self.profile == Profile::Engine && self.engine.is_none() {
            let want = "algorithm and hash_seed, which profile `engine` needs";
            mistakes.push("engine", "nothing", want);
        }
    }

    /// An adapter's name may recur in another model, but not within one.
    fn check_adapters(&self, mistakes: &mut Mistakes) {
        let mut names = BTreeSet::from([&self.name]);
        for Lora { name, .. } in &self.adapters {
            if name.is_empty() {
                mistakes.push("adapters", "an empty name", "the name that requests use");
            }
            if !names.insert(name) {
                let saw = format!("the name {name:?} twice");
                mistakes.push("adapters", saw, "each name once");
            }
        }
    }
}
