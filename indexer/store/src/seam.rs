//! The two store traits: what writers and readers may rely on, whatever the back end.
//!
//! ```text
//!  ingestor ──append(batch)──▶ ┌─────────┐ ──watch(after)──▶ scorer
//!           ◀─── outcomes ──── │  store  │  snapshot, deltas, heartbeats
//!                              └─────────┘
//! ```
//!
//! There is deliberately no lookup here: readers answer from their own replica.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use futures::stream::BoxStream;
use proto_model::{Batch, Delta, Fingerprint, HistoryId, LeaseTable, Outcome, Revision};

/// How often a writer renews its lease.
pub const RENEWAL_INTERVAL: Duration = Duration::from_secs(1);

/// Appends batches to the history, the store's ordered log of changes.
///
/// - **Atomic**: the commands of a batch are applied together, in order.
/// - **Durable**: when `append` returns `Ok`, the batch survives whatever the
///   store promises to survive (nothing for the embedded store in memory, a
///   crash for the embedded store on disk, a minority's loss for Raft).
/// - **Repeatable**: a batch whose outcome is unknown must be appended again as it is. Right after
///   the first copy, the second changes nothing.
/// - **Not fenced**: a copy may arrive at any later time. `EndpointRemoved` then removes a publisher
///   that has returned, and old messages can enter a publisher that has none. A store that was restored
///   or failed over may also lack acknowledged batches. So a writer whose lease covers a publisher keeps
///   reading its cursor.
/// - **Timed**: the store sets the timestamps that a batch leaves to it ([`crate::stamped`]) before
///   the batch enters the history.
/// - **Readable**: a batch that needs newer rules than those in force is refused, because some
///   process of the store could not read it.
#[async_trait]
pub trait IndexWriter: Send + Sync + 'static {
    /// Appends the batch and returns the outcome of each command, in order.
    async fn append(&self, batch: &Batch) -> Result<Appended, AppendError>;
}

/// The result of one append.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Appended {
    /// The batch's revision. A watcher that has reached it has seen the batch.
    pub revision: Revision,
    /// May be `None` while the history has no configuration.
    pub history: Option<HistoryId>,
    /// One per command, in the batch's order.
    pub outcomes: Vec<Outcome>,
    /// All leases, if the batch has a [renewal](Batch::renewal).
    pub leases: Option<LeaseTable>,
}

/// Why a batch was not appended, or may not have been.
#[derive(Debug, Clone, thiserror::Error)]
pub enum AppendError {
    #[error("batch of {bytes} bytes exceeds the store's limit of {limit} bytes")]
    TooLarge { bytes: usize, limit: usize },
    #[error("not the leader{}", leader_hint(leader))]
    NotLeader {
        /// The leader's address (`host:port`), where it is known.
        leader: Option<String>,
    },
    /// The store takes other batches, but the writer lacks the right for this one.
    #[error("{reason}")]
    Refused { reason: String },
    /// The store cannot take the batch now. Whether it was appended is not known.
    #[error("store unavailable: {reason}")]
    Unavailable { reason: String },
    /// The store refuses all further batches, because its disk failed or it is
    /// shutting down.
    #[error("store closed: {reason}")]
    Closed { reason: String },
}

fn leader_hint(leader: &Option<String>) -> String {
    leader
        .as_ref()
        .map_or_else(String::new, |leader| format!("; it is {leader}"))
}

impl AppendError {
    /// For a batch that [needs](Batch::rules_needed) newer rules than those in force. A store that is
    /// new, or has opened old data, agrees on its rules within seconds.
    #[must_use]
    pub fn awaiting_rules() -> Self {
        Self::Unavailable {
            reason: "the store's processes have yet to agree on its format".to_owned(),
        }
    }

    /// Whether appending the same batch again may succeed.
    #[must_use]
    pub fn retryable(&self) -> bool {
        matches!(self, Self::Unavailable { .. } | Self::NotLeader { .. })
    }
}

