//! Resolves the name of a request's model to a base model and an adapter.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;

use proto_api::{Input, ScoreQuery, read_message};
use proto_model::{Extras, KeySpace, Lora};
use scorer_prompt::{Engine, to_standard_json};
use scorer_replica::Replicas;
use serde::de::{Deserializer, IgnoredAny, MapAccess, Visitor};

use crate::engines::{Engines, ModelEngineGroup, Rendering};
use crate::error::ScoreError;
use crate::models::{ModelCatalog, ModelSettings, Models, ParsedInput};
use crate::peers::PeerSamples;
use crate::settings::EngineSettings;
use crate::view::{DirectoryReadGuards, IndexReadView, Warnings};

/// The beginning of a warning.
pub(crate) const NO_BLOCKS: &str = "no endpoint has stored blocks of model";

/// What all steps of scoring read. Each part is also a source of models' names.
#[derive(Debug)]
pub(crate) struct ScoringContext {
    pub(crate) models: Arc<Models>,
    pub(crate) replicas: Replicas,
    pub(crate) engines: Arc<Engines>,
    pub(crate) peers: Arc<PeerSamples>,
}

impl ScoringContext {
    pub(crate) fn new(models: Arc<Models>, replicas: Replicas, settings: EngineSettings) -> Self {
        let engines = Engines::new(settings, Arc::clone(&models), replicas.clone());
        Self {
            models,
            replicas,
            peers: Arc::clone(&engines.peers),
            engines: Arc::new(engines),
        }
    }
}

/// `engines::names` explains the three names.
#[derive(Debug, Clone)]
pub(crate) struct ResolvedModelNames {
    /// For an adapter, a name of its base model.
    pub(crate) queried: String,
    /// The base name.
    pub(crate) model: String,
    pub(crate) stored: String,
    /// The adapter, with its configured id and path.
    pub(crate) lora: Option<Lora>,
    pub(crate) configured: Option<Arc<ModelSettings>>,
}

impl ResolvedModelNames {
    pub(crate) fn new(
        context: &ScoringContext,
        queried: String,
        part: &ModelEngineGroup,
        lora: Option<Lora>,
    ) -> Self {
        // Ingestors go by the stored name's settings.
        let catalog = context.models.catalog();
        let found = catalog
            .find(&part.stored)
            .or_else(|| catalog.find(&part.base));
        let configured = found.map(|(found, _)| Arc::clone(found));

        // The configuration adds an adapter's id and path.
        let lora = lora.map(|lora| {
            let adapter = configured
                .as_ref()
                .and_then(|found| found.adapter(&lora.name));
            adapter.cloned().unwrap_or(lora)
        });
        Self {
            queried,
            model: context
                .engines
                .tokenizer_name(&part.base, &part.stored)
                .to_owned(),
            stored: part.stored.clone(),
            lora,
            configured,
        }
    }

    /// The same name for the engines of `rendering`. A resolved target is that of the largest part.
    pub(crate) fn within(self, context: &ScoringContext, rendering: Option<&Rendering>) -> Self {
        match rendering.and_then(|rendering| rendering.part.as_ref()) {
            Some(part) => Self::new(context, self.queried, part, self.lora),
            None => self,
        }
    }

    pub(crate) fn has_sglang_keys(&self) -> bool {
        self.configured
            .as_ref()
            .is_some_and(|model| model.has_sglang_keys)
    }

    /// The base name of one engine.
    pub(crate) fn model_at(&self, engines: &Engines, address: &str) -> String {
        let served = engines.served();
        let base = served.names.base_at(&self.queried, address);
        engines.tokenizer_name(base, &self.stored).to_owned()
    }

    /// The model and the adapter that the query names, or else its body.
    pub(crate) fn of_query(
        context: &ScoringContext,
        query: &ScoreQuery,
        rendering: Option<&Rendering>,
        parsed: &ParsedInput,
        selects_adapter: bool,
    ) -> Result<Self, ScoreError> {
        let model = match query.model.as_str() {
            "" => parsed.model().unwrap_or_default(),
            model => model,
        };
        let lora = query.extras.lora_name();
        let is_body = matches!(parsed, ParsedInput::Chat(..) | ParsedInput::Completion(_));

        let view = IndexReadView::of(&context.replicas);
        let directories = view.directories();
        let target = if is_body && lora.is_none() {
            let lora_path = parsed.lora_path();
            let rules = rendering.map(|rendering| rendering.rules);
            Self::of_body(
                context,
                &directories,
                model,
                lora_path,
                selects_adapter,
                rules,
            )
        } else {
            Self::resolve(context, &directories, model, lora)
        };
        Ok(target?.within(context, rendering))
    }

