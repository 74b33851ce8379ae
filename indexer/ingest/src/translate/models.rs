//! The settings of models, by every name that engines use.

use std::collections::HashMap;
use std::sync::Arc;

use proto_model::engine::{EngineHasher, HashRules};
use proto_model::{Lora, Profile};

use crate::settings::{EngineKind, ModelSettings};

#[derive(Debug)]
pub(crate) struct ModelRules {
    pub(crate) name: Arc<str>,
    pub(crate) profile: Profile,
    pub(crate) block_size: Option<u32>,
    pub(crate) engine: EngineKind,
    pub(crate) reports_reuse: bool,
    pub(crate) gpu_only: bool,
    pub(crate) hasher: Option<Arc<EngineHasher>>,
    adapters: HashMap<String, Lora>,
}

impl ModelRules {
    fn new(config: &ModelSettings) -> Self {
        let hasher = config
            .hash
            .clone()
            .and_then(|rules| EngineHasher::new(rules).ok());
        let adapters = config
            .adapters
            .iter()
            .map(|lora| (lora.name.clone(), lora.clone()));

        Self {
            name: config.name.as_str().into(),
            profile: config.profile,
            block_size: config.block_size,
            engine: config.engine,
            reports_reuse: config.reports_reuse,
            gpu_only: config.gpu_only,
            hasher: hasher.map(Arc::new),
            adapters: adapters.collect(),
        }
    }

    /// Whether the entries that were indexed by `other` are right under these rules too.
    pub(crate) fn indexes_like(&self, other: &Self) -> bool {
        self.name == other.name
            && self.profile == other.profile
            && self.gpu_only == other.gpu_only
            && self.reports_reuse == other.reports_reuse
    }

    pub(crate) fn hashes_like(&self, other: &Self) -> bool {
        let own_rules = self.hasher.as_deref().map(EngineHasher::rules);
        let other_rules = other.hasher.as_deref().map(EngineHasher::rules);
        own_rules == other_rules
            && self.adapters == other.adapters
            && self.has_sglang_keys() == other.has_sglang_keys()
    }

    /// Whether scorers look the model's blocks up by SGLang's hashes.
    pub(crate) fn has_sglang_keys(&self) -> bool {
        self.profile == Profile::Engine
            && self.engine == EngineKind::Sglang
            && self.hasher.is_none()
    }

    /// An event's adapter: the configured one, or else one built from the event's name and id.
    pub(crate) fn adapter(&self, name: Option<&str>, id: Option<i64>) -> Option<Lora> {
        let configured = match (name, id) {
            (None, None) => return None,
            (Some(name), _) => self.adapters.get(name),
            (None, Some(_)) => self.adapters.values().find(|lora| lora.id == id),
        };
        if let Some(configured) = configured {
            return Some(configured.clone());
        }

        let name = match name {
            Some(name) => name.to_owned(),
            None => format!("#{}", id.unwrap_or(0)),
        };
        Some(Lora {
            name,
            id,
            path: None,
        })
    }
}

/// All models, by name and alias.
#[derive(Debug)]
pub(crate) struct Models {
    by_name: HashMap<String, Arc<ModelRules>>,
}

impl Models {
    pub(crate) fn new(configs: &[ModelSettings]) -> Self {
        let mut by_name = HashMap::new();
        for config in configs {
            let rules = Arc::new(ModelRules::new(config));
            for name in config.aliases.iter().chain(std::iter::once(&config.name)) {
                by_name.insert(name.clone(), Arc::clone(&rules));
            }
        }
        Self { by_name }
    }

    /// The rules of the model that a publisher names; defaults if none are
    /// configured.
    pub(crate) fn resolve(&self, name: &str) -> Arc<ModelRules> {
        match self.by_name.get(name) {
            Some(rules) => Arc::clone(rules),
            None => Arc::new(ModelRules::new(&ModelSettings::new(name))),
        }
    }
}

/// The hash rules of all models; empty if no hashes are checked.
pub(crate) fn hash_rules(models: &[ModelSettings]) -> Vec<HashRules> {
    models
        .iter()
        .filter_map(|model| model.hash.clone())
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn model_aliases_and_adapters_resolve_to_configured_names() {
        let mut config = ModelSettings::new("Qwen/Qwen3-32B");
        config.aliases = vec!["qwen".to_owned()];
        config.adapters = vec![Lora {
            name: "a".into(),
            id: Some(3),
            path: Some("/a".into()),
        }];
        let models = Models::new(&[config]);

        assert_eq!(&*models.resolve("qwen").name, "Qwen/Qwen3-32B");
        assert_eq!(&*models.resolve("other").name, "other");

        let rules = models.resolve("qwen");
        assert_eq!(
            rules.adapter(Some("a"), None).and_then(|lora| lora.path),
            Some("/a".into())
        );
        assert_eq!(
            rules.adapter(None, Some(3)).map(|lora| lora.name),
            Some("a".into())
        );
        assert_eq!(
            rules.adapter(None, Some(4)).map(|lora| lora.name),
            Some("#4".into())
        );
        assert_eq!(rules.adapter(None, None), None);
    }
}
