//! The operator's settings for models, all optional. A model's settings are found by any name that
//! a request may use.

use std::collections::BTreeMap;
use std::sync::Arc;

use proto_model::engine::EngineHasher;
use proto_model::{Lora, Profile};
use scorer_prompt::{LibrarySettings, ModelSource};

#[derive(Debug, Clone, Default)]
pub struct ModelsSettings {
    pub models: Vec<ModelSettings>,
}

#[derive(Debug, Clone, Default)]
pub struct ModelSettings {
    /// The name by which engines announce it (`--served-model-name`).
    pub name: String,
    pub aliases: Vec<String>,
    /// Where its tokenizer and template are. Without a source, the library finds the model by name,
    /// or requests must bring token ids or keys.
    pub source: Option<ModelSource>,
    pub profile: Profile,
    /// Hashes as vLLM does: needed in profile `engine`, and for salts and
    /// items of engines that do not publish extra keys.
    pub hasher: Option<EngineHasher>,
    /// Whether the profile is `engine` with SGLang's hashes, which need no `hasher`.
    pub has_sglang_keys: bool,
    /// The engine's block size, if it is to be checked.
    pub block_size: Option<u32>,
    /// Whether the engines draft with EAGLE, EAGLE-3 or MTP.
    pub eagle: bool,
    /// LoRA adapters. Events name adapters too; these entries add ids and paths.
    pub adapters: Vec<Lora>,
    /// Whether ingestors index its events otherwise than those of a model without settings.
    pub has_event_settings: bool,
}

impl ModelSettings {
    pub fn adapter(&self, name: &str) -> Option<&Lora> {
        self.adapters.iter().find(|adapter| adapter.name == name)
    }
}

impl ModelsSettings {
    /// The library's configuration with these models' sources added.
    pub fn with_sources(&self, mut library: LibrarySettings) -> LibrarySettings {
        for model in &self.models {
            if let Some(source) = &model.source {
                library.models.insert(model.name.clone(), source.clone());
            }
        }
        library
    }
}

#[derive(Debug, Default)]
pub struct ModelCatalog {
    models: Vec<Arc<ModelSettings>>,
    names: BTreeMap<String, usize>,
    /// For each adapter name, the models that have such an adapter.
    adapters: BTreeMap<String, Vec<usize>>,
}

impl ModelCatalog {
    /// Names and aliases must be unique among models. Adapter names may repeat.
    pub fn new(settings: ModelsSettings) -> Self {
        let mut catalog = Self::default();
        for (index, model) in settings.models.iter().enumerate() {
            for name in std::iter::once(&model.name).chain(&model.aliases) {
                catalog.names.insert(name.clone(), index);
            }
            for adapter in &model.adapters {
                let models = catalog.adapters.entry(adapter.name.clone());
                models.or_default().push(index);
            }
        }
        catalog.models = settings.models.into_iter().map(Arc::new).collect();
        catalog
    }

    /// Resolves a request's model name to the model, and to the adapter if the name is an
    /// adapter's. An adapter name that several models have is ambiguous and gives `None`.
    pub fn find(&self, name: &str) -> Option<(&Arc<ModelSettings>, Option<&Lora>)> {
        if let Some(model) = self.names.get(name) {
            return Some((self.models.get(*model)?, None));
        }
        let [model] = self.adapters.get(name)?.as_slice() else {
            return None;
        };
        let model = self.models.get(*model)?;
        Some((model, model.adapter(name)))
    }

    /// The model's name for an alias. Any other name stays.
    pub(crate) fn own_name<'a>(&'a self, name: &'a str) -> &'a str {
        self.names
            .get(name)
            .map_or(name, |model| &self.models[*model].name)
    }

    pub fn models(&self) -> impl Iterator<Item = &ModelSettings> {
        self.models.iter().map(Arc::as_ref)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn model(name: &str) -> ModelSettings {
        let adapter = Lora {
            name: "lora".to_owned(),
            id: None,
            path: None,
        };
        ModelSettings {
            name: name.to_owned(),
            adapters: vec![adapter],
            ..ModelSettings::default()
        }
    }

    #[test]
    fn catalog_finds_models_by_name_alias_and_adapter() {
        let base = ModelSettings {
            aliases: vec!["alias".to_owned()],
            ..model("base")
        };
        let other = ModelSettings {
            adapters: Vec::new(),
            ..model("other")
        };
        let models = vec![other, base];
        let catalog = ModelCatalog::new(ModelsSettings { models });

        for (name, lora) in [("base", None), ("alias", None), ("lora", Some("lora"))] {
            let (found, adapter) = catalog.find(name).expect(name);
            assert_eq!(found.name, "base");
            assert_eq!(adapter.map(|adapter| adapter.name.as_str()), lora);
        }
        assert!(catalog.find("none").is_none());
    }

    #[test]
    fn adapter_name_shared_by_two_models_resolves_to_neither() {
        let models = vec![model("a"), model("b")];
        let catalog = ModelCatalog::new(ModelsSettings { models });
        assert!(catalog.find("lora").is_none());
        let (found, _) = catalog.find("b").expect("b");
        assert!(found.adapter("lora").is_some());
    }
}
