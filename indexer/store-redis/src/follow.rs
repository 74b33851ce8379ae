//! Keeps this process's copy of the index up to date by reading the Redis stream. That one copy
//! serves all watches of the process.
//!
//! ```text
//!  open ─▶ load checkpoint ─▶ read the stream ─▶ WatchedState ─▶ watches
//!   ▲            ▲              │ hole, trimmed   │
//!   │            └──────────────┘                 └─ at the end of the stream:
//!   └── Redis down, or another server                poll Redis's revision
//! ```
//!
//! The follower starts with the first watch. Its revisions never go back: a loaded state is served
//! only once it has reached the revision that Redis had at loading, and a new epoch begins above
//! every revision seen before.
//!
//! Revisions are consecutive, and each entry's byte total is the previous total plus its own size.
//! Anything else means that the stream was trimmed or replaced, and the follower reloads. Data
//! restored into a running server goes unnoticed if the totals are equal, or if the follower is at
//! exactly the restored revision and nothing follows. A revision is dated just before the last request
//! that showed Redis to have nothing beyond it, because the reply may be delayed.

mod position;
mod read;
mod task;
mod watcher;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use indexer_store::WatchedState;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

pub(crate) use self::watcher::start_watch;
use crate::master::MasterTracker;
use crate::metrics::RedisMetrics;
use crate::settings::RedisSettings;

/// A handle to the follower, running or not. Clones share one follower.
#[derive(Clone, Debug)]
pub(crate) struct StreamFollower {
    shared: Arc<SharedStreamFollower>,
}

#[derive(Debug)]
struct SharedStreamFollower {
    settings: Arc<RedisSettings>,
    master: MasterTracker,
    metrics: RedisMetrics,
    status: watch::Sender<FollowerStatus>,
    started: AtomicBool,
    /// Cancelled by the first watch. Until then the state serves only checkpoints.
    first_watch: CancellationToken,
    closed: CancellationToken,
}

/// The follower's status, published to its watches.
#[derive(Debug, Clone, Default)]
pub(crate) struct FollowerStatus {
    /// Set once a state has been loaded.
    pub(crate) watched: Option<WatchedState>,
    /// When Redis last replied.
    pub(crate) replied_at: Option<Instant>,
    /// When the watched state was last known to be up to date.
    pub(crate) confirmed: Option<Instant>,
    /// The last error, until Redis replies again.
    pub(crate) last_error: Option<Arc<str>>,
    /// Why events do not reach the server, although it can be read.
    pub(crate) unwritable: Option<String>,
}

impl StreamFollower {
    pub(crate) fn new(
        settings: Arc<RedisSettings>,
        master: MasterTracker,
        metrics: RedisMetrics,
        closed: CancellationToken,
    ) -> Self {
        Self {
            shared: Arc::new(SharedStreamFollower {
                settings,
                master,
                metrics,
                status: watch::Sender::default(),
                started: AtomicBool::new(false),
                first_watch: CancellationToken::new(),
                closed,
            }),
        }
    }

    pub(crate) fn start_for_watch(&self) {
        self.shared.first_watch.cancel();
        self.start();
    }

    /// Starts the follower unless it is running.
    fn start(&self) {
        if !self.shared.started.swap(true, Ordering::AcqRel) {
            tokio::spawn(task::FollowerTask::new(self).run());
        }
    }

    /// Starts the follower because no other process seems to write checkpoints.
    pub(crate) fn start_for_checkpoints(&self) {
        if !self.shared.started.load(Ordering::Acquire) {
            tracing::warn!(
                "no checkpoint is written by others; this process loads the index to write them"
            );
            self.start();
        }
    }

    /// Whether the follower runs without an error, and has never been up to date.
    pub(crate) fn is_loading(&self) -> bool {
        let status = self.shared.status.borrow();
        self.shared.started.load(Ordering::Acquire)
            && status.confirmed.is_none()
            && status.last_error.is_none()
    }

    /// The blocks in the store, if the follower has lately been up to date.
    pub(crate) fn blocks(&self) -> Option<u64> {
        let status = self.shared.status.borrow().clone();
        let is_recent = status.confirmed?.elapsed() < self.shared.settings.silence_max;
        is_recent.then_some(status.watched?.blocks())
    }

    pub(crate) fn status(&self) -> watch::Receiver<FollowerStatus> {
        self.shared.status.subscribe()
    }

    pub(crate) fn settings(&self) -> &RedisSettings {
        &self.shared.settings
    }

    pub(crate) fn closed(&self) -> &CancellationToken {
        &self.shared.closed
    }
}
