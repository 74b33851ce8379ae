//! Sends a request to the chosen engine, and retries it at other engines where that helps.
//!
//! [`retry_policy`] has the rules. This file drives them: it performs each step, and reports what
//! happened.

mod aborted;
mod candidates;
pub(crate) mod connection;
mod model_name;
pub(crate) mod peers;
mod plain;
mod request_id;
mod retry_policy;
mod suspects;
mod transfers;
mod unsupported;
pub(crate) mod upstream;

use std::mem::take;
use std::sync::Arc;

use common_openai::{Refused, RefusedKind, ResponseFault};
use connection::EngineError;
use peers::origin_of;
use pool_monitor::{Attempt, Engine, EngineId, HealthTier};
use retry_policy::{
    AttemptHealthVerdict, AttemptPath, AttemptPlan, AttemptReport, Destination, Failure, PathSide,
    REACHED_MAX, Refusal, ReplySummary, RequestRetryConstraints, RetryAction, RetryPolicy,
};
use router_decision::{
    AllowedAttempt, KvTransferPlan, RANK_HEADER, REWRITE_HEADER, RequestEvent, Routed, no_prefill,
};
use suspects::Suspects;
use tokio::sync::OwnedSemaphorePermit;
use tokio::time::Instant;
use upstream::EngineAnswer;

use crate::gateway::Gateway;
use crate::reach::{Reach, forbids_retry};
use crate::request::{EngineRequest, RequestEdits};
use crate::subset::{allows, unread_model};

type Answered = Result<EngineAnswer, EngineError>;

type EnginePath = AttemptPath<Arc<Engine>>;

type EngineAttemptPlan = AttemptPlan<Arc<Engine>>;

struct FinishedAttempt {
    side: PathSide,
    answered: Answered,
    /// The request at that side, unless the observer has it.
    attempt: Option<Attempt>,
}

/// Sends one request.
struct RetryingRequestSender<'a> {
    gateway: &'a Gateway,
    request: &'a EngineRequest,
    /// The engines that may serve the request. Empty if all may.
    subset: &'a [EngineId],
    routed: Routed,
    changes: RequestEdits,
    /// For a body that a retry has decompressed.
    renamed_body_memory: Option<OwnedSemaphorePermit>,
    retry_policy: RetryPolicy<Arc<Engine>>,
    suspects: Suspects,
    /// The answer that the client gets unless a better one comes.
    kept: Option<EngineAnswer>,
    /// The engines that have answered that they cannot serve the model.
    refusers: Vec<Arc<Engine>>,
    /// See [`KvTransferPlan::prefill_choices`].
    prefill_choices: Option<Vec<Arc<Engine>>>,
    /// The decision has given the request a KV source, and no attempt has gone without one yet.
    has_planned_transfer: bool,
    /// Set once it is known that SGLang's pairs cannot serve the request.
    unsupported: Option<Refused>,
    /// Set once the request may not be sent again, as after it has killed too many engines.
    fatal: Option<Refused>,
    /// When engines that have had the request take its client's id again.
    id_free_at: Vec<(Arc<Engine>, Instant)>,
    /// When the request was sent with a rank that the engine then refused.
    rank_refused_at: Option<Instant>,
    may_list_models: bool,
    decided_at: Instant,
    /// A later gateway has answered that the client must not repeat the request.
    is_retry_forbidden: bool,
}

