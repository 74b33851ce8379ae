//! Detects a lasting overload of the scorer, as opposed to a short burst of queries.
//!
//! A scorer is behind while its queries wait too long. A short wait does not prove the opposite,
//! because refusals and callers that leave shorten the queue too. So the scorer is also behind until
//! it has been idle for as long as those lost queries would have taken. It is overloaded once it has
//! been behind for [`BURST_MAX`].

use std::time::Duration;

use tokio::time::Instant;

/// A backlog that clears within this time is answered whole.
const BURST_MAX: Duration = Duration::from_secs(1);

/// An overload ends after at most this much idle time. A shorter pause of the callers does not end it.
const LOST_WORK_MAX: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct OverloadDetector {
    behind_since: Option<Instant>,
    is_overload: bool,
    /// The time that the lost queries would have taken, less the idle time since.
    lost_work: Duration,
}

impl OverloadDetector {
    pub(super) fn is_overload(self) -> bool {
        self.is_overload
    }

    pub(super) fn note_wait(&mut self, is_too_long: bool, now: Instant) {
        if is_too_long || !self.lost_work.is_zero() {
            let since = *self.behind_since.get_or_insert(now);
            self.is_overload = now - since >= BURST_MAX;
        } else {
            *self = Self::default();
        }
    }

    /// Notes a query that was refused, or whose caller has left.
    pub(super) fn note_lost(&mut self, work: Duration) {
        self.lost_work = LOST_WORK_MAX.min(self.lost_work + work);
    }

    pub(super) fn note_idle(&mut self, time: Duration) {
        self.lost_work = self.lost_work.saturating_sub(time);
        if self.lost_work.is_zero() {
            *self = Self::default();
        }
    }
}
