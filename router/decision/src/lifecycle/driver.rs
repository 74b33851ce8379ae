//! Performs the effects that a routed request's state machine returns. It owns the request's guards, such as
//! the one that counts the request as in flight.

use std::sync::Arc;

use common_openai::End;
use pool_monitor::{
    Attempt, Engine, ExpectedTransfer, Outcome, Path, PathFault, PromptProfile, TransferKind,
};

use super::CommittedRequest;
use super::machine::{Effect, Machine, RequestEnding};
use super::observer::{RequestEvent, ResponseObserver, RoutingExplanation};
use super::prediction::{CacheHitPrediction, P2pFetchPrediction, PrefillCacheHitTokens};
use super::summary::Summary;
use crate::memory::in_flight::InFlightGuard;
use crate::memory::prefixes::{InFlightPrefixGuard, PendingPrefix};
use crate::memory::tenants::TenantPermit;
use crate::{Prefill, Scorers, needs_prefill};

pub(super) struct Driver {
    machine: Machine,
    request: TrackedRequest,
    reason: &'static str,
    /// The tokens that the cost counted as missing at the first choice.
    missing_tokens: u32,
}

/// Everything that effects change.
struct TrackedRequest {
    summary: Summary,
    prediction: CacheHitPrediction,
    prompt_tokens: u32,
    /// See [`CommittedRequest::work`].
    work: Option<Option<PromptProfile>>,
    scorers: Arc<Scorers>,

    /// The engine that has the request.
    engine: Arc<Engine>,
    in_flight: InFlightGuard,
    /// `None` once the engine has computed or refused the prompt.
    pending_prefix: Option<PendingPrefix>,
    prefix_in_use: Option<InFlightPrefixGuard>,
    /// For the report. Retries may replace or drop the chosen one.
    prefill_engine: Option<Arc<Engine>>,
    /// The prefill engine that a header names, until the first token.
    prefill: Option<Prefill>,
    /// `None` if the engine's model does not compute the request, or the front end took the attempt.
    attempt: Option<Attempt>,
    has_progressed: bool,
    expected_transfer: Option<ExpectedTransfer>,
    tenant_permit: Option<TenantPermit>,
    /// The parts of the response so far. They stand for its tokens if the engine reports none.
    response_parts: u64,
}

impl Driver {
    pub(super) fn new(committed: CommittedRequest) -> Self {
        let machine = Machine::new(
            committed.engine.id,
            committed.is_streamed,
            committed.names_rank,
        );

        let summary = Summary {
            request_id: committed.request_id,
            is_base_model: committed.engine.lists_as_base(&committed.model),
            model: committed.model,
            mode: committed.mode,
            arrived: committed.arrived,
            objective: committed.objective,
            is_streamed: committed.is_streamed,
            shows_first_token: committed.is_streamed,
            first_token: None,
            failure: None,
            stats: committed.stats,
            report: committed.report,
        };
        let prediction = CacheHitPrediction {
            is_exact: committed.is_exact,
            by_engine: committed.predicted,
            at_prefill: committed
                .prefill
                .as_ref()
                .map(|prefill| PrefillCacheHitTokens {
                    predicted: prefill.predicted,
                    cached: None,
                }),
            fetch: committed
                .fetch
                .map(|(held, predicted)| P2pFetchPrediction { held, predicted }),
        };
        let request = TrackedRequest {
            summary,
            prediction,
            prompt_tokens: committed.prompt_tokens,
            work: committed.work,
            scorers: committed.scorers,
            engine: committed.engine,
            in_flight: committed.in_flight,
            pending_prefix: Some(committed.pending_prefix),
            prefix_in_use: None,
            prefill_engine: committed.prefill_engine,
            prefill: committed.prefill,
            attempt: committed.attempt,
            has_progressed: false,
            expected_transfer: committed.expected_transfer,
            tenant_permit: committed.tenant_permit,
            response_parts: 0,
        };

        Self {
            machine,
            request,
            reason: committed.reason,
            missing_tokens: committed.missing_tokens,
        }
    }
}

impl ResponseObserver for Driver {
    fn on(&mut self, event: RequestEvent<'_>) {
        // Without an attempt, the status is not believed or comes from an engine's tokenizer.
        if let RequestEvent::Responded(status) = event
            && self.request.attempt.is_some()
        {
            let Summary { model, arrived, .. } = &self.request.summary;
            let engine = &self.request.engine;
            engine.answered_for_model(model, status, *arrived);
        }

        if matches!(event, RequestEvent::Progressed) {
            self.request.response_parts += 1;
        }

        self.machine
            .on(event, &mut |effect| self.request.perform(effect));
    }

