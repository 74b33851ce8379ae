//! Applies batches to the index state, and streams the resulting changes (deltas) to watchers such
//! as scorers. A ring buffer keeps recent deltas, so that a watcher can resume without a snapshot.
//!
//! ```text
//!  batches, in order ──▶ the state, a ring of deltas
//!                          │ snapshot         │ after n
//!                          ▼                  ▼
//!                       watcher ── pulls at its own pace
//! ```
//!
//! Every store applies its ordered batches here: the embedded store, a Raft node, a follower of a
//! Redis stream. Equal batches in equal order give equal states and equal revisions in all of them.
//!
//! Watchers pull. There is no queue per watcher that could fill, and writers never
//! wait for watchers. A watcher whose position is older than the ring has lagged and
//! starts again from a snapshot. [`ring`] says how far back that is.
//!
//! A fingerprint, the state's running hash, reveals a watcher whose copy has diverged. The ring
//! keeps one for each revision, and every item of a watch carries one. A watcher computes none, and
//! sends the last one back when it resumes. A revision that has left the ring is not compared.

mod confirmations;
mod feed;
mod metrics;
mod ring;
mod snapshot;
mod usage;
mod watcher;

use std::sync::Arc;
use std::time::Duration;

use indexer_state::{State, StateStats};
use parking_lot::Mutex;
use proto_model::{
    Batch, Command, Configuration, Cursor, HistoryId, LeaseTable, Publisher, Revision, Rules,
};
use tokio::sync::watch;

pub use self::confirmations::FreshnessConfirmations;
use self::feed::{DeltaFeed, SharedState};
pub use self::metrics::register_state_metrics;
use self::ring::RingLookup;
use crate::agreement::{configuring, negotiate};
use crate::capacity::MemoryCapacity;
use crate::clocks::{steady_ms, system_clock};
use crate::seam::{AppendError, Appended, IndexWatch, Position, WatchStream};
use crate::settings::StateSettings;

/// A fresh history starts at the time in milliseconds times this number, which puts it above the
/// revisions of earlier histories.
const REVISIONS_PER_MS: u64 = 1024;

/// A state that batches are applied to and that watchers follow. Clones share one state.
#[derive(Debug, Clone)]
pub struct WatchedState {
    pub(crate) shared: Arc<SharedState>,
}

impl WatchedState {
    /// The first revision of a new history. It is taken from the clock, so that a watcher of an
    /// earlier, lost history cannot resume in the new one by mistake.
    #[must_use]
    pub fn fresh_revision() -> Revision {
        let now_ms = system_clock().0 / 1000;
        Revision(now_ms.saturating_mul(REVISIONS_PER_MS))
    }

    /// An empty state, at a revision above that of any earlier history.
    pub(crate) fn fresh(settings: StateSettings) -> Self {
        let mut state = State::new(settings.limits.clone());
        let agreed = negotiate(
            HistoryId(rand::random()),
            None,
            &[settings.offer()],
            Some(0),
        );
        if let Some(configuration) = agreed {
            for command in configuring(configuration, false).commands {
                state.apply(&command, &mut Vec::new());
            }
        }
        Self::new(state, Self::fresh_revision(), settings)
    }

    /// Continues from `state` at `revision`. A batch counts as committed when it is applied.
    #[must_use]
    pub fn new(state: State, revision: Revision, settings: StateSettings) -> Self {
        Self {
            shared: Arc::new(SharedState {
                feed: Mutex::new(DeltaFeed::at(&state, revision, &settings)),
                state: Mutex::new(state),
                changed: watch::Sender::new(()),
                settings,
            }),
        }
    }

    /// As [`new`](Self::new), for a copy of a store that commits elsewhere. Its items are only as
    /// fresh as [`confirm`](Self::confirm) says.
    #[must_use]
    pub fn replica(state: State, revision: Revision, settings: StateSettings) -> Self {
        let replica = Self::new(state, revision, settings);
        replica.shared.feed.lock().confirmations = Some(FreshnessConfirmations::default());
        replica
    }

