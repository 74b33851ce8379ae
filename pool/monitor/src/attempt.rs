//! One request at one engine, as evidence of whether the engine works.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::Instant;

use crate::Engine;
use crate::health::{AwaitedFirstToken, Health, Outcome, PromptProfile};

/// Dropping it is [`Outcome::Unknown`], except after [`abandon_on_drop`](Self::abandon_on_drop).
pub struct Attempt {
    engine: Arc<Engine>,
    pub(crate) prompt: Option<PromptProfile>,
    sent_at: Instant,
    /// Set while the wait counts towards a stall of the engine.
    waiting: Option<AwaitedFirstToken>,
    has_ended: bool,
    outcome_on_drop: Outcome,
}

impl Engine {
    /// How long requests have waited at the engine since its last sign of work.
    pub fn time_without_work(&self) -> Duration {
        self.observe(|health, now| health.progress.time_without_work(now))
    }

    /// Whether a request for `model` was refused with this status for lack of room.
    pub fn is_busy_by(&self, status: u16, model: &str) -> bool {
        match status {
            429 => true,
            503 if self.peer().is_some() => {
                self.mean_load(model).is_some_and(|load| load.running > 0.0)
            }
            503 => self.observe(|health, now| health.shows_work(now)),
            _ => false,
        }
    }

    /// How long the engine has not answered this picker.
    pub fn unheard_for(&self) -> Duration {
        self.observe(|health, now| now - health.reachability.heard_at().unwrap_or(self.joined_at))
    }

    pub(crate) fn worked_at(&self) -> Option<Instant> {
        self.observe(|health, _| health.progress.worked_at)
    }

    /// Notes a request that the engine's model computes. `prompt` is `None` if nothing is generated.
    pub fn attempt(self: &Arc<Self>, prompt: Option<PromptProfile>) -> Attempt {
        if let Some(peer) = self.peer() {
            peer.requests.fetch_add(1, Relaxed);
        }

        let waiting = self.observe(|health, now| {
            health.sent(now);
            prompt.map(|prompt| health.progress.wait(prompt, now))
        });
        Attempt {
            engine: Arc::clone(self),
            prompt,
            sent_at: Instant::now(),
            waiting,
            has_ended: false,
            outcome_on_drop: Outcome::Unknown,
        }
    }
}

impl Attempt {
    #[must_use]
    pub fn engine(&self) -> &Arc<Engine> {
        &self.engine
    }

    /// A part of a successful response has come. Cheap after the first.
    pub fn progressed(&mut self) {
        self.end(Outcome::Served);
        if self.prompt.is_some() && !self.engine.has_worked.load(Relaxed) {
            self.engine.has_worked.store(true, Relaxed);
        }
    }

    /// Only the first outcome counts.
    pub fn end(&mut self, outcome: Outcome) {
        if self.has_ended {
            return;
        }
        self.has_ended = true;
        self.engine
            .observe(|health, now| self.record(outcome, health, now));
    }

    fn record(&self, outcome: Outcome, health: &mut Health, now: Instant) {
        if let Some(waiting) = &self.waiting {
            health
                .progress
                .end_wait(waiting, outcome == Outcome::Abandoned, now);
        }

        let shared = &self.engine.shared;
        match outcome {
            Outcome::Served => {
                if let Some(prompt) = self.prompt
                    && let Some(rate) = health.prefill_rate.measure(prompt, now - self.sent_at)
                {
                    shared.set_prefill_rate(rate);
                }
                let failures_were_bad_requests = health.served(now);
                if failures_were_bad_requests {
                    shared.blame_requests();
                }
                shared.count_served_request();
            }
            Outcome::Failed | Outcome::FailedAlone => {
                health.failures.failed(outcome, &shared.evidence(), now);
            }
            Outcome::FailedEverywhere => {
                shared.blame_requests();
                health.failures.failed(outcome, &shared.evidence(), now);
            }
            Outcome::Busy => health.failures.refused(now),
            Outcome::Unreachable => health.reachability.unreachable(),
            Outcome::Abandoned | Outcome::Unknown => {}
        }
    }

    /// The engine has ended an answer of status 2xx, whole or not. Without a token it has failed.
    pub fn answer_ended(&mut self, is_whole: bool) {
        if !self.has_ended {
            return self.end(Outcome::Failed);
        }

        self.engine
            .observe(|health, _| health.failures.answer_ended(is_whole));
    }

    /// Whether the request should stop waiting and go to another engine.
    #[must_use]
    pub fn has_timed_out(&self) -> bool {
        let Some(waiting) = &self.waiting else {
            return false;
        };
        let pool = self.engine.shared.evidence();
        let patience = self.engine.response_patience();
        self.engine
            .observe(|health, now| health.has_timed_out(waiting, patience, &pool, now))
    }

    /// For an attempt that is dropped only when its client leaves.
    pub fn abandon_on_drop(&mut self) {
        self.outcome_on_drop = Outcome::Abandoned;
    }

    /// The request's wait stops counting towards a stall of the engine.
    pub fn stop_timing(&mut self) {
        if !self.has_ended
            && let Some(waiting) = self.waiting.take()
        {
            self.engine
                .observe(|health, now| health.progress.end_wait(&waiting, false, now));
        }
    }

    /// For a request that has had the time for its prompt.
    pub(crate) fn start_timing(&mut self) {
        if self.waiting.is_none()
            && let Some(PromptProfile { is_streamed, .. }) = self.prompt
        {
            let prompt = PromptProfile {
                is_streamed,
                ..PromptProfile::default()
            };
            self.waiting = Some(
                self.engine
                    .observe(|health, now| health.progress.wait(prompt, now)),
            );
        }
    }

    pub(crate) fn note_transfer(&self) {
        self.engine.observe(|health, _| {
            health.newest_transferred = health.newest_transferred.max(Some(self.sent_at));
        });
    }

    /// Whether the engine has done its part in the transfer of a request that was sent after this one.
    pub(crate) fn is_overtaken(&self) -> bool {
        self.engine
            .observe(|health, _| health.newest_transferred > Some(self.sent_at))
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.end(self.outcome_on_drop);
    }
}
