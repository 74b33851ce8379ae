//! One try without a KV transfer: sends the request, and waits for as long as that is worthwhile.

use std::io::ErrorKind;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::Full;
use router_decision::{RequestEvent, needs_prefill};
use router_monitor::Engine;
use tokio::time::{sleep, timeout};

use super::connection::EngineError;
use super::peers::MODELS_HEADER;
use super::tries::Try;
use super::{Answered, Sender};

/// How often a waiting request asks whether it has timed out.
const TIMEOUT_CHECK_INTERVAL: Duration = Duration::from_secs(1);

impl Sender<'_> {
    pub(super) async fn send_plain(&mut self, current: &Try<Arc<Engine>>) -> Answered {
        self.report_sending(current);

        tokio::select! {
            biased;
            answered = self.answer_to(current) => answered,
            error = self.until_given_up(&current.engine) => Err(error),
        }
    }

    pub(super) fn report_sending(&mut self, current: &Try<Arc<Engine>>) {
        self.routed.observer.on(RequestEvent::Sending {
            engine: &current.engine,
            names_rank: current.names_rank,
        });
    }

    async fn answer_to(&self, current: &Try<Arc<Engine>>) -> Answered {
        let engine = &current.engine;
        let settings = &self.gateway.settings;

        // vLLM refuses a stream with status 200 and an error as the first event, and a peer may be
        // lost between its head and its first token. Where that is likely, the client's answer waits
        // for the first event.
        let awaits_first_event = engine.has_trouble()
            || (current.names_rank && !engine.accepts_ranks())
            || engine.peer().is_some();

        let upstream = self.gateway.upstreams.of(engine);
        let mut answer = if self.routed.is_single_use {
            Box::pin(upstream.send_once(self.plain_request(current), settings)).await?
        } else {
            let request = || self.plain_request(current);
            upstream.send(request, settings).await?
        };

        let mut status = answer.response.status().as_u16();
        if awaits_first_event
            && status == 200
            && let Ok(opening) = timeout(settings.comment_interval, answer.read_opening()).await
            && let Some(error_status) = opening?
        {
            status = error_status;
        }
        Ok((answer, status))
    }

    fn plain_request(&self, current: &Try<Arc<Engine>>) -> Request<Full<Bytes>> {
        let engine = &current.engine;
        let names_helpers = current.is_first_choice || needs_prefill(engine);
        let mut request = self
            .request
            .build(&self.changes, names_helpers, current.names_rank);

        if let (Some(peer), Some(cluster_hop)) = (engine.peer(), &self.routed.cluster_hop) {
            let mut added = cluster_hop.headers(peer, self.tries.reached());
            if let Some(models) = &self.request.models {
                added.push((MODELS_HEADER, models.clone()));
            }
            self.gateway.address_to(peer, added, request.headers_mut());
        }
        request
    }

    /// Completes when the engine is lost, or when the request has timed out and can go elsewhere.
    async fn until_given_up(&self, engine: &Arc<Engine>) -> EngineError {
        loop {
            sleep(TIMEOUT_CHECK_INTERVAL).await;

            if engine.is_lost() {
                return EngineError::Connect(ErrorKind::TimedOut.into());
            }
            if !self.tries.is_last_try()
                && self.routed.observer.has_timed_out()
                && self.has_healthy_alternative(engine)
            {
                return EngineError::TimedOut;
            }
        }
    }
}
