//! When an engine that shows no work counts as stalled.
//!
//! An engine shows no work during a long prompt either. So its requests are *overdue* only by the time that
//! their prompts and multimodal items do not explain. As that time grows, the engine is first marked as
//! degraded and asked whether it can generate. Then it is stalled.
//!
//! The prompts of all pickers count towards that explanation.

use std::time::Duration;

use tokio::time::Instant;

use super::{Health, PoolHealthBaseline, TestGenerationStatus};

/// The requests that should have had a token by now.
#[derive(Default)]
pub(super) struct OverdueRequests {
    requests: u32,
    by: Duration,
}

/// What an engine's front end may take to download and decode a request's multimodal items.
pub(crate) const MULTIMODAL_TIME: Duration = Duration::from_secs(60);

/// Which requests are overdue.
impl Health {
    pub(super) fn overdue(&self, pool: &PoolHealthBaseline) -> OverdueRequests {
        // No rule applies sooner.
        if self.progress.waited < DEGRADED_AFTER {
            return OverdueRequests::default();
        }

        let explained = self.time_for_prompts(pool) + self.time_for_multimodal();
        OverdueRequests {
            requests: self.progress.unserved_requests(),
            by: self.progress.waited.saturating_sub(explained),
        }
    }

    /// The engine gets the time for the longest prompt that it may be computing.
    fn time_for_prompts(&self, pool: &PoolHealthBaseline) -> Duration {
        let progress = &self.progress;

        // A step that left requests waiting and none running has ended without beginning another.
        if progress.reports_requests() && progress.runs_nothing() {
            return Duration::ZERO;
        }

        let tokens = progress
            .longest_prompt()
            .max(progress.abandoned.longest_prompt_tokens);
        self.prefill_rate.time_for(tokens, pool)
    }

    /// No metric shows that multimodal items are being prepared. So an engine that reports no request gets time
    /// for them.
    fn time_for_multimodal(&self) -> Duration {
        if self.progress.has_unserved_multimodal() && !self.progress.reports_requests() {
            MULTIMODAL_TIME
        } else {
            Duration::ZERO
        }
    }

    /// Whether work is expected of the engine, and it has shown none for `time`.
    pub(crate) fn stands_still(&self, time: Duration, now: Instant) -> bool {
        let expects_work = !self.progress.waited.is_zero()
            || self.progress.should_count_tokens()
            || self.is_unhealthy;
        expects_work
            && self
                .progress
                .worked_at
                .is_none_or(|worked_at| now - worked_at >= time)
    }
}

/// So many overdue requests count as several.
const SEVERAL: u32 = 3;

/// An engine begins to look stalled when requests are overdue by this time.
pub(crate) const DEGRADED_AFTER: Duration = Duration::from_secs(3);

/// When an engine counts as degraded.
impl Health {
    /// Several requests are overdue, and at least one of them still waits.
    pub(super) fn begins_to_stall(&self, overdue: &OverdueRequests) -> bool {
        overdue.requests >= SEVERAL
            && overdue.by >= DEGRADED_AFTER
            && self.progress.has_waiting_requests()
    }

    /// Whether the engine should be asked now if it can generate.
    pub(crate) fn needs_generation_check(&self, pool: &PoolHealthBaseline, now: Instant) -> bool {
        let is_overdue =
            self.progress.has_waiting_requests() && self.overdue(pool).by >= DEGRADED_AFTER;
        is_overdue && self.generation.may_ask(now)
    }

    pub(crate) fn may_check_generation(&self, now: Instant) -> bool {
        self.generation.may_ask(now)
    }

    pub(crate) fn can_generate(&self, now: Instant) -> bool {
        self.generation.has_passed_lately(now)
    }

    /// A failed check makes the engine stalled at once, if requests have waited for it.
    pub(crate) fn generation_checked(&mut self, check: TestGenerationStatus, now: Instant) {
        match check {
            TestGenerationStatus::Failed => {
                self.is_stalled |= self.progress.waited >= DEGRADED_AFTER
                    || self.progress.abandoned.first_paired_at.is_some();
            }
            TestGenerationStatus::Passed if self.generation.has_failed() => self.progressed(now),
            // The answer has come after the verdict, which is made anew.
            TestGenerationStatus::Passed => self.is_stalled = false,
            TestGenerationStatus::Asked | TestGenerationStatus::Unsupported => {}
        }
        self.generation.note(check, now);
    }
}

/// An engine is stalled when requests are overdue by this time, and the case is clear.
const STALLED_AFTER: Duration = Duration::from_secs(10);

/// In any other case it is stalled after this time.
const STALLED_IF_UNCLEAR_AFTER: Duration = Duration::from_secs(60);

/// The verdict.
impl Health {
    /// The case is clear if several requests are overdue, or if the engine reports that none runs.
    pub(super) fn shows_stall(&self, overdue: &OverdueRequests, now: Instant) -> bool {
        let is_clear = overdue.requests >= SEVERAL || self.progress.runs_nothing();

        // An engine that can generate may still lose requests, so its answer only puts the verdict off.
        let stalled_after = if is_clear && !self.generation.has_passed_lately(now) {
            STALLED_AFTER
        } else {
            STALLED_IF_UNCLEAR_AFTER
        };
        overdue.requests > 0 && overdue.by >= stalled_after
    }

    /// Whether a refusal can mean that the engine is full. The gauges of a dead core stand still, so
    /// running requests alone are no proof.
    pub(crate) fn shows_work(&self, now: Instant) -> bool {
        /// An engine that reports no request shows work for this long after its last sign of work.
        const WORKING_FOR: Duration = Duration::from_secs(2);

        let within = if self.progress.reports_requests() {
            STALLED_AFTER
        } else {
            WORKING_FOR
        };
        self.progress
            .worked_at
            .is_some_and(|worked_at| now.duration_since(worked_at) < within)
    }
}
