//! This process's follower: one state that all its watches are served from.
//!
//! ```text
//!  open ─▶ load checkpoint ─▶ read the stream ─▶ History ─▶ watches
//!   ▲            ▲              │ hole, trimmed   │
//!   │            └──────────────┘                 └─ at the end of the stream:
//!   └── Redis away, or another server                ask where Redis stands
//! ```
//!
//! It starts with the first watch. What it serves never goes back: a state is
//! shown only once it has come to where Redis stood when it was loaded, and an
//! epoch begins beyond everything that was seen before.
//!
//! Revisions are consecutive, and each entry's sum of bytes is the sum before it and its own size.
//! Anything else means that the stream was trimmed or replaced, and the follower loads again. Data
//! put back into a running server goes unnoticed if the sums are equal, or if the follower stands
//! exactly where the other history does and nothing follows. Heartbeats and changes carry the time
//! before Redis was last asked whether anything is missing.

mod position;
mod read;
mod task;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{SystemTime, UNIX_EPOCH};

use indexer_store::History;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::checkpoint::is_overdue;
use crate::metrics::RedisMetrics;
use crate::settings::RedisSettings;

/// The follower, running or not. Clones are the same.
#[derive(Clone, Debug)]
pub(crate) struct StreamFollower {
    shared: Arc<FollowerState>,
}

#[derive(Debug)]
struct FollowerState {
    settings: Arc<RedisSettings>,
    metrics: RedisMetrics,
    seen: watch::Sender<Seen>,
    started: AtomicBool,
    closed: CancellationToken,
}

/// What the follower has seen of Redis.
#[derive(Debug, Clone, Default)]
pub(crate) struct Seen {
    /// Set once a state has been loaded.
    pub(crate) history: Option<History>,
    /// When Redis last answered anything.
    pub(crate) heard: Option<Instant>,
    /// When it was last known that nothing is missing.
    pub(crate) confirmed: Option<Confirmed>,
    /// Why it does not get on, if it does not.
    pub(crate) trouble: Option<Arc<str>>,
}

/// A moment at which the history had everything that Redis had: before the
/// question was sent that Redis answered so, as its answer may take time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Confirmed {
    pub(crate) at: Instant,
    /// Milliseconds since the Unix epoch.
    pub(crate) at_ms: u64,
}

impl Confirmed {
    /// To be taken before Redis is asked.
    fn now() -> Self {
        let since = SystemTime::now()
            .duration_since(UNIX_EPOCH)
            .unwrap_or_default();
        Self {
            at: Instant::now(),
            at_ms: u64::try_from(since.as_millis()).unwrap_or(u64::MAX),
        }
    }
}

impl StreamFollower {
    pub(crate) fn new(
        settings: Arc<RedisSettings>,
        metrics: RedisMetrics,
        closed: CancellationToken,
    ) -> Self {
        Self {
            shared: Arc::new(FollowerState {
                settings,
                metrics,
                seen: watch::Sender::default(),
                started: AtomicBool::new(false),
                closed,
            }),
        }
    }

    /// Starts it, unless it is running.
    pub(crate) fn start(&self) {
        if !self.shared.started.swap(true, Ordering::AcqRel) {
            tokio::spawn(task::Task::new(self).run());
        }
    }

    /// Starts it if a checkpoint should long have been written by others.
    pub(crate) fn if_overdue(&self, total: u64, checkpoint_total: u64, checkpoint_bytes: u64) {
        let settings = &self.shared.settings.checkpoint;
        let running = self.shared.started.load(Ordering::Acquire);
        if !running && is_overdue(settings, total, checkpoint_total, checkpoint_bytes) {
            tracing::warn!(
                "no checkpoint is written by others; this process loads the index to write them"
            );
            self.start();
        }
    }

    /// What it has seen, now and from now on.
    pub(crate) fn seen(&self) -> watch::Receiver<Seen> {
        self.shared.seen.subscribe()
    }

    pub(crate) fn settings(&self) -> &RedisSettings {
        &self.shared.settings
    }

    pub(crate) fn closed(&self) -> &CancellationToken {
        &self.shared.closed
    }
}
