//! Sends a request to the first choice, and to other engines where that helps.
//!
//! | what happens | then |
//! |---|---|
//! | the connection is refused | the next engine |
//! | it ends without an answer; 429, 503; another 5xx for a model | the next engine; the last such answer passes |
//! | 401 for the gateway's own key | the same |
//! | 400 or 422 with a rank that the decision named | the same engine without it |
//! | 404, 405; 400 for a model that the engine does not list | an engine that lists it now |
//! | 400 | an engine with a longer context |
//! | silence | the next engine if the monitor has given this one up; otherwise it may still compute |
//! | a peer is lost before the first token | the next engine |
//! | 5xx from a peer's gateway, except 503 | it passes: the peer has tried its engines |
//!
//! Each engine is tried once, and [`REACHED_MAX`] in all. Prefill engines that fail count too. A
//! request with a client's own hand-over is sent only once.

pub(crate) mod connection;
pub(crate) mod peers;
pub(crate) mod request;
mod transfers;
pub(crate) mod upstream;

use std::collections::VecDeque;
use std::io::ErrorKind;
use std::mem::take;
use std::sync::Arc;
use std::time::{Duration, Instant};

use http::header::AUTHORIZATION;
use router_decision::{RANK_HEADER, RequestEvent, Routed, model_away, needs_prefill, no_prefill};
use router_monitor::{Attempt, Engine, EngineId, HealthTier, Outcome};
use router_openai::{Refused, RefusedKind};
use tokio::time::{sleep, timeout};

use crate::gateway::Gateway;
use crate::send::connection::EngineError;
use crate::send::peers::{CLUSTER_HEADER, MODELS_HEADER};
use crate::send::request::{Changes, EngineRequest};
use crate::send::upstream::EngineAnswer;
use crate::subset::allows;

/// The most engines that one request reaches. A request that crashes engines must not reach all of
/// them.
pub(crate) const REACHED_MAX: usize = 3;

/// The most engines that are tried beyond the decision's.
const SPARES_MAX: usize = 16;

/// How often a waiting request asks whether its engine has been given up.
const HOPE_INTERVAL: Duration = Duration::from_secs(1);

/// An answer, and its status or that of its first event.
pub(crate) type Answered = Result<(EngineAnswer, u16), EngineError>;

/// The tries of one request.
pub(crate) struct Tries<'a> {
    pub(crate) gateway: &'a Gateway,
    pub(crate) request: &'a EngineRequest,
    /// The engines that may serve the request; empty: all.
    only: &'a [EngineId],
    pub(crate) routed: Routed,
    pub(crate) changes: Changes,
    tried: Vec<Arc<Engine>>,
    /// Engines that have received the request.
    pub(crate) reached: usize,
    /// What they say about their engines depends on how the request ends.
    pub(crate) failed: Vec<Attempt>,
}

impl Gateway {
    pub(crate) async fn send(
        &self,
        request: &EngineRequest,
        only: &[EngineId],
    ) -> Result<(EngineAnswer, Routed), Refused> {
        let mut routed = self.decide(request, self.subset_of(only)).await?;
        let decoded = routed.body_bytes().saturating_sub(request.body.len());
        let memory = self.bodies.take(decoded);
        let _memory =
            memory.inspect_err(|refused| routed.observer.on(RequestEvent::Failed(refused.kind)))?;
        // A subset has addresses, which engines may share.
        routed.endpoints.retain(|engine| allows(only, engine));
        let spent = usize::from(routed.is_single_use) * REACHED_MAX;
        let mut tries = Tries {
            gateway: self,
            request,
            only,
            changes: Changes {
                body: routed.body.take(),
                set_headers: take(&mut routed.set_headers),
                remove_headers: take(&mut routed.remove_headers),
            },
            routed,
            tried: Vec::new(),
            reached: request.reached_before().max(spent).min(REACHED_MAX - 1),
            failed: Vec::new(),
        };
        let answer = tries.run().await;
        let outcome = match &answer {
            Ok((_, status)) if *status < 300 => Outcome::FailedAlone,
            _ if tries
                .tried
                .iter()
                .any(|it| it.is_secondary_model(&tries.routed.model)) =>
            {
                Outcome::Unknown
            }
            _ if tries.failed.len() > 1 => Outcome::FailedEverywhere,
            _ => Outcome::Failed,
        };
        for mut attempt in tries.failed {
            attempt.end(outcome);
        }
        let observer = &mut tries.routed.observer;
        let (answer, status) =
            answer.inspect_err(|refused| observer.on(RequestEvent::Failed(refused.kind)))?;
        if status == 404 && self.engines.away(&tries.routed.model).is_some() {
            let refused = model_away(&tries.routed.model);
            observer.on(RequestEvent::Failed(refused.kind));
            return Err(refused);
        }
        Ok((answer, tries.routed))
    }
}

