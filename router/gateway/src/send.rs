//! Sends a request to the decision's first choice, and to other engines where that helps.
//!
//! [`tries`] has the rules. This file drives them: it performs each step, and reports what happened.

mod candidates;
pub(crate) mod connection;
pub(crate) mod peers;
mod plain;
pub(crate) mod request;
mod transfers;
mod tries;
mod unsupported;
pub(crate) mod upstream;

use std::mem::take;
use std::sync::Arc;

use router_decision::{RANK_HEADER, RequestEvent, Routed, model_away, no_prefill};
use router_monitor::{Attempt, Engine, EngineId};
use router_openai::{Refused, RefusedKind};
use tokio::time::Instant;

use crate::gateway::Gateway;
use crate::subset::allows;
use connection::EngineError;
use peers::CLUSTER_HEADER;
use request::{Changes, EngineRequest};
use tries::{Event, Failure, Next, Refusal, Reply, RequestFacts, Tries, Try, TryResult, Verdict};
use upstream::EngineAnswer;

/// Operators filter log lines by this name.
const LOG_TARGET: &str = "router_gateway::attempts";

/// An answer, and its status or that of an error in its first event.
type Answer = (EngineAnswer, u16);

type Answered = Result<Answer, EngineError>;

/// Sends one request.
struct Sender<'a> {
    gateway: &'a Gateway,
    request: &'a EngineRequest,
    /// The engines that may serve the request. Empty if all may.
    subset: &'a [EngineId],
    routed: Routed,
    changes: Changes,
    tries: Tries<Arc<Engine>>,
    tried: Vec<Arc<Engine>>,
    /// The attempts with the verdict [`Verdict::Suspect`].
    suspects: Vec<Attempt>,
    /// When the request was sent with its rank.
    rank_sent_at: Option<Instant>,
    may_list_models: bool,
}

impl Gateway {
    /// `subset` has the engines that may serve the request, or is empty if all may.
    pub(crate) async fn send(
        &self,
        request: &EngineRequest,
        subset: &[EngineId],
    ) -> Result<(EngineAnswer, Routed), Refused> {
        let route = request.for_decision(self.subset_of(subset), self.settings.decision_timeout);
        let mut routed = self.decide.decide(route).await?;

        // The decision may have decompressed the body.
        let added_bytes = routed.body_bytes().saturating_sub(request.body.len());
        let _memory = match self.bodies.take(added_bytes) {
            Ok(memory) => memory,
            Err(refused) => return Err(reported(refused, &mut routed)),
        };

        // The decision knows the subset only by addresses, which engines may share.
        routed.endpoints.retain(|engine| allows(subset, engine));

        if let Some(refused) = self
            .refusal_if_disaggregated(request.path.path(), &routed)
            .await
        {
            return Err(reported(refused, &mut routed));
        }

        let mut sender = Sender::new(self, request, subset, routed);
        let result = sender.run().await;
        sender.blame_suspects(result.as_ref().ok().map(|(_, status)| *status));

        let mut routed = sender.routed;
        match result {
            Ok((_, 404)) if self.engines.away(&routed.model).is_some() => {
                Err(reported(model_away(&routed.model), &mut routed))
            }
            Ok((answer, _)) => match answer.prefill_half.as_ref().and_then(|half| half.refusal()) {
                Some(refused) => Err(reported(refused, &mut routed)),
                None => Ok((answer, routed)),
            },
            Err(refused) => Err(reported(refused, &mut routed)),
        }
    }
}

impl<'a> Sender<'a> {
    fn new(
        gateway: &'a Gateway,
        request: &'a EngineRequest,
        subset: &'a [EngineId],
        mut routed: Routed,
    ) -> Self {
        let changes = Changes {
            body: routed.body.take(),
            set_headers: take(&mut routed.set_headers),
            remove_headers: take(&mut routed.remove_headers),
        };
        let facts = RequestFacts {
            names_model: !routed.model.is_empty(),
            names_rank: changes.header(RANK_HEADER).is_some(),
            is_single_use: routed.is_single_use,
            reached_elsewhere: request.reached_elsewhere(),
        };

        Self {
            gateway,
            request,
            subset,
            tries: Tries::new(facts, routed.endpoints.first().cloned()),
            routed,
            changes,
            tried: Vec::new(),
            suspects: Vec::new(),
            rank_sent_at: None,
            may_list_models: request.may_list_models,
        }
    }

    /// Returns the answer for the client.
    async fn run(&mut self) -> Result<Answer, Refused> {
        let mut kept = None;
        let endpoints = take(&mut self.routed.endpoints);
        let mut next = self.step(Event::Candidates(endpoints.into()));

        loop {
            next = match next {
                Next::Try(next) if !self.can_send_to(&next.engine) => self.step(Event::Skipped),
                Next::Try(next) => {
                    if !next.is_first_choice {
                        self.gateway.stats.sent_elsewhere.inc();
                    }
                    self.tried.push(Arc::clone(&next.engine));
                    self.try_engine(&next, &mut kept).await
                }
                Next::Repeat(next) => self.try_engine(&next, &mut kept).await,
                Next::FindSpares(worst_tier) => {
                    let spares = self.spares(worst_tier);
                    self.step(Event::Candidates(spares))
                }
                Next::FindBetter { refuser, status } => {
                    self.list_models_if_doubted(&refuser, status).await;
                    let better = self.better_than(&refuser, status);
                    self.step(Event::Candidates(better))
                }
                Next::Pass => return kept.ok_or_else(|| refused(Refusal::NoAnswer)),
                Next::Refuse(refusal) => return Err(refused(refusal)),
            };
        }
    }