impl Gateway {
    /// `subset` has the engines that may serve the request, or is empty if all may.
    pub(crate) async fn send(
        &self,
        request: &EngineRequest,
        subset: &[EngineId],
        reach: &mut Reach,
    ) -> Result<(EngineAnswer, Routed), Refused> {
        let route = request.for_decision(self.subset_of(subset), self.settings.decision_timeout);
        let arrived = route.arrived;
        let mut routed = self.decide.decide(route).await?;
        let fallback_model = routed
            .fallback_model
            .take()
            .filter(|_| !routed.is_single_use);

        let result = self.send_routed(request, subset, routed, reach).await;
        let has_attempts_left = request.reached_elsewhere() + reach.engines < REACHED_MAX;
        let Some(model) = fallback_model.filter(|_| has_attempts_left && has_lost_model(&result))
        else {
            return behind_early_head(result?, request);
        };

        // The first decision must give up its tenant's permit, which the second may need.
        if let Ok((_answer, mut failed)) = result {
            failed
                .observer
                .on(RequestEvent::Failed(RefusedKind::EngineFailed));
        }

        let mut route =
            request.for_decision(self.subset_of(subset), self.settings.decision_timeout);
        route.arrived = arrived;
        route.headers.set(REWRITE_HEADER, model);
        let routed = self.decide.decide(route).await?;
        let sent = Box::pin(self.send_routed(request, subset, routed, reach)).await?;
        behind_early_head(sent, request)
    }

    /// Tries the engines of one decision, and adds the attempts to `reach`.
    async fn send_routed(
        &self,
        request: &EngineRequest,
        subset: &[EngineId],
        mut routed: Routed,
        reach: &mut Reach,
    ) -> Result<(EngineAnswer, Routed), Refused> {
        if request.early_head.is_sent() {
            routed.observer.on(RequestEvent::StreamOpened);
        }

        // The decision may have decompressed the body.
        let added_bytes = routed.body_bytes().saturating_sub(request.body.len());
        let _memory = match self.bodies.take(added_bytes) {
            Ok(memory) => memory,
            Err(refused) => return Err(reported(refused, &mut routed)),
        };

        // The decision knows the subset only by addresses, which engines may share.
        routed.endpoints.retain(|engine| allows(subset, engine));

        let mut sender = RetryingRequestSender::new(self, request, subset, routed, reach.engines);
        let result = sender.run().await;
        reach.engines += sender.retry_policy.reached_from_here();
        reach.may_have_harmed |= sender.is_retry_forbidden || sender.retry_policy.may_have_harmed();
        reach.is_at_limit |=
            sender.is_retry_forbidden || request.reached_elsewhere() + reach.engines >= REACHED_MAX;

        let mut routed = sender.routed;
        let answer = result.map_err(|refused| reported(refused, &mut routed))?;

        if answer.status == 404 {
            let model = if routed.model.is_empty() {
                Box::pin(unread_model(request)).await
            } else {
                Some(routed.model.clone())
            };
            if let Some(model) = model
                && let Some(refused) = self.refusal_of_name(&model, &answer)
            {
                return Err(reported(refused, &mut routed));
            }
        }

        if let Some(half) = &answer.prefill_half
            && let Some(refused) = half.refusal()
        {
            return Err(reported(refused, &mut routed));
        }
        Ok((answer, routed))
    }
}

impl<'a> RetryingRequestSender<'a> {
    fn new(
        gateway: &'a Gateway,
        request: &'a EngineRequest,
        subset: &'a [EngineId],
        mut routed: Routed,
        reached_before: usize,
    ) -> Self {
        let changes = RequestEdits {
            body: routed.body.take(),
            set_headers: take(&mut routed.set_headers),
            remove_headers: take(&mut routed.remove_headers),
        };
        let facts = RequestRetryConstraints {
            names_model: !routed.model.is_empty(),
            names_rank: changes.header(RANK_HEADER).is_some(),
            is_single_use: routed.is_single_use,
            reached_elsewhere: request.reached_elsewhere() + reached_before,
        };

        Self {
            gateway,
            request,
            subset,
            retry_policy: RetryPolicy::new(facts, routed.endpoints.first().cloned()),
            prefill_choices: routed
                .transfers
                .as_deref()
                .and_then(KvTransferPlan::prefill_choices),
            routed,
            changes,
            renamed_body_memory: None,
            suspects: Suspects::default(),
            kept: None,
            refusers: Vec::new(),
            has_planned_transfer: false,
            unsupported: None,
            fatal: None,
            id_free_at: Vec::new(),
            rank_refused_at: None,
            may_list_models: request.may_list_models,
            decided_at: Instant::now(),
            is_retry_forbidden: false,
        }
    }