/// Streams the changes of the index to a reader that keeps a copy of it.
pub trait IndexWatch: Send + Sync + 'static {
    /// Streams all changes after `after`, then live changes.
    ///
    /// With `None`, or when the store no longer has the changes after `after`,
    /// the stream begins with a snapshot (`SnapshotBegin`, pieces, `SnapshotEnd`)
    /// and the deltas continue from the snapshot's revision, with no hole and no
    /// overlap between them. Revisions never go back within a stream.
    ///
    /// If the store has another fingerprint at that revision, the stream ends with `Diverged`.
    fn watch_from(&self, after: Option<Position>) -> WatchStream;

    /// As [`watch_from`](Self::watch_from), for a reader that keeps no fingerprint.
    fn watch(&self, after: Option<Revision>) -> WatchStream {
        self.watch_from(after.map(Position::from))
    }

    /// Whether watches are silent only because this process is still loading its own copy of the
    /// state from a store that answers.
    fn is_loading(&self) -> bool {
        false
    }
}

/// Where a copy of the state stands.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Position {
    pub revision: Revision,
    /// `None` if it is not known, or the history has no configuration yet.
    pub fingerprint: Option<Fingerprint>,
}

impl From<Revision> for Position {
    fn from(revision: Revision) -> Self {
        Self {
            revision,
            fingerprint: None,
        }
    }
}

/// Ends only with an error.
pub type WatchStream = BoxStream<'static, Result<WatchItem, WatchError>>;

/// One item of a watch.
///
/// An item's revision includes everything that the store had committed at the item's time. That
/// time is by the reader's [`steady_ms`](crate::steady_ms), and 0 if it is not known.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum WatchItem {
    /// A snapshot follows: the reader discards its replica.
    SnapshotBegin,
    /// A bounded piece of the snapshot.
    Snapshot(Arc<[Delta]>),
    /// The snapshot is complete and holds the state at this revision.
    SnapshotEnd {
        revision: Revision,
        at_ms: u64,
        fingerprint: Option<Fingerprint>,
    },
    /// Changes that lead to `revision`.
    Deltas {
        revision: Revision,
        applied_at_ms: u64,
        deltas: Arc<[Delta]>,
        fingerprint: Option<Fingerprint>,
    },
    /// Nothing new: the store is alive and at `revision`.
    Heartbeat {
        revision: Revision,
        at_ms: u64,
        fingerprint: Option<Fingerprint>,
    },
}

impl WatchItem {
    /// Where the reader stands after this item; `None` within a snapshot.
    #[must_use]
    pub fn position(&self) -> Option<Position> {
        match *self {
            Self::SnapshotBegin | Self::Snapshot(_) => None,
            Self::SnapshotEnd {
                revision,
                fingerprint,
                ..
            }
            | Self::Deltas {
                revision,
                fingerprint,
                ..
            }
            | Self::Heartbeat {
                revision,
                fingerprint,
                ..
            } => Some(Position {
                revision,
                fingerprint,
            }),
        }
    }
}

/// Why a watch ended. The reader calls `watch` again, from its own revision unless the store went
/// back or its copy has diverged.
#[derive(Debug, Clone, thiserror::Error)]
pub enum WatchError {
    #[error("watcher fell behind at revision {at:?}; start again from a snapshot")]
    Lagged { at: Revision },
    /// The snapshot is older than the reader, so the store may have lost what the reader has. Its
    /// later revisions are then other ones, and the reader must not resume from its own.
    #[error("the store offers revision {}, but the reader stands at {}", .offered.0, .at.0)]
    WentBack { offered: Revision, at: Revision },
    #[error("the store has another fingerprint at revision {} than the reader", .at.0)]
    Diverged { at: Revision },
    #[error("store unavailable: {reason}")]
    Unavailable { reason: String },
    #[error("store closed: {reason}")]
    Closed { reason: String },
}

impl WatchError {
    /// Whether watching again may succeed.
    #[must_use]
    pub fn retryable(&self) -> bool {
        !matches!(self, Self::Closed { .. })
    }
}
