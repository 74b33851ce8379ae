//! Compatibility with processes of older releases that use the same Redis key prefix, as during a
//! rolling upgrade.

use std::time::Duration;

use crate::error::LinkError;
use crate::link::{MasterLink, millis};
use crate::stored::RedisKeyNames;

/// Longer than a process takes to load a checkpoint and to catch up.
const LOADING_SECONDS: u64 = 600;

/// Without this key, a checkpoint of 0.2.0 or before trims the stream that a loading process needs.
pub(crate) async fn announce_loading(
    link: &MasterLink,
    keys: &RedisKeyNames,
) -> Result<(), LinkError> {
    let mut set = redis::cmd("SET");
    set.arg(keys.loading()).arg(1);
    set.arg("EX").arg(LOADING_SECONDS);
    // A server that refuses writes takes no checkpoint either.
    link.command_or_refusal(&set).await
}

/// The timing of the test for releases with Redis format 2, which precedes the first
/// configuration. Those releases register no offer and cannot read a configuration.
///
/// `configure.lua` appends a suffix to the server's identity in `meta`. This release ignores the
/// suffix. An older process takes it for a failover and begins an epoch, which removes the suffix.
/// So a suffix that stays shows that no older process runs.
pub(crate) struct OldReleaseProbeTiming {
    /// How long the suffix must stay.
    pub(crate) duration_ms: u64,
    /// The least time from the start of one challenge to that of the next.
    pub(crate) pause_ms: u64,
}

impl OldReleaseProbeTiming {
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
