//! One attempt without a KV transfer: sends the request, and waits for as long as that is worthwhile.
//!
//! A peer cluster does not retry after it has sent a stream's head, and leaves that to the cluster
//! where the request entered.

use std::mem::take;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use bytes::Bytes;
use common_engine::EngineKind;
use common_openai::{ApiPath, ChunkProgressSignal, has_only_comments};
use http::header::CONTENT_LENGTH;
use http::{HeaderValue, Request};
use http_body_util::Full;
use pool_monitor::Engine;
use router_decision::{ISOLATION_HEADER, RequestEvent, needs_prefill};
use tokio::time::{Instant, sleep, timeout};

use super::aborted::mark_abort_as_unavailable;
use super::connection::EngineError;
use super::peers::{FALLBACK_HEADER, MODELS_HEADER};
use super::upstream::{EngineAnswer, OPENING_BYTES_MAX, STATUS_WITHOUT_TOKEN};
use super::{Answered, EngineAttemptPlan, RetryingRequestSender};
use crate::reach::REACHED_HEADER;
use crate::request::{REQUEST_ID, remove_hop_by_hop_headers};

/// How long the head of a stream waits for the first event of an engine that works.
const HEAD_HELD_MAX: Duration = Duration::from_secs(15);

/// An engine that has shown no work for this long may be about to be called stalled.
const STANDS_STILL_AFTER: Duration = Duration::from_secs(2);

/// The silence of a peer that an unsent request outlasts if it has nowhere else to go.
const SILENCE_BEFORE_SENDING_MAX: Duration = Duration::from_secs(15);

/// How often a request that waits for a silent peer looks whether the peer is heard.
const HEARD_CHECK_INTERVAL: Duration = Duration::from_millis(100);

