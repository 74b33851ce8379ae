//! Which engines say that they have a hybrid cache.

use common_engine::EngineDescription;
use hashbrown::HashMap;

/// What the engines of one model say of their caches.
#[derive(Debug, Default)]
pub(crate) struct HybridCaches {
    /// By `ip:port` and by `ip`, because events may have either form.
    pub(crate) by_address: HashMap<String, bool>,
    pub(crate) is_any_hybrid: bool,
}

impl HybridCaches {
    pub(crate) fn of<'a>(engines: impl Iterator<Item = &'a EngineDescription>) -> Self {
        let mut caches = Self::default();
        for engine in engines {
            let Some(is_hybrid) = engine.revision.has_hybrid_cache else {
                continue;
            };

            let address = engine.location.address;
            for name in [address.to_string(), address.ip().to_string()] {
                *caches.by_address.entry(name).or_default() |= is_hybrid;
            }
            caches.is_any_hybrid |= is_hybrid;
        }
        caches
    }
}