impl Tries<'_> {
    /// The answer for the client, and its status or that of its first event.
    async fn run(&mut self) -> Result<(EngineAnswer, u16), Refused> {
        let mut next: VecDeque<_> = take(&mut self.routed.endpoints).into();
        let first = next.front().map(|engine| engine.id);
        let (mut kept, mut has_spares, reached_before) = (None, true, self.reached);
        while self.reached < REACHED_MAX {
            let worst = match kept {
                None => Some(HealthTier::LastResort),
                Some((_, 500..)) => Some(HealthTier::Doubted),
                Some(_) => None,
            };
            if let Some(worst) = worst.filter(|_| next.is_empty() && take(&mut has_spares)) {
                next = self.others(worst, |it| self.lists(it) != Some(false));
            }
            let Some(engine) = next.pop_front() else {
                break;
            };
            let cannot_cross = engine.peer().is_some() && self.routed.crossing.is_none();
            if !engine.takes_requests() || engine.is_lost() || cannot_cross {
                continue;
            }
            let is_first = first == Some(engine.id);
            self.gateway
                .stats
                .sent_elsewhere
                .inc_by(u64::from(!is_first));
            self.tried.push(Arc::clone(&engine));
            let (answer, status) = match self.ask(&engine, is_first).await {
                Ok(answered) => answered,
                Err(error) => {
                    let attempt = self.take_attempt();
                    self.note(&engine, &error, attempt)?;
                    continue;
                }
            };
            self.reached += 1;
            let names_model = !self.routed.model.is_empty();
            match status {
                429 => drop(self.take_attempt()),
                401 | 500.. if self.is_engines_fault(&engine, status) => {
                    let is_peers = answer.response.headers().contains_key(CLUSTER_HEADER);
                    if is_peers && !matches!(status, 401 | 503) {
                        self.reached = REACHED_MAX;
                    }
                    engine.check_soon();
                    let attempt = self.take_attempt();
                    self.failed.extend(attempt);
                }
                400 | 404 | 405 if names_model => {
                    drop(self.take_attempt());
                    next = self.better_than(&engine, status).await;
                }
                _ => return Ok((answer, status)),
            }
            kept = Some((answer, status));
        }
        match kept {
            Some(kept) => Ok(kept),
            None if self.reached == reached_before => Err(Refused::new(
                RefusedKind::NoEndpoint,
                "no engine can be reached",
            )),
            None => Err(no_answer()),
        }
    }

    pub(crate) fn is_engines_fault(&self, engine: &Engine, status: u16) -> bool {
        let names_model = !self.routed.model.is_empty();
        match status {
            // The key is the gateway's, not the client's.
            401 => {
                names_model
                    && match engine.peer() {
                        Some(peer) => self.gateway.has_other_key(peer),
                        None => self.gateway.settings.engine_key.is_some(),
                    }
            }
            _ => names_model || status == 503,
        }
    }

    /// Sends the request to one engine, and again without the rank if the engine refuses that.
    async fn ask(&mut self, engine: &Arc<Engine>, is_first: bool) -> Answered {
        let mut set = self.changes.set_headers.iter();
        let may_name_rank = is_first && !self.routed.is_single_use;
        let names_rank = may_name_rank && set.any(|(name, _)| *name == RANK_HEADER);
        let sent_at = Instant::now();
        let answered = self.ask_once(engine, is_first, names_rank).await?;
        if !names_rank || !matches!(answered.1, 400 | 422) {
            return Ok(answered);
        }
        let plain = self.ask_once(engine, is_first, false).await?;
        if plain.1 < 300 {
            engine.rank_refused(sent_at);
        }
        Ok(plain)
    }

    async fn ask_once(
        &mut self,
        engine: &Arc<Engine>,
        is_first: bool,
        names_rank: bool,
    ) -> Answered {
        if self.routed.transfers.is_some()
            && let Some(answered) =
                Box::pin(self.ask_with_transfers(engine, is_first, names_rank)).await
        {
            return answered;
        }
        self.routed
            .observer
            .on(RequestEvent::Sending { engine, names_rank });
        let (gateway, request, changes) = (self.gateway, self.request, &self.changes);
        // vLLM refuses a stream with status 200 and an error as the first event. Where that is
        // likely, the client's answer waits for that event.
        // A peer may be lost between its head and its first token.
        let is_held = engine.has_trouble()
            || (names_rank && !engine.accepts_ranks())
            || engine.peer().is_some();
        let (crossing, reached) = (self.routed.crossing.as_ref(), self.reached);
        let is_single_use = self.routed.is_single_use;
        let answered = async {
            let build = || {
                let mut built =
                    request.build(changes, is_first || needs_prefill(engine), names_rank);
                if let Some((peer, crossing)) = engine.peer().zip(crossing) {
                    let mut headers = crossing.headers(peer, reached);
                    headers.extend(request.models.clone().map(|list| (MODELS_HEADER, list)));
                    gateway.address_to(peer, headers, built.headers_mut());
                }
                built
            };
            let upstream = gateway.upstreams.of(engine);
            let mut answer = match is_single_use {
                true => Box::pin(upstream.send_once(build(), &gateway.settings)).await?,
                false => upstream.send(build, &gateway.settings).await?,
            };
            let mut status = answer.response.status().as_u16();
            if is_held && status == 200 {
                let within = gateway.settings.comment_interval;
                if let Ok(first) = timeout(within, answer.read_opening()).await {
                    status = first?.unwrap_or(status);
                }
            }
            Ok((answer, status))
        };
        let (observer, model) = (&mut self.routed.observer, self.routed.model.as_str());
        let is_other = |other: &&Arc<Engine>| {
            *other != engine
                && other.cause().is_none()
                && other.lists(model) != Some(false)
                && request.reach.allows(other)
        };
        let (only, is_last) = (self.only, self.reached + 1 >= REACHED_MAX);
        let given_up = async {
            loop {
                sleep(HOPE_INTERVAL).await;
                if engine.is_lost() {
                    return Err(EngineError::Connect(ErrorKind::TimedOut.into()));
                }
                if !is_last
                    && observer.has_timed_out()
                    && gateway
                        .engines
                        .current()
                        .destinations()
                        .any(|it| allows(only, it) && is_other(&it))
                {
                    return Err(EngineError::GivenUp);
                }
            }
        };
        tokio::select! {
            biased;
            answered = answered => answered,
            given_up = given_up => given_up,
        }
    }

    /// Notes an engine's failure to answer. An error ends the request.
    pub(crate) fn note(
        &mut self,
        engine: &Engine,
        error: &EngineError,
        attempt: Option<Attempt>,
    ) -> Result<(), Refused> {
        let cause = std::error::Error::source(error).map(tracing::field::display);
        tracing::warn!(%engine, %error, cause, "no answer");
        engine.check_soon();
        let end = |attempt: Option<Attempt>, outcome| {
            attempt.into_iter().for_each(|mut it| it.end(outcome));
        };
        match error {
            EngineError::Connect(_) => {
                end(attempt, Outcome::Unreachable);
                return Ok(());
            }
            EngineError::Ended(_) | EngineError::BrokenOff(_) => self.failed.extend(attempt),
            EngineError::GivenUp => end(attempt, Outcome::Abandoned),
            EngineError::NoPrefill => return Err(no_prefill()),
            EngineError::Silent(limit) => {
                end(attempt, Outcome::Abandoned);
                return Err(silent(*limit));
            }
            EngineError::Malformed(_) => {
                self.failed.extend(attempt);
                return Err(no_answer());
            }
        }
        self.reached += 1;
        Ok(())
    }

    /// The engines that may serve what `refuser` has refused with `status`, best first.
    async fn better_than(&self, refuser: &Engine, status: u16) -> VecDeque<Arc<Engine>> {
        let (model, engines) = (self.routed.model.clone(), &self.gateway.engines);
        if status == 404 || self.lists(refuser) == Some(false) || refuser.is_secondary_model(&model)
        {
            engines
                .relist(self.request.headers.get(AUTHORIZATION))
                .await;
        }
        if status != 400 || self.lists(refuser) != Some(true) {
            let listing = self.others(HealthTier::Doubted, |it| self.lists(it) == Some(true));
            if !listing.is_empty() {
                return listing;
            }
            if status == 404 && self.lists(refuser) != Some(true) {
                // An engine with another base model may load the name on demand.
                let base = |it: &Engine| Some(it.models()?.base_models().next()?.id.clone());
                let is_new = |it: &Engine| self.tried.iter().all(|old| base(old) != base(it));
                return self.others(HealthTier::Doubted, is_new);
            }
        }
        let context = refuser.context(&model).filter(|_| status == 400);
        let is_longer = |it: &Engine| context.is_some() && it.context(&model) > context;
        let mut longer = self.others(HealthTier::Doubted, |it| {
            is_longer(it) && self.lists(it) == self.lists(refuser)
        });
        let longest = |it: &Arc<Engine>| std::cmp::Reverse(it.context(&model));
        longer.make_contiguous().sort_by_key(longest);
        longer
    }

    /// Untried engines of at least the standing `worst`: by standing, peers last, and else by chance.
    fn others(&self, worst: HealthTier, fits: impl Fn(&Engine) -> bool) -> VecDeque<Arc<Engine>> {
        let roster = self.gateway.engines.current();
        let is_allowed = |it: &&Arc<Engine>| allows(self.only, it) && self.request.reach.allows(it);
        let mut others = Vec::from_iter(roster.destinations().filter(is_allowed));
        others.retain(|it| it.health_tier() <= worst && !self.tried.contains(it) && fits(it));
        others.sort_by_cached_key(|it| {
            (it.health_tier(), it.peer().is_some(), rand::random::<u32>())
        });
        others
            .into_iter()
            .take(SPARES_MAX)
            .map(Arc::clone)
            .collect()
    }

    fn lists(&self, engine: &Engine) -> Option<bool> {
        let model = &self.routed.model;
        engine.lists(model).filter(|_| !model.is_empty())
    }

    pub(crate) fn take_attempt(&mut self) -> Option<Attempt> {
        self.routed.observer.take_attempt()
    }
}

fn silent(limit: Duration) -> Refused {
    let message = format!("the engine has sent nothing for {limit:?} (`gateway.silence_timeout`)");
    Refused::new(RefusedKind::EngineSilent, message)
}

fn no_answer() -> Refused {
    let message = "the engine ended the request without an answer";
    Refused::new(RefusedKind::EngineFailed, message)
}
