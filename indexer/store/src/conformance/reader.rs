//! A reader for tests, which follows a watch and checks that its items come in a valid order.

use std::time::Duration;

use futures::StreamExt;
use proto_model::{Fingerprint, Publisher, Revision};
use tokio::time::{Instant, timeout};

use super::replica::Replica;
use crate::seam::{IndexWatch, Position, WatchError, WatchItem, WatchStream};

#[derive(Debug, Clone, Copy)]
pub struct ReaderSettings {
    /// The longest wait for one item, and for each `until_*` call.
    pub timeout: Duration,
    /// The longest that one `follow` may take.
    pub follow_timeout: Duration,
    /// Most watches that one `follow` may open.
    pub watches_max: usize,
    /// Without a fingerprint, the store must recognise another history by the revision alone.
    pub resumes_with_fingerprint: bool,
}

impl Default for ReaderSettings {
    fn default() -> Self {
        Self {
            timeout: Duration::from_secs(60),
            follow_timeout: Duration::MAX,
            watches_max: 1_000,
            resumes_with_fingerprint: true,
        }
    }
}

/// Builds a replica from consecutive watches. Panics if a watch breaks a guarantee.
pub struct Reader {
    settings: ReaderSettings,
    stream: WatchStream,
    /// The index at the revision `at`.
    pub replica: Replica,
    /// `None` until the first snapshot is complete.
    pub at: Option<Revision>,
    pub(super) fingerprint: Option<Fingerprint>,
    /// Replaces `replica` when its snapshot ends.
    partial_snapshot: Option<Replica>,
    pub items: usize,
    /// Snapshots that have begun.
    pub snapshots: usize,
    pub complete_snapshots: usize,
    pub(super) heartbeats: usize,
    /// Positions reached by deltas.
    pub(super) changes: usize,
}

impl Reader {
    pub fn new(store: &impl IndexWatch) -> Self {
        Self::with_settings(store, ReaderSettings::default())
    }

    pub fn with_settings(store: &impl IndexWatch, settings: ReaderSettings) -> Self {
        Self {
            settings,
            stream: store.watch(None),
            replica: Replica::default(),
            at: None,
            fingerprint: None,
            partial_snapshot: None,
            items: 0,
            snapshots: 0,
            complete_snapshots: 0,
            heartbeats: 0,
            changes: 0,
        }
    }

    /// A reader that resumes at `at` with the replica of that revision.
    pub(super) fn resumed(store: &impl IndexWatch, at: Revision, replica: Replica) -> Self {
        let mut reader = Self::new(store);
        (reader.at, reader.replica) = (Some(at), replica);
        reader.resume(store);
        reader
    }

    /// Watches again from the reader's position.
    pub fn resume(&mut self, store: &impl IndexWatch) {
        self.resume_at(store, self.at);
    }

    pub(super) fn resume_at(&mut self, store: &impl IndexWatch, after: Option<Revision>) {
        let is_sent = self.settings.resumes_with_fingerprint && after == self.at;
        let fingerprint = self.fingerprint.filter(|_| is_sent);
        self.stream = store.watch_from(after.map(|revision| Position {
            revision,
            fingerprint,
        }));
        self.partial_snapshot = None;
    }

    /// Reads until `revision` is reached, watching again where a watch ends. Returns the number of
    /// watches that ended.
    pub async fn follow(&mut self, store: &impl IndexWatch, revision: Revision) -> usize {
        let settings = self.settings;
        let following = async {
            let mut ended = 0;
            while self.is_within_snapshot() || self.at.is_none_or(|at| at < revision) {
                if let Err(error) = self.step().await {
                    assert!(error.retryable(), "a watch ended for good: {error}");
                    ended += 1;
                    assert!(
                        ended < settings.watches_max,
                        "no watch comes to the end: {error}"
                    );
                    tokio::task::yield_now().await;
                    self.resume(store);
                }
            }
            ended
        };

        let ended = timeout(settings.follow_timeout, following).await;
        ended.unwrap_or_else(|_| panic!("{revision:?} is not reached"))
    }

    /// Reads until the publisher has this many keys, watching again where a watch ends.
    pub async fn until_held(
        &mut self,
        store: &impl IndexWatch,
        publisher: &Publisher,
        keys: usize,
    ) {
        let deadline = Instant::now() + self.settings.timeout;
        while self.is_within_snapshot() || self.replica.key_count_of(publisher) != keys {
            assert!(Instant::now() < deadline, "{:?}", self.replica);
            if self.step().await.is_err() {
                self.resume(store);
            }
        }
    }

    /// Reads until the watch ends, and returns why.
    pub async fn until_ended(&mut self) -> String {
        let deadline = Instant::now() + self.settings.timeout;
        loop {
            assert!(Instant::now() < deadline, "the watch goes on");
            if let Err(error) = self.step().await {
                return error.to_string();
            }
        }
    }

    /// Reads one item, or watches again if the watch has ended.
    pub(super) async fn step_or_resume(&mut self, store: &impl IndexWatch) {
        if let Err(error) = self.step().await {
            assert!(error.retryable(), "a watch ended for good: {error}");
            tokio::task::yield_now().await;
            self.resume(store);
        }
    }

    /// Reads one item.
    pub async fn step(&mut self) -> Result<WatchItem, WatchError> {
        let next = timeout(self.settings.timeout, self.stream.next()).await;
        let item = next
            .expect("a watch is never silent")
            .expect("a watch ends with an error")?;

        self.items += 1;
        self.fingerprint = item
            .position()
            .map_or(self.fingerprint, |at| at.fingerprint);

        let within_snapshot = self.is_within_snapshot();
        match &item {
            WatchItem::SnapshotBegin => {
                assert!(!within_snapshot, "a snapshot began within a snapshot");
                self.partial_snapshot = Some(Replica::default());
                self.snapshots += 1;
            }
            WatchItem::Snapshot(deltas) => {
                let snapshot = self.partial_snapshot.as_mut().expect("a snapshot began");
                deltas.iter().for_each(|delta| snapshot.apply(delta));
            }
            WatchItem::SnapshotEnd { revision, .. } => {
                self.replica = self.partial_snapshot.take().expect("a snapshot began");
                self.advance(*revision, false);
                self.complete_snapshots += 1;
            }
            WatchItem::Deltas {
                revision, deltas, ..
            } => {
                assert!(!within_snapshot, "deltas came within a snapshot");
                deltas.iter().for_each(|delta| self.replica.apply(delta));
                self.advance(*revision, true);
                self.changes += 1;
            }
            WatchItem::Heartbeat { revision, .. } => {
                assert!(!within_snapshot, "a heartbeat came within a snapshot");
                assert_eq!(
                    self.at,
                    Some(*revision),
                    "a heartbeat from where the reader is not"
                );
                self.heartbeats += 1;
            }
        }
        Ok(item)
    }

    fn is_within_snapshot(&self) -> bool {
        self.partial_snapshot.is_some()
    }

    fn advance(&mut self, revision: Revision, strictly: bool) {
        if let Some(at) = self.at {
            let forward = if strictly {
                at < revision
            } else {
                at <= revision
            };
            assert!(forward, "went from {at:?} to {revision:?}");
        }
        self.at = Some(revision);
    }
}
