//! Follows a routed request to its end: where it was served, and whether the prediction was right.

mod observer;

use std::mem;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use proto_api::v1;
use router_monitor::{Attempt, Engine, Outcome, PromptSize};

use crate::commit::report::TARGET;
use crate::history::in_flight::InFlightGuard;
use crate::history::memory::PendingPrefix;
use crate::scorer_client::DecisionReport;
use crate::{DecisionStats, Mode, Prefill, Scorers, needs_prefill};
use router_openai::{RefusedKind, Usage};

pub use observer::{End, Explanation, ResponseObserver};

/// What a decision hands over when it has committed a request to an engine.
pub(crate) struct Committed {
    pub(crate) request_id: String,
    /// The target model.
    pub(crate) model: String,
    pub(crate) arrived: Instant,
    pub(crate) is_streamed: bool,
    pub(crate) prompt_tokens: u32,
    /// `None` if the engine's model does not compute the request. The prompt is `None` if nothing is
    /// generated.
    pub(crate) work: Option<Option<PromptSize>>,

    pub(crate) mode: Mode,
    /// The whole prompt was compared by its tokens.
    pub(crate) is_exact: bool,
    pub(crate) reason: &'static str,
    /// The first choice.
    pub(crate) engine: Arc<Engine>,
    pub(crate) names_rank: bool,
    /// The tokens that the cost counted as missing at the first choice.
    pub(crate) missing_tokens: u32,
    /// The reusable tokens at the first choice and at each fallback.
    pub(crate) predicted: Vec<(Arc<Engine>, Option<u32>)>,
    /// With a P2P source: the tokens that the first choice holds, and those that it should fetch.
    pub(crate) fetch: Option<(u32, u32)>,

    /// The prefill engine that a header names.
    pub(crate) prefill: Option<Prefill>,
    /// `None` if the engine's model does not compute the request.
    pub(crate) attempt: Option<Attempt>,
    pub(crate) in_flight: InFlightGuard,
    pub(crate) pending_prefix: PendingPrefix,
    pub(crate) tenant_permit: Option<tokio::sync::OwnedSemaphorePermit>,

    pub(crate) stats: Arc<DecisionStats>,
    pub(crate) scorers: Arc<Scorers>,
    /// `None` if no scorer is known.
    pub(crate) report: Option<Arc<DecisionReport>>,
}

/// Starts to follow a request. The observer holds the request's guards until it is dropped.
pub(crate) fn observe(committed: Committed) -> Box<dyn ResponseObserver> {
    let prefill = committed.prefill;
    Box::new(RequestOutcome {
        request_id: committed.request_id,
        mode: committed.mode,
        reason: committed.reason,
        missing_tokens: committed.missing_tokens,
        in_flight: committed.in_flight,
        intent: Some(committed.pending_prefix),
        prefilled: prefill.as_ref().map(|prefill| (prefill.predicted, None)),
        prefill,
        fetch: committed.fetch,
        _tenant_permit: committed.tenant_permit,
        stats: committed.stats,
        model: committed.model,
        arrived: committed.arrived,
        awaits_first_token: committed.is_streamed,
        scorers: committed.scorers,
        report: committed.report,
        is_exact: committed.is_exact,
        predicted: committed.predicted,
        engine: committed.engine,
        attempt: committed.attempt,
        work: committed.work,
        prompt_tokens: committed.prompt_tokens,
        names_rank: committed.names_rank,
        is_sent_here: false,
        status: None,
        failure: None,
        first_token: None,
    })
}

