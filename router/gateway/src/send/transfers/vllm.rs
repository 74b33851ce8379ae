//! One attempt at a vLLM that gets the prompt's KV cache from a prefill engine or a P2P source.
//!
//! vLLM 0.32 reads the blocks of a KV transfer without checking that they are still the prompt's. So
//! a transfer is sent once. It is withdrawn unless the decode engine keeps working, which renews its
//! lease of 30 s. Only a stream's head shows that a busy engine has taken the request in.

use std::time::Duration;

use bytes::Bytes;
use common_openai::{End, ResponseTap, TransferBodyBuilder, TransferId};
use pool_monitor::{Engine, Outcome, Path, PathFault};
use router_decision::{KvTransferPlan, P2pSource, PREFILL_HEADER, Prefill, RequestEvent};
use tokio::time::{Instant, timeout};

use super::{TRANSFER_STEP_MAX, until_first_token, watched, with_prefill_half};
use crate::send::aborted::mark_abort_as_unavailable;
use crate::send::connection::EngineError;
use crate::send::retry_policy::{KvSourceKind, PathSide};
use crate::send::{Answered, EngineAttemptPlan, FinishedAttempt, RetryingRequestSender};

/// An unstreamed answer does not show the end of its transfer. vLLM counts the request as waiting
/// until then, and has taken it in after this time.
const INTAKE_TIME: Duration = Duration::from_secs(5);

struct PrefillEngineResponse {
    /// The body of the prefill engine's answer.
    answer: Vec<u8>,
    transfer_id: Option<TransferId>,
}

