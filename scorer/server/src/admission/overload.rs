//! Tells a lasting overload from a burst.
//!
//! An overload begins when queries have waited too long for a whole [`BURST_MAX`]. Refusals then keep
//! the wait short, so the wait cannot show when the overload ends. It ends when the scorer has been
//! idle for as long as the recently refused queries would have taken.

use std::time::Duration;

use tokio::time::Instant;

/// A backlog that clears within this time is answered whole.
const BURST_MAX: Duration = Duration::from_secs(1);

/// An overload ends after at most this much idle time. A shorter pause of the callers does not end it.
const REFUSED_WORK_MAX: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, Default)]
pub(super) enum Load {
    #[default]
    Normal,
    Burst {
        since: Instant,
    },
    Overload {
        /// The time that the refused queries would have taken, less the idle time since.
        refused_work: Duration,
    },
}

impl Load {
    pub(super) fn is_overload(self) -> bool {
        matches!(self, Self::Overload { .. })
    }

    pub(super) fn note_wait(&mut self, is_too_long: bool, now: Instant) {
        match *self {
            Self::Normal if is_too_long => *self = Self::Burst { since: now },
            Self::Burst { .. } if !is_too_long => *self = Self::Normal,
            Self::Burst { since } if now - since >= BURST_MAX => {
                *self = Self::Overload {
                    refused_work: REFUSED_WORK_MAX,
                };
            }
            _ => {}
        }
    }

    pub(super) fn note_refusal(&mut self, work: Duration) {
        if let Self::Overload { refused_work } = self {
            *refused_work = REFUSED_WORK_MAX.min(*refused_work + work);
        }
    }

    pub(super) fn note_idle(&mut self, time: Duration) {
        match self {
            Self::Overload { refused_work } if *refused_work > time => *refused_work -= time,
            _ => *self = Self::Normal,
        }
    }
}
