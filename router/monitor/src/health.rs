//! Whether an engine works: observations in, state out. No I/O and no clock.
//!
//! What an engine says about itself decides at once, and the engine also says when it is back. What
//! requests meet is judged beside the other engines, because the requests may be at fault. Such an
//! engine is tried with single requests.
//!
//! **Failing.** After three 5xx in a row other engines are preferred for a moment, and the engine is
//! failing once another one serves a request. Where requests have lately failed at engines that work,
//! it takes nine failures with successes elsewhere between them. Two requests that the gateway
//! repeats successfully elsewhere are enough, and so are three answers in a row that break off. 401
//! counts like 5xx if the key is the gateway's. An adapter's failure counts only if another engine
//! serves the request.
//!
//! **Stalled.** Metrics also stand still during a long prompt. So an engine gets [`STALLED_AFTER`], plus
//! the time for its longest waiting prompt at a quarter of its measured rate, or of another engine's.
//! One that reports waiting requests and none running gets no time for prompts. If it reports running
//! requests and fewer than three of ours wait, it gets [`STALLED_BY_ONE_AFTER`]. The time does not
//! run while an unstreamed reply may be generated that no metric shows.

mod attempt;
mod state;

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use common_server::backoff::Backoff;

pub use self::attempt::{Attempt, Outcome, PromptSize};
pub use self::state::{Cause, EngineState, Explanation, HealthTier};

/// An engine that has answered nothing for this long is silent.
const SILENT_AFTER: Duration = Duration::from_secs(3);
/// A request leaves an engine that has been silent for this long.
const GIVEN_UP_AFTER: Duration = Duration::from_secs(10);
/// Failures or idle samples in a row, or unanswered requests, that count as several.
const SEVERAL: u32 = 3;
/// Failures in a row of requests that other engines then served.
const PROVEN_FAILURES: u32 = 2;
/// Failures in a row, each after another engine's success, that bad requests do not explain.
const OUTDONE_FAILURES: u32 = 8;
/// How long several failures keep requests away without a verdict.
const DOUBT: Duration = Duration::from_secs(2);
/// Older failures lead to no verdict: the requests that caused them may have ended.
const VERDICT_WITHIN: Duration = Duration::from_secs(10);
/// Time without a sign of work, beyond what the longest waiting prompt may take.
const DOUBTED_AFTER: Duration = Duration::from_secs(3);
const TRIAL_ENDS_AFTER: Duration = Duration::from_secs(5);
const STALLED_AFTER: Duration = Duration::from_secs(10);
const STALLED_BY_ONE_AFTER: Duration = Duration::from_secs(60);
/// A client that leaves sooner says nothing about the engine.
const ABANDONED_AFTER: Duration = Duration::from_secs(1);
/// Prompt tokens a second that an engine is granted: before one was measured, and at most.
const RATE_UNKNOWN: f64 = 25.0;
const RATE_MAX: f64 = 1_000.0;

const FAILING_TRIALS: Backoff = Backoff {
    min: Duration::from_secs(2),
    max: Duration::from_secs(8),
};
const STALLED_TRIALS: Backoff = Backoff {
    min: Duration::from_secs(8),
    max: Duration::from_secs(30),
};

/// What requests have met at all engines.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Peers {
    /// Requests that were served.
    pub(crate) served: u64,
    /// Requests have lately failed at engines that work.
    pub(crate) has_bad_requests: bool,
    /// Prompt tokens a second, as last measured.
    pub(crate) rate: Option<f64>,
}

/// What fresh metrics say.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Activity {
    pub(crate) running: u32,
    pub(crate) waiting: u32,
    /// Generating shows in the metrics before a request ends.
    pub(crate) counts_tokens: bool,
}

