//! How a replica follows its store.

use std::time::Duration;

use indexer_store::Backoff;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct FollowSettings {
    /// The replica reports itself as stale once its age exceeds this.
    pub stale_after: Duration,
    /// A watch that makes no progress for this long is replaced by a new one.
    pub silent_after: Duration,
    pub backoff: Backoff,
}

impl Default for FollowSettings {
    fn default() -> Self {
        Self {
            stale_after: Duration::from_secs(5),
            silent_after: Duration::from_secs(15),
            backoff: Backoff::default(),
        }
    }
}
