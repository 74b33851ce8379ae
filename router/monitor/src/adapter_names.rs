//! The name under which an engine applies a LoRA adapter.
//!
//! vLLM 0.36 takes the adapter's own name. SGLang 1.0.1 lists that name too, but takes only `BASE:ADAPTER`.
//! It answers any other name with its base model, and clients rely on that for aliases. So a name that an
//! SGLang does not list counts as an adapter's only if another engine has listed it as one, or if an operator
//! has loaded or unloaded it.

use std::time::Duration;

use common_engine::{EngineKind, ModelList};
use quick_cache::sync::Cache;

use crate::engines::SharedPoolState;
use crate::{Engine, Engines};

/// Trainers give each step's adapter a new name.
const NAMES_MAX: usize = 4_096;

/// Lists of models are read every 2 s.
pub(crate) const LIST_AGE_MAX: Duration = Duration::from_secs(3);

/// SGLang does not check the base model's name, and uses this one for a request that has none.
const SGLANG_DEFAULT_MODEL: &str = "default";

/// How one engine serves a request that names an adapter.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum AdapterAtEngine {
    /// The name that SGLang needs. Only some of its routes read it.
    Qualified(String),
    /// The name that vLLM needs, for a request in SGLang's form.
    Plain(String),
    /// An operator has unloaded the adapter. SGLang would load it again for this name.
    Unloaded(String),
    /// The engine has not answered yet, so it may be of any kind.
    Unknown,
}

/// The names that engines have lately listed as adapters, or were asked to load.
pub(crate) struct SeenAdapterNames(Cache<String, ()>);

impl Default for SeenAdapterNames {
    fn default() -> Self {
        Self(Cache::new(NAMES_MAX))
    }
}

impl SeenAdapterNames {
    pub(crate) fn add_from(&self, models: &ModelList) {
        for adapter in models.iter().filter(|model| model.parent.is_some()) {
            self.add(&adapter.id);
        }
    }

    pub(crate) fn add(&self, name: &str) {
        self.0.insert(name.to_owned(), ());
    }
}

impl Engines {
    /// Whether any adapter has been listed or loaded.
    pub fn has_seen_adapters(&self) -> bool {
        !self.shared.seen_adapters.0.is_empty()
    }

    pub fn is_known_adapter(&self, model: &str) -> bool {
        self.shared.known_adapter_in(model).is_some()
    }
}

impl Engine {
    /// `None` if `model` is no adapter, or if the engine takes the name as it is on all its routes. Another
    /// gateway does, because it names the adapter for its own engines.
    pub fn adapter_for(&self, model: &str) -> Option<AdapterAtEngine> {
        if model.is_empty() || self.peer().is_some() || self.is_gateway() {
            return None;
        }

        match self.kind() {
            Some(EngineKind::Sglang) => self.adapter_at_sglang(model),
            Some(EngineKind::Vllm) => self.adapter_at_vllm(model),
            None if self.models().is_none() && self.shared.known_adapter_in(model).is_some() => {
                (!self.answers()).then_some(AdapterAtEngine::Unknown)
            }
            _ => None,
        }
    }

    /// Whether a name that the engine has not listed may be an adapter that it has loaded since.
    pub fn may_have_new_adapters(&self) -> bool {
        let has_lora_enabled = || {
            let process = self.process.lock();
            let identity = process.identity.as_ref();
            identity.is_some_and(|identity| identity.has_lora_enabled)
        };
        self.may_resolve_adapters() || has_lora_enabled()
    }

    fn adapter_at_vllm(&self, model: &str) -> Option<AdapterAtEngine> {
        let (_base, adapter) = model.split_once(':')?;
        let models = self.models()?;
        let listed = models.find(model)?;

        let is_qualified = listed.parent.is_some() && listed.id == adapter;
        is_qualified.then(|| AdapterAtEngine::Plain(listed.id.clone()))
    }

    fn adapter_at_sglang(&self, model: &str) -> Option<AdapterAtEngine> {
        let models = self.models().unwrap_or_default();
        let listed = models.find(model);
        let adapter = match listed {
            Some(listed) => listed.parent.as_ref().map(|_| listed.id.as_str())?,
            // SGLang loads an adapter again that it has evicted, and refuses one that it has never had.
            None => self.shared.known_adapter_in(model)?,
        };

        let name = if adapter == model {
            qualified_name(&models, adapter)
        } else {
            model.to_owned()
        };

        // A list can be older than the unload. If the adapter stays listed, somebody has loaded it again.
        let unloaded_at = self.shared.kept_adapters.borrow().unloaded_at(adapter);
        if unloaded_at.is_some_and(|at| listed.is_none() || at.elapsed() < LIST_AGE_MAX) {
            Some(AdapterAtEngine::Unloaded(name))
        } else {
            Some(AdapterAtEngine::Qualified(name))
        }
    }
}

impl SharedPoolState {
    /// The adapter that `model` names in either form.
    fn known_adapter_in<'m>(&self, model: &'m str) -> Option<&'m str> {
        let is_known = |name: &&str| {
            self.seen_adapters.0.get(*name).is_some() || self.kept_adapters.borrow().has(name)
        };
        let after_base = model.split_once(':').map(|(_base, adapter)| adapter);
        [model].into_iter().chain(after_base).find(is_known)
    }
}

fn qualified_name(models: &ModelList, adapter: &str) -> String {
    // SGLang splits the name at its first colon, which a URL of the weights may have too.
    let base = models.base_models().next().map(|base| base.id.as_str());
    let base = base.filter(|base| !base.contains(':'));
    format!("{}:{adapter}", base.unwrap_or(SGLANG_DEFAULT_MODEL))
}