/// A request without a first token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Waiting {
    /// Tokens to compute. First, so that the longest prompt sorts last.
    pub(crate) tokens: u32,
    pub(crate) since: Instant,
    pub(crate) is_streamed: bool,
    number: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Health {
    /// The engine's metrics say that it sleeps.
    pub(crate) sleeps: bool,
    pub(crate) is_paused: bool,
    /// Its health route or its list of models answers 5xx.
    pub(crate) is_unhealthy: bool,
    /// Answers in a row that the engine began and did not finish.
    pub(crate) broken_off: u32,
    pub(crate) activity: Option<Activity>,
    /// Prompt tokens a second, as measured.
    pub(crate) rate: Option<f64>,
    has_been_up: bool,
    heard_at: Option<Instant>,
    /// When the first question was sent that nothing has followed.
    unanswered_since: Option<Instant>,
    is_unreachable: bool,
    failures: Failures,
    waiting: BTreeSet<Waiting>,
    requests: u64,
    /// Since the last sign of work: the time with waiting requests up to `waited_at`, and the
    /// number and the longest prompt of those whose clients left.
    waited: Duration,
    waited_at: Option<Instant>,
    abandoned: (u32, u32),
    is_stalled: bool,
    /// Samples in a row that show no request and no work, since the last request.
    idle_samples: u32,
    /// The number of the next trial, and when it is due.
    trial: Option<(u32, Instant)>,
}

/// Failures since the last success.
#[derive(Debug, Default)]
struct Failures {
    count: u32,
    proven: u32,
    outdone: u32,
    last_at: Option<Instant>,
    /// [`Peers::served`] at the last one.
    served: u64,
    is_failing: bool,
}

impl Health {
    /// The engine has answered, with whatever status.
    pub(crate) fn heard(&mut self, now: Instant) {
        (self.heard_at, self.unanswered_since) = (Some(now), None);
        self.is_unreachable = false;
    }

    /// Whether the engine has answered the last question.
    pub(crate) fn is_heard(&self) -> bool {
        self.heard_at.is_some() && self.unanswered_since.is_none() && !self.is_unreachable
    }

    /// Of the requests without a first token.
    pub(crate) fn longest_wait(&self, now: Instant) -> Duration {
        let first = self.waiting.iter().map(|it| it.since).min();
        first.map_or(Duration::ZERO, |since| now.duration_since(since))
    }

    pub(crate) fn time_without_work(&mut self, now: Instant) -> Duration {
        self.advance(now);
        self.waited
    }

    /// `activity` has a new sample. `is_own`: the engine has answered this picker.
    pub(crate) fn sampled(&mut self, has_worked: bool, is_own: bool, now: Instant) {
        let empty = self
            .activity
            .filter(|at| at.running == 0 && at.waiting == 0);
        self.idle_samples = empty.map_or(0, |_| self.idle_samples.saturating_add(1));
        if has_worked {
            self.progressed(now);
        }
        if is_own {
            self.heard(now);
        }
    }

    /// Whether the engine is awake and has nothing to do.
    pub(crate) fn is_idle(&self) -> bool {
        self.idle_samples >= SEVERAL && self.waiting.is_empty() && self.is_heard() && !self.sleeps
    }

    /// The question was put off by `delay`, which counts as silence too.
    pub(crate) fn unanswered(&mut self, asked_at: Instant, delay: Duration) {
        if self.heard_at.is_none_or(|at| at <= asked_at) {
            let due = asked_at.checked_sub(delay).max(self.heard_at);
            let due = due.unwrap_or(asked_at);
            self.unanswered_since = Some(self.unanswered_since.unwrap_or(due).min(due));
        }
    }

    pub(crate) fn unreachable(&mut self) {
        self.is_unreachable = true;
    }

    /// A token was made, or a metric shows work.
    pub(crate) fn worked(&mut self, now: Instant) {
        self.heard(now);
        self.progressed(now);
    }

    /// The engine works, whether or not this picker reaches it.
    fn progressed(&mut self, now: Instant) {
        (self.waited, self.waited_at) = (Duration::ZERO, Some(now));
        (self.abandoned, self.is_stalled, self.idle_samples) = ((0, 0), false, 0);
    }

    /// What requests met in the old process does not count against the new one.
    pub(crate) fn restarted(&mut self, now: Instant) {
        (self.failures, self.broken_off) = (Failures::default(), 0);
        self.worked(now);
    }

