//! Caches the engines' names for score requests. The names are formatted once for each change of the pool.

use std::sync::Arc;

use arc_swap::ArcSwap;
use hashbrown::HashMap;
use pool_monitor::{Engine, EngineId, Engines, PoolSnapshot};
use proto_api::{Candidate, limits};

pub(super) struct EngineNames {
    /// The cluster's name and a slash, or nothing.
    prefix: String,
    engines: Arc<Engines>,
    current: ArcSwap<NamesOfSnapshot>,
}

#[derive(Default)]
struct NamesOfSnapshot {
    snapshot: Arc<PoolSnapshot>,
    names: HashMap<EngineId, Candidate>,
}

impl EngineNames {
    pub(super) fn new(cluster: Option<&str>, engines: Arc<Engines>) -> Self {
        Self {
            prefix: cluster.map(|name| format!("{name}/")).unwrap_or_default(),
            engines,
            current: ArcSwap::default(),
        }
    }

    /// The names of engines, or none if they exceed the limit of a score request. The scorer then
    /// lists every endpoint with a match, and the picker ignores the ineligible ones.
    pub(super) fn of(&self, engines: &[&Arc<Engine>]) -> Vec<Candidate> {
        if engines.len() > limits::CANDIDATES {
            return Vec::new();
        }

        let current = self.up_to_date();
        // An engine that has just left is named too, because an empty list stands for all pools.
        let name_of = |engine: &&Arc<Engine>| {
            let known = current.names.get(&engine.id).cloned();
            known.or_else(|| self.write_name(engine))
        };
        engines.iter().filter_map(name_of).collect()
    }

    fn write_name(&self, engine: &Engine) -> Option<Candidate> {
        let address = engine.candidate_id().address;
        format!("{}{address}", self.prefix).parse().ok()
    }

    fn up_to_date(&self) -> Arc<NamesOfSnapshot> {
        let snapshot = self.engines.current();
        let current = self.current.load_full();
        if Arc::ptr_eq(&current.snapshot, &snapshot) {
            return current;
        }

        let mut names = HashMap::new();
        for engine in snapshot.all() {
            if let Some(name) = self.write_name(engine) {
                names.insert(engine.id, name);
            }
        }

        let renewed = Arc::new(NamesOfSnapshot { snapshot, names });
        self.current.store(Arc::clone(&renewed));
        renewed
    }
}
