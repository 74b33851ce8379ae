//! Disaggregated prefill as a front end sees it: the prompt's way to a prefill engine.

use std::sync::Arc;

use common_engine::{EngineKind, KvConnector};
use common_openai::SglangBootstrapAddress;
use pool_monitor::{Attempt, Engine, PromptProfile};
use router_cost::SentRequest;
use tokio::time::Instant;

use crate::Scorers;
use crate::memory::in_flight::{InFlightGuard, InFlightTracker};
use crate::memory::prefixes::PendingPrefix;

/// A prompt on its way to a prefill engine. It counts as in flight there until this is dropped, so that
/// a drain waits until the decode engine has read the blocks.
pub struct Prefill {
    pub engine: Arc<Engine>,
    /// The number of the rank that the request names.
    pub rank: Option<u32>,
    /// Tokens that the engine has cached, unless that depends on a rank that it chooses.
    pub(crate) predicted: Option<u32>,
    /// The next best engines, each with its cached tokens.
    pub(crate) fallbacks: Vec<(Arc<Engine>, Option<u32>)>,
    pub(crate) in_flight: InFlightGuard,
    /// `None` once the prompt is computed.
    pub(crate) pending_prefix: Option<PendingPrefix>,
    /// The attempt that the decision has begun, until the front end takes it.
    pub(crate) attempt: Option<Attempt>,
    pub(crate) rank_refused_at: Option<Instant>,
    pub(crate) prompt: PrefillPrompt,
}

/// What a [`Prefill`] needs, whichever engine it goes to.
#[derive(Clone)]
pub(crate) struct PrefillPrompt {
    pub(crate) tokens: u32,
    pub(crate) is_multimodal: bool,
    pub(crate) in_flight: Arc<InFlightTracker>,
    pub(crate) scorers: Arc<Scorers>,
}

impl Prefill {
    /// For a retry of a request to which the decision gave no prefill engine.
    pub(crate) fn unplanned(engine: &Arc<Engine>, prompt: PrefillPrompt) -> Self {
        let sent = SentRequest {
            prompt_tokens: prompt.tokens,
            ..SentRequest::default()
        };
        let in_flight = prompt.in_flight.lock().send(engine, None, sent);

        Self {
            engine: Arc::clone(engine),
            rank: None,
            predicted: None,
            fallbacks: Vec::new(),
            in_flight,
            pending_prefix: None,
            attempt: None,
            rank_refused_at: None,
            prompt,
        }
    }

    /// The decision's engines, best first.
    pub(crate) fn choices(&self) -> impl Iterator<Item = &Arc<Engine>> {
        let fallbacks = self.fallbacks.iter().map(|(engine, _)| engine);
        [&self.engine].into_iter().chain(fallbacks)
    }

    /// Where SGLang's decode engine finds this engine.
    #[must_use]
    pub fn bootstrap(&self) -> SglangBootstrapAddress {
        SglangBootstrapAddress {
            host: self.engine.id.address.ip(),
            port: self.engine.bootstrap_port(),
            rank: self.rank,
        }
    }

    /// The request goes to the engine now.
    pub fn attempt(&mut self) -> Attempt {
        if let Some(begun) = self.attempt.take() {
            return begun;
        }

        let cached_tokens = self.predicted.unwrap_or(0);
        let missing_tokens = self.prompt.tokens.saturating_sub(cached_tokens);
        prefill_attempt(&self.engine, missing_tokens, self.prompt.is_multimodal)
    }

    /// The engine has refused the request, perhaps for its rank.
    pub fn omit_rank(&mut self) {
        self.move_to(&Arc::clone(&self.engine));
        self.rank_refused_at = Some(Instant::now());
    }

    /// No prefill engine is asked any more. The last one does not hold a prompt that it has not computed.
    pub fn give_up(self) {
        if let Some(prefix) = &self.pending_prefix {
            prefix.refused();
        }
    }

    /// The engine has computed the prompt. `is_now` says that it has just done so, so that the time
    /// tells its speed. Returns the tokens that it was predicted to have cached.
    pub fn computed(&mut self, is_now: bool) -> Option<u32> {
        if is_now {
            self.in_flight.first_token();
        } else {
            self.in_flight.end_prefill();
        }
        if let Some(prefix) = self.pending_prefix.take() {
            prefix.confirm(&self.prompt.scorers);
        }

        // A success without the rank shows that the rank caused the earlier refusal.
        let rank_refused_at = self.rank_refused_at.take();
        if self.rank.is_some() {
            self.engine.rank_accepted();
        } else if let Some(refused_at) = rank_refused_at {
            self.engine.rank_refused(refused_at);
        }

        self.predicted.take()
    }

    pub(crate) fn move_to(&mut self, engine: &Arc<Engine>) {
        let fallback = self.fallbacks.iter().find(|(known, _)| known == engine);
        self.predicted = fallback.and_then(|(_, predicted)| *predicted);

        self.in_flight.move_to(engine, self.predicted.unwrap_or(0));
        if let Some(prefix) = &mut self.pending_prefix {
            prefix.move_to(engine);
        }

        self.engine = Arc::clone(engine);
        self.attempt = None;
        self.rank = None;
        self.rank_refused_at = None;
    }
}

/// Whether this is SGLang in decode mode, which cannot compute a prompt.
#[must_use]
pub fn needs_prefill(engine: &Engine) -> bool {
    is_sglang(engine) && engine.endpoint.role() == Some("decode")
}

/// Whether `prefill` may be asked to compute a prompt for `decode`. vLLM and SGLang have different
/// protocols for that.
#[must_use]
pub fn can_transfer(prefill: &Engine, decode: &Engine) -> bool {
    prefill != decode
        && prefill.may_share_cache_with(decode)
        && is_sglang(prefill) == is_sglang(decode)
        && !prefill.has_unlisted_role()
        && !matches!(decode.connector(), KvConnector::Incompatible(_))
        && prefill.may_be_asked_for_prefill()
}

pub(crate) fn is_sglang(engine: &Engine) -> bool {
    engine.kind() == Some(EngineKind::Sglang)
}

/// The answer of a prefill engine comes with its first token, as that of a stream does.
pub(crate) fn prefill_attempt(
    engine: &Arc<Engine>,
    missing_tokens: u32,
    is_multimodal: bool,
) -> Attempt {
    engine.attempt(Some(PromptProfile {
        tokens: missing_tokens,
        is_streamed: true,
        is_multimodal,
    }))
}
