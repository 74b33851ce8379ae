//! Sends a request whose KV cache comes from another engine.
//!
//! ```text
//!  vLLM     prefill ──▶ hand-over ──▶ decode      on any failure: the plain body
//!  SGLang   prefill and decode at once            if one fails, the other is ended
//!  fetch    one request that names its source     on any failure: the plain body
//! ```
//! vLLM 0.32 reads the blocks of a hand-over without checking that they are still the prompt's. So a
//! hand-over is sent once, and is withdrawn unless the decode engine keeps working, which renews its
//! lease of 30 s. Only a stream's head shows that a busy engine has taken the request in.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING};
use http::{HeaderValue, Request};
use http_body_util::Full;
use router_decision::{
    P2pSource, PREFILL_HEADER, Prefill, RANK_HEADER, RANK_HEADERS, RequestEvent, SOURCE_HEADER,
    Transfers, needs_prefill,
};
use router_monitor::{Attempt, Engine, PromptSize};
use router_openai::{TransferBodies, UsageTap};
use tokio::time::timeout;

use crate::send::connection::EngineError;
use crate::send::upstream::EngineAnswer;
use crate::send::{Answered, REACHED_MAX, Tries};
use crate::settings::GatewaySettings;

/// How often a waiting request looks at the states of its engines.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// The longest that one step may keep a hand-over waiting. Three of them fit into its lease.
pub(crate) const STEP_MAX: Duration = Duration::from_secs(8);

/// An unstreamed answer does not show the end of its transfer. vLLM counts the request as waiting
/// until then, and has taken it in after this time.
const INTAKE_TIME: Duration = Duration::from_secs(5);

/// A longer answer of a prefill engine is not kept.
const PREFILL_BYTES_MAX: usize = 16 << 20;

enum PrefillFailure {
    Status(Box<EngineAnswer>),
    Error(EngineError),
}

impl From<EngineError> for PrefillFailure {
    fn from(error: EngineError) -> Self {
        Self::Error(error)
    }
}

/// What follows a failure of a prefill engine.
enum Next {
    Again,
    /// The request is at fault.
    Refusal(Box<EngineAnswer>),
    NoEngine,
}