struct RequestOutcome {
    request_id: String,
    mode: Mode,
    reason: &'static str,
    /// What the cost counted as missing at the first choice.
    missing_tokens: u32,
    in_flight: InFlightGuard,
    /// `None` once the engine has computed or refused the prompt.
    intent: Option<PendingPrefix>,
    /// The prefill engine that a header names, until the first token.
    prefill: Option<Prefill>,
    /// With a prefill engine: its predicted cached tokens, and those of its own answer.
    prefilled: Option<(Option<u32>, Option<u64>)>,
    /// With a source: the tokens that were held before, and those that are predicted to be fetched.
    fetch: Option<(u32, u32)>,
    _tenant_permit: Option<tokio::sync::OwnedSemaphorePermit>,
    stats: Arc<DecisionStats>,
    /// The target model.
    model: String,
    arrived: Instant,
    /// The answer is streamed, and has not begun.
    awaits_first_token: bool,
    scorers: Arc<Scorers>,
    /// `None` if no scorer is known.
    report: Option<Arc<DecisionReport>>,
    /// The whole prompt was compared by its tokens.
    is_exact: bool,
    /// Reusable tokens of each endpoint that the gateway was given.
    predicted: Vec<(Arc<Engine>, Option<u32>)>,
    /// The engine that has the request.
    engine: Arc<Engine>,
    /// `None` if the engine's model does not compute the request, or the front end took it.
    attempt: Option<Attempt>,
    /// `None` if the engine's model does not compute the request. The prompt is `None` if nothing is
    /// generated.
    work: Option<Option<PromptSize>>,
    prompt_tokens: u32,
    names_rank: bool,
    /// The front end sends the request itself, and repeats it where that helps.
    is_sent_here: bool,
    status: Option<u16>,
    /// Why the front end has ended the request.
    failure: Option<RefusedKind>,
    first_token: Option<Duration>,
}

impl RequestOutcome {
    /// The predicted cached tokens at the endpoint that serves the request. A peer's are only
    /// estimated.
    fn prediction(&self) -> Option<u32> {
        if self.engine.peer().is_some() {
            return None;
        }
        if let Some((predicted, _)) = self.prefilled {
            return predicted.filter(|_| self.is_exact);
        }
        let mut predicted = self.predicted.iter().filter(|_| self.is_exact);
        predicted.find(|(engine, _)| *engine == self.engine)?.1
    }

    /// Engines do not report the origin of cached tokens, so those beyond the held ones count as
    /// fetched.
    fn fetched(&self, usage: Option<Usage>) -> Option<u64> {
        Some(self.cached(usage)?.saturating_sub(self.fetch?.0.into()))
    }

    /// The prefill engine's figure comes first: older decode engines report transferred tokens as cached.
    fn cached(&self, usage: Option<Usage>) -> Option<u64> {
        let cached = self.prefilled.and_then(|(_, cached)| cached);
        cached.or_else(|| usage?.cached_tokens)
    }

    /// The request goes to another engine, or to this one without its rank.
    fn move_to(&mut self, engine: &Arc<Engine>) {
        let predicted = self.predicted.iter().find(|(known, _)| known == engine);
        let cached_tokens = predicted.and_then(|(_, tokens)| *tokens);
        self.in_flight.move_to(engine, cached_tokens.unwrap_or(0));
        // A fallback is told of the prefill endpoint only if it needs one.
        if self.is_sent_here && *engine != self.engine && !needs_prefill(engine) {
            (self.prefill, self.prefilled) = (None, None);
        }
        self.fetch.take_if(|_| *engine != self.engine);
        if let Some(intent) = &mut self.intent {
            intent.move_to(engine);
        }
        if mem::take(&mut self.names_rank) {
            self.predicted[0].1 = None;
        }
        (self.engine, self.attempt) = (Arc::clone(engine), None);
    }

    fn begin_attempt(&mut self) {
        let tokens = self
            .prompt_tokens
            .saturating_sub(self.prediction().unwrap_or(0));
        let sized = |prompt: Option<_>| prompt.map(|prompt| PromptSize { tokens, ..prompt });
        self.attempt = self.work.map(|prompt| self.engine.attempt(sized(prompt)));
    }

    fn end_attempt(&mut self, outcome: Outcome) {
        if let Some(attempt) = &mut self.attempt {
            attempt.end(outcome);
        }
    }