impl RetryingRequestSender<'_> {
    pub(super) async fn fetch_at_vllm(
        &mut self,
        current: &EngineAttemptPlan,
        transfers: &mut KvTransferPlan,
        bodies: &TransferBodyBuilder,
    ) -> FinishedAttempt {
        let Some(source) = transfers.source.take() else {
            return withdrawn("the request has no P2P source");
        };

        let body = bodies.fetching(source.params());
        FinishedAttempt::at_engine(self.send_transfer(current, body, transfers).await)
    }

    /// Has the prompt computed, and then sends the decode engine the KV transfer.
    pub(super) async fn prefill_at_vllm(
        &mut self,
        current: &EngineAttemptPlan,
        transfers: &mut KvTransferPlan,
        mut prefill: Prefill,
        bodies: &TransferBodyBuilder,
    ) -> FinishedAttempt {
        // The decode engine is not judged by the time that the prefill engine takes.
        drop(self.routed.observer.take_attempt());

        // Only the first prefill engine is told of the P2P source.
        let computed = match transfers.source.take() {
            Some(source) => self.fetch_and_compute(&mut prefill, &source, bodies).await,
            None => self.compute_prompt(&mut prefill, None, bodies).await,
        };
        let prefill = transfers.prefill.insert(prefill);
        let PrefillEngineResponse {
            answer,
            transfer_id,
        } = match computed {
            Ok(computed) => computed,
            Err(failed) => return *failed,
        };

        let predicted = prefill.computed(true);
        self.routed.observer.on(RequestEvent::Prefilled {
            engine: &prefill.engine,
            predicted,
            cached: cached_tokens_in(&answer),
        });
        let Some(body) = bodies.decode(&answer, transfer_id) else {
            self.drop_planned_transfer();
            let unannounced = RequestEvent::PrefilledUnannounced(&prefill.engine);
            self.routed.observer.on(unannounced);
            return withdrawn("the prefill engine's response has no kv_transfer_params");
        };

        self.begin_decode_attempt(transfers);
        let answered = self.send_transfer(current, body, transfers).await;
        FinishedAttempt::at_engine(with_prefill_half(answered, bodies, answer).await)
    }

    /// A prefill engine that fails with its P2P source is asked again without, which shows which of the
    /// two is at fault.
    async fn fetch_and_compute(
        &mut self,
        prefill: &mut Prefill,
        source: &P2pSource,
        bodies: &TransferBodyBuilder,
    ) -> Result<PrefillEngineResponse, Box<FinishedAttempt>> {
        let failed = match self.compute_prompt(prefill, Some(source), bodies).await {
            Ok(computed) => return Ok(computed),
            Err(failed) => failed,
        };
        self.routed.observer.on(RequestEvent::TransferDropped);

        let fault = match &failed.answered {
            Ok(answer) if matches!(answer.status, 400 | 422 | 500) => {
                PathFault::Status(answer.status)
            }
            _ => return Err(failed),
        };
        drop(failed);

        let computed = self.compute_prompt(prefill, None, bodies).await?;
        Path::fetch(&source.engine, &prefill.engine).failed(fault, Outcome::FailedAlone);
        Ok(computed)
    }

    async fn compute_prompt(
        &self,
        prefill: &mut Prefill,
        source: Option<&P2pSource>,
        bodies: &TransferBodyBuilder,
    ) -> Result<PrefillEngineResponse, Box<FinishedAttempt>> {
        let mut attempt = prefill.attempt();
        attempt.abandon_on_drop();
        let engine = &prefill.engine;
        engine.asked_for_prefill();

        // Each attempt has its own id, because an engine may still keep the blocks of an earlier one.
        let transfer_id = engine.takes_transfer_id().then(TransferId::random);
        let body = bodies.prefill(source.map(P2pSource::params), transfer_id);
        let is_source_lost = || source.is_some_and(|source| self.is_gone(&source.engine));

        // A connection that does not open must say so itself, because then the attempt does not count.
        let connected_by = Instant::now() + self.gateway.settings.connect_timeout;
        let is_down = || engine.is_down() && Instant::now() > connected_by;
        let is_lost = || is_down() || attempt.has_timed_out() || is_source_lost();
        let computed = watched(self.send_prefill(prefill, body), is_lost).await;

        let answered = match computed {
            Some(Ok(answer)) => {
                engine.answered_prefill();
                attempt.progressed();
                return Ok(PrefillEngineResponse {
                    answer,
                    transfer_id,
                });
            }
            _ if is_source_lost() => {
                attempt.stop_timing();
                return Err(Box::new(withdrawn("the P2P source is down")));
            }
            Some(Err(answered)) => *answered,
            None => Err(EngineError::TimedOut),
        };

        let was_refused = answered.as_ref().is_ok_and(|answer| answer.status < 500);
        let was_unreachable = matches!(answered, Err(EngineError::Connect(_)));
        if was_refused || was_unreachable {
            engine.missed_prefill();
        }
        Err(Box::new(FinishedAttempt {
            side: PathSide::KvSource,
            answered,
            attempt: Some(attempt),
        }))
    }

    /// Sends a body that names the path's KV source, and waits for as long as the transfer can succeed.
    async fn send_transfer(
        &self,
        current: &EngineAttemptPlan,
        body: Bytes,
        transfers: &mut KvTransferPlan,
    ) -> Answered {
        let engine = &current.path.engine;
        let kv_source = current.path.part(PathSide::KvSource);
        let settings = &self.gateway.settings;
        let is_streamed = transfers.is_streamed;
        if engine.is_down() {
            return Err(EngineError::TransferWithdrawn("the engine is down"));
        }

        // A sidecar keeps the request from its engine for as long as the prefill takes.
        let has_sidecar = self.changes.header(PREFILL_HEADER).is_some();
        let patience = if has_sidecar {
            Duration::MAX
        } else {
            TRANSFER_STEP_MAX
        };
        let head_timeout = if is_streamed { patience } else { Duration::MAX };

        let upstream = self.gateway.upstreams.of(engine);
        let request = self.request_with(body, current.names_rank);
        let answered = async {
            let Ok(head) = timeout(head_timeout, upstream.send_once(request, settings)).await
            else {
                return Err(EngineError::TransferWithdrawn(
                    "the engine has not taken it in",
                ));
            };
            let mut answer = until_first_token(head?, settings).await?;
            mark_abort_as_unavailable(self.request.path.path(), &mut answer).await?;
            Ok(answer)
        };

        // A prefill engine that leaves the pool still serves its transfers, or refuses at once.
        let is_fetch = matches!(current.path.kv_source, Some((KvSourceKind::P2pSource, _)));
        let is_kv_source_lost = || kv_source.is_down() || (is_fetch && self.is_gone(kv_source));
        let sent_at = Instant::now();
        let stands_still = || engine.time_without_work().min(sent_at.elapsed()) >= patience;

        let mut may_be_transferring = true;
        let is_lost = || {
            if !is_streamed && has_empty_queue_after(engine, sent_at + INTAKE_TIME) {
                may_be_transferring = false;
                // The request stops counting at the prefill engine, whose drain need not wait for it.
                transfers.prefill = None;
            }
            (may_be_transferring && is_kv_source_lost()) || engine.is_down() || stands_still()
        };
        if let Some(answered) = watched(answered, is_lost).await {
            return answered;
        }

        // An engine that computes a long step or prepares multimodal items shows no work either.
        let is_idle = engine.load().is_some_and(|sample| sample.load.running == 0);
        if stands_still() && is_idle && !transfers.is_multimodal {
            Err(EngineError::TimedOut)
        } else {
            Err(EngineError::TransferWithdrawn(
                "one of the two is down, or shows no work",
            ))
        }
    }

    /// A P2P source that has left the pool is not monitored, so its end would go unnoticed.
    fn is_gone(&self, kv_source: &Engine) -> bool {
        kv_source.is_down() || self.gateway.engines.current().get(kv_source.id).is_none()
    }
}

pub(super) fn withdrawn(cause: &'static str) -> FinishedAttempt {
    FinishedAttempt::at_engine(Err(EngineError::TransferWithdrawn(cause)))
}

fn has_empty_queue_after(engine: &Engine, time: Instant) -> bool {
    let sample = engine.load();
    sample.is_some_and(|sample| sample.sampled_at >= time && sample.load.waiting == 0)
}

fn cached_tokens_in(json: &[u8]) -> Option<u64> {
    let header = |name: &str| (name == "content-type").then_some("application/json");
    let mut tap = ResponseTap::for_response(header);
    tap.feed(json);
    let (_, usage) = tap.finish(End::Complete);
    usage?.cached_tokens
}