    /// Returns the answer for the client.
    async fn run(&mut self) -> Result<EngineAnswer, Refused> {
        let mut transfers = self.routed.transfers.take();
        let planned = self.planned_path(transfers.as_deref());
        self.has_planned_transfer = planned
            .as_ref()
            .is_some_and(|path| path.kv_source.is_some());

        let planned = planned.filter(|path| self.can_send_to(&path.engine));
        let first_path = planned.or_else(|| self.take_next_path());
        let mut last_path = self.try_paths(first_path, &mut transfers).await;

        if self.fatal.is_none()
            && self.retry_policy.refusal() == Some(Refusal::NoneReached)
            && let Some(peer) = Box::pin(self.peer_after_silence()).await
        {
            let path = AttemptPath::plain(peer);
            last_path = self.try_paths(Some(path), &mut transfers).await;
        }

        let is_served = self.kept.as_ref().is_some_and(EngineAnswer::is_success);
        let served_by = last_path.filter(|_| is_served);
        take(&mut self.suspects).charge(served_by.as_ref(), &self.routed.model);
        give_up_prefill(&mut transfers);

        if let Some(fatal) = self.fatal.take() {
            return Err(fatal);
        }
        let Some(refusal) = self.retry_policy.refusal() else {
            return self.kept.take().ok_or_else(|| refused(Refusal::NoAnswer));
        };
        if refusal == Refusal::NoneReached
            && let Some(unsupported) = self.unsupported.take()
        {
            return Err(unsupported);
        }
        Err(refused(refusal))
    }

    /// Returns the path whose attempt has ended the request, or `None` if the paths have run out.
    async fn try_paths(
        &mut self,
        mut next_path: Option<EnginePath>,
        transfers: &mut Option<Box<KvTransferPlan>>,
    ) -> Option<EnginePath> {
        loop {
            let current = self.retry_policy.begin(next_path?);
            if self
                .find_unsupported_at(&current.path.engine, transfers.as_deref())
                .await
            {
                next_path = self.take_next_path();
                continue;
            }
            let next = self.try_path(&current, transfers).await;

            let path = current.path;
            next_path = match next {
                RetryAction::RepeatWithoutRank => Some(path),
                RetryAction::RepeatWithoutKvSource => Some(AttemptPath::plain(path.engine)),
                RetryAction::OtherPath => {
                    self.rank_fallbacks_if_outdated();
                    self.take_next_path()
                }
                RetryAction::BetterEngine(status) => {
                    self.find_better_than(path.engine, status).await;
                    self.take_next_path()
                }
                RetryAction::End => return Some(path),
            };
        }
    }

