//! Which engines say that they have a hybrid cache.

use common_engine::{EngineDescription, names_in_events};
use hashbrown::HashMap;

/// What the engines of one model say of their caches.
#[derive(Debug, Default)]
pub(crate) struct HybridCacheFlags {
    /// By their [`names_in_events`].
    pub(crate) by_address: HashMap<String, bool>,
    pub(crate) is_any_hybrid: bool,
}

impl HybridCacheFlags {
    pub(crate) fn of<'a>(engines: impl Iterator<Item = &'a EngineDescription>) -> Self {
        let mut caches = Self::default();
        for engine in engines {
            let Some(is_hybrid) = engine.revision.has_hybrid_cache else {
                continue;
            };

            for name in names_in_events(engine.location.address) {
                *caches.by_address.entry(name).or_default() |= is_hybrid;
            }
            caches.is_any_hybrid |= is_hybrid;
        }
        caches
    }
}
