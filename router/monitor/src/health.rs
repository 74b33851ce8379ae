//! Whether an engine works: observations in, state out. No I/O and no clock.
//!
//! What an engine says about itself decides at once, and the engine also says when it is back. The
//! failures of requests are compared with the other engines, because the requests may be at fault.
//! An engine that is judged by its requests gets single requests as half-open probes.
//!
//! **Failing.** After three 5xx in a row other engines are preferred for a moment, and the engine is
//! failing once another one serves a request. Where requests have lately failed at engines that work,
//! it takes nine failures with successes elsewhere between them. Two requests that the gateway
//! repeats successfully elsewhere are enough, and so are three answers in a row that break off. 401
//! counts like 5xx if the key is the gateway's. An adapter's failure counts only if another engine
//! serves the request. 429, and 503 from an engine that shows work, mean busy and do not count.
//!
//! **Stalled.** Metrics also stand still during a long prompt. So an engine gets [`STALLED_AFTER`], plus
//! the time for its longest waiting prompt at a quarter of its measured rate, or of another engine's.
//! The prompts of other pickers count too.
//! One that reports waiting requests and none running gets no time for prompts. If it reports running
//! requests and fewer than three of ours wait, it gets [`STALLED_BY_ONE_AFTER`]. The time does not
//! run while an unstreamed reply may be generated that no metric shows. No metric shows that media are
//! being prepared either, so an engine that reports no request gets [`MEDIA_TIME`] for them. An engine
//! that begins to look stalled is asked whether it can generate.

mod attempt;
mod generation;
mod state;

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use common_server::backoff::Backoff;
use tokio::time::Instant;

pub use self::attempt::{Attempt, Outcome, PromptSize};
pub(crate) use self::generation::GenerationCheck;
use self::generation::GenerationChecks;
pub use self::state::{Cause, CauseExplanation, EngineState, HealthTier};
use crate::EngineLoad;
use crate::probes::HalfOpenProbe;

/// An engine that has answered nothing for this long is silent.
const SILENT_AFTER: Duration = Duration::from_secs(3);
/// A request leaves an engine that has been silent for this long.
pub(crate) const GIVEN_UP_AFTER: Duration = Duration::from_secs(10);
/// Failures in a row, or unanswered requests, that count as several.
const SEVERAL: u32 = 3;
/// Failures in a row of requests that other engines then served.
const PROVEN_FAILURES: u32 = 2;
/// Failures in a row, each after another engine's success, that bad requests do not explain.
const OUTLIER_FAILURES: u32 = 8;
/// How long several failures keep requests away without a verdict.
const DOUBTED_FOR: Duration = Duration::from_secs(2);
/// Older failures lead to no verdict: the requests that caused them may have ended.
const VERDICT_WITHIN: Duration = Duration::from_secs(10);

// These times run without a sign of work, beyond what the longest waiting prompt may take.
const DOUBTED_AFTER: Duration = Duration::from_secs(3);
const STALLED_AFTER: Duration = Duration::from_secs(10);
const STALLED_BY_ONE_AFTER: Duration = Duration::from_secs(60);

/// What an engine's front end may take to download and decode a request's media.
pub(crate) const MEDIA_TIME: Duration = Duration::from_secs(60);
/// An engine without running requests shows work for this long after its last sign of work.
const WORKING_FOR: Duration = Duration::from_secs(2);

/// A request waits at least this much longer than its prompt may take.
const TIMED_OUT_AFTER: Duration = Duration::from_secs(5);
/// A client that leaves sooner says nothing about the engine.
pub(crate) const ABANDONED_AFTER: Duration = Duration::from_secs(1);

/// Prompt tokens a second that are expected of an engine: before any was measured, and at most.
const RATE_UNKNOWN: f64 = 25.0;
const RATE_MAX: f64 = 1_000.0;
/// The shortest prompt whose time says how fast an engine computes.
const MEASURED_TOKENS_MIN: u32 = 256;

