//! Schedules half-open probes: the single requests that test whether a failing engine or path works again.

use common_server::backoff::Backoff;
use tokio::time::Instant;

#[derive(Debug, Clone, Copy)]
pub(crate) struct HalfOpenProbeSchedule {
    /// Counts from 1.
    number: u32,
    due_at: Instant,
}

impl HalfOpenProbeSchedule {
    pub(crate) fn first(backoff: Backoff, now: Instant) -> Self {
        Self {
            number: 1,
            due_at: now + backoff.min,
        }
    }

    pub(crate) fn is_due(&self, now: Instant) -> bool {
        now >= self.due_at
    }

    /// A request is the probe, and the next one follows a longer pause.
    pub(crate) fn sent(&mut self, backoff: Backoff, now: Instant) {
        self.number = self.number.saturating_add(1);
        self.due_at = now + backoff.longest(self.number);
    }
}
