//! Records an engine's signs of work, and how long requests have waited since the last one.
//!
//! A sign of work is a token, or a sample of the metrics that has moved on. The rules that read this record are
//! in `stall.rs` and `give_up.rs`.

use std::collections::BTreeSet;
use std::time::Duration;

use tokio::time::Instant;

use super::PromptProfile;
use crate::EngineMetricsSample;

#[derive(Debug, Default)]
pub(crate) struct EngineProgressTracker {
    pub(crate) activity: Option<ReportedActivity>,
    /// The last sign of work.
    pub(crate) worked_at: Option<Instant>,
    /// When the metrics last showed no running request, or else when they were first read.
    pub(super) idle_at: Option<Instant>,

    waiting: BTreeSet<AwaitedFirstToken>,
    /// Numbers the waiting requests.
    requests: u64,
    pub(super) abandoned: AbandonedRequests,
    /// The tokens of the longest prompt that waits for another picker, while the engine
    /// [stands still](super::Health::stands_still).
    pub(crate) longest_prompt_elsewhere: u32,

    /// The time with waiting requests since the last sign of work, counted up to `waited_at`.
    pub(super) waited: Duration,
    waited_at: Option<Instant>,
}

/// What fresh metrics say.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct ReportedActivity {
    pub(crate) running: u32,
    pub(crate) waiting: u32,
    /// Generating shows in the metrics before a request ends.
    pub(crate) counts_tokens: bool,
}

/// A request without a first token.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct AwaitedFirstToken {
    /// Tokens to compute. This field is first, so that the longest prompt sorts last.
    pub(super) tokens: u32,
    pub(super) since: Instant,
    is_streamed: bool,
    pub(super) is_multimodal: bool,
    number: u64,
}

/// The requests since the last sign of work whose clients left without a token.
#[derive(Debug, Default)]
pub(super) struct AbandonedRequests {
    count: u32,
    pub(super) longest_prompt_tokens: u32,
    had_multimodal: bool,
    /// When the first was sent of those that waited at a pair of SGLang's engines.
    pub(super) first_paired_at: Option<Instant>,
}

/// A client that leaves sooner says nothing about the engine.
pub(crate) const ABANDONED_AFTER: Duration = Duration::from_secs(1);

/// Observations.
impl EngineProgressTracker {
    pub(crate) fn wait(&mut self, prompt: PromptProfile, now: Instant) -> AwaitedFirstToken {
        self.advance(now);

        self.requests += 1;
        let waiting = AwaitedFirstToken {
            tokens: prompt.tokens,
            since: now,
            is_streamed: prompt.is_streamed,
            is_multimodal: prompt.is_multimodal,
            number: self.requests,
        };
        self.waiting.insert(waiting);
        waiting
    }

    pub(crate) fn end_wait(
        &mut self,
        request: &AwaitedFirstToken,
        is_abandoned: bool,
        now: Instant,
    ) {
        self.advance(now);
        self.waiting.remove(request);

        let has_waited_long = now.duration_since(request.since) >= ABANDONED_AFTER;
        if is_abandoned && has_waited_long && self.would_show_work_on(request) {
            let abandoned = &mut self.abandoned;
            abandoned.count = abandoned.count.saturating_add(1);
            abandoned.longest_prompt_tokens = abandoned.longest_prompt_tokens.max(request.tokens);
            abandoned.had_multimodal |= request.is_multimodal;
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

    /// `activity` has a new sample.
    pub(super) fn sampled(&mut self, now: Instant) {
        if self.idle_at.is_none() || self.runs_nothing() {
            self.idle_at = Some(now);
        }
    }

    pub(super) fn note_work(&mut self, now: Instant) {
        self.worked_at = Some(now);
        self.waited_at = Some(now);
        self.longest_prompt_elsewhere = 0;
        self.forget_waits();
    }

    /// The waits so far do not count against the engine.
    pub(super) fn forget_waits(&mut self) {
        self.waited = Duration::ZERO;
        self.abandoned = AbandonedRequests::default();
    }

    /// Counts the time with waiting requests up to `now`. The time does not run while the engine may be
    /// generating an unstreamed reply that no metric shows.
    pub(super) fn advance(&mut self, now: Instant) {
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

/// The waiting requests.
impl EngineProgressTracker {
    pub(crate) fn time_without_work(&mut self, now: Instant) -> Duration {
        self.advance(now);
        self.waited
    }

    /// How long the oldest request without a first token has waited.
    pub(crate) fn longest_wait(&self, now: Instant) -> Duration {
        let oldest = self.waiting.iter().map(|request| request.since).min();
        oldest.map_or(Duration::ZERO, |since| now.duration_since(since))
    }

    /// The tokens of the longest waiting prompt of any picker.
    pub(super) fn longest_prompt(&self) -> u32 {
        let own = self.waiting.last().map_or(0, |request| request.tokens);
        own.max(self.longest_prompt_elsewhere)
    }

    pub(super) fn has_waiting_requests(&self) -> bool {
        !self.waiting.is_empty()
    }

    /// The requests that wait, and those that were abandoned.
    pub(super) fn unserved_requests(&self) -> u32 {
        self.abandoned
            .count
            .saturating_add(self.waiting.len() as u32)
    }

    /// Whether a waiting or abandoned request has multimodal items.
    pub(super) fn has_unserved_multimodal(&self) -> bool {
        self.abandoned.had_multimodal || self.waiting.iter().any(|request| request.is_multimodal)
    }
}

/// What the metrics show.
impl EngineProgressTracker {
    /// False without metrics.
    pub(super) fn reports_requests(&self) -> bool {
        self.activity
            .is_some_and(|activity| activity.running > 0 || activity.waiting > 0)
    }

    /// False without metrics.
    pub(super) fn runs_nothing(&self) -> bool {
        self.activity.is_some_and(|activity| activity.running == 0)
    }

    /// Whether requests run, so that the counters of tokens should rise.
    pub(super) fn should_count_tokens(&self) -> bool {
        self.activity
            .is_some_and(|activity| activity.counts_tokens && activity.running > 0)
    }

    /// Whether the response or the metrics would show it if the engine worked on the request.
    pub(super) fn would_show_work_on(&self, request: &AwaitedFirstToken) -> bool {
        request.is_streamed || self.shows_generating()
    }

    /// Whether the metrics would show it if the engine generated an unstreamed reply.
    fn shows_generating(&self) -> bool {
        self.activity
            .is_some_and(|activity| activity.running == 0 || activity.counts_tokens)
    }
}

impl ReportedActivity {
    pub(crate) fn of(sample: &EngineMetricsSample) -> Self {
        Self {
            running: sample.load.running,
            waiting: sample.load.waiting,
            counts_tokens: sample.counts_tokens,
        }
    }
}