pub(crate) const FAILING_PROBES: Backoff = Backoff {
    min: Duration::from_secs(2),
    max: Duration::from_secs(8),
};
const STALLED_PROBES: Backoff = Backoff {
    min: Duration::from_secs(8),
    max: Duration::from_secs(30),
};

/// How requests have fared at all engines of the pool together.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct PoolEvidence {
    /// Requests that were served.
    pub(crate) served: u64,
    /// Requests have lately failed at engines that work.
    pub(crate) has_bad_requests: bool,
    /// Prompt tokens a second, as last measured at any engine.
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

impl Activity {
    pub(crate) fn of(sample: &EngineLoad) -> Self {
        Self {
            running: sample.load.running,
            waiting: sample.load.waiting,
            counts_tokens: sample.counts_tokens,
        }
    }

    fn is_empty(self) -> bool {
        self.running == 0 && self.waiting == 0
    }
}

/// A request without a first token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct Waiting {
    /// Tokens to compute. This field is first, so that the longest prompt sorts last.
    tokens: u32,
    since: Instant,
    is_streamed: bool,
    has_media: bool,
    number: u64,
}

#[derive(Debug, Default)]
pub(crate) struct Health {
    /// The engine's metrics say that it sleeps.
    pub(crate) sleeps: bool,
    pub(crate) is_paused: bool,
    /// It is a node of another endpoint's engine, and has no API.
    pub(crate) is_worker: bool,
    /// Its health route or its list of models answers 5xx.
    pub(crate) is_unhealthy: bool,
    /// Answers in a row that the engine began and did not finish.
    pub(crate) broken_off: u32,
    pub(crate) activity: Option<Activity>,
    /// Prompt tokens a second; see [`Self::measure_rate`].
    pub(crate) rate: Option<f64>,
    /// The last sign of work.
    pub(crate) worked_at: Option<Instant>,
    /// When the metrics last showed no running request, or else when they were first read.
    idle_at: Option<Instant>,
    /// The tokens of the longest prompt that waits for another picker, while the engine
    /// [stands still](Self::stands_still).
    pub(crate) longest_prompt_elsewhere: u32,
    /// When the newest request was sent whose KV cache SGLang has transferred.
    pub(crate) newest_transferred: Option<Instant>,
    /// How many prompts of each length wait at this prefill engine of SGLang.
    pub(crate) paired_prompts: BTreeMap<u32, u32>,
    /// When a request last failed or was refused as too much.
    refused_at: Option<Instant>,
    generation: GenerationChecks,
    has_been_up: bool,
    pub(crate) heard_at: Option<Instant>,
    /// When the first query was sent that no answer has followed.
    unanswered_since: Option<Instant>,
    is_unreachable: bool,
    /// When the first query failed to connect that no answer has followed.
    port_closed_at: Option<Instant>,
    failures: Failures,
    waiting: BTreeSet<Waiting>,
    /// Numbers the waiting requests.
    requests: u64,
    /// The time with waiting requests since the last sign of work, counted up to `waited_at`.
    waited: Duration,
    waited_at: Option<Instant>,
    abandoned: Abandoned,
    is_stalled: bool,
    /// Set while the engine is failing or stalled.
    next_probe: Option<HalfOpenProbe>,
}

/// Failures since the last success.
#[derive(Debug, Default)]
struct Failures {
    count: u32,
    /// Failures of requests that another engine then served.
    proven: u32,
    /// Failures before which another engine had served some request.
    outliers: u32,
    last_at: Option<Instant>,
    /// [`PoolEvidence::served`] at the last failure.
    served: u64,
    is_failing: bool,
}

/// The requests since the last sign of work whose clients left without a token.
#[derive(Debug, Default)]
struct Abandoned {
    count: u32,
    longest_prompt_tokens: u32,
    had_media: bool,
    /// When the first was sent of those that waited at a pair of SGLang's engines.
    first_paired_at: Option<Instant>,
}

/// The requests that should have had a token by now.
#[derive(Default)]
struct Overdue {
    requests: u32,
    by: Duration,
}