impl Tries<'_> {
    /// `None`: `engine` is to get the plain body.
    pub(crate) async fn ask_with_transfers(
        &mut self,
        engine: &Arc<Engine>,
        is_first: bool,
        names_rank: bool,
    ) -> Option<Answered> {
        let mut transfers = self.routed.transfers.take()?;
        if transfers.prefill.is_some() {
            self.forget_helpers();
        }
        let (bodies, size) = (transfers.bodies().await, transferred(transfers.is_streamed));
        let answered = match (bodies, &mut transfers.prefill) {
            (Some(bodies), Some(prefill)) if needs_prefill(engine) => {
                let answered = self.at_once(engine, names_rank, prefill, &bodies, size);
                let answered = answered.await;
                // A retry needs a prefill engine too.
                self.routed.transfers = Some(transfers);
                return Some(answered);
            }
            (Some(bodies), _) if is_first && bodies.suit_vllm() => {
                let answered = self.in_turn(engine, names_rank, &mut transfers, &bodies);
                answered.await
            }
            _ => None,
        };
        if !matches!(answered, Some(Ok((_, ..300)))) {
            self.forget_helpers();
            self.routed.observer.on(RequestEvent::TransferDropped);
            self.gateway.stats.not_transferred.inc();
        }
        if answered.is_none() {
            drop(self.take_attempt());
        }
        answered
    }

    fn forget_helpers(&mut self) {
        let headers = &mut self.changes.set_headers;
        headers.retain(|(name, _)| ![PREFILL_HEADER, SOURCE_HEADER].contains(name));
    }

    /// vLLM's form.
    async fn in_turn(
        &mut self,
        engine: &Arc<Engine>,
        names_rank: bool,
        transfers: &mut Transfers,
        bodies: &TransferBodies,
    ) -> Option<Answered> {
        let (gateway, is_streamed) = (self.gateway, transfers.is_streamed);
        self.routed
            .observer
            .on(RequestEvent::Sending { engine, names_rank });
        let (source, is_fetch) = (transfers.source.as_ref(), transfers.prefill.is_none());
        let (body, helper) = match &mut transfers.prefill {
            Some(prefill) => {
                // The decode engine is not judged by the time that the prefill engine takes.
                drop(self.take_attempt());
                let body = self.hand_over(prefill, source, bodies).await?;
                self.begin_attempt(Some(transferred(is_streamed)));
                (body, &prefill.engine)
            }
            None => (bodies.fetching(source?.params()), &source?.engine),
        };
        if engine.is_down() {
            return None;
        }
        let (settings, upstream) = (&gateway.settings, gateway.upstreams.of(engine));
        let (request, sent_at) = (self.request_with(body, names_rank), Instant::now());
        // A sidecar keeps the request from its engine for as long as the prefill takes.
        let mut headers = self.changes.set_headers.iter();
        let has_sidecar = headers.any(|(name, _)| *name == PREFILL_HEADER);
        let patience = if has_sidecar { Duration::MAX } else { STEP_MAX };
        let answered = async {
            let head = upstream.send_once(request, settings);
            let head = timeout(if is_streamed { patience } else { Duration::MAX }, head).await;
            opened(head.unwrap_or(Err(EngineError::GivenUp))?, settings).await
        };
        let (taken_at, has_begun) = (sent_at + INTAKE_TIME, AtomicBool::new(false));
        let is_lost = || {
            let sample = engine.load().filter(|it| it.sampled_at >= taken_at);
            has_begun.fetch_or(sample.is_some_and(|it| it.load.waiting == 0), Relaxed);
            let may_transfer = is_streamed || !has_begun.load(Relaxed);
            // A prefill engine that leaves the pool still serves its hand-overs, or refuses at once.
            (may_transfer && (helper.is_down() || (is_fetch && self.is_gone(helper))))
                || engine.is_down()
                || engine.time_without_work() >= patience
        };
        let cause = match watched(answered, is_lost).await {
            Ok((_, status @ (400 | 422 | 500))) => format!("status {status}"),
            answered @ (Ok(_) | Err(EngineError::Silent(_))) => return Some(answered),
            Err(EngineError::GivenUp) => "one of the two is down, or shows no work".to_owned(),
            Err(error) => {
                // The request may be what has ended the engine's process.
                let is_cut = matches!(error, EngineError::Ended(_) | EngineError::BrokenOff(_));
                self.reached += usize::from(is_cut);
                error.to_string()
            }
        };
        tracing::warn!(%engine, from = %helper, cause, "no transfer: the plain body is sent");
        None
    }

    /// Has the prompt computed, and returns the decode engine's body.
    async fn hand_over(
        &mut self,
        prefill: &mut Prefill,
        mut source: Option<&P2pSource>,
        bodies: &TransferBodies,
    ) -> Option<Bytes> {
        loop {
            let mut attempt = prefill.attempt();
            let answer = self.ask_prefill(prefill, bodies.prefill(source.map(P2pSource::params)));
            let is_source_lost = || source.is_some_and(|it| self.is_gone(&it.engine));
            let is_lost = || prefill.engine.is_down() || attempt.is_hopeless() || is_source_lost();
            match watched(answer, is_lost).await {
                Ok(answer) => {
                    attempt.progressed();
                    let mut usage = UsageTap::for_response(|name| {
                        (name == "content-type").then_some("application/json")
                    });
                    usage.feed(&answer);
                    let cached = usage.finish().and_then(|it| it.cached_tokens);
                    let predicted = prefill.computed(true);
                    self.routed
                        .observer
                        .on(RequestEvent::Prefilled { predicted, cached });
                    return bodies.decode(&answer).or_else(|| {
                        let (engine, advice) = (&prefill.engine, "start it with NixlConnector");
                        tracing::warn!(%engine, advice, "the prefill engine hands nothing over");
                        None
                    });
                }
                Err(_) if is_source_lost() => return None,
                Err(failure) => match self.prefill_failed(prefill, attempt, failure) {
                    Next::Again => source = None,
                    Next::Refusal(_) | Next::NoEngine => return None,
                },
            }
        }
    }

    /// SGLang's form. Each engine waits for the other, so neither is judged by the time until then.
    async fn at_once(
        &mut self,
        engine: &Arc<Engine>,
        names_rank: bool,
        prefill: &mut Prefill,
        bodies: &TransferBodies,
        size: PromptSize,
    ) -> Answered {
        let (settings, upstream) = (&self.gateway.settings, self.gateway.upstreams.of(engine));
        let mut headers = self.changes.set_headers.iter();
        let rank = headers.find(|(name, _)| names_rank && *name == RANK_HEADER);
        let rank = rank.and_then(|(_, rank)| rank.parse().ok());
        self.routed
            .observer
            .on(RequestEvent::Sending { engine, names_rank });
        self.begin_attempt(None);
        drop(prefill.attempt());
        loop {
            let [first, second] = bodies.in_room(prefill.bootstrap(), rank);
            let mut attempt = prefill.engine.attempt(None);
            let mut prefilled = Box::pin(self.ask_prefill(prefill, first));
            let request = self.request_with(second, names_rank);
            let mut decoded = pin!(async {
                opened(upstream.send(|| request.clone(), settings).await?, settings).await
            });
            let either = async {
                tokio::select! {
                    biased;
                    prefilled = &mut prefilled => prefilled.map(|_| None),
                    decoded = &mut decoded => Ok(Some(decoded)),
                }
            };
            let early =
                match watched(either, || prefill.engine.is_down() || !engine.answers()).await {
                    Ok(early @ (None | Some(Ok((_, ..300))))) => early,
                    Ok(Some(failed)) => return failed,
                    Err(_) if !engine.answers() => return Err(EngineError::GivenUp),
                    Err(failure) => match self.prefill_failed(prefill, attempt, failure) {
                        Next::Again => continue,
                        Next::Refusal(answer) => {
                            let status = answer.response.status().as_u16();
                            return Ok((*answer, status));
                        }
                        Next::NoEngine => return Err(EngineError::NoPrefill),
                    },
                };
            attempt.progressed();
            self.routed.observer.on(RequestEvent::Prefilled {
                predicted: prefill.computed(true),
                cached: None,
            });
            if let Some(answered) = early {
                // The prefill engine's answer is about to end. To close it would abort its request.
                tokio::spawn(timeout(STEP_MAX, prefilled));
                return answered;
            }
            self.begin_attempt(Some(size));
            return watched(decoded, || self.routed.observer.has_timed_out()).await;
        }
    }

    /// The body of the prefill engine's answer.
    fn ask_prefill(
        &self,
        prefill: &Prefill,
        body: Bytes,
    ) -> impl Future<Output = Result<Vec<u8>, PrefillFailure>> + use<> {
        let mut request = self.request_with(body, false);
        let headers = request.headers_mut();
        for name in [ACCEPT_ENCODING.as_str(), RANK_HEADERS[0], RANK_HEADERS[1]] {
            headers.remove(name);
        }
        if let Some(rank) = prefill.rank {
            headers.insert(RANK_HEADER, HeaderValue::from(rank));
        }
        let upstream = self.gateway.upstreams.of(&prefill.engine);
        let settings = self.gateway.settings.clone();
        async move {
            let mut answer = upstream.send(|| request.clone(), &settings).await?;
            if answer.response.status() != 200 {
                return Err(PrefillFailure::Status(Box::new(answer)));
            }
            let (mut text, body) = (Vec::new(), answer.response.body_mut());
            while let Some(frame) = poll_fn(|cx| answer.connection.poll_frame(body, cx)).await {
                let data = frame?.into_data().unwrap_or_default();
                text.extend_from_slice(&data[..data.len().min(PREFILL_BYTES_MAX - text.len())]);
            }
            upstream.keep(answer.connection);
            Ok(text)
        }
    }

    fn prefill_failed(
        &mut self,
        prefill: &mut Prefill,
        attempt: Attempt,
        failure: PrefillFailure,
    ) -> Next {
        let engine = Arc::clone(&prefill.engine);
        match failure {
            PrefillFailure::Error(error) => drop(self.note(&engine, &error, Some(attempt))),
            PrefillFailure::Status(answer) => match answer.response.status().as_u16() {
                400 | 422 if prefill.omit_rank() => return Next::Again,
                429 => self.reached += 1,
                status @ (401 | 500..) if status != 401 || self.is_engines_fault(&engine, 401) => {
                    tracing::warn!(%engine, status, "the prefill engine has failed");
                    engine.check_soon();
                    self.failed.push(attempt);
                    self.reached += 1;
                }
                _ => return Next::Refusal(answer),
            },
        }
        // The last engine that a request may reach is its decode engine.
        match prefill.move_on() && self.reached + 1 < REACHED_MAX {
            true => Next::Again,
            false => Next::NoEngine,
        }
    }

    fn request_with(&self, body: Bytes, names_rank: bool) -> Request<Full<Bytes>> {
        let mut request = self.request.build(&self.changes, true, names_rank);
        request.headers_mut().remove(CONTENT_ENCODING);
        request.map(|_| Full::new(body))
    }

    fn begin_attempt(&mut self, prompt: Option<PromptSize>) {
        self.routed.observer.on(RequestEvent::NewAttempt(prompt));
    }

    /// An engine that has left the pool is not monitored, so its end would go unnoticed.
    fn is_gone(&self, helper: &Engine) -> bool {
        helper.is_down() || self.gateway.engines.current().get(helper.id).is_none()
    }
}

