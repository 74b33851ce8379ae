//! The engines that may still list blocks of an adapter's old version.
//!
//! Events name an adapter without its path, so the old version's blocks look like the new one's. No
//! request uses them again, so they are gone once a medium has evicted as many blocks as it held.
//!
//! Pools report an adapter's paths for all their engines together. So every change of those paths
//! counts for all engines that have stored blocks of the adapter.

use std::collections::BTreeSet;
use std::sync::Arc;

use hashbrown::HashMap;
use proto_model::{Holder, Medium, Publisher};
use scorer_replica::KnownPublisher;

use crate::view::IndexReadView;

/// By the adapter's name.
#[derive(Debug, Default)]
pub(super) struct ReplacedAdapters(HashMap<String, Arc<OldAdapterBlocks>>);

/// The caches that may have blocks of one adapter's old version.
#[derive(Debug)]
pub(crate) struct OldAdapterBlocks(HashMap<Arc<Publisher>, CacheTurnover>);

#[derive(Debug, Clone, Copy)]
struct CacheTurnover {
    /// A restart or a reset of all media ends it.
    holder: Holder,
    /// By medium, the count of evictions at which the old blocks are gone.
    ends_at: [u64; Medium::ALL.len()],
}

impl ReplacedAdapters {
    pub(super) fn of(&self, adapter: &str) -> Option<Arc<OldAdapterBlocks>> {
        self.0.get(adapter).cloned()
    }

    /// A copy with the caches that `view` lists for the `replaced` adapters.
    pub(super) fn with(&self, replaced: &BTreeSet<String>, view: &IndexReadView) -> Self {
        let mut caches: HashMap<_, HashMap<_, _>> = HashMap::new();

        for content in view.contents() {
            for known in content.directory().publishers() {
                let Some(holder) = known.holder else { continue };
                let adapters = known.spaces.iter().filter_map(|space| space.lora.as_ref());

                for adapter in adapters {
                    let turnover = if replaced.contains(adapter) {
                        let held = content.index().held_by(holder);
                        let end = |medium| known.fill.evicted(medium) + held[medium as usize];
                        let ends_at = Medium::ALL.map(end);
                        Some(CacheTurnover { holder, ends_at })
                    } else {
                        let earlier = self.0.get(adapter);
                        earlier.and_then(|earlier| earlier.0.get(&known.name).copied())
                    };

                    if let Some(turnover) = turnover {
                        let of_adapter = caches.entry(adapter.clone()).or_default();
                        of_adapter.insert(Arc::clone(&known.name), turnover);
                    }
                }
            }
        }

        let caches = caches.into_iter();
        Self(
            caches
                .map(|(name, of)| (name, Arc::new(OldAdapterBlocks(of))))
                .collect(),
        )
    }
}

impl OldAdapterBlocks {
    pub(crate) fn may_be_on(&self, known: &KnownPublisher, medium: Medium) -> bool {
        self.0.get(&known.name).is_some_and(|turnover| {
            known.holder == Some(turnover.holder)
                && known.fill.evicted(medium) < turnover.ends_at[medium as usize]
        })
    }
}
