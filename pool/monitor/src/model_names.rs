//! What a model's name in a request means at one engine.
//!
//! vLLM 0.36 refuses a name that it does not have. SGLang 1.0.2 answers any name with its base model, and so do
//! other kinds. SGLang checks only the adapter in `BASE:ADAPTER`: it refuses one that it has never had, and loads
//! one again that it has evicted and does not list. So any unlisted name may be sent to it in that form.

use std::collections::BTreeMap;
use std::sync::Arc;

use common_engine::{EngineKind, ModelList};

use crate::{Engine, Engines};

/// SGLang's name for the model of a request that names none.
pub const SGLANG_DEFAULT_MODEL: &str = "default";

/// From each configured name and alias of a base model to that model's name.
pub(crate) type ModelAliases = BTreeMap<String, String>;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum NameAtEngine<'n> {
    /// The engine checks the name itself, or has no list to check it by.
    Unchanged,
    /// vLLM's name for an adapter that the request names in SGLang's form.
    PlainAdapter(&'n str),
    /// A served name, a configured alias or SGLang's default, at an engine that answers any name.
    BaseModel,
    /// SGLang applies it only as `BASE:ADAPTER`. An unlisted adapter may be evicted, or may not exist.
    SglangAdapter { name: &'n str, is_listed: bool },
    /// Another model would answer.
    Foreign,
}

impl Engines {
    /// Takes a map from each configured name and alias of a base model to that model's name.
    pub fn set_aliases(&self, aliases: BTreeMap<String, String>) {
        self.shared.aliases.store(Arc::new(aliases));
        self.shared.next_generation();
    }
}

impl Engine {
    /// Whether the engine refuses a model that it does not have. Another gateway does so for its own engines.
    pub fn checks_names(&self) -> bool {
        let kind = self.kind().unwrap_or_default();
        kind.traits().checks_model_name || self.peer().is_some() || self.is_gateway()
    }

    /// By the engine's last list, even while it [awaits another](Self::awaits_list).
    pub fn resolve_name<'n>(&self, model: &'n str) -> NameAtEngine<'n> {
        let models = self.models.load();
        if model.is_empty() || self.peer().is_some() || self.is_gateway() {
            return NameAtEngine::Unchanged;
        }
        let Some(models) = models.as_ref() else {
            let is_foreign = self.cannot_list() && !self.checks_names() && self.pool_knows(model);
            return if is_foreign {
                NameAtEngine::Foreign
            } else {
                NameAtEngine::Unchanged
            };
        };

        let listed = models.find(model);
        let adapter = listed.filter(|listed| listed.parent.is_some());
        let adapter = adapter.map(|listed| match models.adapter_in(model) {
            Some(name) if listed.id != model => name,
            _ => model,
        });

        match (self.kind().unwrap_or_default(), adapter) {
            (_, Some(name)) if name == model && self.pool_has_base_model(model) => {
                NameAtEngine::Foreign
            }
            (EngineKind::Sglang, Some(name)) => NameAtEngine::SglangAdapter {
                name,
                is_listed: true,
            },
            (_, Some(name)) if name != model => NameAtEngine::PlainAdapter(name),
            (kind, _) if kind.traits().checks_model_name => NameAtEngine::Unchanged,
            (_, Some(_)) => NameAtEngine::Unchanged,
            _ if listed.is_some() || self.is_alias(model) => NameAtEngine::BaseModel,
            (EngineKind::Sglang, None) => self.unlisted_at_sglang(model, models),
            _ => NameAtEngine::Foreign,
        }
    }

    /// Whether the engine lists the model, or takes the name as an alias. `None` if it has no list.
    pub fn has_model(&self, model: &str) -> Option<bool> {
        Some(self.lists(model)? || (self.is_alias(model) && !self.checks_names()))
    }

    /// Whether the configuration gives this name to a base model of the engine.
    pub fn is_alias(&self, name: &str) -> bool {
        let aliases = self.shared.aliases.load();
        let Some((model, listed)) = aliases.get(name).zip(self.models()) else {
            return false;
        };

        let mut own_names = listed.base_models().chain(listed.alias());
        own_names.any(|own| aliases.get(&own.id) == Some(model))
    }

    /// Whether an operator has unloaded the adapter from the engines of this base model. SGLang would load it
    /// again for a request.
    pub fn has_unloaded(&self, adapter: &str) -> bool {
        let Some(models) = self.models() else {
            return false;
        };

        let is_listed = models.find(adapter).is_some();
        let table = self.shared.kept_adapters.borrow();
        let mut base_models = models.base_models();
        base_models.any(|base| table.is_unloaded_from(&base.id, adapter, is_listed))
    }

    /// Whether the engine has started with other weights for this adapter than an operator has loaded for its
    /// base model. Weights that it got later are an operator's trial.
    pub fn has_replaced_adapter(&self, model: &str) -> bool {
        let models = self.models.load();
        let Some(models) = models.as_ref().filter(|_| self.peer().is_none()) else {
            return false;
        };
        let Some(adapter) = models.find(model).filter(|listed| listed.parent.is_some()) else {
            return false;
        };

        let is_replaced = adapter.root.as_ref().is_some_and(|path| {
            let table = self.shared.kept_adapters.borrow();
            let mut base_models = models.base_models();
            base_models.any(|base| table.has_other_path(&base.id, &adapter.id, path))
        });
        is_replaced && self.has_started_with(adapter)
    }

    /// Whether a name that the engine has not listed may be an adapter that it has loaded since.
    pub fn may_have_new_adapters(&self) -> bool {
        self.may_resolve_adapters() || self.has_lora_enabled()
    }

    /// The list shows it too, where `/server_info` is closed.
    fn has_lora_enabled(&self) -> bool {
        let lists_adapter = |models: Arc<ModelList>| models.iter().any(|it| it.parent.is_some());
        let is_reported = self.reported(|identity| Some(identity.has_lora_enabled));
        is_reported == Some(true) || self.models().is_some_and(lists_adapter)
    }

    fn unlisted_at_sglang<'n>(&self, model: &'n str, models: &ModelList) -> NameAtEngine<'n> {
        if model == SGLANG_DEFAULT_MODEL {
            return NameAtEngine::BaseModel;
        }

        let behind_other_name = || {
            let (base, adapter) = model.split_once(':')?;
            (base == SGLANG_DEFAULT_MODEL || self.is_alias(base)).then_some(adapter)
        };
        let name = models.adapter_in(model).or_else(behind_other_name);
        if name.is_none() && self.pool_knows_base_model_in(model) {
            return NameAtEngine::Foreign;
        }
        let name = name.unwrap_or(model);

        // SGLang strips the adapter's name, and takes an empty one for its base model.
        let is_stripped = |letter: char| letter.is_whitespace() || letter.is_control();
        if name.is_empty() || name.trim_matches(is_stripped) != name || !self.has_lora_enabled() {
            return NameAtEngine::Foreign;
        }

        let listed = models.find(name).filter(|listed| listed.id == name);
        let is_listed = listed.is_some_and(|listed| listed.parent.is_some());
        NameAtEngine::SglangAdapter { name, is_listed }
    }
}