/// The prompt of a decode engine, which computes none of it.
fn transferred(is_streamed: bool) -> PromptSize {
    PromptSize {
        tokens: 0,
        is_streamed,
    }
}

/// Waits for a stream's first token, before which the request can be sent again.
async fn opened(mut answer: EngineAnswer, settings: &GatewaySettings) -> Answered {
    let (status, limit) = (answer.response.status().as_u16(), settings.silence_timeout);
    if status != 200 {
        return Ok((answer, status));
    }
    let first = timeout(limit, answer.read_opening()).await;
    let error = first.unwrap_or(Err(EngineError::Silent(limit)))?;
    Ok((answer, error.unwrap_or(status)))
}

/// Gives `work` up when `is_lost` says so, or when this process has stood still and cannot tell how
/// old the result is.
async fn watched<T, E: From<EngineError>>(
    work: impl Future<Output = Result<T, E>>,
    is_lost: impl Fn() -> bool,
) -> Result<T, E> {
    let mut work = pin!(work);
    loop {
        let began = Instant::now();
        match timeout(WATCH_INTERVAL, &mut work).await {
            _ if began.elapsed() >= STEP_MAX => return Err(EngineError::GivenUp.into()),
            Ok(done) => return done,
            Err(_) if is_lost() => return Err(EngineError::GivenUp.into()),
            Err(_) => {}
        }
    }
}
