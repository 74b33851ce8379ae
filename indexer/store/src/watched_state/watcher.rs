//! Streams the index to one reader at its own pace: a snapshot if needed, then each revision's
//! changes.

use std::collections::VecDeque;
use std::sync::{Arc, Weak};

use futures::stream;
use proto_model::{Delta, Publisher, Revision};
use tokio::sync::watch;

use super::feed::{DeltaFeed, SharedState};
use super::ring::RingLookup;
use super::snapshot::PinnedSnapshot;
use crate::seam::{Position, WatchError, WatchItem, WatchStream};

pub(super) fn watch(shared: Arc<SharedState>, after: Option<Position>) -> WatchStream {
    let changed = shared.changed.subscribe();
    let watcher = StateWatcher {
        shared,
        changed,
        phase: WatchPhase::Start(after),
        guard: None,
    };
    // The stream ends after an error, and drops the watcher before yielding that error.
    Box::pin(stream::try_unfold(watcher, |mut watcher| async move {
        let item = watcher.next().await;
        item.map(|item| Some((item, watcher)))
    }))
}

struct StateWatcher {
    shared: Arc<SharedState>,
    changed: watch::Receiver<()>,
    phase: WatchPhase,
    guard: Option<WatchGuard>,
}

enum WatchPhase {
    /// Nothing was read yet.
    Start(Option<Position>),
    Snapshot(Snapshot),
    /// Everything up to `at` was delivered.
    Live {
        at: Position,
        heartbeat_due: bool,
    },
}

/// A snapshot that is being read.
///
/// Held weakly: the watched state drops the snapshot when the ring has moved past it, so a
/// reader that hangs cannot keep a second copy of the state for ever.
struct Snapshot {
    pinned: Weak<PinnedSnapshot>,
    at: Position,
    at_ms: u64,
    last: Option<Publisher>,
    pieces: VecDeque<Arc<[Delta]>>,
    complete: bool,
    _guard: SnapshotGuard,
}

/// Counts an open watch, and keeps the deltas that it has yet to read in the ring.
struct WatchGuard {
    shared: Arc<SharedState>,
    held_after: Revision,
}

impl WatchGuard {
    fn new(shared: &Arc<SharedState>, feed: &mut DeltaFeed) -> Self {
        let held_after = feed.ring.head();
        feed.ring.hold(held_after);
        feed.watchers += 1;
        feed.watches_begun += 1;
        Self {
            shared: Arc::clone(shared),
            held_after,
        }
    }

    fn hold_after(&mut self, revision: Revision, feed: &mut DeltaFeed) {
        feed.ring.hold(revision);
        feed.ring
            .release(std::mem::replace(&mut self.held_after, revision));
    }
}

impl Drop for WatchGuard {
    fn drop(&mut self) {
        let mut feed = self.shared.feed.lock();
        feed.watchers -= 1;
        feed.ring.release(self.held_after);
    }
}

/// Counts a reader of the pinned snapshot; the last one drops the snapshot.
struct SnapshotGuard(Arc<SharedState>);

impl Drop for SnapshotGuard {
    fn drop(&mut self) {
        let mut feed = self.0.feed.lock();
        feed.pinned_readers -= 1;
        if feed.pinned_readers > 0 {
            return;
        }

        let unread = feed.pinned.take();
        // Freeing a large state takes time, so do it outside the lock.
        drop(feed);
        drop(unread);
    }
}

impl StateWatcher {
    async fn next(&mut self) -> Result<WatchItem, WatchError> {
        loop {
            let item = match &mut self.phase {
                WatchPhase::Start(after) => {
                    let after = *after;
                    self.start(after)?
                }
                WatchPhase::Snapshot(_) => self.next_of_snapshot().await?,
                WatchPhase::Live { .. } => self.next_of_ring().await?,
            };
            if let Some(item) = item {
                return Ok(item);
            }
        }
    }

    fn start(&mut self, after: Option<Position>) -> Result<Option<WatchItem>, WatchError> {
        let mut feed = self.shared.feed.lock();
        if let Some(reason) = &feed.closed {
            return Err(WatchError::Closed {
                reason: reason.clone(),
            });
        }

        let limit = self.shared.settings.watchers_max;
        if feed.watchers >= limit {
            let reason = format!("{limit} watches are open already (watchers_max)");
            return Err(WatchError::Unavailable { reason });
        }
        let guard = self.guard.insert(WatchGuard::new(&self.shared, &mut feed));

        if let Some(position) = after
            && !matches!(feed.ring.after(position), RingLookup::Unknown)
        {
            guard.hold_after(position.revision, &mut feed);
            self.phase = WatchPhase::Live {
                at: position,
                heartbeat_due: true,
            };
            return Ok(None);
        }

        // The state's lock must be taken first.
        drop(feed);
        self.begin_snapshot();
        Ok(Some(WatchItem::SnapshotBegin))
    }

