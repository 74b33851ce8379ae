//! The sizes that engines report for their caches, under the names that their events have.

use std::collections::HashMap;
use std::sync::Arc;

use common_engine::{CacheSize, EngineDescription, names_in_events};

/// By their [`names_in_events`].
#[derive(Debug, Default)]
pub(crate) struct ReportedSizes(HashMap<String, Vec<Arc<EngineDescription>>>);

impl ReportedSizes {
    pub(super) fn new<'a>(engines: impl Iterator<Item = &'a Arc<EngineDescription>>) -> Self {
        let mut by_name = HashMap::<_, Vec<_>>::new();
        for engine in engines {
            for name in names_in_events(engine.location.address) {
                by_name.entry(name).or_default().push(Arc::clone(engine));
            }
        }
        Self(by_name)
    }

    /// The data-parallel ranks behind the address, and at least 1.
    pub(crate) fn ranks(&self, address: &str) -> u32 {
        let engines = self.0.get(address).into_iter().flatten();
        engines.fold(1, |most, engine| most.max(engine.ranks.len() as u32))
    }

    /// A name may stand for engines of several clusters or ports. The largest counts, because a size
    /// that is too small would have the engine swept again and again.
    pub(crate) fn of(&self, address: &str, model: &str) -> CacheSize {
        let has_size = |engine: &&Arc<EngineDescription>| {
            let lists_model = engine
                .models
                .as_ref()
                .is_some_and(|list| list.find(model).is_some());
            // SGLang divides a hybrid cache among its kinds of layers as it needs.
            lists_model && engine.revision.has_hybrid_cache != Some(true)
        };

        let engines = self.0.get(address).into_iter().flatten().filter(has_size);
        engines
            .map(|engine| engine.cache_size)
            .fold(CacheSize::default(), |largest, size| CacheSize {
                gpu_tokens: largest.gpu_tokens.max(size.gpu_tokens),
                gpu_blocks: largest.gpu_blocks.max(size.gpu_blocks),
                cpu_tokens: largest.cpu_tokens.max(size.cpu_tokens),
            })
    }
}