    fn confirm_intent(&mut self) {
        if let Some(intent) = self.intent.take() {
            intent.confirm(&self.scorers);
        }
        if let Some(mut prefill) = self.prefill.take() {
            prefill.computed(false);
        }
    }

    /// Only the first call reports.
    fn report_end(&mut self, end: End, usage: Option<Usage>) {
        let Some(report) = self.report.take() else {
            return;
        };
        let status = self
            .status
            .or_else(|| self.failure.map(RefusedKind::status));
        let result = v1::DecisionResult {
            served_by: self.engine.to_string(),
            status: status.map(u32::from),
            complete: end == End::Complete,
            predicted_tokens: self.prediction(),
            cached_tokens: self.cached(usage),
            prompt_tokens: usage.map(|usage| usage.prompt_tokens),
            completion_tokens: usage.map(|usage| usage.completion_tokens),
            fetched_tokens: self.fetched(usage),
            duration_us: Some(self.arrived.elapsed().as_micros() as u64),
            first_token_us: self.first_token.map(|took| took.as_micros() as u64),
            refusal: self.failure.map(|kind| kind.label().to_owned()),
        };
        self.scorers.report_end(&report, result);
    }

    fn computed(&mut self) {
        self.confirm_intent();
        self.in_flight.end_prefill();
        if self.status.is_none_or(|status| status < 300) {
            if mem::take(&mut self.names_rank) {
                self.engine.rank_accepted();
            }
            if let Some(attempt) = &mut self.attempt {
                attempt.progressed();
            }
        }
    }
}

impl ResponseObserver for RequestOutcome {
    fn responded(&mut self, status: u16, served: Option<SocketAddr>) {
        self.status = Some(status);
        self.intent.iter().for_each(PendingPrefix::note_response);
        if let Some(served) = served.filter(|served| *served != self.engine.id.address) {
            let mut known = self.predicted.iter().map(|(engine, _)| engine);
            let known = known.find(|engine| engine.id.address == served);
            self.move_to(&known.map_or_else(|| Engine::at(served), Arc::clone));
            if !self.is_sent_here {
                self.begin_attempt();
            }
        }
        if status < 400 {
            // Envoy may be set up to show no body. An unstreamed answer's head comes after the work.
            if status < 300 && !self.awaits_first_token {
                self.end_attempt(Outcome::Served);
            }
            return;
        }
        // After other errors the next turn would fail anywhere.
        if let (Some(intent), 429 | 500..) = (self.intent.take(), status) {
            intent.refused();
        }
        self.in_flight.refused();
        self.prefill = None;
        self.end_attempt(
            if status >= 500 && !self.engine.is_secondary_model(&self.model) {
                Outcome::Failed
            } else {
                Outcome::Unknown
            },
        );
        if status >= 500 || (status == 404 && !self.is_sent_here) {
            self.engine.check_soon();
        }
        // Envoy cannot send the request again without the header.
        if status == 400 && self.names_rank && !self.is_sent_here && !self.engine.accepts_ranks() {
            self.engine.rank_refused(self.arrived);
        }
    }

    fn sending(&mut self, engine: &Arc<Engine>, names_rank: bool) {
        self.is_sent_here = true;
        if *engine != self.engine || names_rank != self.names_rank {
            self.move_to(engine);
        }
        if self.attempt.is_none() {
            self.begin_attempt();
        }
    }

    fn attempt(&mut self) -> Option<&mut Option<Attempt>> {
        Some(&mut self.attempt)
    }

    fn prefilled(&mut self, predicted: Option<u32>, cached: Option<u64>) {
        self.prefilled = Some((predicted, cached));
        self.in_flight.prefilled_elsewhere();
    }

    fn sending_plain(&mut self) {
        (self.prefill, self.prefilled) = (None, None);
        self.predicted[0].1.take_if(|_| self.fetch.is_some());
        self.in_flight.send_again(&self.engine);
    }