    /// Resolves aliases and adapters: by the configuration, then by what endpoints have announced,
    /// then by the engines' lists, then by the peers' samples. An empty name means the only known
    /// model.
    pub(crate) fn resolve(
        context: &ScoringContext,
        directories: &DirectoryReadGuards<'_>,
        model: &str,
        lora: Option<&str>,
    ) -> Result<Self, ScoreError> {
        let catalog = context.models.catalog();
        let served = context.engines.served();
        let model = match model {
            "" => {
                let common = served.names.common_name(&known(&catalog, directories));
                common.ok_or(ScoreError::ModelMissing)?
            }
            model => model,
        };

        let (queried, named_adapter) = if let Some((found, adapter)) = catalog.find(model) {
            (found.name.clone(), adapter.cloned())
        } else if let Some(found) = announced(context, directories, model)? {
            found
        } else if let Some(found) = listed(context, directories, model) {
            found
        } else if context.peers.know_model(model) {
            (model.to_owned(), None)
        } else if context.engines.are_names_pending() {
            return Err(ScoreError::NamesPending);
        } else {
            return Err(unknown(&catalog, directories, model));
        };
        let lora = lora.map(Lora::named).or(named_adapter);

        let parts = served.names.indexed_parts(&queried, directories);
        let part = parts
            .first()
            .or_else(|| served.names.expected_part(&queried));
        let part = part.map_or_else(
            || Arc::new(unlisted_part(context, &catalog, &queried)),
            Arc::clone,
        );
        Ok(Self::new(context, queried, &part, lora))
    }

    /// Reads the names as SGLang does, if it serves the model: only `base:adapter` or `lora_path`
    /// select an adapter, and any other name gets the base model. Without `selects_adapter`,
    /// nothing selects one. `rules` default to those of most of the model's engines.
    pub(crate) fn of_body(
        context: &ScoringContext,
        directories: &DirectoryReadGuards<'_>,
        model: &str,
        lora_path: Option<&str>,
        selects_adapter: bool,
        rules: Option<Engine>,
    ) -> Result<Self, ScoreError> {
        let resolve = |model: &str, lora| Self::resolve(context, directories, model, lora);
        let is_sglang = |target: &Self| {
            let rules = rules.unwrap_or_else(|| context.models.library().engine(&target.model));
            matches!(rules, Engine::Sglang(_))
        };

        let (target, adapter) = match resolve(model, None) {
            Ok(target) if is_sglang(&target) => (target, None),
            Err(error @ ScoreError::UnknownModel { .. }) => {
                let (base, adapter) = model.split_once(':').unzip();
                let served = context.engines.served();
                let only = only(served.bases().map(|(name, _)| name));
                let mut bases = base.into_iter().chain(only);
                let target = bases.find_map(|base| resolve(base.trim(), None).ok());
                (target.filter(is_sglang).ok_or(error)?, adapter)
            }
            resolved => return resolved,
        };

        if !selects_adapter {
            return resolve(&target.queried, None);
        }
        let adapter = adapter.map(str::trim).filter(|name| !name.is_empty());
        resolve(&target.queried, adapter.or(lora_path))
    }

    /// The spaces in which the query's blocks can have keys.
    pub(crate) fn spaces(&self, directories: &DirectoryReadGuards<'_>) -> Vec<Arc<KeySpace>> {
        directories
            .spaces(&self.stored)
            .into_iter()
            .filter(|space| self.fits(space))
            .cloned()
            .collect()
    }

    /// The space in which endpoints will store the query's blocks, if the configuration gives a
    /// block size.
    pub(crate) fn configured_space(&self) -> Option<Arc<KeySpace>> {
        let config = self.configured.as_ref()?;
        Some(Arc::new(KeySpace {
            profile: config.profile,
            model: self.stored.clone(),
            lora: self.lora.as_ref().map(|lora| lora.name.clone()),
            block_size: config.block_size?,
            extras: Extras::Published,
        }))
    }

    /// Warns if there is no space, or if a block size differs from the configured one.
    pub(crate) fn warn(&self, spaces: &[Arc<KeySpace>], warnings: &mut Warnings) {
        if spaces.is_empty() {
            warnings.push(match &self.lora {
                Some(lora) => format!("{NO_BLOCKS} {} with adapter {}", self.model, lora.name),
                None => format!("{NO_BLOCKS} {}", self.model),
            });
        }

        let Some(size) = self.configured.as_ref().and_then(|model| model.block_size) else {
            return;
        };
        for space in spaces {
            if space.block_size != size {
                warnings.push(format!(
                    "endpoints store blocks of {} tokens, but {size} is configured for model {}",
                    space.block_size, self.model
                ));
            }
        }
    }

    /// Whether the space is that of the query's adapter. Some engine versions send only the
    /// adapter's number, which the space has as `#id`.
    pub(crate) fn fits(&self, space: &KeySpace) -> bool {
        match (&self.lora, &space.lora) {
            (None, None) => true,
            (Some(lora), Some(name)) => {
                lora.name == *name || lora.id.is_some_and(|id| *name == format!("#{id}"))
            }
            _ => false,
        }
    }
}

