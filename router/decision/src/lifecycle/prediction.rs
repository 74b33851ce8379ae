//! The predicted number of a request's cached tokens at each engine that may serve it, for comparison with the
//! number that the engine reports.

use std::sync::Arc;

use common_openai::Usage;
use pool_monitor::Engine;

pub(super) struct CacheHitPrediction {
    /// The whole prompt was compared by its tokens.
    pub(super) is_exact: bool,
    /// The reusable tokens at the first choice and at each fallback.
    pub(super) by_engine: Vec<(Arc<Engine>, Option<u32>)>,
    /// With a prefill engine, its figures stand for the request's.
    pub(super) at_prefill: Option<PrefillCacheHitTokens>,
    /// Set while the request has a P2P source.
    pub(super) fetch: Option<P2pFetchPrediction>,
}

#[derive(Clone, Copy)]
pub(super) struct PrefillCacheHitTokens {
    pub(super) predicted: Option<u32>,
    /// From the prefill engine's own answer.
    pub(super) cached: Option<u64>,
}

#[derive(Clone, Copy)]
pub(super) struct P2pFetchPrediction {
    /// The tokens that the engine held before the fetch.
    pub(super) held: u32,
    pub(super) predicted: u32,
}

impl CacheHitPrediction {
    /// What the decision found at `engine`, even if it is only an estimate.
    pub(super) fn reusable_at(&self, engine: &Arc<Engine>) -> Option<u32> {
        let (_, tokens) = self.by_engine.iter().find(|(known, _)| known == engine)?;
        *tokens
    }

    /// The cached tokens that `engine` should report. `None` for an estimate, which is all that is
    /// known of a peer.
    pub(super) fn exact_at(&self, engine: &Arc<Engine>) -> Option<u32> {
        if !self.is_exact || engine.peer().is_some() {
            return None;
        }

        match self.at_prefill {
            Some(prefill) => prefill.predicted,
            None => self.reusable_at(engine),
        }
    }

    pub(super) fn forget_first_choice(&mut self) {
        self.by_engine[0].1 = None;
    }

    /// The prefill engine's figure comes first, because older decode engines report transferred
    /// tokens as cached.
    pub(super) fn cached(&self, usage: Option<Usage>) -> Option<u64> {
        let at_prefill = self.at_prefill.and_then(|prefill| prefill.cached);
        at_prefill.or_else(|| usage?.cached_tokens)
    }

    /// Engines do not report the origin of cached tokens, so those beyond the held ones count as
    /// fetched.
    pub(super) fn fetched(&self, usage: Option<Usage>) -> Option<u64> {
        let held = self.fetch?.held;
        Some(self.cached(usage)?.saturating_sub(held.into()))
    }
}