    /// For an event that is no try's result, and so has no verdict.
    fn step(&mut self, event: Event<Arc<Engine>>) -> Next<Arc<Engine>> {
        let (_, next) = self.tries.on(event);
        next
    }

    fn can_send_to(&self, engine: &Engine) -> bool {
        let may_cross = self.routed.cluster_hop.is_some();
        engine.takes_requests() && !engine.is_lost() && (engine.peer().is_none() || may_cross)
    }

    /// Makes one try. Its answer replaces the one that was `kept` for the client.
    async fn try_engine(
        &mut self,
        current: &Try<Arc<Engine>>,
        kept: &mut Option<Answer>,
    ) -> Next<Arc<Engine>> {
        let engine = &current.engine;
        if current.names_rank {
            self.rank_sent_at = Some(Instant::now());
        }

        let answered = self.send_try(current).await;
        if let Err(error) = &answered {
            log_no_answer(engine, error);
        }

        let result = self.result_of(engine, &answered);
        let (verdict, next) = self.tries.on(Event::Tried(result));
        let attempt = match verdict {
            Verdict::Open | Verdict::RankRefused => None,
            _ => self.routed.observer.take_attempt(),
        };
        self.apply(verdict, engine, attempt);

        if let Ok(answer) = answered
            && !matches!(next, Next::Repeat(_))
        {
            *kept = Some(answer);
        }
        next
    }

    async fn send_try(&mut self, current: &Try<Arc<Engine>>) -> Answered {
        // The future is boxed because it is large, and few requests need it.
        if self.routed.transfers.is_some()
            && let Some(answered) = Box::pin(self.send_with_transfers(current)).await
        {
            return answered;
        }

        self.send_plain(current).await
    }

    /// Describes what came from `engine` in the terms of the rules.
    fn result_of(&self, engine: &Engine, answered: &Answered) -> TryResult {
        match answered {
            Ok((answer, status)) => Ok(Reply {
                status: *status,
                had_gateway_key: match engine.peer() {
                    Some(peer) => self.gateway.has_other_key(peer),
                    None => self.gateway.settings.engine_key.is_some(),
                },
                is_from_peer: answer.response.headers().contains_key(CLUSTER_HEADER),
            }),
            Err(EngineError::Connect(_)) => Err(Failure::Unreachable),
            Err(EngineError::Ended(_) | EngineError::BrokenOff(_)) => Err(Failure::Cut),
            Err(EngineError::TimedOut) => Err(Failure::TimedOut),
            Err(EngineError::Silent(limit)) => Err(Failure::Silent(*limit)),
            Err(EngineError::Malformed(_) | EngineError::TooLongToJoin(_)) => {
                Err(Failure::Malformed)
            }
            Err(EngineError::NoPrefill) => Err(Failure::NoPrefill),
        }
    }

    /// Tells the monitor what a try says about `engine`.
    fn apply(&mut self, verdict: Verdict, engine: &Engine, attempt: Option<Attempt>) {
        match verdict {
            Verdict::Open | Verdict::Blameless => {}
            Verdict::RankRefused => {
                if let Some(sent_at) = self.rank_sent_at {
                    engine.rank_refused(sent_at);
                }
            }
            Verdict::Suspect => {
                engine.check_soon();
                self.suspects.extend(attempt);
            }
            Verdict::Failed(outcome) => {
                engine.check_soon();
                if let Some(mut attempt) = attempt {
                    attempt.end(outcome);
                }
            }
        }
    }

    /// `status` is that of the client's answer.
    fn blame_suspects(&mut self, status: Option<u16>) {
        if self.suspects.is_empty() {
            return;
        }

        let is_secondary = |engine: &Arc<Engine>| engine.is_secondary_model(&self.routed.model);
        let is_secondary_model = self.tried.iter().any(is_secondary);
        let outcome = tries::blame(status, self.suspects.len(), is_secondary_model);

        for mut attempt in self.suspects.drain(..) {
            attempt.end(outcome);
        }
    }
}

fn log_no_answer(engine: &Engine, error: &EngineError) {
    let cause = std::error::Error::source(error).map(tracing::field::display);
    tracing::warn!(target: LOG_TARGET, %engine, %error, cause, "no answer");
}

/// Tells the request's observer of a refusal.
fn reported(refused: Refused, routed: &mut Routed) -> Refused {
    routed.observer.on(RequestEvent::Failed(refused.kind));
    refused
}

fn refused(refusal: Refusal) -> Refused {
    match refusal {
        Refusal::NoneReached => Refused::new(RefusedKind::NoEndpoint, "no engine can be reached"),
        Refusal::NoAnswer => {
            let message = "the engine ended the request without an answer";
            Refused::new(RefusedKind::EngineFailed, message)
        }
        Refusal::Silent(limit) => {
            let message =
                format!("the engine has sent nothing for {limit:?} (`gateway.silence_timeout`)");
            Refused::new(RefusedKind::EngineSilent, message)
        }
        Refusal::NoPrefill => no_prefill(),
    }
}
