//! Disaggregated prefill as a front end sees it: the prompt's way to a prefill engine.

use std::collections::VecDeque;
use std::sync::Arc;

use common_engine::EngineKind;
use router_monitor::{Attempt, Engine, PromptSize};
use router_openai::Bootstrap;
use tokio::time::Instant;

use crate::Scorers;
use crate::history::in_flight::InFlightGuard;
use crate::history::memory::PendingPrefix;

/// A prompt on its way to a prefill engine.
pub struct Prefill {
    pub engine: Arc<Engine>,
    /// The number of the rank that the request names.
    pub rank: Option<u32>,
    /// Tokens that the engine has cached, unless that depends on a rank that it chooses.
    pub(crate) predicted: Option<u32>,
    pub(crate) prompt_tokens: u32,
    /// The next best engines, each with its cached tokens.
    pub(crate) fallbacks: VecDeque<(Arc<Engine>, Option<u32>)>,
    /// `None` once the prompt is computed.
    pub(crate) pending: Option<(InFlightGuard, PendingPrefix)>,
    /// The attempt that the decision has begun, until the front end takes it.
    pub(crate) attempt: Option<Attempt>,
    pub(crate) rank_refused_at: Option<Instant>,
    pub(crate) scorers: Arc<Scorers>,
}

impl Prefill {
    /// Where SGLang's decode engine finds this engine.
    #[must_use]
    pub fn bootstrap(&self) -> Bootstrap {
        Bootstrap {
            host: self.engine.id.address.ip(),
            port: self.engine.endpoint.bootstrap_port(),
            rank: self.rank,
        }
    }

    /// The request goes to the engine now.
    pub fn attempt(&mut self) -> Attempt {
        if let Some(begun) = self.attempt.take() {
            return begun;
        }

        let cached_tokens = self.predicted.unwrap_or(0);
        let missing_tokens = self.prompt_tokens.saturating_sub(cached_tokens);
        prefill_attempt(&self.engine, missing_tokens)
    }

    /// The engine has refused the request, perhaps for its rank. False if it named none.
    pub fn omit_rank(&mut self) -> bool {
        if self.rank.is_none() {
            return false;
        }

        self.move_to(Arc::clone(&self.engine), None);
        self.rank_refused_at = Some(Instant::now());
        true
    }

    /// The engine has failed, and the next best one takes its place. False if there is none.
    pub fn move_on(&mut self) -> bool {
        while let Some((engine, predicted)) = self.fallbacks.pop_front() {
            if engine.takes_requests() && !engine.is_down() {
                self.move_to(engine, predicted);
                return true;
            }
        }

        if let Some((_, prefix)) = &self.pending {
            prefix.refused();
        }
        false
    }

    /// The engine has computed the prompt. `is_now` says that it has just done so, so that the time
    /// tells its speed. Returns the tokens that it was predicted to have cached.
    pub fn computed(&mut self, is_now: bool) -> Option<u32> {
        if let Some((mut in_flight, prefix)) = self.pending.take() {
            if is_now {
                in_flight.first_token();
            } else {
                in_flight.end_prefill();
            }
            prefix.confirm(&self.scorers);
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

    fn move_to(&mut self, engine: Arc<Engine>, predicted: Option<u32>) {
        if let Some((in_flight, prefix)) = &mut self.pending {
            in_flight.move_to(&engine, predicted.unwrap_or(0));
            prefix.move_to(&engine);
        }

        self.engine = engine;
        self.predicted = predicted;
        self.rank = None;
        self.rank_refused_at = None;
    }
}

/// Whether this is SGLang in decode mode, which cannot compute a prompt.
#[must_use]
pub fn needs_prefill(engine: &Engine) -> bool {
    is_sglang(engine) && engine.endpoint.role() == Some("decode")
}

pub(crate) fn is_sglang(engine: &Engine) -> bool {
    engine.kind() == Some(EngineKind::Sglang)
}

/// The answer of a prefill engine comes with its first token, as that of a stream does.
pub(crate) fn prefill_attempt(engine: &Arc<Engine>, missing_tokens: u32) -> Attempt {
    engine.attempt(Some(PromptSize {
        tokens: missing_tokens,
        is_streamed: true,
    }))
}
