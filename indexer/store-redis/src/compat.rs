//! What is needed only while processes of releases b1fa6af and 3e1403b share the prefix. Those
//! releases register no offer and cannot read a configuration.

use std::time::Duration;

use crate::link::millis;

/// The timing of the test for older processes, which precedes the first configuration.
///
/// `configure.lua` appends a suffix to the server's identity in `meta`. This release ignores the
/// suffix. An older process takes it for a failover and begins an epoch, which removes the suffix.
/// So a suffix that stays shows that no older process runs.
pub(crate) struct Challenge {
    /// How long the suffix must stay.
    pub(crate) duration_ms: u64,
    /// The least time from the start of one challenge to that of the next.
    pub(crate) pause_ms: u64,
}

impl Challenge {
    /// An epoch makes scorers load again. So challenges begin only when no process has started for
    /// a while, and they get rarer as the youngest process ages.
    pub(crate) fn new(registration: Duration, youngest_uptime_ms: u64) -> Self {
        let duration_ms = millis(registration / 3);
        let pause_ms = if youngest_uptime_ms < duration_ms {
            u64::MAX
        } else {
            duration_ms + youngest_uptime_ms / 2
        };

        Self {
            duration_ms,
            pause_ms,
        }
    }
}
