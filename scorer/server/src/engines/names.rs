//! The one rule for a model's names: a query for a name covers the engines that list it.
//!
//! Three of an engine's names matter, and they may all differ:
//!
//! | name | which | decides |
//! |---|---|---|
//! | queried | any that the engine lists | whether the answer has the engine |
//! | base | the first that is configured, or else the first | settings, tokenizer and probes |
//! | stored | the one in its events' topic, or else the first | the key space of its blocks |
//!
//! Block keys depend on the stored name, so ingestors never choose it by what other engines list.
//! Here, a configured alias is always replaced by its model's name, as at the ingestors.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use common_engine::{EngineDescription, names_in_events};
use hashbrown::{HashMap, HashSet};

use crate::view::DirectoryReadGuards;

/// Only so many of an engine's names are tried as its stored name, besides the queried one.
const STORED_NAMES_MAX: usize = 16;

/// What an engine calls one base model.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct BaseModelNames {
    pub(super) base: String,
    /// In the engine's order.
    pub(super) names: Vec<String>,
    /// Where the weights are from. A topic may have this in place of a name.
    pub(super) root: Option<String>,
}

/// Engines with the same [`BaseModelNames`].
#[derive(Debug, Default)]
struct EnginesWithSameNames {
    count: usize,
    /// Whatever their events may call them.
    addresses: HashSet<String>,
}

/// The engines of a queried name that have one base name, as far as they have one stored name.
#[derive(Debug, Default)]
pub(crate) struct ModelEngineGroup {
    pub(crate) base: String,
    pub(crate) stored: String,
    engines: Vec<Arc<EnginesWithSameNames>>,
    /// If it is set, the part has every publisher of the stored name but these, and so also those that
    /// no pool describes.
    excluded: Option<Vec<Arc<EnginesWithSameNames>>>,
    /// The stored name's position in an engine's list; `None` for a root.
    position: Option<usize>,
}

impl ModelEngineGroup {
    /// All publishers of a name that no engine lists.
    pub(crate) fn unlisted(name: &str) -> Self {
        Self {
            base: name.to_owned(),
            stored: name.to_owned(),
            excluded: Some(Vec::new()),
            ..Self::default()
        }
    }

    /// Whether a publisher of the stored name at this address belongs to the part.
    pub(crate) fn covers(&self, address: &str) -> bool {
        match &self.excluded {
            Some(excluded) => !has_address(excluded, address),
            None => has_address(&self.engines, address),
        }
    }

    /// Whether a query must tell these parts of a name from each other, or from other engines.
    pub(crate) fn need_filter(parts: &[Arc<Self>]) -> bool {
        let covers_all = |part: &Arc<Self>| part.excluded.as_ref().is_some_and(Vec::is_empty);
        parts.len() > 1 || !parts.iter().all(covers_all)
    }

    fn engine_count(&self) -> usize {
        self.engines.iter().map(|engines| engines.count).sum()
    }
}

fn has_address(groups: &[Arc<EnginesWithSameNames>], address: &str) -> bool {
    groups.iter().any(|group| group.addresses.contains(address))
}

/// Collects the engines' lists for a [`NameTable`].
#[derive(Default)]
pub(super) struct NameTableBuilder {
    groups: BTreeMap<BaseModelNames, EnginesWithSameNames>,
    parents: HashMap<String, BTreeSet<String>>,
}

impl NameTableBuilder {
    pub(super) fn add_engine(&mut self, names: BaseModelNames, engine: &EngineDescription) {
        let group = self.groups.entry(names).or_default();
        group.count += 1;
        group
            .addresses
            .extend(names_in_events(engine.location.address));
        group.addresses.insert(engine.name.clone());
    }

    pub(super) fn add_adapter(&mut self, adapter: &str, parent: String) {
        self.parents
            .entry(adapter.to_owned())
            .or_default()
            .insert(parent);
    }

    pub(super) fn build(self) -> NameTable {
        let groups: Vec<_> = self
            .groups
            .into_iter()
            .map(|(listed, engines)| (listed, Arc::new(engines)))
            .collect();

        let mut listings = Listings::new();
        for (listed, engines) in &groups {
            for name in BTreeSet::from_iter(&listed.names) {
                listings
                    .entry(name.as_str())
                    .or_default()
                    .push((listed, engines));
            }
        }

        let with_parts = |name: &&str| ((*name).to_owned(), possible_parts(name, &listings));
        NameTable {
            parts: listings.keys().map(with_parts).collect(),
            parents: self.parents,
        }
    }
}

/// For each name, the groups of engines that list it.
type Listings<'a> = HashMap<&'a str, Vec<(&'a BaseModelNames, &'a Arc<EnginesWithSameNames>)>>;

