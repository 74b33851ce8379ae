//! The engines whose events give only an upper bound of a hit: those of SGLang with a hybrid cache.

use std::sync::Arc;

use scorer_prompt::{Engine, HybridLayerKind};

use crate::engines::{Engines, HybridCacheFlags, Renderings};

pub(crate) struct UpperBoundScoreCheck {
    layers: HybridLayerKind,
    reported: Option<Arc<HybridCacheFlags>>,
    renderings: Arc<Renderings>,
    /// For a model that no pool describes.
    configured: Engine,
}

impl UpperBoundScoreCheck {
    /// `None` for a plain model, whose engines then cost no lookups.
    pub(crate) fn of(engines: &Engines, model: &str) -> Option<Self> {
        let layers = engines.models.library().hybrid_layers(model);
        let served = engines.served();
        let reported = served.find(model).map(|(_, base, _)| &base.hybrid_caches);

        let is_hybrid =
            layers != HybridLayerKind::None || reported.is_some_and(|all| all.is_any_hybrid);
        is_hybrid.then(|| Self {
            layers,
            reported: reported.cloned(),
            renderings: engines.renderings(model),
            configured: engines.models.library().engine(model),
        })
    }

    /// An SGLang that says nothing of its cache is taken to be like its model, or like the other engines.
    pub(crate) fn applies_to(&self, address: &str) -> bool {
        let reported = self.reported.as_ref();
        match reported.and_then(|all| all.by_address.get(address)) {
            Some(true) => true,
            // This rules out only windows.
            Some(false) => self.layers == HybridLayerKind::States,
            None => {
                let rules = self.renderings.rules_at(address);
                matches!(rules.unwrap_or(self.configured), Engine::Sglang(_))
            }
        }
    }
}
