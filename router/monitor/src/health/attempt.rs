//! One request at one engine, as evidence of whether the engine works.

use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use crate::health::{Health, Waiting};
use crate::{Cause, Engine};

/// The shortest prompt whose time says how fast an engine computes.
const MEASURED_TOKENS_MIN: u32 = 256;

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
    /// Whether the engine does not answer, or says itself that it does not work.
    pub fn is_down(&self) -> bool {
        use Cause::{NoProgress, NotAsked, RequestsFail};
        !matches!(
            self.cause(),
            None | Some(NotAsked | RequestsFail | NoProgress)
        )
    }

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
        if std::mem::replace(&mut self.has_ended, true) {
            return;
        }
        let shared = &self.engine.shared;
        self.engine.observe(|health, now| {
            if let Some(waiting) = &self.waiting {
                health.end_wait(waiting, outcome == Outcome::Abandoned, now);
            }
            match (outcome, self.waiting) {
                (
                    Outcome::Served,
                    Some(Waiting {
                        tokens,
                        since,
                        is_streamed,
                        ..
                    }),
                ) => {
                    if tokens >= MEASURED_TOKENS_MIN {
                        let seconds = now.duration_since(since).as_secs_f64().max(1e-3);
                        let rate = f64::from(tokens) / seconds;
                        // Queueing and an unstreamed reply only make an engine seem slower.
                        let kept = if is_streamed { 0.9 } else { 1.0 };
                        let rate = rate.max(health.rate.unwrap_or(0.0) * kept);
                        health.rate = Some(rate);
                        shared.measured(rate);
                    }
                    shared.served(health.served(now));
                }
                (Outcome::Served, None) => shared.served(health.served(now)),
                (Outcome::Failed | Outcome::FailedAlone | Outcome::FailedEverywhere, _) => {
                    if outcome == Outcome::FailedEverywhere {
                        shared.blame_requests();
                    }
                    health.failed(outcome, &shared.peers(), now);
                }
                (Outcome::Unreachable, _) => health.unreachable(),
                (Outcome::Abandoned | Outcome::Unknown, _) => {}
            }
        });
    }

    /// The engine has ended an answer of status 2xx, whole or not. Without a token it has failed.
    pub fn answer_ended(&mut self, is_whole: bool) {
        if !self.has_ended {
            return self.end(Outcome::Failed);
        }
        self.engine.observe(|health, _| {
            health.broken_off = match is_whole {
                true => 0,
                false => health.broken_off.saturating_add(1),
            };
        });
    }

    /// Whether the request should stop waiting and go to another engine.
    #[must_use]
    pub fn is_hopeless(&self) -> bool {
        let peers = self.engine.shared.peers();
        self.waiting.is_some_and(|waiting| {
            let engine = &self.engine;
            engine.observe(|health, now| health.is_hopeless(&waiting, &peers, now))
        })
    }
}

impl Drop for Attempt {
    fn drop(&mut self) {
        self.end(Outcome::Unknown);
    }
}