/// Observations.
impl Health {
    /// The engine has answered, with whatever status.
    pub(crate) fn heard(&mut self, now: Instant) {
        self.heard_at = Some(now);
        self.unanswered_since = None;
        self.is_unreachable = false;
        self.port_closed_at = None;
    }

    /// A query has got no answer. It was put off by `delay`, which counts as silence too.
    pub(crate) fn unanswered(&mut self, sent_at: Instant, delay: Duration) {
        if self.heard_at.is_some_and(|heard_at| heard_at > sent_at) {
            return;
        }

        let due_at = sent_at.checked_sub(delay);
        let silent_since = due_at.max(self.heard_at).unwrap_or(sent_at);
        let earliest = self.unanswered_since.get_or_insert(silent_since);
        *earliest = silent_since.min(*earliest);
    }

    pub(crate) fn unreachable(&mut self) {
        self.is_unreachable = true;
    }

    /// After SIGTERM, vLLM 0.32 closes its port and leaves its requests without an answer.
    pub(crate) fn port_closed(&mut self, now: Instant) {
        self.unreachable();
        self.port_closed_at.get_or_insert(now);
    }

    /// A gateway has refused a connection. Its host is there, and would have closed the open connections
    /// if the process had ended. So its silence begins anew, and its last health check means no fault.
    pub(crate) fn gateway_drains(&mut self, now: Instant) {
        self.unreachable();
        self.port_closed_at = Some(now);
        self.unanswered_since = None;
        self.is_unhealthy = false;
    }

    /// `activity` has a new sample. `is_own`: the engine has answered this picker.
    pub(crate) fn sampled(&mut self, has_worked: bool, is_own: bool, now: Instant) {
        if has_worked && !self.generation.may_cause_work(now) {
            self.progressed(now);
        }
        if self.idle_at.is_none() || self.activity.is_some_and(|activity| activity.running == 0) {
            self.idle_at = Some(now);
        }
        if is_own {
            self.heard(now);
        }
    }

    /// The engine has sent this picker a token.
    pub(crate) fn worked(&mut self, now: Instant) {
        self.heard(now);
        self.progressed(now);
    }

    /// A response has gone on. Its connection does not show that a closed port is open again.
    pub(crate) fn streamed(&mut self, now: Instant) {
        let is_port_closed = self.port_closed_at.is_some();
        self.worked(now);
        if is_port_closed {
            self.port_closed(now);
        }
    }

    /// The engine works, whether or not this picker reaches it.
    pub(crate) fn progressed(&mut self, now: Instant) {
        self.worked_at = Some(now);
        self.longest_prompt_elsewhere = 0;
        self.waited = Duration::ZERO;
        self.waited_at = Some(now);
        self.abandoned = Abandoned::default();
        self.is_stalled = false;
    }

    pub(crate) fn generation_checked(&mut self, check: GenerationCheck, now: Instant) {
        match check {
            GenerationCheck::Failed => {
                self.is_stalled |=
                    self.waited >= DOUBTED_AFTER || self.abandoned.first_paired_at.is_some();
            }
            GenerationCheck::Passed if self.generation.has_failed() => self.progressed(now),
            // The answer has come after the verdict, which is made anew.
            GenerationCheck::Passed => self.is_stalled = false,
            GenerationCheck::Asked | GenerationCheck::Unsupported => {}
        }
        self.generation.note(check, now);
    }

    /// The failures of the old process do not count against the new one.
    pub(crate) fn restarted(&mut self, now: Instant) {
        self.failures = Failures::default();
        self.broken_off = 0;
        self.worked(now);
    }

    /// A request is sent. If the engine is half-open, the request is its probe.
    pub(crate) fn sent(&mut self, now: Instant) {
        let backoff = self.probe_backoff();
        if let Some(probe) = &mut self.next_probe {
            probe.sent(backoff, now);
        }
    }

    pub(crate) fn wait(&mut self, prompt: PromptSize, now: Instant) -> Waiting {
        self.advance(now);

        self.requests += 1;
        let waiting = Waiting {
            tokens: prompt.tokens,
            since: now,
            is_streamed: prompt.is_streamed,
            has_media: prompt.has_media,
            number: self.requests,
        };
        self.waiting.insert(waiting);
        waiting
    }