    fn take_attempt(&mut self) -> Option<Attempt> {
        self.request.attempt.take()
    }

    fn has_timed_out(&self) -> bool {
        let attempt = self.request.attempt.as_ref();
        attempt.is_some_and(Attempt::has_timed_out)
    }

    fn rank_again(&self, engines: &mut [Arc<Engine>]) {
        let prediction = &self.request.prediction;
        let reusable_tokens = |engine: &Arc<Engine>| prediction.reusable_at(engine).unwrap_or(0);
        self.request
            .in_flight
            .sort_by_cost(engines, reusable_tokens);
    }

    fn has_never_seen_response(&self) -> bool {
        let pending = self.request.pending_prefix.as_ref();
        pending.is_some_and(PendingPrefix::has_never_seen_response)
    }

    fn explanation(&self) -> RoutingExplanation {
        let prompt_tokens = self.request.prompt_tokens;

        let mut reusable_tokens = vec![prompt_tokens.saturating_sub(self.missing_tokens)];
        for (_, tokens) in &self.request.prediction.by_engine[1..] {
            reusable_tokens.push(tokens.unwrap_or(0));
        }

        RoutingExplanation {
            reason: self.reason,
            mode: self.request.summary.mode.as_str(),
            prompt_tokens,
            reusable_tokens,
        }
    }
}

impl Drop for Driver {
    fn drop(&mut self) {
        self.on(RequestEvent::Abandoned);
    }
}

impl TrackedRequest {
    fn perform(&mut self, effect: Effect<'_>) {
        match effect {
            Effect::MoveTo(engine) => self.move_to(engine),
            Effect::ForgetRankPrediction => self.prediction.forget_first_choice(),
            Effect::ForgetOptionalPrefill => {
                if !needs_prefill(&self.engine) {
                    self.forget_prefill();
                }
            }
            Effect::ForgetTransfer => self.forget_transfer(),
            Effect::ExpectTransferFrom(prefill) => self.expect_transfer_from(prefill),
            Effect::NotePrefilled {
                engine,
                predicted,
                cached,
            } => {
                self.prefill_engine = Some(Arc::clone(engine));
                self.prediction.at_prefill = Some(PrefillCacheHitTokens { predicted, cached });
                self.in_flight.prefilled_elsewhere();
            }

            Effect::EnsureAttempt => self.ensure_attempt(),
            Effect::ReplaceAttempt(prompt) => self.attempt = Some(self.engine.attempt(prompt)),
            Effect::AttemptProgressed => self.attempt_progressed(),
            Effect::AnswerEnded { is_whole } => {
                self.with_attempt(|attempt| attempt.answer_ended(is_whole));
            }
            Effect::AnswerHadError => {
                let engine = &self.engine;
                if engine.peer().is_none() && !engine.is_secondary_model(&self.summary.model) {
                    self.with_attempt(|attempt| attempt.answer_ended(false));
                }
            }
            Effect::EndAttempt(outcome) => self.with_attempt(|attempt| attempt.end(outcome)),
            Effect::FailAttempt(status) => self.fail_attempt(status),
            Effect::CheckEngine => self.engine.check_soon(),
            Effect::AcceptRank => self.engine.rank_accepted(),
            Effect::RankMayBeRefused => self.engine.rank_may_be_refused(self.summary.arrived),

            Effect::NoteResponse => self.with_pending_prefix(PendingPrefix::note_response),
            Effect::NoteFirstToken => self.note_first_token(),
            Effect::NoteStreamWithoutToken => {
                self.summary.shows_first_token = false;
                self.in_flight.note_stream(false);
            }
            Effect::NoteFailure(kind) => self.summary.failure = Some(kind),
            Effect::EndPrefill => self.in_flight.end_prefill(),
            Effect::CountUntilSampled => self.in_flight.count_until_sampled(&self.engine),
            Effect::ConfirmPrefix => self.confirm_prefix(),
            Effect::DistrustPrefixes => self.with_pending_prefix(PendingPrefix::refused),
            Effect::WithdrawPrompt => {
                self.pending_prefix = None;
                self.in_flight.refused();
                self.prefill = None;
            }

            Effect::Count(ending) => {
                self.summary.count(ending, &self.engine, &self.prediction);
                self.judge_transfer(ending);
            }
            Effect::Report(ending) => {
                self.note_reply(ending);
                let prefill = self.prefill_engine.as_ref().map(ToString::to_string);
                self.summary.report.set_prefill(prefill);
                self.summary
                    .report(ending, &self.engine, &self.prediction, &self.scorers);
            }
        }
    }

