//! One attempt of a request whose KV cache comes from another engine.
//!
//! ```text
//!  vLLM       prefill ──▶ KV transfer ──▶ decode
//!  SGLang     prefill and decode at once
//!  P2P fetch  one request that names its P2P source
//! ```

mod sglang;
mod vllm;

use std::future::poll_fn;
use std::mem::take;
use std::pin::pin;
use std::time::Duration;

use bytes::Bytes;
use common_openai::{PREFILL_BYTES_MAX, PrefillResponseFields, TransferBodyBuilder};
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING};
use http::{HeaderValue, Request};
use http_body_util::Full;
use pool_monitor::PromptProfile;
use router_decision::{KvTransferPlan, Prefill, RANK_HEADER, RANK_HEADERS, RequestEvent};
use tokio::time::{Instant, timeout};

use self::vllm::withdrawn;
use super::connection::EngineError;
use super::retry_policy::{KvSourceKind, PathSide};
use super::upstream::{EngineAnswer, TRANSFER_STEP_MAX};
use super::{Answered, EngineAttemptPlan, FinishedAttempt, RetryingRequestSender};
use crate::settings::GatewaySettings;

/// How often a waiting request looks at the states of its engines.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

impl RetryingRequestSender<'_> {
    pub(super) async fn send_with_kv_source(
        &mut self,
        current: &EngineAttemptPlan,
        source_kind: KvSourceKind,
        transfers: &mut KvTransferPlan,
    ) -> FinishedAttempt {
        let suits = |bodies: &TransferBodyBuilder| {
            source_kind == KvSourceKind::NeededPrefill || bodies.suit_vllm()
        };
        let Some(bodies) = transfers.bodies().await.filter(suits) else {
            return withdrawn("the request needs one engine");
        };

        let path = &current.path;
        self.until_id_is_free(path).await;
        self.report_sending(current);
        if source_kind == KvSourceKind::P2pSource {
            return self.fetch_at_vllm(current, transfers, &bodies).await;
        }

        let Some(prefill) = transfers.take_prefill_at(path.part(PathSide::KvSource)) else {
            return withdrawn("a sidecar has the prompt computed");
        };
        self.changes.remove_kv_sources();
        if source_kind == KvSourceKind::Prefill {
            return self
                .prefill_at_vllm(current, transfers, prefill, &bodies)
                .await;
        }

        let finished = self
            .prefill_at_sglang(current, transfers, prefill, &bodies)
            .await;
        if bodies.has_request_id() {
            self.note_taken_id(path);
        }
        finished
    }

    /// The request goes on without the KV source that the decision gave it, if it had one.
    pub(super) fn drop_planned_transfer(&mut self) {
        if take(&mut self.has_planned_transfer) {
            self.changes.remove_kv_sources();
            self.routed.observer.on(RequestEvent::TransferDropped);
            self.gateway.stats.not_transferred.inc();
        }
    }

    /// Yields the body of the prefill engine's answer, or what came instead.
    fn send_prefill(
        &self,
        prefill: &Prefill,
        body: Bytes,
    ) -> impl Future<Output = Result<Vec<u8>, Box<Answered>>> + use<> {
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
        let failed = |error| Box::new(Err(error));
        async move {
            let mut answer = upstream
                .send(|| request.clone(), async { true }, &settings)
                .await
                .map_err(failed)?;
            if answer.status != 200 {
                return Err(Box::new(Ok(answer)));
            }

            let mut text = Vec::new();
            let body = answer.response.body_mut();
            while let Some(frame) = poll_fn(|cx| answer.connection.poll_frame(body, cx)).await {
                let data = frame.map_err(failed)?.into_data().unwrap_or_default();
                let kept_bytes = data.len().min(PREFILL_BYTES_MAX - text.len());
                text.extend_from_slice(&data[..kept_bytes]);
            }

            upstream.keep(answer.connection);
            Ok(text)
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
    fn begin_decode_attempt(&mut self, transfers: &KvTransferPlan) {
        let prompt = Some(PromptProfile {
            tokens: 0,
            is_streamed: transfers.is_streamed,
            is_multimodal: transfers.is_multimodal,
        });
        self.routed.observer.on(RequestEvent::NewAttempt(prompt));
    }
}

async fn with_prefill_half(
    mut answered: Answered,
    bodies: &TransferBodyBuilder,
    prefill_answer: Vec<u8>,
) -> Answered {
    if let Ok(answer) = &mut answered
        && answer.is_success()
    {
        answer.prefill_half = PrefillResponseFields::read(bodies, prefill_answer.into()).await;
    }
    answered
}

/// Waits for a stream's first token, before which the request can be sent again.
async fn until_first_token(mut answer: EngineAnswer, settings: &GatewaySettings) -> Answered {
    if answer.status != 200 {
        return Ok(answer);
    }

    let limit = settings.silence_timeout;
    let opening = timeout(limit, answer.read_opening()).await;
    let error_status = opening.unwrap_or(Err(EngineError::Silent(limit)))?;
    answer.status = error_status.unwrap_or(answer.status);
    Ok(answer)
}

/// Gives `work` up when `is_lost` says so, or when this process has stood still and cannot tell how
/// old the result is.
async fn watched<T>(work: impl Future<Output = T>, mut is_lost: impl FnMut() -> bool) -> Option<T> {
    let mut work = pin!(work);
    loop {
        let began = Instant::now();
        let polled = timeout(WATCH_INTERVAL, &mut work).await;

        if began.elapsed() >= TRANSFER_STEP_MAX {
            return None;
        }
        if polled.is_ok() || is_lost() {
            return polled.ok();
        }
    }
}