    pub(crate) fn end_wait(&mut self, request: &Waiting, is_abandoned: bool, now: Instant) {
        self.advance(now);
        self.waiting.remove(request);

        let has_waited_long = now.duration_since(request.since) >= ABANDONED_AFTER;
        if is_abandoned && has_waited_long && self.would_show_work_on(request) {
            let abandoned = &mut self.abandoned;
            abandoned.count = abandoned.count.saturating_add(1);
            abandoned.longest_prompt_tokens = abandoned.longest_prompt_tokens.max(request.tokens);
            abandoned.had_media |= request.has_media;
        }

        if self.waiting.is_empty() && self.abandoned.count == 0 {
            self.waited = Duration::ZERO;
        }
    }

    /// A client has left a pair with this engine. Returns for how long clients have done so without a
    /// sign of work from the engine.
    pub(crate) fn pair_abandoned(&mut self, sent_at: Instant, now: Instant) -> Duration {
        let idle_since = self
            .worked_at
            .map_or(sent_at, |worked_at| worked_at.max(sent_at));
        now.duration_since(*self.abandoned.first_paired_at.get_or_insert(idle_since))
    }

    /// Learns from a request that has got its first token, and returns the new rate.
    ///
    /// This is not the cost function's `PrefillSpeed`, a mean of streamed prompts that met no queue.
    /// A timeout needs a rate from the first answer on, also where clients never stream, and one that
    /// does not depend on a setting. So this is a slowly falling maximum of all answers.
    pub(crate) fn measure_rate(&mut self, prompt: PromptSize, took: Duration) -> Option<f64> {
        if prompt.tokens < MEASURED_TOKENS_MIN {
            return None;
        }
        let measured = f64::from(prompt.tokens) / took.as_secs_f64().max(1e-3);

        // Queueing and an unstreamed reply only make an engine seem slower.
        let kept_share = if prompt.is_streamed { 0.9 } else { 1.0 };
        self.rate = Some(measured.max(self.rate.unwrap_or(0.0) * kept_share));
        self.rate
    }

    /// Returns whether this shows that the failures before were the requests' fault.
    pub(crate) fn served(&mut self, now: Instant) -> bool {
        self.worked(now);
        let failures = std::mem::take(&mut self.failures);
        failures.count > 0 && !failures.is_failing
    }

    pub(crate) fn failed(&mut self, outcome: Outcome, pool: &PoolEvidence, now: Instant) {
        let failures = &mut self.failures;
        let others_served_meanwhile = failures.count > 0 && failures.served != pool.served;
        if outcome == Outcome::FailedAlone {
            failures.proven = failures.proven.saturating_add(1);
        }
        if outcome != Outcome::FailedEverywhere && others_served_meanwhile {
            failures.outliers = failures.outliers.saturating_add(1);
        }

        failures.count = failures.count.saturating_add(1);
        failures.last_at = Some(now);
        failures.served = pool.served;
        self.refused(now);
    }

    /// The engine has not served a request, for whatever cause.
    pub(crate) fn refused(&mut self, now: Instant) {
        self.refused_at = Some(now);
    }

    /// The evidence of its paths has shown that the engine is failing.
    pub(crate) fn blamed(&mut self) {
        self.failures.is_failing = true;
    }

    /// Counts the time with waiting requests up to `now`.
    fn advance(&mut self, now: Instant) {
        let may_generate_unseen =
            !self.shows_generating() && self.waiting.iter().any(|request| !request.is_streamed);
        if let Some(waited_at) = self.waited_at
            && !self.waiting.is_empty()
            && !may_generate_unseen
        {
            self.waited += now.saturating_duration_since(waited_at);
        }
        self.waited_at = Some(now);
    }
}

