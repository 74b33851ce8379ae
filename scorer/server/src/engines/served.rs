//! The models that a pool's engines list, and the names under which requests reach them.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;

use common_engine::{EngineDescription, ModelList, ServedModel};
use scorer_prompt::ModelLibrary;

use super::renderings::{Renderings, rules_of};
use crate::models::ModelCatalog;

#[derive(Debug, Default)]
pub(crate) struct ServedModels {
    /// By the configured name, or else by the first name that engines list.
    bases: BTreeMap<String, BaseModel>,
    /// `None` for a name that engines use for different models.
    names: HashMap<String, Option<Meaning>>,
    /// Whether any model has several renderings.
    pub(super) is_mixed: bool,
}

#[derive(Debug, Default)]
pub(crate) struct BaseModel {
    /// All its names, which share one cache.
    pub(crate) names: Vec<String>,
    /// Where its first engine has the weights from.
    pub(super) root: Option<String>,
    pub(super) engines: Vec<Arc<EngineDescription>>,
    pub(crate) renderings: Arc<Renderings>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Meaning {
    base: String,
    is_adapter: bool,
}

impl ServedModels {
    pub(super) fn new(
        engines: &[Arc<EngineDescription>],
        catalog: &ModelCatalog,
        library: &ModelLibrary,
    ) -> Self {
        let mut served = Self::default();
        for engine in engines {
            if let Some(list) = &engine.models {
                served.add(engine, list, catalog);
            }
        }

        for (name, base) in &mut served.bases {
            // Until an engine has told its version, it is taken to be like the others of its kind.
            let version_of = |kind| {
                let mut of_kind = base.engines.iter().filter(|engine| engine.kind == kind);
                of_kind.find_map(|engine| engine.version.as_deref())
            };
            let with_rules = |engine: &Arc<EngineDescription>| {
                let version = engine
                    .version
                    .as_deref()
                    .or_else(|| version_of(engine.kind));
                Some((engine.location.address, rules_of(engine.kind, version)?))
            };

            let engines = base.engines.iter().filter_map(with_rules).collect();
            base.renderings = Arc::new(Renderings::new(engines, library.configured_engine(name)));
            served.is_mixed |= base.renderings.are_several();
        }
        served
    }

    fn add(&mut self, engine: &Arc<EngineDescription>, list: &ModelList, catalog: &ModelCatalog) {
        // Names with the same root are one model. A name without a root is a model of its own.
        let mut groups: BTreeMap<(Option<&str>, &str), Vec<&ServedModel>> = BTreeMap::new();
        for model in list.base_models() {
            let root = model.root.as_deref().filter(|root| !root.is_empty());
            let own_name = if root.is_some() { "" } else { &model.id };
            groups.entry((root, own_name)).or_default().push(model);
        }

        let mut bases = HashMap::new();
        for ((root, _), group) in groups {
            let configured = group.iter().find_map(|model| catalog.find(&model.id));
            let name = configured.map_or(&group[0].id, |(model, _)| &model.name);
            let base = self.bases.entry(name.clone()).or_default();
            if base.root.is_none() {
                base.root = root.map(str::to_owned);
            }
            base.engines.push(Arc::clone(engine));
            for model in group {
                if !base.names.contains(&model.id) {
                    base.names.push(model.id.clone());
                }
                bases.insert(&model.id, name);
            }
        }

        for model in list.iter() {
            if let Some(base) = bases.get(model.parent.as_ref().unwrap_or(&model.id)) {
                let meaning = Meaning {
                    base: (*base).clone(),
                    is_adapter: model.parent.is_some(),
                };
                self.add_name(&model.id, meaning);
            }
        }
    }

    fn add_name(&mut self, name: &str, meaning: Meaning) {
        match self.names.get_mut(name) {
            None => _ = self.names.insert(name.to_owned(), Some(meaning)),
            Some(Some(known)) if *known == meaning => {}
            Some(ambiguous) => *ambiguous = None,
        }
    }

    pub(crate) fn bases(&self) -> impl Iterator<Item = (&str, &BaseModel)> {
        self.bases.iter().map(|(name, base)| (name.as_str(), base))
    }

    /// The base model of a name, and whether the name is an adapter's.
    pub(crate) fn find(&self, name: &str) -> Option<(&str, &BaseModel, bool)> {
        if let Some((name, base)) = self.bases.get_key_value(name) {
            return Some((name, base, false));
        }
        let meaning = self.names.get(name)?.as_ref()?;
        let base = self.bases.get(&meaning.base)?;
        Some((&meaning.base, base, meaning.is_adapter))
    }
}