    /// Tells a replica that the store had committed nothing beyond `revision` until `age` ago. The
    /// revision need not be applied yet.
    pub fn confirm(&self, revision: Revision, age: Duration) {
        let at_ms = steady_ms().saturating_sub(age.as_millis() as u64);

        let mut feed = self.shared.feed.lock();
        let head = feed.ring.head();
        if let Some(confirmations) = &mut feed.confirmations {
            confirmations.add(revision, at_ms, head);
        }
    }

    /// Applies a batch as the next revision, and wakes the watchers.
    ///
    /// # Errors
    /// `Closed` if [`close`](Self::close) was called.
    pub fn apply(&self, batch: &Batch) -> Result<Appended, AppendError> {
        self.apply_with_backlog(batch, 0)
    }

    /// As [`apply`](Self::apply), for the replay of a log in which `backlog_bytes` follow.
    ///
    /// No deltas are kept if those of the backlog will fill `ring_bytes`. Keeping them takes time,
    /// and the old changes would count as young and stay beyond that size.
    ///
    /// # Errors
    /// `Closed` if [`close`](Self::close) was called.
    pub fn apply_with_backlog(
        &self,
        batch: &Batch,
        backlog_bytes: u64,
    ) -> Result<Appended, AppendError> {
        let mut state = self.shared.state.lock();
        if let Some(reason) = self.closed() {
            return Err(AppendError::Closed { reason });
        }

        let keeps_deltas = backlog_bytes <= self.shared.settings.ring_bytes as u64;
        let mut deltas = Vec::new();
        if keeps_deltas {
            deltas.reserve_exact(batch.commands.iter().map(likely_deltas).sum());
        }

        let mut outcomes = Vec::with_capacity(batch.commands.len());
        for command in &batch.commands {
            outcomes.push(state.apply(command, &mut deltas));
            if !keeps_deltas {
                deltas.clear();
            }
        }

        let mut feed = self.shared.feed.lock();
        let revision = feed.applied(&state, deltas);
        if !keeps_deltas {
            feed.ring.drop_through(revision);
        }
        drop(feed);

        let history = state.fingerprint().map(|fingerprint| fingerprint.history);
        let leases = batch.renewal().map(|renewal| LeaseTable {
            now: renewal.term.renewed_at,
            leases: state.leases().cloned().collect(),
        });
        drop(state);

        self.shared.changed.send_replace(());
        Ok(Appended {
            revision,
            history,
            outcomes,
            leases,
        })
    }

    /// Continues from another state, for instance a snapshot from a leader. Watchers
    /// at other revisions have lagged.
    pub fn replace(&self, state: State, revision: Revision) {
        let old = {
            let mut current = self.shared.state.lock();
            let mut feed = self.shared.feed.lock();
            feed.restart(&state, revision);
            (std::mem::replace(&mut *current, state), feed.pinned.take())
        };
        self.shared.changed.send_replace(());

        // Freeing a large state takes time, so do it outside the lock.
        drop(old);
    }

    /// Frees memory for a state that is about to be loaded beside this one: the recent deltas, and
    /// the tables' indexes. If the state stays after all, later batches rebuild the indexes.
    pub fn shrink(&self) {
        let freed = {
            let mut state = self.shared.state.lock();
            let mut feed = self.shared.feed.lock();
            let head = feed.ring.head();
            feed.ring.drop_through(head);

            let without_indexes = state.clone();
            (
                std::mem::replace(&mut *state, without_indexes),
                feed.pinned.take(),
            )
        };
        drop(freed);
    }

    /// Continues with the same state at another revision. Watchers at other revisions have lagged.
    pub fn continue_at(&self, revision: Revision) {
        let pinned = {
            let state = self.shared.state.lock();
            let mut feed = self.shared.feed.lock();
            feed.restart(&state, revision);
            feed.pinned.take()
        };
        self.shared.changed.send_replace(());

        // Freeing a large snapshot takes time, so do it outside the lock.
        drop(pinned);
    }

    /// A snapshot of the state, and its revision. It takes a pointer per publisher at first, and
    /// then costs what changes while it is held.
    #[must_use]
    pub fn state(&self) -> (Revision, State) {
        let state = self.shared.state.lock();
        (self.revision(), state.clone())
    }

    #[must_use]
    pub fn configuration(&self) -> Option<Configuration> {
        self.shared.feed.lock().configuration
    }