    /// Makes one attempt, and has the rules judge it.
    async fn try_path(
        &mut self,
        current: &EngineAttemptPlan,
        transfers: &mut Option<Box<KvTransferPlan>>,
    ) -> RetryAction {
        let path = &current.path;
        let named = self.name_model_for(&path.engine, transfers.as_deref_mut());
        if let Err(refused) = named.await {
            self.fatal = Some(refused);
            return RetryAction::End;
        }

        let allowed = match self.allow_attempt(path).await {
            Ok(allowed) => allowed,
            Err(refused) => {
                self.fatal = Some(refused);
                return RetryAction::End;
            }
        };

        let sent_at = Instant::now();
        let FinishedAttempt {
            side,
            mut answered,
            attempt,
        } = self.send_attempt(current, transfers).await;
        log_failure(path, side, &answered);

        if let Ok(answer) = &mut answered
            && answer.status == 400
        {
            Box::pin(self.mark_unknown_adapter(answer)).await;
        }
        // The engine has not noticed the end of a dead connection, and keeps the request's id.
        let is_id_taken =
            matches!(answered, Err(EngineError::Dead(_))) && Box::pin(self.has_request_id()).await;

        let engine = path.part(side);
        let prefill = transfers.as_mut().and_then(|all| all.prefill.as_mut());
        let prefill = prefill.filter(|_| side == PathSide::KvSource);
        let report = AttemptReport {
            side,
            named_rank: prefill
                .as_ref()
                .map_or(current.names_rank, |prefill| prefill.rank.is_some()),
            result: self.result_of(engine, &answered, is_id_taken),
        };

        self.learn_about(engine, &answered);
        if let Ok(answer) = &answered {
            self.is_retry_forbidden |= forbids_retry(answer.response.headers());
        }

        if let Some(allowed) = allowed {
            match &mut answered {
                Ok(answer) if answer.is_success() => answer.allowed = Some(Box::new(allowed)),
                Ok(answer) if answer.is_proxy_unavailable() => allowed.failed_at(engine),
                _ if self.retry_policy.shows_harm(report) => allowed.failed_at(engine),
                _ => {}
            }
        }

        let step = self.retry_policy.on(path, report);
        let is_success = answered.as_ref().is_ok_and(EngineAnswer::is_success);
        let has_worked = || is_success && engine.is_up_since(sent_at);
        if path.kv_source.is_none() && self.suspects.has_path_to(engine) && !has_worked() {
            self.suspects.excuse_transfers_to(engine);
        }
        if step.verdict != AttemptHealthVerdict::Open {
            let at_engine = self.routed.observer.take_attempt();
            self.suspects
                .note(step.verdict, path, engine, attempt.or(at_engine));
        }
        if step.keeps_answer {
            self.kept = answered.ok();
        }

        if step.next == RetryAction::RepeatWithoutRank {
            match prefill {
                Some(prefill) => prefill.omit_rank(),
                None => self.rank_refused_at = Some(sent_at),
            }
        }
        step.next
    }

    /// `None` for a request whose failures are not remembered.
    async fn allow_attempt(&self, path: &EnginePath) -> Result<Option<AllowedAttempt>, Refused> {
        let fatal = self.gateway.decide.fatal_requests();
        let Some((fatal, body)) = fatal.zip(self.request.body_hash) else {
            return Ok(None);
        };

        let kv_source = path.kv_source.as_ref().map(|(_, kv_source)| &**kv_source);
        fatal.allow(body, &path.engine, kv_source).await.map(Some)
    }

    async fn send_attempt(
        &mut self,
        current: &EngineAttemptPlan,
        transfers: &mut Option<Box<KvTransferPlan>>,
    ) -> FinishedAttempt {
        if let Some((source_kind, _kv_source)) = &current.path.kv_source
            && let Some(transfers) = transfers.as_mut()
        {
            // The future is boxed because it is large, and few requests need it.
            return Box::pin(self.send_with_kv_source(current, *source_kind, transfers)).await;
        }

        give_up_prefill(transfers);
        self.drop_planned_transfer();
        FinishedAttempt::at_engine(self.send_plain(current).await)
    }

    /// Notes what an answer shows of the ranks and the adapters that `engine` takes.
    fn learn_about(&mut self, engine: &Engine, answered: &Answered) {
        let rank_refused_at = self.rank_refused_at.take();
        let Ok(answer) = answered else {
            return;
        };

        // A success without the rank shows that the rank has caused the refusal before it.
        if answer.is_success()
            && let Some(refused_at) = rank_refused_at
        {
            engine.rank_refused(refused_at);
        }
        // vLLM answers so if it finds an adapter and cannot load it.
        if answer.status == 500 {
            engine.refused_model(&self.routed.model);
        }
    }

    /// Describes what came from `engine` in the terms of the rules.
    fn result_of(
        &self,
        engine: &Engine,
        answered: &Answered,
        is_id_taken: bool,
    ) -> Result<ReplySummary, Failure> {
        match answered {
            Ok(answer) => Ok(ReplySummary {
                status: answer.status,
                is_busy: engine.is_busy_by(answer.status, &self.routed.model),
                had_gateway_key: match engine.peer() {
                    Some(peer) => self.gateway.has_other_key(peer),
                    None => self.gateway.settings.engine_key.is_some(),
                },
                origin: origin_of(engine, answer),
            }),
            Err(EngineError::Connect(_)) => Err(Failure::Unreachable),
            Err(EngineError::Dead(_)) if !is_id_taken => Err(Failure::Dead),
            Err(EngineError::TimedOut) => Err(Failure::TimedOut),
            Err(EngineError::Silent(limit)) => Err(Failure::Silent(*limit)),
            Err(EngineError::TransferWithdrawn(_)) => Err(Failure::TransferWithdrawn),
            Err(_) => Err(Failure::Cut),
        }
    }
}

