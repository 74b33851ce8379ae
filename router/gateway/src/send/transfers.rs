//! Sends a request whose KV cache comes from another engine.
//!
//! ```text
//!  vLLM       prefill ──▶ KV transfer ──▶ decode     on any failure: the plain body
//!  SGLang     prefill and decode at once             if one fails, the other is ended
//!  P2P fetch  one request that names its P2P source  on any failure: the plain body
//! ```
//! vLLM 0.32 reads the blocks of a KV transfer without checking that they are still the prompt's. So
//! a transfer is sent once. It is withdrawn unless the decode engine keeps working, which renews its
//! lease of 30 s. Only a stream's head shows that a busy engine has taken the request in.

use std::future::poll_fn;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING};
use http::{HeaderValue, Request};
use http_body_util::Full;
use router_decision::{
    P2pSource, PREFILL_HEADER, Prefill, RANK_HEADER, RANK_HEADERS, RequestEvent, Transfers,
    needs_prefill,
};
use router_monitor::{Attempt, Engine, PromptSize};
use router_openai::{PREFILL_BYTES_MAX, PrefillHalf, TransferBodies, UsageTap};
use tokio::time::{Instant, timeout};

use super::connection::EngineError;
use super::tries::{AfterPrefill, AfterTransfer, Try, Verdict};
use super::upstream::EngineAnswer;
use super::{Answer, Answered, Sender, log_no_answer};
use crate::settings::GatewaySettings;

/// Operators filter log lines by this name.
const LOG_TARGET: &str = "router_gateway::transfers";

/// How often a waiting request looks at the states of its engines.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// The longest that one step may keep a KV transfer waiting. Three steps fit into its lease.
pub(super) const STEP_MAX: Duration = Duration::from_secs(8);

/// An unstreamed answer does not show the end of its transfer. vLLM counts the request as waiting
/// until then, and has taken it in after this time.
const INTAKE_TIME: Duration = Duration::from_secs(5);

enum PrefillFailure {
    Status(Box<EngineAnswer>),
    Error(EngineError),
}

impl From<EngineError> for PrefillFailure {
    fn from(error: EngineError) -> Self {
        Self::Error(error)
    }
}

/// Why no prefill engine is tried any more.
enum NoPrefill {
    /// The request is at fault.
    Refused(Box<Answer>),
    NoEngine,
}