    /// The blocks that count against the limit.
    #[must_use]
    pub fn blocks(&self) -> u64 {
        self.shared.feed.lock().usage.blocks
    }

    /// Tells the findings and the metrics how much memory the store has at present.
    pub fn set_capacity(&self, capacity: Option<MemoryCapacity>) {
        self.shared.feed.lock().usage.set_capacity(capacity);
    }

    /// Whether the rules in force have all commands of the batch.
    #[must_use]
    pub fn has_rules_for(&self, batch: &Batch) -> bool {
        let needed = batch.rules_needed();
        needed == Rules::FIRST || needed <= Rules::of(self.configuration())
    }

    #[must_use]
    pub fn position(&self) -> Position {
        self.shared.feed.lock().ring.position()
    }

    /// Whether another copy of the state equals this one as it was at that copy's revision. `None`
    /// if the other has no fingerprint, or its revision is not among the recent ones.
    #[must_use]
    pub fn agrees_with(&self, other: Position) -> Option<bool> {
        other.fingerprint?;
        match self.shared.feed.lock().ring.after(other) {
            RingLookup::Unknown => None,
            after => Some(!matches!(after, RingLookup::Diverged)),
        }
    }

    /// Returns once the state has reached `revision`, or is closed.
    pub async fn reached(&self, revision: Revision) {
        let mut changed = self.shared.changed.subscribe();
        loop {
            changed.mark_unchanged();
            {
                let feed = self.shared.feed.lock();
                if feed.ring.head() >= revision || feed.closed.is_some() {
                    return;
                }
            }
            // The sender lives as long as `self`, so waiting cannot fail.
            let _ = changed.changed().await;
        }
    }

    /// A publisher's cursor; `None` if the publisher is not known.
    #[must_use]
    pub fn cursor(&self, publisher: &Publisher) -> Option<Cursor> {
        self.shared.state.lock().cursor(publisher)
    }

    /// The position of the last batch applied.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.shared.feed.lock().ring.head()
    }

    #[must_use]
    pub fn stats(&self) -> WatchedStateStats {
        let state = self.shared.state.lock();
        let feed = self.shared.feed.lock();
        WatchedStateStats {
            revision: feed.ring.head(),
            resumable: feed.ring.floor(),
            batches: feed.batches,
            ring_bytes: feed.ring.bytes() as u64,
            watchers: feed.watchers as u64,
            watchers_lagged: feed.watchers_lagged,
            snapshots: feed.snapshots,
            compactions: feed.compactions,
            state: state.stats(),
        }
    }

    /// Why batches are refused; `None` while it is open.
    #[must_use]
    pub fn closed(&self) -> Option<String> {
        self.shared.feed.lock().closed.clone()
    }

    /// Refuses batches and ends all watches. Only the first reason is kept.
    pub fn close(&self, reason: &str) {
        // Waits for a batch that is being applied, so that watchers get it before their end.
        let state = self.shared.state.lock();
        let mut feed = self.shared.feed.lock();
        feed.closed.get_or_insert_with(|| reason.to_owned());
        drop(feed);
        drop(state);

        self.shared.changed.send_replace(());
    }
}

/// An estimate: most changes give one delta, and most commands one more.
fn likely_deltas(command: &Command) -> usize {
    let Command::Events(events) = command else {
        return 1;
    };
    let changes = events.messages.iter().map(|message| message.changes.len());
    1 + changes.sum::<usize>()
}

impl IndexWatch for WatchedState {
    fn watch_from(&self, after: Option<Position>) -> WatchStream {
        watcher::watch(Arc::clone(&self.shared), after)
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct WatchedStateStats {
    /// The position of the last batch applied.
    pub revision: Revision,
    /// The oldest position that a watcher can resume from.
    pub resumable: Revision,
    /// Batches applied since the store was opened.
    pub batches: u64,
    /// Bytes of recent deltas kept for watchers.
    pub ring_bytes: u64,
    pub watchers: u64,
    /// Watches that were cut off because they were too slow.
    pub watchers_lagged: u64,
    /// Snapshots begun for watchers.
    pub snapshots: u64,
    /// Journals replaced by a snapshot on disk (embedded store only).
    pub compactions: u64,
    pub state: StateStats,
}