impl RetryingRequestSender<'_> {
    pub(super) async fn send_plain(&mut self, current: &EngineAttemptPlan) -> Answered {
        self.until_id_is_free(&current.path).await;
        self.report_sending(current);

        let answered = self.until_plain_answer(current).await;

        // A retry may reach the engine that had the request, through another gateway.
        if has_engines_behind(&current.path.engine)
            && is_lost_on_the_way(&answered)
            && Box::pin(self.has_request_id()).await
        {
            self.note_taken_id(&current.path);
        }
        answered
    }

    async fn until_plain_answer(&mut self, current: &EngineAttemptPlan) -> Answered {
        let engine = &current.path.engine;
        let sendings = AtomicUsize::new(0);
        let answered = self
            .unless_given_up(engine, pin!(self.answer_to(current, &sendings)))
            .await;

        if has_engines_behind(engine) && sendings.into_inner() > 1 {
            self.retry_policy.count_lost_copy();
        }

        let mut answer = answered?;
        if self.can_wait_behind_head(&answer) {
            self.offer_head(engine, &answer);
            answer = self
                .unless_given_up(engine, pin!(self.until_first_event(engine, answer)))
                .await?;
        }

        mark_abort_as_unavailable(self.request.path.path(), &mut answer).await?;
        Ok(answer)
    }

    pub(super) fn report_sending(&mut self, current: &EngineAttemptPlan) {
        self.routed.observer.on(RequestEvent::Sending {
            engine: &current.path.engine,
            names_rank: current.names_rank,
        });
    }

    async fn answer_to(&self, current: &EngineAttemptPlan, sendings: &AtomicUsize) -> Answered {
        let engine = &current.path.engine;
        let settings = &self.gateway.settings;

        let holds_head = self.holds_head(current);

        let upstream = self.gateway.upstreams.of(engine);
        let request = || self.plain_request(current, sendings.fetch_add(1, Relaxed));
        let mut answer = if self.may_send_twice(engine) {
            // An engine that has read the first copy would refuse the second for its id.
            let may_repeat =
                async { !(self.can_leave(engine) && Box::pin(self.has_request_id()).await) };
            upstream.send(request, may_repeat, settings).await?
        } else {
            Box::pin(upstream.send_once(request(), settings)).await?
        };

        if holds_head
            && answer.status == 200
            && let Some(error_status) = self.hold_head(engine, &mut answer).await?
        {
            answer.status = error_status;
        }
        Ok(answer)
    }

    /// Whether the request is repeated on a new connection if a reused one closes at once.
    fn may_send_twice(&self, engine: &Arc<Engine>) -> bool {
        if self.routed.is_single_use {
            return false;
        }

        // Another gateway may have given the first copy to an engine, so the second copy costs an attempt. Any
        // other path is a better use of that attempt.
        !has_engines_behind(engine)
            || !(self.retry_policy.is_last_attempt() || self.can_leave(engine))
    }

    /// Waits for a stream's first event, and returns the status of an error in it. The client gets the head
    /// when a keep-alive comment is due, unless the request may have to leave an engine that stands still.
    async fn hold_head(
        &self,
        engine: &Arc<Engine>,
        answer: &mut EngineAnswer,
    ) -> Result<Option<u16>, EngineError> {
        let settings = &self.gateway.settings;
        let began = Instant::now();
        let held_for = match settings.keep_alive_interval {
            Duration::ZERO => HEAD_HELD_MAX,
            interval => interval.min(HEAD_HELD_MAX),
        };

        loop {
            if let Ok(opening) = timeout(held_for, answer.read_opening()).await {
                return opening;
            }

            let stands_still =
                !engine.answers() || engine.time_without_work() >= STANDS_STILL_AFTER;
            if !stands_still
                || !self.can_leave(engine)
                || began.elapsed() >= settings.silence_timeout
            {
                return Ok(None);
            }
        }
    }

    /// Passes a stream's comments on behind its early head, until the client must get anything else.
    async fn until_first_event(&self, engine: &Arc<Engine>, mut answer: EngineAnswer) -> Answered {
        let early_head = &self.request.early_head;
        let silence_timeout = self.gateway.settings.silence_timeout;
        let check_interval = Engine::SILENCE_CHECK_INTERVAL.min(silence_timeout);
        let began = Instant::now();

        while self.can_hold_back(&answer.opening) {
            if has_only_comments(&answer.opening) {
                early_head.pass_comments(take(&mut answer.opening));
            }

            if let Ok(has_piece) = timeout(check_interval, answer.read_piece()).await
                && !has_piece?
            {
                answer.status = STATUS_WITHOUT_TOKEN;
                return Ok(answer);
            }

            // A stream that gets no further attempt ends like one that has had events.
            let waited = began.elapsed();
            let is_lost =
                waited >= Engine::SILENCE_CHECKED_AFTER && engine.has_lost_response(waited);
            if is_lost && self.can_hold_back(&answer.opening) && self.can_leave(engine) {
                return Err(EngineError::TimedOut);
            }
            if is_lost || answer.connection.silent_since().elapsed() >= silence_timeout {
                break;
            }
        }

        let unsent = early_head.take_comments();
        if !unsent.is_empty() {
            answer.opening = [unsent, take(&mut answer.opening)].concat().into();
        }
        if let ChunkProgressSignal::Error(status) = ChunkProgressSignal::of_opening(&answer.opening)
        {
            answer.status = status;
        }
        Ok(answer)
    }

    fn can_wait_behind_head(&self, answer: &EngineAnswer) -> bool {
        // The head tells a peer how many engines its request has reached, so no attempt may follow it.
        !self.request.clusters.has_crossed
            && answer.status == 200
            && answer.is_plain_stream()
            && !answer.response.headers().contains_key(CONTENT_LENGTH)
            && self.can_hold_back(&answer.opening)
    }

    /// A chat's role and `message_start` come with the first token or with an error, so holding them back costs
    /// no time. `response.created` comes before the engine's queue, and has the id that cancels the response.
    fn can_hold_back(&self, opening: &[u8]) -> bool {
        if opening.is_empty() || has_only_comments(opening) {
            return true;
        }

        matches!(
            ApiPath::of(self.request.path.path()),
            ApiPath::Chat | ApiPath::Messages
        ) && opening.len() < OPENING_BYTES_MAX
            && ChunkProgressSignal::of_opening(opening) == ChunkProgressSignal::None
    }

    fn offer_head(&mut self, engine: &Engine, answer: &EngineAnswer) {
        let mut headers = answer.response.headers().clone();
        remove_hop_by_hop_headers(&mut headers);
        if let Some(id) = self.request.headers.get(REQUEST_ID) {
            headers.entry(REQUEST_ID).or_insert_with(|| id.clone());
        }

        self.request.early_head.offer(engine.id.address, headers);
        self.routed.observer.on(RequestEvent::StreamOpened);
    }

    /// Whether a stream's head waits for the first token, so that the client gets the status and the opening
    /// events of a later attempt.
    fn holds_head(&self, current: &EngineAttemptPlan) -> bool {
        let engine = &current.path.engine;

        // SGLang sends its head with the first event, and a peer that has sent this request waits for it.
        let costs_nothing =
            engine.kind() == Some(EngineKind::Sglang) || self.request.clusters.has_crossed;
        // A link may be lost between a peer's head and its first token.
        let is_likely = engine.is_likely_to_fail()
            || engine.has_refused_lately()
            || self.suspects.has_path_to(engine)
            || (current.names_rank && !engine.accepts_ranks())
            || engine.peer().is_some();

        costs_nothing || is_likely
    }

    fn plain_request(
        &self,
        current: &EngineAttemptPlan,
        lost_copies: usize,
    ) -> Request<Full<Bytes>> {
        let engine = &current.path.engine;
        let names_kv_sources = current.is_first_choice || needs_prefill(engine);
        let mut request = self
            .request
            .build(&self.changes, names_kv_sources, current.names_rank);

        if let (Some(peer), Some(cluster_hop)) = (engine.peer(), &self.routed.cluster_hop) {
            // The peer must leave one attempt for the fallback.
            let has_fallback = self.has_fallback_for(engine);
            let kept_attempts = if has_fallback { 1 } else { 0 };

            let mut added = cluster_hop.headers(
                peer,
                self.retry_policy.reached() + lost_copies + kept_attempts,
            );
            added.push((FALLBACK_HEADER, has_fallback.to_string()));
            if let Some(models) = &self.request.models {
                added.push((MODELS_HEADER, self.with_target(models)));
            }
            if let Some(isolation) = self.request.isolation {
                added.push((ISOLATION_HEADER, isolation.to_owned()));
            }
            self.gateway.address_to(peer, added, request.headers_mut());
        } else if engine.is_gateway() {
            let kept_attempts = usize::from(self.has_other_path_than(engine));
            let used_attempts = self.retry_policy.reached() + lost_copies + kept_attempts;
            let has_fallback = if self.can_leave(engine) {
                "true"
            } else {
                "false"
            };

            let headers = request.headers_mut();
            headers.insert(REACHED_HEADER, used_attempts.into());
            headers.insert(FALLBACK_HEADER, HeaderValue::from_static(has_fallback));
        }
        request
    }

    /// A peer sees only the rewritten name, which a key allows if it allows the rewrite's name.
    fn with_target(&self, key_models: &str) -> String {
        match self.routed.client_model {
            Some(_) => format!("{key_models},{}", self.routed.model),
            None => key_models.to_owned(),
        }
    }

    /// Stops waiting for `answer` when the engine is lost or the request has timed out, if the request
    /// can go elsewhere. `answer` is borrowed, because this future would hold an owned one twice.
    pub(super) async fn unless_given_up(
        &self,
        engine: &Arc<Engine>,
        answer: Pin<&mut impl Future<Output = Answered>>,
    ) -> Answered {
        let began = Instant::now();
        let given_up = async {
            loop {
                sleep(Engine::SILENCE_CHECK_INTERVAL).await;

                let silence = engine.unanswered_for().min(began.elapsed());
                let is_lost_for_good = silence >= engine.response_patience();
                let is_overdue = engine.is_lost_peer() || self.routed.observer.has_timed_out();
                if is_lost_for_good || (is_overdue && self.can_leave(engine)) {
                    return;
                }
            }
        };

        tokio::select! {
            biased;
            answered = answer => answered,
            () = given_up => Err(EngineError::TimedOut),
        }
    }

    /// For a request that has reached nobody: waits until one of its peers is heard again, unless all
    /// of them refuse connections or have been silent for long.
    pub(super) async fn peer_after_silence(&self) -> Option<Arc<Engine>> {
        let began = Instant::now();
        let may_return = |engine: &&Arc<Engine>| {
            engine
                .peer()
                .is_some_and(|peer| !peer.refuses_connections())
                && engine.takes_requests()
                && engine.unheard_for() < SILENCE_BEFORE_SENDING_MAX
        };

        loop {
            let mut peers = self.routed.endpoints.iter().filter(may_return).peekable();
            peers.peek()?;
            if let Some(heard) = peers.find(|peer| peer.unheard_for() < began.elapsed()) {
                return Some(Arc::clone(heard));
            }
            sleep(HEARD_CHECK_INTERVAL).await;
        }
    }
}

/// Whether the endpoint is a peer or a chained gateway.
fn has_engines_behind(endpoint: &Engine) -> bool {
    endpoint.peer().is_some() || endpoint.is_gateway()
}

/// Whether a gateway may have got the request, and its answer is missing. A proxy's error does not count the
/// engines reached.
fn is_lost_on_the_way(answered: &Answered) -> bool {
    match answered {
        Ok(answer) => answer.status >= 500 && answer.reached.is_none(),
        Err(error) => !matches!(error, EngineError::Connect(_)),
    }
}
