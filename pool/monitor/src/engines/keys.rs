//! Maps engines to the numeric ids that pickers use in their messages to each other.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::Arc;

use hashbrown::HashMap;

use crate::{Engine, EngineId, Engines, PoolSnapshot};

/// The keys of a pool's engines and peers, as of the last [`refresh`](Self::refresh).
pub struct EnginesByHashKey {
    engines: Arc<Engines>,
    host: String,
    snapshot: Arc<PoolSnapshot>,
    by_key: HashMap<u64, Arc<Engine>>,
    by_id: HashMap<EngineId, u64>,
}

impl EnginesByHashKey {
    /// An engine at a loopback address has the same key only at pickers with the same `host`.
    #[must_use]
    pub fn new(engines: Arc<Engines>, host: String) -> Self {
        Self {
            engines,
            host,
            snapshot: Arc::default(),
            by_key: HashMap::new(),
            by_id: HashMap::new(),
        }
    }

    /// Follows the pool, and returns whether it may have changed. Cheap while it has not.
    pub fn refresh(&mut self) -> bool {
        let snapshot = self.engines.current();
        if Arc::ptr_eq(&snapshot, &self.snapshot) {
            return false;
        }

        self.by_key.clear();
        self.by_id.clear();
        for engine in snapshot.all() {
            let key = self.compute_key(engine);
            self.by_key.insert(key, Arc::clone(engine));
            self.by_id.insert(engine.id, key);
            // A peer may go by an address that it has given up.
            self.by_id.entry(engine.candidate_id()).or_insert(key);
        }
        self.snapshot = snapshot;
        true
    }

    #[must_use]
    pub fn key(&self, engine: EngineId) -> Option<u64> {
        self.by_id.get(&engine).copied()
    }

    #[must_use]
    pub fn engine(&self, key: u64) -> Option<&Arc<Engine>> {
        self.by_key.get(&key)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = (u64, &Arc<Engine>)> {
        self.by_key.iter().map(|(key, engine)| (*key, engine))
    }

    /// Pickers that hash differently share nothing, and each decides as if it were alone.
    fn compute_key(&self, engine: &Engine) -> u64 {
        let endpoint = &engine.endpoint;
        let ip = engine.id.address.ip();
        let host = (ip.is_loopback() || ip.is_unspecified()).then_some(&self.host);

        let mut hasher = DefaultHasher::new();
        (&endpoint.name, endpoint.address, &endpoint.url, host).hash(&mut hasher);
        hasher.finish()
    }
}
