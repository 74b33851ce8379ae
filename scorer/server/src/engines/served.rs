//! The models that a pool's engines list, and the names under which requests reach them.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use common_engine::{EngineDescription, ModelList, ServedModel};

use super::aliases::EngineAliases;
use super::cache_sizes::ReportedSizes;
use super::described::{DescribedEngines, PoolMembership};
use super::hybrid_caches::HybridCacheFlags;
use super::model_engine::{ApiKeyPolicy, ModelEngine, differences_of, renderings_of};
use super::names::{BaseModelNames, NameTable, NameTableBuilder};
use super::renderings::Renderings;
use super::urls::EngineUrls;
use crate::models::{ModelCatalog, Models};

#[derive(Debug, Default)]
pub(crate) struct ServedModels {
    /// By their base names.
    bases: BTreeMap<String, BaseModel>,
    pub(crate) names: Arc<NameTable>,
    pub(super) aliases: EngineAliases,
    pub(crate) urls: EngineUrls,
    pub(crate) cache_sizes: ReportedSizes,
    /// Whether any model has several renderings.
    pub(super) is_mixed: bool,
    /// Whether a probe of any model differs.
    pub(super) has_differences: bool,
}

#[derive(Debug, Default)]
pub(crate) struct BaseModel {
    /// The names that any of its engines lists.
    pub(crate) names: Vec<String>,
    /// Where its first engine has the weights from.
    pub(super) root: Option<String>,
    /// Sorted by address.
    pub(crate) engines: Vec<Arc<ModelEngine>>,
    /// The probes that differ, as the texts of a finding.
    pub(super) differences: Vec<String>,
    pub(crate) renderings: Arc<Renderings>,
    pub(crate) hybrid_caches: Arc<HybridCacheFlags>,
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
        key_policy: ApiKeyPolicy<'_>,
    ) -> Self {
        let mut served = Self {
            aliases: EngineAliases::new(engines),
            urls: EngineUrls::new(engines),
            cache_sizes: ReportedSizes::new(engines.trusted()),
            ..Self::default()
        };

        let catalog = models.catalog();
        let mut names = NameTableBuilder::default();
        for (engine, membership) in engines.all() {
            let Some(list) = &engine.models else {
                continue;
            };

            for group in by_weights(list) {
                let listed = listed_names(&group, list.alias(), &catalog);
                served.add(engine, membership, &listed.base, &group, before, key_policy);
                names.add_engine(listed, engine);
            }
            for model in list.iter() {
                if let Some(parent) = &model.parent {
                    names.add_adapter(&model.id, catalog.own_name(parent).to_owned());
                }
            }
        }

        served.names = Arc::new(names.build());

        let library = models.library();
        for (name, base) in &mut served.bases {
            base.engines.sort_by_key(|engine| engine.client.address());
            base.differences = differences_of(&base.engines);
            served.has_differences |= !base.differences.is_empty();

            let engines = renderings_of(&base.engines);
            base.renderings = Arc::new(Renderings::new(engines, library.configured_engine(name)));
            served.is_mixed |= base.renderings.are_several();

            let descriptions = base.engines.iter().map(|engine| &*engine.description);
            base.hybrid_caches = Arc::new(HybridCacheFlags::of(descriptions));
        }
        served
    }

    fn add(
        &mut self,
        engine: &Arc<EngineDescription>,
        membership: PoolMembership,
        name: &str,
        group: &[&ServedModel],
        before: &Self,
        key_policy: ApiKeyPolicy<'_>,
    ) {
        let base = self.bases.entry(name.to_owned()).or_default();
        if base.root.is_none() {
            base.root = root_of(group[0]).map(str::to_owned);
        }

        let known = before
            .bases
            .get(name)
            .and_then(|known| known.engine(engine));
        let record =
            ModelEngine::keep_or_new(known, engine, membership, name, &group[0].id, key_policy);
        base.engines.extend(record);

        for model in group {
            if !base.names.contains(&model.id) {
                base.names.push(model.id.clone());
            }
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
        if let Some((name, base)) = self.bases.get_key_value(self.names.base(name)) {
            return Some((name, base, false));
        }

        let parent = self.names.common_name(&self.names.parents(name))?;
        let (name, base) = self.bases.get_key_value(self.names.base(parent))?;
        Some((name, base, true))
    }
}

/// Names with the same root are one model. A name without a root is a model of its own.
fn by_weights(list: &ModelList) -> impl Iterator<Item = Vec<&ServedModel>> {
    let mut groups: BTreeMap<(Option<&str>, &str), Vec<&ServedModel>> = BTreeMap::new();
    for model in list.base_models() {
        let root = root_of(model);
        let own_name = if root.is_some() { "" } else { &model.id };
        groups.entry((root, own_name)).or_default().push(model);
    }
    groups.into_values()
}

fn root_of(model: &ServedModel) -> Option<&str> {
    model.root.as_deref().filter(|root| !root.is_empty())
}

/// Only a list of one base model has an `alias`. Several models may share it, so it is never the base name.
fn listed_names(
    group: &[&ServedModel],
    alias: Option<&ServedModel>,
    catalog: &ModelCatalog,
) -> BaseModelNames {
    // Among several configured names, one with a tokenizer counts.
    let configured = group
        .iter()
        .filter_map(|model| catalog.find(&model.id))
        .min_by_key(|(model, _)| model.source.is_none());

    let own_name = |name: &str| catalog.own_name(name).to_owned();
    let names = group.iter().copied().chain(alias);
    BaseModelNames {
        base: configured
            .map_or(&group[0].id, |(model, _)| &model.name)
            .clone(),
        names: names.map(|model| own_name(&model.id)).collect(),
        root: root_of(group[0]).map(own_name),
    }
}