impl Sender<'_> {
    /// `None`: the engine is to get the plain body.
    pub(super) async fn send_with_transfers(
        &mut self,
        current: &Try<Arc<Engine>>,
    ) -> Option<Answered> {
        let mut transfers = self.routed.transfers.take()?;
        if transfers.prefill.is_some() {
            self.changes.remove_helpers();
        }

        let is_streamed = transfers.is_streamed;
        let answered = match (transfers.bodies().await, &mut transfers.prefill) {
            (Some(bodies), Some(prefill)) if needs_prefill(&current.engine) => {
                let answered = self
                    .send_to_sglang(current, prefill, &bodies, is_streamed)
                    .await;
                // A retry needs a prefill engine too.
                self.routed.transfers = Some(transfers);
                return Some(answered);
            }
            (Some(bodies), _) if current.is_first_choice && bodies.suit_vllm() => {
                self.send_to_vllm(current, &mut transfers, &bodies).await
            }
            _ => None,
        };

        let is_served = matches!(answered, Some(Ok((_, ..300))));
        if !is_served {
            self.changes.remove_helpers();
            self.routed.observer.on(RequestEvent::TransferDropped);
            self.gateway.stats.not_transferred.inc();
        }
        if answered.is_none() {
            drop(self.routed.observer.take_attempt());
        }
        answered
    }

    /// `None`: the engine is to get the plain body.
    async fn send_to_vllm(
        &mut self,
        current: &Try<Arc<Engine>>,
        transfers: &mut Transfers,
        bodies: &TransferBodies,
    ) -> Option<Answered> {
        let engine = &current.engine;
        self.report_sending(current);

        let source = transfers.source.as_ref();
        let mut prefill_answer = None;
        let body = match &mut transfers.prefill {
            Some(prefill) => {
                // The decode engine is not judged by the time that the prefill engine takes.
                drop(self.routed.observer.take_attempt());
                let (body, answer) = self.prefill_at_vllm(prefill, source, bodies).await?;
                prefill_answer = Some(answer);
                self.begin_decode_attempt(transfers.is_streamed);
                body
            }
            None => bodies.fetching(source?.params()),
        };
        if engine.is_down() {
            return None;
        }

        let helper = match &transfers.prefill {
            Some(prefill) => &prefill.engine,
            None => &source?.engine,
        };
        let answered = self.send_transfer(current, body, helper, transfers).await;
        if self.tries.on_transfer(self.result_of(engine, &answered)) == AfterTransfer::Keep {
            return Some(with_prefill_half(answered, bodies, prefill_answer).await);
        }

        let cause = match answered {
            Ok((_, status)) => format!("status {status}"),
            Err(EngineError::TimedOut) => "one of the two is down, or shows no work".to_owned(),
            Err(error) => error.to_string(),
        };
        tracing::warn!(
            target: LOG_TARGET,
            %engine,
            from = %helper,
            cause,
            "no transfer: the plain body is sent"
        );
        None
    }

    /// Sends vLLM a body that names `helper`, and waits for as long as the transfer can succeed.
    async fn send_transfer(
        &self,
        current: &Try<Arc<Engine>>,
        body: Bytes,
        helper: &Engine,
        transfers: &Transfers,
    ) -> Answered {
        let engine = &current.engine;
        let settings = &self.gateway.settings;
        let is_streamed = transfers.is_streamed;
        let is_fetch = transfers.prefill.is_none();

        // A sidecar keeps the request from its engine for as long as the prefill takes.
        let has_sidecar = self.changes.header(PREFILL_HEADER).is_some();
        let patience = if has_sidecar { Duration::MAX } else { STEP_MAX };
        let head_timeout = if is_streamed { patience } else { Duration::MAX };

        let upstream = self.gateway.upstreams.of(engine);
        let request = self.request_with(body, current.names_rank);
        let answered = async {
            let head = timeout(head_timeout, upstream.send_once(request, settings)).await;
            let answer = head.unwrap_or(Err(EngineError::TimedOut))?;
            until_first_token(answer, settings).await
        };

        let taken_in_at = Instant::now() + INTAKE_TIME;
        let mut has_begun = false;
        let is_lost = || {
            has_begun |= engine
                .load()
                .is_some_and(|sample| sample.sampled_at >= taken_in_at && sample.load.waiting == 0);
            let may_be_transferring = is_streamed || !has_begun;

            // A prefill engine that leaves the pool still serves its transfers, or refuses at once.
            let is_helper_lost = || helper.is_down() || (is_fetch && self.is_gone(helper));
            (may_be_transferring && is_helper_lost())
                || engine.is_down()
                || engine.time_without_work() >= patience
        };

        watched(answered, is_lost).await
    }

    /// Has the prompt computed, and returns the decode engine's body and the prefill engine's answer.
    async fn prefill_at_vllm(
        &mut self,
        prefill: &mut Prefill,
        mut source: Option<&P2pSource>,
        bodies: &TransferBodies,
    ) -> Option<(Bytes, Vec<u8>)> {
        let answer = loop {
            let mut attempt = prefill.attempt();
            let body = bodies.prefill(source.map(P2pSource::params));
            let is_source_lost = || source.is_some_and(|source| self.is_gone(&source.engine));
            let is_lost =
                || prefill.engine.is_down() || attempt.has_timed_out() || is_source_lost();

            match watched(self.send_prefill(prefill, body), is_lost).await {
                Ok(answer) => {
                    attempt.progressed();
                    break answer;
                }
                Err(_) if is_source_lost() => return None,
                Err(failure) => {
                    self.prefill_failed(prefill, attempt, failure).ok()?;
                    source = None;
                }
            }
        };

        self.routed.observer.on(RequestEvent::Prefilled {
            predicted: prefill.computed(true),
            cached: cached_tokens_in(&answer),
        });

        let body = bodies.decode(&answer);
        if body.is_none() {
            tracing::warn!(
                target: LOG_TARGET,
                engine = %prefill.engine,
                advice = "start it with NixlConnector",
                "the prefill engine hands nothing over"
            );
        }
        Some((body?, answer))
    }

    /// Each of the two engines waits for the other, so neither is judged by the time until the prompt
    /// is computed.
    async fn send_to_sglang(
        &mut self,
        current: &Try<Arc<Engine>>,
        prefill: &mut Prefill,
        bodies: &TransferBodies,
        is_streamed: bool,
    ) -> Answered {
        let engine = &current.engine;
        let settings = &self.gateway.settings;
        let upstream = self.gateway.upstreams.of(engine);
        let rank = match self.changes.header(RANK_HEADER) {
            Some(rank) if current.names_rank => rank.parse().ok(),
            _ => None,
        };

        self.report_sending(current);
        self.routed.observer.on(RequestEvent::NewAttempt(None));
        drop(prefill.attempt());

        loop {
            let [prefill_body, decode_body] = bodies.in_bootstrap_room(prefill.bootstrap(), rank);
            let mut attempt = prefill.engine.attempt(None);
            let mut prefilled = Box::pin(self.send_prefill(prefill, prefill_body));
            let request = self.request_with(decode_body, current.names_rank);
            let mut decoded = pin!(async {
                let answer = upstream.send(|| request.clone(), settings).await?;
                until_first_token(answer, settings).await
            });

            // Yields the decode engine's answer if that comes before the prefill engine's.
            let mut prefill_answer = None;
            let first = async {
                let decoded = tokio::select! {
                    biased;
                    prefilled = &mut prefilled => {
                        prefill_answer = Some(prefilled?);
                        return Ok(None);
                    }
                    decoded = &mut decoded => decoded,
                };
                if matches!(decoded, Ok((_, ..300))) && bodies.needs_prefill_answer() {
                    prefill_answer = Some((&mut prefilled).await?);
                }
                Ok(Some(decoded))
            };
            let is_lost = || prefill.engine.is_down() || !engine.answers();
            let early_answer = match watched(first, is_lost).await {
                Ok(None) => None,
                Ok(Some(Ok(answer @ (_, ..300)))) => Some(answer),
                Ok(Some(failed)) => return failed,
                Err(_) if !engine.answers() => return Err(EngineError::TimedOut),
                Err(failure) => match self.prefill_failed(prefill, attempt, failure) {
                    Ok(()) => continue,
                    Err(NoPrefill::Refused(answer)) => return Ok(*answer),
                    Err(NoPrefill::NoEngine) => return Err(EngineError::NoPrefill),
                },
            };

            attempt.progressed();
            self.routed.observer.on(RequestEvent::Prefilled {
                predicted: prefill.computed(true),
                cached: None,
            });

            if let Some(answer) = early_answer {
                // The prefill engine's answer is about to end. To close it would abort its request.
                if prefill_answer.is_none() {
                    tokio::spawn(timeout(STEP_MAX, prefilled));
                }
                return with_prefill_half(Ok(answer), bodies, prefill_answer).await;
            }

            self.begin_decode_attempt(is_streamed);
            let answered = watched(decoded, || self.routed.observer.has_timed_out()).await;
            return with_prefill_half(answered, bodies, prefill_answer).await;
        }
    }

    /// Yields the body of the prefill engine's answer.
    fn send_prefill(
        &self,
        prefill: &Prefill,
        body: Bytes,
    ) -> impl Future<Output = Result<Vec<u8>, PrefillFailure>> + use<> {
        let mut request = self.request_with(body, false);
        let headers = request.headers_mut();
        for name in RANK_HEADERS {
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

            let mut text = Vec::new();
            let body = answer.response.body_mut();
            while let Some(frame) = poll_fn(|cx| answer.connection.poll_frame(body, cx)).await {
                let data = frame?.into_data().unwrap_or_default();
                let kept_bytes = data.len().min(PREFILL_BYTES_MAX - text.len());
                text.extend_from_slice(&data[..kept_bytes]);
            }

            upstream.keep(answer.connection);
            Ok(text)
        }
    }

    /// On success, `prefill` names the engine and the rank to try next.
    fn prefill_failed(
        &mut self,
        prefill: &mut Prefill,
        attempt: Attempt,
        failure: PrefillFailure,
    ) -> Result<(), NoPrefill> {
        let engine = &prefill.engine;
        let answered = match failure {
            PrefillFailure::Error(error) => Err(error),
            PrefillFailure::Status(answer) => {
                let status = answer.response.status().as_u16();
                Ok((*answer, status))
            }
        };

        let result = self.result_of(engine, &answered);
        let named_rank = prefill.rank.is_some();
        let (verdict, after) = self.tries.on_prefill_failure(result, named_rank);
        match &answered {
            Err(error) => log_no_answer(engine, error),
            Ok((_, status)) if verdict == Verdict::Suspect => {
                tracing::warn!(target: LOG_TARGET, %engine, status, "the prefill engine has failed");
            }
            Ok(_) => {}
        }
        self.apply(verdict, engine, Some(attempt));

        match (after, answered) {
            (AfterPrefill::RepeatWithoutRank, _) => {
                prefill.omit_rank();
                Ok(())
            }
            (AfterPrefill::PassRefusal, Ok(answer)) => Err(NoPrefill::Refused(Box::new(answer))),
            _ => {
                // Moving on also notes that this engine does not hold the prompt.
                let has_other_engine = prefill.move_on();
                if has_other_engine && after == AfterPrefill::NextEngine {
                    Ok(())
                } else {
                    Err(NoPrefill::NoEngine)
                }
            }
        }
    }

    fn request_with(&self, body: Bytes, names_rank: bool) -> Request<Full<Bytes>> {
        let mut request = self.request.build(&self.changes, true, names_rank);
        request.headers_mut().remove(CONTENT_ENCODING);
        // The gateway reads these answers.
        request.headers_mut().remove(ACCEPT_ENCODING);
        request.map(|_| Full::new(body))
    }

    /// Begins to time a decode engine, which computes none of the prompt.
    fn begin_decode_attempt(&mut self, is_streamed: bool) {
        let prompt = Some(PromptSize {
            tokens: 0,
            is_streamed,
        });
        self.routed.observer.on(RequestEvent::NewAttempt(prompt));
    }

    /// An engine that has left the pool is not monitored, so its end would go unnoticed.
    fn is_gone(&self, helper: &Engine) -> bool {
        helper.is_down() || self.gateway.engines.current().get(helper.id).is_none()
    }
}