/// Verdicts.
impl Health {
    /// Why the engine is not up, if it is not, and which requests it should get.
    pub(crate) fn judge(
        &mut self,
        pool: &PoolEvidence,
        now: Instant,
    ) -> (Option<Cause>, HealthTier) {
        self.advance(now);

        if let Some(cause) = self.cause_from_queries(now) {
            // Requests that wait for a paused engine do not make it stalled.
            self.waited = Duration::ZERO;
            self.abandoned = Abandoned::default();
            let tier = match cause {
                Cause::NotAsked => HealthTier::Healthy,
                Cause::Sleeps | Cause::Worker => HealthTier::Excluded,
                _ => HealthTier::LastResort,
            };
            return (Some(cause), tier);
        }
        self.has_been_up = true;

        // Both verdicts last until the engine shows that it works.
        let overdue = self.overdue(pool);
        self.failures.is_failing |= self.failures.are_the_engines_fault(pool, now);
        self.is_stalled |= self.shows_stall(&overdue, now);

        if self.is_stalled {
            return (Some(Cause::NoProgress), self.half_open_tier(now));
        }
        if self.failures.is_failing || self.broken_off >= SEVERAL {
            return (Some(Cause::RequestsFail), self.half_open_tier(now));
        }

        self.next_probe = None;
        if self.is_doubted(&overdue, now) {
            (None, HealthTier::Doubted)
        } else {
            (None, HealthTier::Healthy)
        }
    }

    /// Whether a request should stop waiting and go to another engine.
    pub(crate) fn has_timed_out(
        &self,
        request: &Waiting,
        pool: &PoolEvidence,
        now: Instant,
    ) -> bool {
        // A long prompt can keep an engine from answering, but does not close its port.
        let granted = match self.port_closed_at {
            Some(_) => TIMED_OUT_AFTER,
            None => self.time_for(request.tokens, pool) + TIMED_OUT_AFTER,
        };
        if now.duration_since(request.since) < granted {
            return false;
        }

        if self.unanswered_for(now) >= GIVEN_UP_AFTER {
            return true;
        }

        let is_long_ago = |since| now.duration_since(since) >= GIVEN_UP_AFTER;
        let is_broken = self.is_unhealthy && self.worked_at.is_none_or(is_long_ago);
        let may_prepare_media = request.has_media
            && self.activity.is_none_or(Activity::is_empty)
            && now.duration_since(request.since) < MEDIA_TIME;
        let stands_still = is_broken || (self.is_stalled && !may_prepare_media);
        stands_still && self.would_show_work_on(request)
    }

    /// Whether the engine has long been silent, or says that it is unhealthy and shows no work.
    pub(crate) fn is_lost(&self, pool: &PoolEvidence, now: Instant) -> bool {
        self.unanswered_for(now) >= GIVEN_UP_AFTER
            || (self.is_unhealthy && self.is_past(self.worked_at, GIVEN_UP_AFTER, pool, now))
    }

    /// Whether metrics that count tokens have stood still for `time` with running requests.
    pub(crate) fn has_hung_for(&self, time: Duration, pool: &PoolEvidence, now: Instant) -> bool {
        let since = self.worked_at.max(self.idle_at);
        self.should_count_tokens() && self.is_past(since, time, pool, now)
    }

    /// Whether work is expected of the engine, and it has shown none for `time`.
    pub(crate) fn stands_still(&self, time: Duration, now: Instant) -> bool {
        let expects_work =
            !self.waited.is_zero() || self.should_count_tokens() || self.is_unhealthy;
        expects_work
            && self
                .worked_at
                .is_none_or(|worked_at| now - worked_at >= time)
    }

    fn should_count_tokens(&self) -> bool {
        self.activity
            .is_some_and(|activity| activity.counts_tokens && activity.running > 0)
    }

    /// For how long all queries have failed, and no token has come.
    pub(crate) fn unanswered_for(&self, now: Instant) -> Duration {
        let since = self
            .unanswered_since
            .into_iter()
            .chain(self.port_closed_at)
            .min();
        since.map_or(Duration::ZERO, |since| now - since)
    }

