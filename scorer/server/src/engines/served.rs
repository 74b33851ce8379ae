//! The models that a pool's engines list, and the names under which requests reach them.

use std::collections::{BTreeMap, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use common_engine::{EngineDescription, ModelList, ServedModel};

use super::aliases::EngineAliases;
use super::cache_sizes::ReportedSizes;
use super::described::DescribedEngines;
use super::hybrid_caches::HybridCaches;
use super::model_engine::{KeyPolicy, ModelEngine, differences_of, renderings_of};
use super::renderings::Renderings;
use crate::models::Models;

#[derive(Debug, Default)]
pub(crate) struct ServedModels {
    /// By the configured name, or else by the first name that engines list.
    bases: BTreeMap<String, BaseModel>,
    /// `None` for a name that engines use for different models.
    names: HashMap<String, Option<Meaning>>,
    pub(super) aliases: EngineAliases,
    pub(crate) cache_sizes: ReportedSizes,
    /// Whether any model has several renderings.
    pub(super) is_mixed: bool,
    /// Whether a probe of any model differs.
    pub(super) has_differences: bool,
}

#[derive(Debug, Default)]
pub(crate) struct BaseModel {
    /// All its names, which share one cache.
    pub(crate) names: Vec<String>,
    /// Where its first engine has the weights from.
    pub(super) root: Option<String>,
    /// Sorted by address.
    pub(crate) engines: Vec<Arc<ModelEngine>>,
    /// The probes that differ, as the texts of a finding.
    pub(super) differences: Vec<String>,
    pub(crate) renderings: Arc<Renderings>,
    pub(crate) hybrid_caches: Arc<HybridCaches>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
struct Meaning {
    base: String,
    is_adapter: bool,
}

impl BaseModel {
    /// The engines at `ip:port`, or at any port of `ip`.
    pub(crate) fn engines_at(&self, address: &str) -> &[Arc<ModelEngine>] {
        if let Ok(ip) = address.parse::<IpAddr>() {
            return self.engines_between((ip, 0).into(), (ip, u16::MAX).into());
        }
        match address.parse() {
            Ok(address) => self.engines_between(address, address),
            Err(_) => &[],
        }
    }

    fn engine(
        &self,
        EngineDescription { location, .. }: &EngineDescription,
    ) -> Option<&Arc<ModelEngine>> {
        let at_address = self.engines_between(location.address, location.address);
        at_address
            .iter()
            .find(|engine| engine.description.location == *location)
    }

    fn engines_between(&self, first: SocketAddr, last: SocketAddr) -> &[Arc<ModelEngine>] {
        let start = self
            .engines
            .partition_point(|engine| engine.client.address() < first);
        let end = self
            .engines
            .partition_point(|engine| engine.client.address() <= last);
        &self.engines[start..end]
    }
}

impl ServedModels {
    /// Keeps the records of the engines that were known `before`.
    pub(super) fn new(
        engines: &DescribedEngines,
        before: &Self,
        models: &Models,
        key_policy: KeyPolicy<'_>,
    ) -> Self {
        let mut served = Self {
            aliases: EngineAliases::new(engines),
            cache_sizes: ReportedSizes::new(engines.trusted()),
            ..Self::default()
        };
        for (engine, is_trusted) in engines.all() {
            if let Some(list) = &engine.models {
                served.add(engine, is_trusted, list, before, models, key_policy);
            }
        }

        let library = models.library();
        for (name, base) in &mut served.bases {
            base.engines.sort_by_key(|engine| engine.client.address());
            base.differences = differences_of(&base.engines);
            served.has_differences |= !base.differences.is_empty();

            let engines = renderings_of(&base.engines);
            base.renderings = Arc::new(Renderings::new(engines, library.configured_engine(name)));
            served.is_mixed |= base.renderings.are_several();

            let descriptions = base.engines.iter().map(|engine| &*engine.description);
            base.hybrid_caches = Arc::new(HybridCaches::of(descriptions));
        }
        served
    }

    fn add(
        &mut self,
        engine: &Arc<EngineDescription>,
        is_trusted: bool,
        list: &ModelList,
        before: &Self,
        models: &Models,
        key_policy: KeyPolicy<'_>,
    ) {
        let catalog = models.catalog();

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

            let known = before
                .bases
                .get(name)
                .and_then(|known| known.engine(engine));
            let record =
                ModelEngine::keep_or_new(known, engine, is_trusted, name, &group[0].id, key_policy);
            base.engines.extend(record);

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
