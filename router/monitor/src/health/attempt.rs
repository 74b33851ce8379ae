//! One request at one engine, as evidence of whether the engine works.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use tokio::time::Instant;

use super::{Health, Waiting};
use crate::Engine;

/// A request's prompt.
#[derive(Debug, Clone, Copy)]
pub struct PromptSize {
    /// Tokens that the engine has to compute.
    pub tokens: u32,
    pub is_streamed: bool,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// A token, or a whole answer, has come.
    Served,
    /// Status 5xx, or the connection ended.
    Failed,
    /// It failed, and another engine has served it.
    FailedAlone,
    /// It failed, and so it did at the other engines that were tried.
    FailedEverywhere,
    Unreachable,
    /// Nothing had come when the client left.
    Abandoned,
    /// The request says nothing about the engine.
    Unknown,
}

/// Dropping it is [`Outcome::Unknown`].
pub struct Attempt {
    engine: Arc<Engine>,
    waiting: Option<Waiting>,
    has_ended: bool,
}

impl Engine {
    /// How long requests have waited at the engine since its last sign of work.
    pub fn time_without_work(&self) -> Duration {
        self.observe(Health::time_without_work)
    }

    /// Notes a request that the engine's model computes. `prompt` is `None` if nothing is generated.
    pub fn attempt(self: &Arc<Self>, prompt: Option<PromptSize>) -> Attempt {
        if let Some(peer) = self.peer() {
            peer.requests.fetch_add(1, Relaxed);
        }

        let waiting = self.observe(|health, now| {
            health.sent(now);
            prompt.map(|prompt| health.wait(prompt.tokens, prompt.is_streamed, now))
        });
        Attempt {
            engine: Arc::clone(self),
            waiting,
            has_ended: false,
        }
    }
}

impl Attempt {
    /// A part of a successful response has come. Cheap after the first.
    pub fn progressed(&mut self) {
        self.end(Outcome::Served);
        if self.waiting.is_some() && !self.engine.has_worked.load(Relaxed) {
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
            health.end_wait(waiting, outcome == Outcome::Abandoned, now);
        }

        let shared = &self.engine.shared;
        match outcome {
            Outcome::Served => {
                if let Some(waiting) = &self.waiting
                    && let Some(rate) = health.measure_rate(waiting, now)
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
                health.failed(outcome, &shared.evidence(), now);
            }
            Outcome::FailedEverywhere => {
                shared.blame_requests();
                health.failed(outcome, &shared.evidence(), now);
            }
            Outcome::Unreachable => health.unreachable(),
            Outcome::Abandoned | Outcome::Unknown => {}
        }
    }

    /// The engine has ended an answer of status 2xx, whole or not. Without a token it has failed.
    pub fn answer_ended(&mut self, is_whole: bool) {
        if !self.has_ended {
            return self.end(Outcome::Failed);
        }

        self.engine.observe(|health, _| {
            health.broken_off = if is_whole {
                0
            } else {
                health.broken_off.saturating_add(1)
            };
        });
    }

    /// Whether the request should stop waiting and go to another engine.
    #[must_use]
    pub fn has_timed_out(&self) -> bool {
        let Some(waiting) = &self.waiting else {
            return false;
        };
        let pool = self.engine.shared.evidence();
        self.engine
            .observe(|health, now| health.has_timed_out(waiting, &pool, now))
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.end(Outcome::Unknown);
    }
}