impl FinishedAttempt {
    fn at_engine(answered: Answered) -> Self {
        Self {
            side: PathSide::Engine,
            answered,
            attempt: None,
        }
    }
}

impl Destination for Arc<Engine> {
    fn cluster(&self) -> Option<&str> {
        self.peer().map(|peer| peer.settings.name.as_str())
    }
}

/// Whether a request has found no working engine of its model. An error of a working engine is no reason to
/// give a conversation another model.
fn has_lost_model(result: &Result<(EngineAnswer, Routed), Refused>) -> bool {
    match result {
        Ok((answer, _)) => {
            answer.response.status().is_server_error()
                && answer.upstream.engine.health_tier() >= HealthTier::LastResort
        }
        Err(refused) => matches!(
            refused.kind,
            RefusedKind::NoEndpoint | RefusedKind::EngineFailed
        ),
    }
}

fn give_up_prefill(transfers: &mut Option<Box<KvTransferPlan>>) {
    if let Some(prefill) = transfers.as_mut().and_then(|all| all.prefill.take()) {
        prefill.give_up();
    }
}

fn log_failure(path: &EnginePath, side: PathSide, answered: &Answered) {
    let engine = path.part(side);
    let kv_source = path
        .kv_source
        .as_ref()
        .filter(|_| side != PathSide::KvSource);
    let from = kv_source.map(|(_, kv_source)| tracing::field::display(kv_source));

    match answered {
        Err(EngineError::TransferWithdrawn(cause)) => {
            tracing::info!(%engine, from, cause, "no transfer: the plain body is sent");
        }
        Err(error) => {
            let cause = std::error::Error::source(error).map(tracing::field::display);
            tracing::warn!(%engine, from, %error, cause, "no response");
        }
        Ok(answer) if answer.status >= 500 && side == PathSide::KvSource => {
            tracing::warn!(%engine, status = answer.status, "the prefill engine has failed");
        }
        Ok(answer) if answer.status >= 500 && kv_source.is_some() => {
            tracing::warn!(%engine, from, status = answer.status, "the KV transfer has failed");
        }
        Ok(_) => {}
    }
}

/// Refuses an answer that cannot follow the head that the client has got from an earlier attempt.
fn behind_early_head(
    (answer, mut routed): (EngineAnswer, Routed),
    request: &EngineRequest,
) -> Result<(EngineAnswer, Routed), Refused> {
    if !request.early_head.is_sent() || answer.is_plain_stream() {
        return Ok((answer, routed));
    }

    let status = answer.status;
    let kind = match status {
        400.. => ResponseFault::Error(status).kind(),
        _ => RefusedKind::EngineFailed,
    };
    let advice = match kind {
        RefusedKind::BadRequest => "send the request without streaming to see the reason",
        _ => "send the request again",
    };
    let message = format!(
        "an engine failed before the first event, and another responded with status {status} \
         instead of a stream: {advice}"
    );
    Err(reported(Refused::new(kind, message), &mut routed))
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
            let message = "the connection to the engine ended without a response";
            Refused::new(RefusedKind::EngineFailed, message)
        }
        Refusal::Silent(limit) => {
            let message =
                format!("the engine has sent nothing for {limit:?} (`gateway.silence_timeout`)");
            Refused::new(RefusedKind::EngineSilent, message)
        }
        Refusal::NoPrefill => no_prefill(),
        Refusal::PeerRefusesKey => {
            let message = "the cluster that has this model rejects the gateway's API key, and \
                           yours is not at fault: `kvatlas doctor` tells the operator which key \
                           to renew";
            Refused::new(RefusedKind::EngineFailed, message)
        }
    }
}
