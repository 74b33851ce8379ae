//! One try without a KV transfer: sends the request, and waits for as long as that is worthwhile.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use bytes::Bytes;
use common_engine::EngineKind;
use http::Request;
use http_body_util::Full;
use router_decision::{RequestEvent, needs_prefill};
use router_monitor::Engine;
use tokio::time::{Instant, sleep, timeout};

use super::connection::EngineError;
use super::peers::{FALLBACK_HEADER, MODELS_HEADER};
use super::upstream::EngineAnswer;
use super::{Answered, EngineTry, Sender};

/// How often a waiting request asks whether it has timed out.
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// How long the head of a stream waits for the first event of an engine that works.
const HEAD_HELD_MAX: Duration = Duration::from_secs(15);

/// An engine that has shown no work for this long may be about to be called stalled.
const STANDS_STILL_AFTER: Duration = Duration::from_secs(2);

/// The silence that a request outlasts if it has nowhere else to go: before it is sent to a peer, and
/// while a peer or an engine has it.
const SILENCE_BEFORE_SENDING_MAX: Duration = Duration::from_secs(15);
const SILENCE_MAX: Duration = Duration::from_secs(60);

/// How often a request that waits for a silent peer looks whether the peer is heard.
const HEARD_CHECK_INTERVAL: Duration = Duration::from_millis(100);

impl Sender<'_> {
    pub(super) async fn send_plain(&mut self, current: &EngineTry) -> Answered {
        self.report_sending(current);

        let engine = &current.path.engine;
        let sendings = AtomicUsize::new(0);
        let answered = self
            .unless_given_up(engine, self.answer_to(current, &sendings))
            .await;

        if engine.peer().is_some() && sendings.into_inner() > 1 {
            self.tries.count_lost_copy();
        }
        answered
    }

    pub(super) fn report_sending(&mut self, current: &EngineTry) {
        self.routed.observer.on(RequestEvent::Sending {
            engine: &current.path.engine,
            names_rank: current.names_rank,
        });
    }

    async fn answer_to(&self, current: &EngineTry, sendings: &AtomicUsize) -> Answered {
        let engine = &current.path.engine;
        let settings = &self.gateway.settings;

        let awaits_first_event = self.awaits_first_event(current);

        let upstream = self.gateway.upstreams.of(engine);
        let request = || self.plain_request(current, sendings.fetch_add(1, Relaxed));
        let mut answer = if self.may_send_twice(engine) {
            upstream.send(request, settings).await?
        } else {
            Box::pin(upstream.send_once(request(), settings)).await?
        };

        if awaits_first_event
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

        // A peer may have given the first copy to an engine, so the second copy costs a try. Any other
        // path is a better use of that try.
        engine.peer().is_none() || !(self.tries.is_last_try() || self.can_leave(engine))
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

    /// Whether the client's answer waits for a stream's first event, which may be a refusal.
    fn awaits_first_event(&self, current: &EngineTry) -> bool {
        let engine = &current.path.engine;

        // SGLang sends its head with the first event, and a peer that has sent this request waits for it.
        let costs_nothing =
            engine.kind() == Some(EngineKind::Sglang) || self.request.clusters.has_crossed;
        // A link may be lost between a peer's head and its first token.
        let is_likely = engine.has_trouble()
            || engine.has_refused_lately()
            || self.suspects.has_path_to(engine)
            || (current.names_rank && !engine.accepts_ranks())
            || engine.peer().is_some();

        costs_nothing || is_likely
    }

    fn plain_request(&self, current: &EngineTry, lost_copies: usize) -> Request<Full<Bytes>> {
        let engine = &current.path.engine;
        let names_helpers = current.is_first_choice || needs_prefill(engine);
        let mut request = self
            .request
            .build(&self.changes, names_helpers, current.names_rank);

        if let (Some(peer), Some(cluster_hop)) = (engine.peer(), &self.routed.cluster_hop) {
            // The peer must leave one try for the fallback.
            let has_fallback = self.has_fallback_for(engine);
            let kept_tries = if has_fallback { 1 } else { 0 };

            let mut added =
                cluster_hop.headers(peer, self.tries.reached() + lost_copies + kept_tries);
            added.push((FALLBACK_HEADER, has_fallback.to_string()));
            if let Some(models) = &self.request.models {
                added.push((MODELS_HEADER, self.with_target(models)));
            }
            self.gateway.address_to(peer, added, request.headers_mut());
        }
        request
    }

    /// A peer sees only the rewritten name, which a key allows if it allows the rewrite's name.
    fn with_target(&self, key_models: &str) -> String {
        match self.routed.model_name {
            Some(_) => format!("{key_models},{}", self.routed.model),
            None => key_models.to_owned(),
        }
    }

    /// Stops waiting for `answer` when the engine is lost or the request has timed out, if the request
    /// can go elsewhere.
    pub(super) async fn unless_given_up(
        &self,
        engine: &Arc<Engine>,
        answer: impl Future<Output = Answered>,
    ) -> Answered {
        let began = Instant::now();
        let given_up = async {
            loop {
                sleep(TIMEOUT_CHECK_INTERVAL).await;

                let silence = engine.unanswered_for().min(began.elapsed());
                let is_lost_for_good = silence >= SILENCE_MAX;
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