    fn move_to(&mut self, engine: &Arc<Engine>) {
        let cached_tokens = self.prediction.reusable_at(engine).unwrap_or(0);
        self.in_flight.move_to(engine, cached_tokens);
        if let Some(pending) = &mut self.pending_prefix {
            pending.move_to(engine);
        }

        // Only the first choice is told of the P2P source.
        if *engine != self.engine {
            self.prediction.fetch = None;
            self.expected_transfer = None;
        }

        self.engine = Arc::clone(engine);
        self.attempt = None;
    }

    fn note_reply(&self, ending: RequestEnding) {
        let is_served = ending.status.is_some_and(|status| status < 300);
        let Some(permit) = self.tenant_permit.as_ref().filter(|_| is_served) else {
            return;
        };

        permit.note_reply(match ending.usage {
            Some(usage) => usage.completion_tokens,
            None => self.response_parts,
        });
    }

    fn forget_prefill(&mut self) {
        self.prefill_engine = None;
        self.prefill = None;
        self.prediction.at_prefill = None;
    }

    fn forget_transfer(&mut self) {
        self.forget_prefill();
        self.expected_transfer = None;

        // The prediction included the tokens of the fetch.
        if self.prediction.fetch.is_some() {
            self.prediction.forget_first_choice();
        }

        self.in_flight.send_again(&self.engine);
    }

    fn ensure_attempt(&mut self) {
        if self.attempt.is_none()
            && let Some(prompt) = self.work
        {
            let cached_tokens = self.prediction.exact_at(&self.engine).unwrap_or(0);
            let tokens = self.prompt_tokens.saturating_sub(cached_tokens);
            let prompt = prompt.map(|prompt| PromptProfile { tokens, ..prompt });
            self.attempt = Some(self.engine.attempt(prompt));
        }
    }

    fn expect_transfer_from(&mut self, prefill: &Arc<Engine>) {
        self.prefill_engine = Some(Arc::clone(prefill));

        let held_tokens = self.prediction.reusable_at(&self.engine).unwrap_or(0);
        self.expected_transfer = Some(ExpectedTransfer::new(
            TransferKind::Prefill,
            prefill,
            &self.engine,
            held_tokens,
            self.prompt_tokens.saturating_sub(held_tokens),
        ));
    }

    fn judge_transfer(&mut self, ending: RequestEnding) {
        let is_served = ending.status == Some(200) && ending.end == End::Complete;
        if let Some(transfer) = self.expected_transfer.take()
            && is_served
            && self.attempt.is_some()
        {
            transfer.served(self.prediction.cached(ending.usage));
        }
    }

    fn fail_attempt(&mut self, status: u16) {
        let Some(attempt) = &mut self.attempt else {
            return;
        };
        let model = &self.summary.model;

        let outcome = if self.engine.is_busy_by(status, model) {
            Outcome::Busy
        } else if let Some(path) = Path::to_peer(&self.engine, model) {
            path.failed(PathFault::Status(status), Outcome::Failed);
            Outcome::Unknown
        } else if self.engine.is_secondary_model(model) {
            Outcome::Unknown
        } else {
            Outcome::Failed
        };
        attempt.end(outcome);
    }

    fn attempt_progressed(&mut self) {
        let Some(attempt) = &mut self.attempt else {
            return;
        };
        attempt.progressed();

        if !std::mem::replace(&mut self.has_progressed, true)
            && let Some(path) = Path::to_peer(&self.engine, &self.summary.model)
        {
            path.worked();
        }
    }

    fn note_first_token(&mut self) {
        self.summary.note_first_token();
        self.in_flight.note_stream(true);
        self.in_flight.first_token();

        if let Some(prefill) = &mut self.prefill {
            prefill.computed(true);
        }
    }

    fn confirm_prefix(&mut self) {
        if let Some(pending) = self.pending_prefix.take() {
            self.prefix_in_use = Some(pending.confirm(&self.scorers));
        }
        if let Some(mut prefill) = self.prefill.take() {
            prefill.computed(false);
        }
    }

    fn with_attempt(&mut self, change: impl FnOnce(&mut Attempt)) {
        if let Some(attempt) = &mut self.attempt {
            change(attempt);
        }
    }

    fn with_pending_prefix(&self, note: impl FnOnce(&PendingPrefix)) {
        if let Some(pending) = &self.pending_prefix {
            note(pending);
        }
    }
}