    fn begin_snapshot(&mut self) {
        let state = self.shared.state.lock();
        let mut feed = self.shared.feed.lock();
        let pinned = feed.pin(&state);
        if let Some(guard) = &mut self.guard {
            guard.hold_after(pinned.revision, &mut feed);
        }

        feed.pinned_readers += 1;
        feed.snapshots += 1;
        self.phase = WatchPhase::Snapshot(Snapshot {
            pinned: Arc::downgrade(&pinned),
            at: Position {
                revision: pinned.revision,
                fingerprint: pinned.state.fingerprint(),
            },
            at_ms: pinned.at_ms,
            last: None,
            pieces: VecDeque::new(),
            complete: false,
            _guard: SnapshotGuard(Arc::clone(&self.shared)),
        });
    }

    async fn next_of_snapshot(&mut self) -> Result<Option<WatchItem>, WatchError> {
        let WatchPhase::Snapshot(snapshot) = &mut self.phase else {
            return Ok(None);
        };
        if let Some(piece) = snapshot.pieces.pop_front() {
            return Ok(Some(WatchItem::Snapshot(piece)));
        }

        let at = snapshot.at;
        if snapshot.complete {
            let end = WatchItem::SnapshotEnd {
                revision: at.revision,
                at_ms: snapshot.at_ms,
                fingerprint: at.fingerprint,
            };
            self.phase = WatchPhase::Live {
                at,
                heartbeat_due: false,
            };
            return Ok(Some(end));
        }

        let Some(pinned) = snapshot.pinned.upgrade() else {
            return Err(self.lagged(at.revision));
        };
        let last = snapshot.last.take();
        // Copying a large publisher's keys takes milliseconds.
        let next = tokio::task::spawn_blocking(move || pinned.pieces(last.as_ref())).await;
        let next = next.map_err(|error| WatchError::Unavailable {
            reason: error.to_string(),
        })?;

        snapshot.pieces = next.pieces.into();
        snapshot.complete = next.last.is_none();
        snapshot.last = next.last;
        Ok(None)
    }

    async fn next_of_ring(&mut self) -> Result<Option<WatchItem>, WatchError> {
        let WatchPhase::Live { at, heartbeat_due } = &mut self.phase else {
            return Ok(None);
        };
        self.changed.mark_unchanged();
        let was_due = std::mem::replace(heartbeat_due, false);

        match read_ring(&self.shared, *at) {
            RingRead::Applied(item, position) => {
                *at = position;
                if let Some(guard) = &mut self.guard {
                    guard.hold_after(position.revision, &mut self.shared.feed.lock());
                }
                return Ok(Some(item));
            }
            RingRead::Lagged => {
                let at = at.revision;
                return Err(self.lagged(at));
            }
            RingRead::Diverged => return Err(WatchError::Diverged { at: at.revision }),
            RingRead::Closed(reason) => return Err(WatchError::Closed { reason }),
            // A resumed or idle watch tells its reader that it is up to date.
            RingRead::UpToDate(heartbeat) if was_due => return Ok(Some(heartbeat)),
            RingRead::UpToDate(_) => {}
        }

        let waited = tokio::time::timeout(self.shared.settings.heartbeat, self.changed.changed());
        if waited.await.is_err() {
            *heartbeat_due = true;
        }
        Ok(None)
    }

    fn lagged(&self, at: Revision) -> WatchError {
        self.shared.feed.lock().watchers_lagged += 1;
        WatchError::Lagged { at }
    }
}

/// What the ring has for a watcher.
enum RingRead {
    Applied(WatchItem, Position),
    UpToDate(WatchItem),
    Lagged,
    Diverged,
    Closed(String),
}

fn read_ring(shared: &SharedState, at: Position) -> RingRead {
    let mut feed = shared.feed.lock();
    if shared.settings.expects_one_watch && feed.watches_begun == 1 {
        feed.ring.drop_through(at.revision);
    }

    match feed.ring.after(at) {
        RingLookup::Next(applied) => {
            let position = Position {
                revision: applied.revision,
                fingerprint: applied.fingerprint,
            };
            let item = WatchItem::Deltas {
                revision: applied.revision,
                applied_at_ms: applied.applied_at_ms,
                deltas: applied.deltas,
                fingerprint: applied.fingerprint,
            };
            RingRead::Applied(item, position)
        }
        RingLookup::Unknown => RingRead::Lagged,
        RingLookup::Diverged => RingRead::Diverged,
        RingLookup::AtHead => match &feed.closed {
            Some(reason) => RingRead::Closed(reason.clone()),
            None => RingRead::UpToDate(WatchItem::Heartbeat {
                revision: at.revision,
                at_ms: feed.time_of(at.revision),
                fingerprint: feed.ring.position().fingerprint,
            }),
        },
    }
}