    /// A request is sent. It is the trial if one is due.
    pub(crate) fn sent(&mut self, now: Instant) {
        self.idle_samples = 0;
        if let Some((number, _)) = self.trial {
            let number = number.saturating_add(1);
            self.trial = Some((number, now + self.trials().longest(number)));
        }
    }

    pub(crate) fn wait(&mut self, tokens: u32, is_streamed: bool, now: Instant) -> Waiting {
        self.advance(now);
        self.requests += 1;
        let waiting = Waiting {
            tokens,
            since: now,
            is_streamed,
            number: self.requests,
        };
        self.waiting.insert(waiting);
        waiting
    }

    pub(crate) fn end_wait(&mut self, request: &Waiting, is_abandoned: bool, now: Instant) {
        self.advance(now);
        self.waiting.remove(request);
        let would_show = request.is_streamed || self.shows_generating();
        if is_abandoned && would_show && now.duration_since(request.since) >= ABANDONED_AFTER {
            let (count, tokens) = self.abandoned;
            self.abandoned = (count.saturating_add(1), tokens.max(request.tokens));
        }
        if self.waiting.is_empty() && self.abandoned.0 == 0 {
            self.waited = Duration::ZERO;
        }
    }

    /// Returns whether this shows that the failures before were the requests' fault.
    pub(crate) fn served(&mut self, now: Instant) -> bool {
        self.worked(now);
        let failures = std::mem::take(&mut self.failures);
        failures.count > 0 && !failures.is_failing
    }

    pub(crate) fn failed(&mut self, outcome: Outcome, peers: &Peers, now: Instant) {
        let failures = &mut self.failures;
        let is_proven = outcome == Outcome::FailedAlone;
        let is_outdone = outcome != Outcome::FailedEverywhere
            && failures.count > 0
            && failures.served != peers.served;
        failures.count = failures.count.saturating_add(1);
        failures.proven = failures.proven.saturating_add(is_proven.into());
        failures.outdone = failures.outdone.saturating_add(is_outdone.into());
        (failures.last_at, failures.served) = (Some(now), peers.served);
    }

    /// Whether the next request is more likely to fail than at an engine that works.
    pub(crate) fn has_trouble(&self) -> bool {
        self.failures.count > 0 || self.trial.is_some()
    }

    /// Why the engine is not up, if it is not, and which requests it should get.
    pub(crate) fn judge(&mut self, peers: &Peers, now: Instant) -> (Option<Cause>, HealthTier) {
        self.advance(now);
        if let Some(cause) = self.own_word(now) {
            // Requests that wait for a paused engine do not make it stalled.
            (self.waited, self.abandoned) = (Duration::ZERO, (0, 0));
            let standing = match cause {
                Cause::NotAsked => HealthTier::Open,
                Cause::Sleeps => HealthTier::Closed,
                _ => HealthTier::LastResort,
            };
            return (Some(cause), standing);
        }
        self.has_been_up = true;
        let failures = &mut self.failures;
        let is_fresh = failures
            .last_at
            .is_some_and(|at| now.duration_since(at) < VERDICT_WITHIN);
        let is_alone = is_fresh && failures.served != peers.served && !peers.has_bad_requests;
        failures.is_failing |= failures.proven >= PROVEN_FAILURES
            || failures.outdone >= OUTDONE_FAILURES
            || (failures.count >= SEVERAL && is_alone);
        let (unanswered, overdue) = self.overdue(peers);
        let says_idle = self.activity.is_some_and(|activity| activity.running == 0);
        self.is_stalled |= unanswered > 0
            && overdue
                >= match unanswered >= SEVERAL || says_idle {
                    true => STALLED_AFTER,
                    false => STALLED_BY_ONE_AFTER,
                };
        let is_failing = self.failures.is_failing || self.broken_off >= SEVERAL;
        let cause = match (self.is_stalled, is_failing) {
            (true, _) => Cause::NoProgress,
            (_, true) => Cause::RequestsFail,
            _ => {
                self.trial = None;
                let is_recent = |at| now.duration_since(at) < DOUBT;
                let fails = self.failures.count >= SEVERAL;
                let is_doubted = (fails && self.failures.last_at.is_some_and(is_recent))
                    || (unanswered >= SEVERAL
                        && overdue >= DOUBTED_AFTER
                        && !self.waiting.is_empty());
                let doubted = is_doubted.then_some(HealthTier::Doubted);
                return (None, doubted.unwrap_or(HealthTier::Open));
            }
        };
        let first = (1, now + self.trials().min);
        let (_, due) = *self.trial.get_or_insert(first);
        // A request that still waits there is a trial already.
        match now >= due && self.waiting.is_empty() {
            true => (Some(cause), HealthTier::Open),
            false => (Some(cause), HealthTier::LastResort),
        }
    }

