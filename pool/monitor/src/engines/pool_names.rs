//! The models of an engine's pool, which limit what a name can mean at that engine.

use std::sync::{Arc, Weak};

use arc_swap::ArcSwap;
use common_engine::ModelList;
use hashbrown::{HashMap, HashSet};
use parking_lot::Mutex;

use super::PoolSnapshot;
use crate::{Engine, EngineId};

/// Reads the pools' lists of models at most once in each generation, unless readers race.
#[derive(Default)]
pub(crate) struct PoolNamesCache {
    /// A snapshot owns its engines, and they own this cache.
    snapshot: Mutex<Weak<PoolSnapshot>>,
    names: ArcSwap<NamesInGeneration>,
}

#[derive(Default)]
struct NamesInGeneration {
    generation: u64,
    by_engine: HashMap<EngineId, Arc<PoolNames>>,
}

/// What the engines of one pool list, also those that are down or drained.
#[derive(Default)]
struct PoolNames {
    lists: Vec<Arc<ModelList>>,
    base_models: HashSet<String>,
    /// The configuration and the departed models do not tell their pool.
    is_only_pool: bool,
}

impl PoolNamesCache {
    pub(super) fn follow(&self, snapshot: &Arc<PoolSnapshot>) {
        *self.snapshot.lock() = Arc::downgrade(snapshot);
    }

    fn of(&self, engine: EngineId, generation: u64) -> Option<Arc<PoolNames>> {
        let cached = self.names.load();
        if cached.generation == generation {
            return cached.by_engine.get(&engine).cloned();
        }

        let snapshot = self.snapshot.lock().upgrade()?;
        let mut by_engine = HashMap::new();
        for pool in snapshot.each_pool() {
            let names = Arc::new(PoolNames::of(pool, snapshot.pools.len() <= 1));
            for member in &pool.engines {
                by_engine.insert(member.id, Arc::clone(&names));
            }
        }

        let names = by_engine.get(&engine).cloned();
        self.names.store(Arc::new(NamesInGeneration {
            generation,
            by_engine,
        }));
        names
    }
}

impl PoolNames {
    fn of(pool: &PoolSnapshot, is_only_pool: bool) -> Self {
        let engines = pool.engines.iter().chain(&pool.drained);
        let lists = Vec::from_iter(engines.filter_map(|engine| engine.models()));
        let base_models = lists.iter().flat_map(|list| list.base_models());

        Self {
            base_models: base_models.map(|model| model.id.clone()).collect(),
            lists,
            is_only_pool,
        }
    }
}

impl Engine {
    /// `None` for an engine that answers no requests, such as one that only prefills.
    fn pool_names(&self) -> Option<Arc<PoolNames>> {
        self.shared.pool_names.of(self.id, self.shared.generation())
    }

    /// Whether an engine of the pool has a base model of this name.
    pub(crate) fn pool_has_base_model(&self, name: &str) -> bool {
        let pool = self.pool_names();
        pool.is_some_and(|pool| pool.base_models.contains(name))
    }

    /// Whether the name is `BASE` or `BASE:ADAPTER` for a base model that the pool has or has lately had.
    pub(crate) fn pool_knows_base_model_in(&self, name: &str) -> bool {
        let Some(pool) = self.pool_names() else {
            return false;
        };

        let mut bases = super::possible_bases(name).chain([name]);
        bases
            .any(|base| pool.base_models.contains(base) || self.shared.departed(base) == Some(true))
    }

    /// Whether an engine of the pool serves this name, or has lately done so.
    pub(crate) fn pool_knows(&self, name: &str) -> bool {
        let Some(pool) = self.pool_names() else {
            return false;
        };

        let aliases = self.shared.aliases.load();
        let is_alias_of = |base: &String| {
            let model = aliases.get(name);
            model.is_some() && model == aliases.get(base)
        };
        pool.lists.iter().any(|list| list.find(name).is_some())
            || pool.base_models.iter().any(is_alias_of)
            || (pool.is_only_pool && self.shared.departed(name).is_some())
    }

    /// Whether the list has none of the names of this engine's base models.
    pub fn has_other_model_than(&self, list: &ModelList) -> bool {
        !list.base_models().any(|base| self.is_own_name(&base.id))
    }

    /// Whether the pool has another base model than this engine's, even if its engines are drained, have lately
    /// left, or are only configured.
    pub fn pool_has_other_model(&self) -> bool {
        let Some(pool) = self.pool_names() else {
            return false;
        };

        let is_other = |list: &Arc<ModelList>| self.has_other_model_than(list);
        let has_departed_model = || self.shared.departed_lists().iter().any(is_other);
        pool.lists.iter().any(is_other)
            || (pool.is_only_pool && (has_departed_model() || self.lacks_configured_model()))
    }

    /// A single configured model may be this engine's under another name.
    fn lacks_configured_model(&self) -> bool {
        let aliases = self.shared.aliases.load();
        let mut models: HashSet<&String> = aliases.values().collect();
        if models.len() <= 1 {
            return false;
        }

        for (name, model) in aliases.iter() {
            if self.is_own_name(name) {
                models.remove(model);
            }
        }
        !models.is_empty()
    }

    fn is_own_name(&self, name: &str) -> bool {
        let models = self.models();
        let listed = models.as_ref().and_then(|models| models.find(name));
        listed.is_some_and(|listed| listed.parent.is_none()) || self.is_alias(name)
    }
}