    fn may_omit_rank(&mut self) {
        self.names_rank = false;
    }

    fn failed(&mut self, kind: RefusedKind) {
        self.failure = Some(kind);
    }

    fn explanation(&self) -> Explanation {
        let first = self.prompt_tokens.saturating_sub(self.missing_tokens);
        let fallbacks = self.predicted[1..].iter().map(|it| it.1.unwrap_or(0));
        Explanation {
            reason: self.reason,
            mode: self.mode.as_str(),
            prompt_tokens: self.prompt_tokens,
            reusable_tokens: [first].into_iter().chain(fallbacks).collect(),
        }
    }

    fn progressed(&mut self) {
        if mem::take(&mut self.awaits_first_token) && self.status == Some(200) {
            let stats = self.stats.by_model.of(&self.model);
            let took = self.first_token.insert(self.arrived.elapsed());
            stats.first_token.observe(took.as_secs_f64());
            self.in_flight.note_stream(true);
            self.in_flight.first_token();
            if let Some(prefill) = &mut self.prefill {
                prefill.computed(true);
            }
        }
        self.computed();
    }

    fn finished(mut self: Box<Self>, end: End, usage: Option<Usage>) {
        if end == End::Complete {
            // Only a front end that sends the request itself is sure to have seen every token.
            if !(self.is_sent_here && self.awaits_first_token) {
                self.computed();
            }
            let is_success = self.status.is_some_and(|status| status < 300);
            if let Some(attempt) = self.attempt.as_mut().filter(|_| is_success) {
                attempt.answer_ended(true);
            }
        }
        self.end_attempt(Outcome::Abandoned);
        let predicted = self.prediction();
        let cached = self.cached(usage);
        if let (Some(predicted), Some(cached), Some(200)) = (predicted, cached, self.status) {
            self.stats.compare(u64::from(predicted), cached);
        }
        if let Some(((_, predicted), fetched)) = self.fetch.zip(self.fetched(usage)) {
            self.stats.predicted_fetched_tokens.inc_by(predicted.into());
            self.stats.fetched_tokens.inc_by(fetched);
        }
        if let (Some(usage), Some(200)) = (usage, self.status) {
            let stats = self.stats.by_model.of(&self.model);
            stats.prompt_tokens.inc_by(usage.prompt_tokens);
            stats.cached_tokens.inc_by(cached.unwrap_or(0));
            stats.completion_tokens.inc_by(usage.completion_tokens);
        }
        self.report_end(end, usage);
        tracing::debug!(
            target: TARGET,
            {
                "x-request-id" = self.request_id,
                mode = self.mode.as_str(),
                status = self.status,
                served = %self.engine,
                predicted_cached_tokens = predicted,
                cached_tokens = cached,
                prompt_tokens = usage.map(|usage| usage.prompt_tokens),
                completion_tokens = usage.map(|usage| usage.completion_tokens),
                end = match end {
                    End::Complete => "complete",
                    End::Cancelled => "cancelled",
                },
            },
            "Request finished"
        );
    }
}

impl Drop for RequestOutcome {
    fn drop(&mut self) {
        // Envoy closes its stream without a word when a client leaves before the response.
        if self.is_sent_here || self.status.is_none() {
            self.end_attempt(Outcome::Abandoned);
        }
        if !self.is_sent_here
            && self
                .intent
                .as_ref()
                .is_some_and(PendingPrefix::is_unobservable)
        {
            self.confirm_intent();
        }
        // Envoy may be set up to show no response.
        if !self.is_sent_here && self.status == Some(200) {
            self.in_flight.end_prefill();
            if self.awaits_first_token {
                self.in_flight.note_stream(false);
            }
        }
        if self.is_sent_here || self.status >= Some(400) {
            self.report_end(End::Cancelled, None);
        }
        self.stats.in_flight.dec();
    }
}