    /// Whether `time` has passed `since` then, beyond what the longest waiting prompt may take.
    fn is_past(
        &self,
        since: Option<Instant>,
        time: Duration,
        pool: &PoolEvidence,
        now: Instant,
    ) -> bool {
        let granted = time.saturating_add(self.time_for(self.longest_prompt(), pool));
        since.is_none_or(|since| now - since >= granted)
    }

    /// The tokens of the longest waiting prompt of any picker.
    fn longest_prompt(&self) -> u32 {
        let own = self.waiting.last().map_or(0, |request| request.tokens);
        own.max(self.longest_prompt_elsewhere)
    }

    /// Whether the engine should be asked now if it can generate.
    pub(crate) fn needs_generation_check(&self, pool: &PoolEvidence, now: Instant) -> bool {
        let stands_still = !self.waiting.is_empty() && self.overdue(pool).by >= DOUBTED_AFTER;
        stands_still && self.generation.may_ask(now)
    }

    pub(crate) fn may_check_generation(&self, now: Instant) -> bool {
        self.generation.may_ask(now)
    }

    pub(crate) fn can_generate(&self, now: Instant) -> bool {
        self.generation.has_passed_lately(now)
    }

    /// Whether a refusal can mean that the engine is full. The gauges of a dead core stand still, so
    /// running requests alone are no proof.
    pub(crate) fn shows_work(&self, now: Instant) -> bool {
        let has_requests = self.activity.is_some_and(|activity| !activity.is_empty());
        let within = if has_requests {
            STALLED_AFTER
        } else {
            WORKING_FOR
        };
        self.worked_at
            .is_some_and(|worked_at| now.duration_since(worked_at) < within)
    }

    pub(crate) fn has_refused_lately(&self, now: Instant) -> bool {
        self.refused_at
            .is_some_and(|refused_at| now.duration_since(refused_at) < VERDICT_WITHIN)
    }

    /// Whether the next request is more likely to fail than at an engine that works.
    pub(crate) fn has_trouble(&self) -> bool {
        self.failures.count > 0 || self.next_probe.is_some()
    }

    /// Whether the engine has answered the last query.
    pub(crate) fn is_heard(&self) -> bool {
        self.heard_at.is_some() && self.unanswered_since.is_none() && !self.is_unreachable
    }

    /// When the engine last answered this picker. `None` unless it [is heard](Self::is_heard).
    pub(crate) fn answered_at(&self) -> Option<Instant> {
        self.heard_at.filter(|_| self.is_heard())
    }

    /// How long the oldest request without a first token has waited.
    pub(crate) fn longest_wait(&self, now: Instant) -> Duration {
        let oldest = self.waiting.iter().map(|request| request.since).min();
        oldest.map_or(Duration::ZERO, |since| now.duration_since(since))
    }

    pub(crate) fn time_without_work(&mut self, now: Instant) -> Duration {
        self.advance(now);
        self.waited
    }

    /// The cause that the engine's answers to the monitor show, or its silence.
    fn cause_from_queries(&self, now: Instant) -> Option<Cause> {
        let is_silent = |since| now.duration_since(since) >= SILENT_AFTER;
        // SGLang also says that it is not ready after it has failed to generate.
        let is_paused = self.is_paused && !(self.is_stalled && self.generation.has_failed());

        if self.is_worker {
            Some(Cause::Worker)
        } else if self.is_unreachable && !self.has_been_up {
            Some(Cause::NotListening)
        } else if self.is_unreachable {
            Some(Cause::Unreachable)
        } else if self.unanswered_since.is_some_and(is_silent) {
            Some(Cause::NoAnswer)
        } else if self.heard_at.is_none() {
            Some(Cause::NotAsked)
        } else if self.sleeps {
            Some(Cause::Sleeps)
        } else if is_paused {
            Some(Cause::Paused)
        } else if self.is_unhealthy && !self.has_been_up {
            Some(Cause::Loading)
        } else if self.is_unhealthy {
            Some(Cause::Unhealthy)
        } else {
            None
        }
    }

