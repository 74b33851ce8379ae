//! The prefill engine of a request: whether it has one, which, and its account there.

use std::sync::Arc;
use std::time::Instant;

use common_engine::EngineKind;
use router_monitor::{Attempt, Engine, PromptSize, Roster};

use crate::choose::pick::Choice;
use crate::choose::ranks::Slot;
use crate::history::in_flight::InFlightGuard;
use crate::history::memory::PendingPrefix;
use crate::prefix::scored::ScoredPrompt;
use crate::request::ReadRequest;
use crate::{Decider, RouteRequest, Scorers, allowed};
use router_openai::{Refused, RefusedKind};

/// A prompt on its way to a prefill engine.
pub struct Prefill {
    pub engine: Arc<Engine>,
    /// The number of the rank that the request names.
    pub rank: Option<u32>,
    /// Tokens that the engine holds, unless that depends on a rank that it chooses.
    pub(crate) predicted: Option<u32>,
    prompt_tokens: u32,
    /// The next best engine is last.
    fallbacks: Vec<(Arc<Engine>, Option<u32>)>,
    slot: Slot,
    /// `None` once the prompt is computed.
    pending: Option<(InFlightGuard, PendingPrefix)>,
    attempt: Option<Attempt>,
    rank_refused_at: Option<Instant>,
    scorers: Arc<Scorers>,
}

/// Whether this is SGLang in decode mode, which cannot compute a prompt.
#[must_use]
pub fn needs_prefill(engine: &Engine) -> bool {
    is_sglang(engine) && engine.endpoint.role() == Some("decode")
}

fn is_sglang(engine: &Engine) -> bool {
    engine.kind() == Some(EngineKind::Sglang)
}

impl Decider {
    /// Whether another engine should compute the prompt for the chosen one.
    pub(crate) fn wants_prefill(&self, request: &ReadRequest<'_>, choice: &Choice<'_>) -> bool {
        let (settings, engine) = (&self.settings, choice.engine);
        let is_long = (1..=choice.missing_tokens).contains(&settings.prefill_threshold);
        match settings.transfers_kv.then(|| engine.kind()).flatten() {
            _ if engine.peer().is_some() => false,
            None | Some(EngineKind::Vllm | EngineKind::Unknown) => {
                (is_long || settings.always_prefill)
                    && !(settings.transfers_kv && request.is_routed())
            }
            Some(_) => needs_prefill(engine),
        }
    }

    /// Picks one of `eligible` as the prefill engine, for a request that wants one.
    pub(crate) fn pick_prefill<'r>(
        &self,
        route: &RouteRequest,
        scored: &ScoredPrompt,
        choice: &mut Choice<'_>,
        (roster, model): (&'r Roster, &str),
        mut eligible: Vec<&'r Arc<Engine>>,
    ) -> Result<(), Refused> {
        let (transfers_kv, decode) = (self.settings.transfers_kv, choice.engine);
        let is_needed = (transfers_kv || self.settings.always_prefill) && needs_prefill(decode);
        let fits = |it: &&Arc<Engine>| {
            *it != decode && (!transfers_kv || is_sglang(it) == is_sglang(decode))
        };
        eligible.retain(fits);
        if eligible.is_empty() && is_needed {
            // What other requests have met there must not stop this one.
            eligible = allowed(&roster.prefill, &route.subset);
            eligible.retain(|it| fits(it) && !it.is_down() && it.lists(model) != Some(false));
        }
        let attempt =
            |engine: &Arc<Engine>, tokens| transfers_kv.then(|| attempt_at(engine, tokens));
        let Ok(mut picked) = self.pick(&route.request_id, 0, scored, &eligible, attempt) else {
            return if is_needed { Err(no_prefill()) } else { Ok(()) };
        };
        if !transfers_kv {
            // The sidecar sends the same headers to both engines.
            choice.omit_rank();
            picked.omit_rank();
        }
        choice.in_flight.prefilled_elsewhere();
        if std::mem::replace(&mut choice.source, picked.source).is_some() {
            choice.predicted[0].1 = None;
        }
        let (rank, number) = picked.rank.unzip();
        let (engine, predicted) = picked.predicted.remove(0);
        picked.predicted.reverse();
        choice.prefill = Some(Prefill {
            slot: Slot {
                engine: engine.id,
                rank,
            },
            engine,
            rank: number,
            predicted,
            prompt_tokens: scored.prompt_tokens,
            fallbacks: picked.predicted,
            pending: Some((picked.in_flight, picked.intent)),
            attempt: picked.attempt,
            rank_refused_at: None,
            scorers: Arc::clone(&self.scorers),
        });
        self.stats.prefills.inc();
        Ok(())
    }

