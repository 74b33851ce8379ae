//! One attempt at SGLang's prefill engine and decode engine, which get the request at once. If one of them
//! fails, the other's request is ended.

use std::pin::pin;

use common_openai::TransferBodyBuilder;
use pool_monitor::PairWait;
use router_decision::{KvTransferPlan, Prefill, RANK_HEADER, RequestEvent};
use tokio::time::{sleep, timeout};

use super::{TRANSFER_STEP_MAX, WATCH_INTERVAL, until_first_token, with_prefill_half};
use crate::send::connection::EngineError;
use crate::send::retry_policy::PathSide;
use crate::send::upstream::EngineAnswer;
use crate::send::{EngineAttemptPlan, EnginePath, FinishedAttempt, RetryingRequestSender};

impl RetryingRequestSender<'_> {
    pub(super) async fn prefill_at_sglang(
        &mut self,
        current: &EngineAttemptPlan,
        transfers: &mut KvTransferPlan,
        mut prefill: Prefill,
        bodies: &TransferBodyBuilder,
    ) -> FinishedAttempt {
        let path = &current.path;
        let decode_attempt = self.routed.observer.take_attempt();
        let decode_attempt = decode_attempt.unwrap_or_else(|| path.engine.attempt(None));
        let mut wait = PairWait::new(prefill.attempt(), decode_attempt);

        let rank = self
            .changes
            .header(RANK_HEADER)
            .filter(|_| current.names_rank);
        let rank = rank.and_then(|rank| rank.parse().ok());
        let [prefill_body, decode_body] = bodies.in_bootstrap_room(prefill.bootstrap(), rank);

        let settings = &self.gateway.settings;
        let upstream = self.gateway.upstreams.of(&path.engine);
        let request = self.request_with(decode_body, current.names_rank);
        let mut prefilled = Box::pin(self.send_prefill(&prefill, prefill_body));
        let mut decoded = pin!(async {
            let answer = upstream
                .send(|| request.clone(), async { true }, settings)
                .await?;
            until_first_token(answer, settings).await
        });

        // Either engine's answer shows that the KV cache has been transferred.
        let mut early_answer = None;
        let prefill_answer = loop {
            let (side, answered) = tokio::select! {
                biased;
                prefilled = &mut prefilled => match prefilled {
                    Ok(answer) => break Some(answer),
                    Err(answered) => (PathSide::KvSource, *answered),
                },
                decoded = &mut decoded, if early_answer.is_none() => (PathSide::Engine, decoded),
                side = self.until_pair_is_lost(path, &mut wait) => (side, Err(EngineError::TimedOut)),
            };

            if side != PathSide::Engine || !answered.as_ref().is_ok_and(EngineAnswer::is_success) {
                transfers.prefill = Some(prefill);
                let attempt = wait.failed_at(path.part(side));
                return FinishedAttempt {
                    side,
                    answered,
                    attempt,
                };
            }

            early_answer = Some(answered);
            if !bodies.needs_prefill_answer() {
                break None;
            }
        };

        wait.transferred();
        let predicted = prefill.computed(true);
        self.routed.observer.on(RequestEvent::Prefilled {
            engine: &prefill.engine,
            predicted,
            cached: None,
        });
        drop(prefill);
        self.begin_decode_attempt(transfers);

        let answered = match early_answer {
            Some(answered) => answered,
            None => self.unless_given_up(&path.engine, decoded).await,
        };
        let Some(prefill_answer) = prefill_answer else {
            // The prefill engine's answer is about to end. To close it would abort its request.
            tokio::spawn(timeout(TRANSFER_STEP_MAX, prefilled));
            return FinishedAttempt::at_engine(answered);
        };
        FinishedAttempt::at_engine(with_prefill_half(answered, bodies, prefill_answer).await)
    }

    /// Completes when one of the two is down, or when the request has timed out and can go elsewhere.
    async fn until_pair_is_lost(&self, path: &EnginePath, wait: &mut PairWait) -> PathSide {
        // A connection that does not open must say so itself, because then the attempt does not count.
        sleep(self.gateway.settings.connect_timeout).await;

        loop {
            sleep(WATCH_INTERVAL).await;

            if !path.engine.answers() {
                return PathSide::Engine;
            }
            if path.part(PathSide::KvSource).is_down() {
                return PathSide::KvSource;
            }

            if let Some(stalled) = wait.stalled_engine()
                && self.can_leave(stalled)
            {
                return if *stalled == path.engine {
                    PathSide::Engine
                } else {
                    PathSide::KvSource
                };
            }
            if wait.is_stuck() && path.parts().any(|engine| self.can_leave(engine)) {
                return PathSide::Both;
            }
        }
    }
}
