//! Step 3: finds out how much of the prompt each engine has cached.
//!
//! ```text
//!  by tokens ──no tokenizer, unknown model──▶ by text ──▶ by load
//!      │  ├──up to a picture───┬─▶ by tokens and by text     ▲
//!      │  └──incomplete index──┘                             │
//!      └──no answer──────────────────────────────────────────┘
//! ```
//! A scorer's failure refuses no request. The choice then rests on load and on the prompts that this
//! picker has sent, and the decision reports a fallback.

mod holdings;
mod names;
mod query;
mod scored;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use common_openai::Refused;
pub(crate) use holdings::Holdings;
use parking_lot::Mutex;
use pool_discovery::Strategy;
use pool_monitor::Engines;
pub(crate) use scored::ScoredPrompt;

use self::names::EngineNames;
use self::query::Query;
use crate::admit::AdmittedRequest;
use crate::filter::{EligibleEngines, Shortlist};
use crate::memory::PickerMemory;
use crate::request::BodyParseDepth;
use crate::{DecisionMode, DecisionStats, PickerSettings, Scorers};

/// Engines announce their first blocks after their first requests. If this many have brought no
/// event, the engines send none, and the scorer is skipped. The matches stay the same, because its estimated
/// routes have the memory's keys. Only the prompt's length is then estimated from its bytes.
const REQUESTS_WITHOUT_EVENTS: u64 = 100;

/// Limits the distinct pairs of block sizes that get a warning.
const SIZE_WARNINGS_MAX: usize = 64;

pub(crate) struct PrefixMatcher {
    engines: Arc<Engines>,
    scorers: Arc<Scorers>,
    memory: Arc<PickerMemory>,
    stats: Arc<DecisionStats>,
    names: EngineNames,

    /// `epp.cluster`: the scores of other clusters are not this pool's.
    cluster: Option<String>,
    timeout: Duration,
    timeout_per_mib: Duration,
    /// Scorers also say how many tokens each engine could serve as a P2P source.
    asks_for_servable: bool,

    /// A scorer of this process has read the last prompt, so it is likely to read the next.
    wants_document: AtomicBool,
    /// The policy's and an engine's block sizes that have had their warning.
    warned_sizes: Mutex<BTreeSet<(u32, u32)>>,
}

/// A prompt's scores, and the engines that are still eligible once the scores have arrived.
pub(crate) struct ScoredPromptWithEngines {
    pub(crate) prompt: ScoredPrompt,
    pub(crate) eligible: EligibleEngines,
}

impl PrefixMatcher {
    pub(crate) fn new(
        settings: &PickerSettings,
        engines: &Arc<Engines>,
        scorers: &Arc<Scorers>,
        memory: &Arc<PickerMemory>,
        stats: &Arc<DecisionStats>,
    ) -> Self {
        Self {
            engines: Arc::clone(engines),
            scorers: Arc::clone(scorers),
            memory: Arc::clone(memory),
            stats: Arc::clone(stats),
            names: EngineNames::new(settings.cluster.as_deref(), Arc::clone(engines)),
            cluster: settings.cluster.clone(),
            timeout: settings.scorer_timeout,
            timeout_per_mib: settings.scorer_timeout_per_mib,
            asks_for_servable: settings.fetch.enabled,
            wants_document: AtomicBool::new(scorers.own().is_some()),
            warned_sizes: Mutex::default(),
        }
    }

    /// How much of the next request's body this step is likely to need.
    pub(crate) fn parsing(&self) -> BodyParseDepth {
        if self.wants_document.load(Relaxed) {
            BodyParseDepth::Document
        } else {
            BodyParseDepth::Fields
        }
    }

    /// Returns before the request's deadline. Refuses only if the engines have gone meanwhile.
    pub(crate) async fn match_prefix(
        &self,
        request: &AdmittedRequest<'_>,
        mut shortlist: Shortlist<'_>,
    ) -> Result<ScoredPromptWithEngines, Refused> {
        let prompt = self.score(request, &mut shortlist).await;

        if request.parsed.is_scored() && self.scorers.own().is_some() {
            self.wants_document.store(prompt.scoring.is_some(), Relaxed);
        }
        self.check_block_size(&prompt, request.strategy());

        let eligible = shortlist.finish(&request.parsed, &request.hashes, prompt.prompt_tokens)?;
        Ok(ScoredPromptWithEngines { prompt, eligible })
    }

    async fn score(
        &self,
        request: &AdmittedRequest<'_>,
        shortlist: &mut Shortlist<'_>,
    ) -> ScoredPrompt {
        let bytes = request.parsed.bytes;
        if !request.parsed.is_scored() {
            return ScoredPrompt::unscored(DecisionMode::Load, bytes);
        }

        match request.strategy() {
            Strategy::LoadOnly => ScoredPrompt::unscored(DecisionMode::Load, bytes),
            Strategy::Tracking(_) if self.are_routes_needless(request.model()) => {
                // Where models differ, the prompt's exact length decides whose context is long enough.
                if self.engines.same_models().is_some() {
                    return ScoredPrompt::unscored(DecisionMode::Estimated, bytes);
                }
                Query::new(self, request, shortlist)
                    .without_routes()
                    .run()
                    .await
            }
            Strategy::Tracking(_) | Strategy::Estimated(_) => {
                Query::new(self, request, shortlist).run().await
            }
        }
    }

    /// Whether the memory says all that estimated routes could: no engine sends events, and no other picker
    /// would read or write routes.
    fn are_routes_needless(&self, model: &str) -> bool {
        let Some(scorer) = self.scorers.own() else {
            return false;
        };

        self.memory.picks() >= REQUESTS_WITHOUT_EVENTS
            && scorer.knows_only_own_routes(model)
            && scorer.hub().is_none_or(|hub| hub.traffic().pickers <= 1)
    }

    /// Warns of a block size mismatch, which would otherwise look like a fleet without cache hits.
    fn check_block_size(&self, prompt: &ScoredPrompt, strategy: &Strategy) {
        let Strategy::Tracking(routing) = strategy else {
            return;
        };
        let Some(policy) = routing.block_size else {
            return;
        };
        let Some(engine) = prompt.holdings.block_sizes().find(|size| *size != policy) else {
            return;
        };

        self.stats.block_size_differs.inc();

        let mut warned = self.warned_sizes.lock();
        if warned.len() < SIZE_WARNINGS_MAX && warned.insert((policy, engine)) {
            tracing::warn!(
                policy,
                engine,
                "the traffic policy's blockSize differs from what an engine announces: \
                 set both to the engine's --block-size"
            );
        }
    }
}
