//! The engines whose events give only an upper bound of a hit: those of SGLang with a hybrid cache.

use std::sync::Arc;

use common_engine::EngineDescription;
use hashbrown::HashMap;
use scorer_prompt::{Engine, HybridLayers};

use crate::engines::Renderings;
use crate::scoring::Scoring;

/// What the engines of one model say of their caches.
#[derive(Debug, Default)]
pub(crate) struct HybridCaches {
    /// By `ip:port` and by `ip`, because events may have either form.
    by_address: HashMap<String, bool>,
    is_any_hybrid: bool,
}

pub(crate) struct UpperBounds {
    layers: HybridLayers,
    reported: Option<Arc<HybridCaches>>,
    renderings: Arc<Renderings>,
    /// For a model that no pool describes.
    configured: Engine,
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

impl UpperBounds {
    /// `None` for a plain model, whose engines then cost no lookups.
    pub(crate) fn of(scoring: &Scoring, model: &str) -> Option<Self> {
        let layers = scoring.library().hybrid_layers(model);
        let served = scoring.engines().served();
        let reported = served.find(model).map(|(_, base, _)| &base.hybrid_caches);

        let is_hybrid =
            layers != HybridLayers::None || reported.is_some_and(|all| all.is_any_hybrid);
        is_hybrid.then(|| Self {
            layers,
            reported: reported.cloned(),
            renderings: scoring.engines().renderings(model),
            configured: scoring.library().engine(model),
        })
    }

    /// An SGLang that says nothing of its cache is taken to be like its model, or like the other engines.
    pub(crate) fn applies_to(&self, address: &str) -> bool {
        let reported = self.reported.as_ref();
        match reported.and_then(|all| all.by_address.get(address)) {
            Some(true) => true,
            // This rules out only windows.
            Some(false) => self.layers == HybridLayers::States,
            None => {
                let rules = self.renderings.rules_at(address);
                matches!(rules.unwrap_or(self.configured), Engine::Sglang(_))
            }
        }
    }
}