    fn shows_stall(&self, overdue: &Overdue, now: Instant) -> bool {
        let runs_nothing = self.activity.is_some_and(|activity| activity.running == 0);
        let is_clear = overdue.requests >= SEVERAL || runs_nothing;

        // An engine that can generate may still lose requests, so its answer only puts the verdict off.
        let stalled_after = if is_clear && !self.generation.has_passed_lately(now) {
            STALLED_AFTER
        } else {
            STALLED_BY_ONE_AFTER
        };
        overdue.requests > 0 && overdue.by >= stalled_after
    }

    fn is_doubted(&self, overdue: &Overdue, now: Instant) -> bool {
        let fails =
            self.failures.count >= SEVERAL && self.failures.last_is_within(DOUBTED_FOR, now);
        let hangs =
            overdue.requests >= SEVERAL && overdue.by >= DOUBTED_AFTER && !self.waiting.is_empty();
        fails || hangs
    }

    /// The tier of a failing or stalled engine, which is open only when a probe is due.
    fn half_open_tier(&mut self, now: Instant) -> HealthTier {
        let first_probe = HalfOpenProbe::first(self.probe_backoff(), now);
        let probe = self.next_probe.get_or_insert(first_probe);

        // A request that still waits at the engine is a probe already.
        if probe.is_due(now) && self.waiting.is_empty() {
            HealthTier::Healthy
        } else {
            HealthTier::LastResort
        }
    }

    fn probe_backoff(&self) -> Backoff {
        if self.is_stalled {
            STALLED_PROBES
        } else {
            FAILING_PROBES
        }
    }

    fn overdue(&self, pool: &PoolEvidence) -> Overdue {
        if self.waited < DOUBTED_AFTER {
            return Overdue::default();
        }

        // Metrics stand still during a step. But a step that left requests waiting and none
        // running has ended without beginning another.
        let may_compute = self
            .activity
            .is_none_or(|activity| activity.running > 0 || activity.waiting == 0);
        let mut granted = if may_compute {
            let tokens = self
                .longest_prompt()
                .max(self.abandoned.longest_prompt_tokens);
            self.time_for(tokens, pool)
        } else {
            Duration::ZERO
        };

        let has_media =
            self.abandoned.had_media || self.waiting.iter().any(|request| request.has_media);
        if has_media && self.activity.is_none_or(Activity::is_empty) {
            granted += MEDIA_TIME;
        }

        Overdue {
            requests: self
                .abandoned
                .count
                .saturating_add(self.waiting.len() as u32),
            by: self.waited.saturating_sub(granted),
        }
    }

    /// The longest that a prompt may take. Long prompts are slower for each token than the measured
    /// ones, so only a quarter of the measured rate is expected.
    pub(crate) fn time_for(&self, tokens: u32, pool: &PoolEvidence) -> Duration {
        let measured = self.rate.or(pool.rate);
        let expected = measured.map_or(RATE_UNKNOWN, |rate| rate / 4.0);
        Duration::from_secs_f64(f64::from(tokens) / expected.clamp(1.0, RATE_MAX))
    }

    /// Whether the response or the metrics would show it if the engine worked on the request.
    fn would_show_work_on(&self, request: &Waiting) -> bool {
        request.is_streamed || self.shows_generating()
    }

    /// Whether the metrics would show it if the engine generated an unstreamed reply.
    fn shows_generating(&self) -> bool {
        self.activity
            .is_some_and(|activity| activity.running == 0 || activity.counts_tokens)
    }
}

impl Failures {
    fn are_the_engines_fault(&self, pool: &PoolEvidence, now: Instant) -> bool {
        let fails_alone = self.last_is_within(VERDICT_WITHIN, now)
            && self.served != pool.served
            && !pool.has_bad_requests;

        self.proven >= PROVEN_FAILURES
            || self.outliers >= OUTLIER_FAILURES
            || (self.count >= SEVERAL && fails_alone)
    }

    fn last_is_within(&self, time: Duration, now: Instant) -> bool {
        self.last_at
            .is_some_and(|failed_at| now.duration_since(failed_at) < time)
    }
}