/// One part for each stored name that the engines of a base name may have. The largest come first.
fn possible_parts(name: &str, listings: &Listings<'_>) -> Vec<Arc<ModelEngineGroup>> {
    let mut by_stored = BTreeMap::<&str, BTreeMap<&str, ModelEngineGroup>>::new();
    let mut groups_with_both = HashMap::<&str, usize>::new();
    for (listed, engines) in &listings[name] {
        for (stored, position) in listed.possible_stored_names(name) {
            *groups_with_both.entry(stored).or_default() += usize::from(position.is_some());

            let new_part = || ModelEngineGroup {
                base: listed.base.clone(),
                stored: stored.to_owned(),
                position,
                ..ModelEngineGroup::default()
            };
            let by_base = by_stored.entry(stored).or_default();
            let part = by_base.entry(&listed.base).or_insert_with(new_part);
            part.position = part.position.or(position);
            part.engines.push(Arc::clone(engines));
        }
    }

    let mut parts = Vec::new();
    for (stored, by_base) in by_stored {
        let mut of_stored: Vec<_> = by_base.into_values().collect();

        // If every engine that lists `stored` also lists `name`, publishers outside the pools count too.
        let implies_name = listings
            .get(stored)
            .is_some_and(|all| all.len() == groups_with_both[stored]);

        if let [first, others @ ..] = &mut of_stored[..]
            && implies_name
            && first.position.is_some()
        {
            let others = others.iter().flat_map(|part| &part.engines);
            first.excluded = Some(others.cloned().collect());
        }
        parts.append(&mut of_stored);
    }

    parts.sort_by_cached_key(|part| {
        (
            part.position.is_none(),
            Reverse(part.engine_count()),
            part.position,
        )
    });
    parts.into_iter().map(Arc::new).collect()
}

impl BaseModelNames {
    /// Each with its [`ModelEngineGroup::position`].
    fn possible_stored_names<'a>(&'a self, queried: &'a str) -> BTreeMap<&'a str, Option<usize>> {
        let first_names = self.names.iter().take(STORED_NAMES_MAX).map(String::as_str);

        let mut stored = BTreeMap::new();
        for (position, name) in first_names.chain([queried]).enumerate() {
            stored.entry(name).or_insert(Some(position));
        }
        if let Some(root) = &self.root {
            stored.entry(root.as_str()).or_insert(None);
        }
        stored
    }
}

/// All names that engines list.
#[derive(Debug, Default)]
pub(crate) struct NameTable {
    /// The [`possible_parts`] of each base model's name. None is empty.
    parts: HashMap<String, Vec<Arc<ModelEngineGroup>>>,
    /// The base models of each adapter.
    parents: HashMap<String, BTreeSet<String>>,
}

impl NameTable {
    /// Without adapters, in no order.
    pub(crate) fn names(&self) -> impl ExactSizeIterator<Item = &str> {
        self.parts.keys().map(String::as_str)
    }

    /// The parts whose stored names the index has, the largest first. Empty if no engine lists `name`.
    pub(crate) fn indexed_parts(
        &self,
        name: &str,
        directories: &DirectoryReadGuards<'_>,
    ) -> Vec<Arc<ModelEngineGroup>> {
        let mut parts: Vec<_> = self
            .possible(name)
            .iter()
            .filter(|part| directories.know_model(&part.stored))
            .cloned()
            .collect();

        // A root is often just the name of another deployment of the same weights.
        if parts.iter().any(|part| part.position.is_some()) {
            parts.retain(|part| part.position.is_some());
        }
        parts
    }

    /// The part that the name's first events will most likely be in.
    pub(crate) fn expected_part(&self, name: &str) -> Option<&Arc<ModelEngineGroup>> {
        self.possible(name).first()
    }

    /// The base name of most engines that list `name`, or else `name` itself.
    pub(crate) fn base<'a>(&'a self, name: &'a str) -> &'a str {
        self.expected_part(name).map_or(name, |part| &part.base)
    }

    /// The same for one engine.
    pub(crate) fn base_at<'a>(&'a self, name: &'a str, address: &str) -> &'a str {
        let mut parts = self.possible(name).iter();
        let own = parts.find(|part| has_address(&part.engines, address));
        own.map_or_else(|| self.base(name), |part| &part.base)
    }

    /// The base models that engines list this adapter for.
    pub(crate) fn parents(&self, adapter: &str) -> BTreeSet<&str> {
        let parents = self.parents.get(adapter).into_iter().flatten();
        parents.map(String::as_str).collect()
    }

    /// The only one of `models`, or a name that all their engines list.
    pub(crate) fn common_name<'a>(&'a self, models: &BTreeSet<&'a str>) -> Option<&'a str> {
        let first = *models.first()?;
        if models.len() == 1 {
            return Some(first);
        }

        let is_common = |name: &&str| {
            let parts = self.possible(name);
            models.iter().all(|model| {
                parts
                    .iter()
                    .any(|part| part.stored == *model && part.excluded.is_some())
            })
        };
        self.possible(first)
            .iter()
            .map(|part| part.stored.as_str())
            .find(is_common)
    }

    fn possible(&self, name: &str) -> &[Arc<ModelEngineGroup>] {
        self.parts.get(name).map_or(&[], Vec::as_slice)
    }
}