    /// Whether a request should stop waiting and go to another engine.
    pub(crate) fn is_hopeless(&self, request: &Waiting, peers: &Peers, now: Instant) -> bool {
        let is_lost = |since| now.duration_since(since) >= GIVEN_UP_AFTER;
        let due = self.time_for(request.tokens, peers) + TRIAL_ENDS_AFTER;
        let is_overdue = now.duration_since(request.since) >= due;
        let has_company = self.overdue(peers).0 >= SEVERAL || self.trial.is_some_and(|t| t.0 > 1);
        let would_show = request.is_streamed || self.shows_generating();
        is_overdue
            && (self.unanswered_since.is_some_and(is_lost)
                || (self.is_stalled && has_company && would_show))
    }

    fn own_word(&self, now: Instant) -> Option<Cause> {
        let is_silent = |since| now.duration_since(since) >= SILENT_AFTER;
        Some(match () {
            () if self.is_unreachable && !self.has_been_up => Cause::NotListening,
            () if self.is_unreachable => Cause::Unreachable,
            () if self.unanswered_since.is_some_and(is_silent) => Cause::NoAnswer,
            () if self.heard_at.is_none() => Cause::NotAsked,
            () if self.sleeps => Cause::Sleeps,
            () if self.is_paused => Cause::Paused,
            () if self.is_unhealthy && !self.has_been_up => Cause::Loading,
            () if self.is_unhealthy => Cause::Unhealthy,
            () => return None,
        })
    }

    /// Whether an unstreamed reply cannot be generated unseen.
    fn shows_generating(&self) -> bool {
        self.activity
            .is_some_and(|activity| activity.running == 0 || activity.counts_tokens)
    }

    /// The requests that should have had a token, and by how much time.
    fn overdue(&self, peers: &Peers) -> (u32, Duration) {
        if self.waited < DOUBTED_AFTER {
            return (0, Duration::ZERO);
        }
        let (abandoned, tokens) = self.abandoned;
        let tokens = tokens.max(self.waiting.last().map_or(0, |longest| longest.tokens));
        // Metrics stand still during a step. But a step that left requests waiting and none
        // running has ended without beginning another.
        let computes = self
            .activity
            .is_none_or(|at| at.running > 0 || at.waiting == 0);
        let granted = self.time_for(if computes { tokens } else { 0 }, peers);
        let unanswered = abandoned.saturating_add(self.waiting.len() as u32);
        (unanswered, self.waited.saturating_sub(granted))
    }

    /// The longest that a prompt may take: long ones are slower for each token than measured ones.
    fn time_for(&self, tokens: u32, peers: &Peers) -> Duration {
        let rate = self
            .rate
            .or(peers.rate)
            .map_or(RATE_UNKNOWN, |rate| rate / 4.0);
        Duration::from_secs_f64(f64::from(tokens) / rate.clamp(1.0, RATE_MAX))
    }

    fn advance(&mut self, now: Instant) {
        // The engine may be generating a reply that nothing shows.
        let is_unseen = !self.shows_generating() && self.waiting.iter().any(|it| !it.is_streamed);
        if let (Some(at), false) = (self.waited_at, self.waiting.is_empty() || is_unseen) {
            self.waited += now.saturating_duration_since(at);
        }
        self.waited_at = Some(now);
    }

    fn trials(&self) -> Backoff {
        match self.is_stalled {
            true => STALLED_TRIALS,
            false => FAILING_TRIALS,
        }
    }
}