async fn with_prefill_half(
    mut answered: Answered,
    bodies: &TransferBodies,
    prefill_answer: Option<Vec<u8>>,
) -> Answered {
    if let (Ok((answer, ..300)), Some(prefill_answer)) = (&mut answered, prefill_answer) {
        answer.prefill_half = PrefillHalf::read(bodies, prefill_answer.into()).await;
    }
    answered
}

fn cached_tokens_in(json: &[u8]) -> Option<u64> {
    let header = |name: &str| (name == "content-type").then_some("application/json");
    let mut usage = UsageTap::for_response(header);
    usage.feed(json);
    usage.finish()?.cached_tokens
}

/// Waits for a stream's first token, before which the request can be sent again.
async fn until_first_token(mut answer: EngineAnswer, settings: &GatewaySettings) -> Answered {
    let status = answer.response.status().as_u16();
    if status != 200 {
        return Ok((answer, status));
    }

    let limit = settings.silence_timeout;
    let opening = timeout(limit, answer.read_opening()).await;
    let error_status = opening.unwrap_or(Err(EngineError::Silent(limit)))?;
    Ok((answer, error_status.unwrap_or(status)))
}

/// Gives `work` up when `is_lost` says so, or when this process has stood still and cannot tell how
/// old the result is.
async fn watched<T, E: From<EngineError>>(
    work: impl Future<Output = Result<T, E>>,
    mut is_lost: impl FnMut() -> bool,
) -> Result<T, E> {
    let mut work = pin!(work);
    loop {
        let began = Instant::now();
        let polled = timeout(WATCH_INTERVAL, &mut work).await;

        if began.elapsed() >= STEP_MAX {
            return Err(EngineError::TimedOut.into());
        }
        if let Ok(result) = polled {
            return result;
        }
        if is_lost() {
            return Err(EngineError::TimedOut.into());
        }
    }
}