/// The part of a name that no engine here lists. Unless the name is configured, it takes the tokenizer of
/// another name that a peer's engines list beside it.
fn unlisted_part(context: &ScoringContext, catalog: &ModelCatalog, name: &str) -> ModelEngineGroup {
    let mut part = ModelEngineGroup::unlisted(name);
    if catalog.find(name).is_none() {
        let mut with_tokenizer = catalog.models().filter(|model| model.source.is_some());
        if let Some(model) =
            with_tokenizer.find(|model| context.peers.are_one_model(name, &model.name))
        {
            part.base.clone_from(&model.name);
        }
    }
    part
}

/// Resolves a name that is not configured to an announced base model or adapter.
fn announced(
    context: &ScoringContext,
    directories: &DirectoryReadGuards<'_>,
    name: &str,
) -> Result<Option<(String, Option<Lora>)>, ScoreError> {
    let served = context.engines.served();
    let names = &served.names;
    if directories.know_model(name) || !names.indexed_parts(name, directories).is_empty() {
        return Ok(Some((name.to_owned(), None)));
    }

    let with_events = directories.models_with_adapter(name);
    if with_events.is_empty() {
        return Ok(None);
    }

    // After a rollout, the old version stays in the index for minutes, although no engine lists it.
    let of_listed = || {
        let mut listed = with_events.clone();
        listed.retain(|model| names.expected_part(model).is_some());
        names.common_name(&listed)
    };

    // During a rollout, an adapter has several base models with a name in common.
    let model = names
        .common_name(&(&with_events | &names.parents(name)))
        .or_else(|| names.common_name(&with_events))
        .or_else(of_listed)
        .ok_or_else(|| ambiguous(directories, name))?;
    Ok(Some((model.to_owned(), Some(Lora::named(name)))))
}

/// Resolves a name that engines list. A model without events or a tokenizer stays unknown.
fn listed(
    context: &ScoringContext,
    directories: &DirectoryReadGuards<'_>,
    name: &str,
) -> Option<(String, Option<Lora>)> {
    let served = context.engines.served();
    let names = &served.names;
    let (base, _, is_adapter) = served.find(name)?;
    let model = if is_adapter {
        names.common_name(&names.parents(name))?
    } else {
        name
    };

    let is_known = context.models.catalog().find(base).is_some()
        || !names.indexed_parts(model, directories).is_empty()
        || context.models.library().loaded(base).is_some();
    is_known.then(|| (model.to_owned(), is_adapter.then(|| Lora::named(name))))
}

fn ambiguous(directories: &DirectoryReadGuards<'_>, lora: &str) -> ScoreError {
    let models = directories.models_with_adapter(lora).into_iter();
    ScoreError::AmbiguousAdapter {
        lora: lora.to_owned(),
        models: models.map(str::to_owned).collect(),
    }
}

fn unknown(
    catalog: &ModelCatalog,
    directories: &DirectoryReadGuards<'_>,
    model: &str,
) -> ScoreError {
    let known = known(catalog, directories).into_iter();
    ScoreError::UnknownModel {
        model: model.chars().take(128).collect(),
        known: known.map(str::to_owned).collect(),
    }
}

fn known<'a>(
    catalog: &'a ModelCatalog,
    directories: &'a DirectoryReadGuards<'_>,
) -> BTreeSet<&'a str> {
    let configured = catalog.models().map(|model| model.name.as_str());
    directories.models().into_iter().chain(configured).collect()
}

/// The name, if there is exactly one.
pub(crate) fn only<'a>(names: impl IntoIterator<Item = &'a str>) -> Option<&'a str> {
    let mut names = names.into_iter();
    let first = names.next()?;
    names.next().is_none().then_some(first)
}

pub(crate) fn model_in_body(input: &Input) -> Option<String> {
    let model_in = |body: &[u8]| {
        let mut json = serde_json::Deserializer::from_slice(body);
        json.deserialize_map(LastModel).ok()?
    };

    match input {
        Input::Chat(body)
        | Input::Completion(body)
        | Input::Responses(body)
        | Input::Messages(body) => read_message(body.len(), || {
            // Engines also read what only Python takes for JSON.
            model_in(body).or_else(|| model_in(&to_standard_json(body)?))
        }),
        Input::Text(_) | Input::Tokens(_) | Input::Keys(_) => None,
    }
}

/// Reads the member `model`, and builds no other value. Of two the last counts, as in engines.
struct LastModel;

impl<'de> Visitor<'de> for LastModel {
    type Value = Option<String>;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("an object")
    }

    fn visit_map<A: MapAccess<'de>>(self, mut members: A) -> Result<Self::Value, A::Error> {
        let mut model = None;
        while let Some(name) = members.next_key::<String>()? {
            if name == "model" {
                model = members.next_value()?;
            } else {
                members.next_value::<IgnoredAny>()?;
            }
        }
        Ok(model)
    }
}