    /// [`record`](Self::record) for the prefill engine. Leaves the keys for the decode engine.
    pub(crate) fn record_prefill(&self, scored: &mut ScoredPrompt, prefill: Option<&mut Prefill>) {
        let Some((slot, Some((_, intent)))) = prefill.map(|it| (it.slot, &mut it.pending)) else {
            return;
        };
        let keys = scored.holdings.keys.clone();
        let by_text = scored.text_match.as_ref();
        let by_text = by_text.map(|it| it.holdings.keys.clone());
        intent.route = self.record(scored, slot);
        scored.holdings.keys = keys;
        if let Some((matched, keys)) = scored.text_match.as_mut().zip(by_text) {
            matched.holdings.keys = keys;
        }
    }
}

impl Choice<'_> {
    fn omit_rank(&mut self) {
        if self.rank.take().is_some() {
            self.intent.move_to(self.engine);
            self.predicted[0].1 = None;
        }
    }
}

impl Prefill {
    #[must_use]
    pub fn bootstrap(&self) -> router_openai::Bootstrap {
        router_openai::Bootstrap {
            host: self.engine.id.address.ip(),
            port: self.engine.endpoint.bootstrap_port(),
            rank: self.rank,
        }
    }

    /// The request goes to the engine now.
    pub fn attempt(&mut self) -> Attempt {
        let missing = (self.prompt_tokens).saturating_sub(self.predicted.unwrap_or(0));
        let begun = self.attempt.take();
        begun.unwrap_or_else(|| attempt_at(&self.engine, missing))
    }

    /// The engine has refused the request, perhaps for its rank. False if it named none.
    pub fn omit_rank(&mut self) -> bool {
        let had_rank = self.rank.is_some();
        if had_rank {
            self.move_to(Arc::clone(&self.engine), None);
            self.rank_refused_at = Some(Instant::now());
        }
        had_rank
    }

    /// The engine has failed. False if there is no other.
    pub fn move_on(&mut self) -> bool {
        while let Some((engine, predicted)) = self.fallbacks.pop() {
            if engine.takes_requests() && !engine.is_down() {
                self.move_to(engine, predicted);
                return true;
            }
        }
        self.pending.iter().for_each(|(_, intent)| intent.refused());
        false
    }

    fn move_to(&mut self, engine: Arc<Engine>, predicted: Option<u32>) {
        if let Some((in_flight, intent)) = &mut self.pending {
            in_flight.move_to(&engine, predicted.unwrap_or(0));
            intent.move_to(&engine);
        }
        (self.engine, self.predicted) = (engine, predicted);
        (self.rank, self.rank_refused_at) = (None, None);
    }

    /// The engine has computed the prompt. `is_now`: the time tells its speed. Returns the tokens
    /// that it was predicted to hold.
    pub fn computed(&mut self, is_now: bool) -> Option<u32> {
        if let Some((mut in_flight, intent)) = self.pending.take() {
            match is_now {
                true => in_flight.first_token(),
                false => in_flight.end_prefill(),
            }
            intent.confirm(&self.scorers);
        }
        match (self.rank, self.rank_refused_at.take()) {
            (Some(_), _) => self.engine.rank_accepted(),
            (None, Some(at)) => self.engine.rank_refused(at),
            (None, None) => {}
        }
        self.predicted.take()
    }
}

/// The answer of a prefill engine comes with its first token, as that of a stream does.
fn attempt_at(engine: &Arc<Engine>, tokens: u32) -> Attempt {
    engine.attempt(Some(PromptSize {
        tokens,
        is_streamed: true,
    }))
}

#[must_use]
pub fn no_prefill() -> Refused {
    let message = "no prefill engine works, and SGLang in decode mode cannot compute a prompt: \
                   `kvatlas pool` shows their states";
    Refused::new(RefusedKind::NoEndpoint, message)
}
