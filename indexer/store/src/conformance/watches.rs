//! Conformance tests of watching a store's changes.

use futures::StreamExt;
use proto_model::{Fingerprint, HistoryId, Revision};

use super::append;
use super::make::one;
use super::reader::Reader;
use super::workload::Workload;
use crate::seam::{IndexWatch, IndexWriter, Position, WatchError};

/// A watch without a position begins with a snapshot, even of an empty store, and continues with
/// live changes.
pub async fn watch_without_a_revision_gets_a_snapshot(store: impl IndexWriter + IndexWatch) {
    let mut early = Reader::new(&store);
    early.step().await.expect("an item");
    assert_eq!(early.snapshots, 1);

    let mut workload = Workload::new(7, 5).with_routes();
    let mut revision = Revision(0);
    for _ in 0..50 {
        revision = store
            .append(&workload.next_batch())
            .await
            .expect("appended")
            .revision;
    }

    let mut late = Reader::new(&store);
    late.follow(&store, revision).await;
    early.follow(&store, revision).await;
    assert_eq!((late.snapshots, early.snapshots), (1, 1));
    assert_eq!(late.replica, early.replica);
}

/// A resumed watch gets each later change once, and no snapshot.
pub async fn a_resumed_watch_gets_only_what_is_new(store: impl IndexWriter + IndexWatch) {
    let mut reader = Reader::new(&store);
    for n in 0..10 {
        let revision = store
            .append(&one(1, n, n, n))
            .await
            .expect("appended")
            .revision;
        if n % 3 == 0 {
            reader.follow(&store, revision).await;
            reader.resume(&store);
        }
    }

    let last = store
        .append(&one(1, 10, 10, 10))
        .await
        .expect("appended")
        .revision;
    reader.follow(&store, last).await;

    let mut fresh = Reader::new(&store);
    fresh.follow(&store, last).await;
    assert_eq!(reader.snapshots, 1);
    assert_eq!(reader.replica, fresh.replica);
}

/// A reader that is ahead of the history gets a snapshot. A replicated store may answer
/// `Unavailable` instead, because the node may be lagging, or end an older snapshot with `WentBack`.
/// The reader never gets deltas or a heartbeat first.
pub async fn watch_from_a_future_revision_gets_a_snapshot_or_an_error(
    store: impl IndexWriter + IndexWatch,
) {
    let revision = store
        .append(&one(1, 0, 0, 0))
        .await
        .expect("appended")
        .revision;

    let mut reader = Reader::new(&store);
    reader.resume_at(&store, Some(Revision(revision.0 + 1_000)));

    // A follower's snapshot may be older than the append.
    while reader.at < Some(revision) {
        match reader.step().await {
            Ok(_) => assert_eq!(reader.snapshots, 1, "no snapshot came first"),
            Err(WatchError::WentBack { .. } | WatchError::Unavailable { .. }) => return,
            Err(error) => panic!("expected a snapshot, or its refusal: {error}"),
        }
    }
    assert_eq!(reader.at, Some(revision));
}

/// An idle watch sends heartbeats with the store's revision.
pub async fn idle_watch_sends_heartbeats(store: impl IndexWriter + IndexWatch) {
    let revision = store
        .append(&one(1, 0, 0, 0))
        .await
        .expect("appended")
        .revision;
    let mut reader = Reader::new(&store);
    reader.follow(&store, revision).await;

    while reader.heartbeats < 2 {
        reader.step().await.expect("a heartbeat");
    }
}

/// A watch from before the oldest kept delta gets a snapshot and then the later changes, without a
/// gap. Needs a short ring.
pub async fn too_old_a_revision_gets_a_snapshot(store: impl IndexWriter + IndexWatch) {
    let mut workload = Workload::new(9, 5).with_routes();
    let mut reader = Reader::new(&store);
    let old = store
        .append(&workload.next_batch())
        .await
        .expect("appended")
        .revision;
    reader.follow(&store, old).await;

    let mut revision = old;
    for _ in 0..400 {
        revision = store
            .append(&workload.next_batches(5))
            .await
            .expect("appended")
            .revision;
    }

    reader.resume(&store);
    reader.follow(&store, revision).await;
    assert!(
        reader.snapshots >= 2,
        "the ring is longer than the case needs"
    );

    let mut fresh = Reader::new(&store);
    fresh.follow(&store, revision).await;
    assert_eq!(reader.replica, fresh.replica);
}

/// A reader resumes with the fingerprint that came with its revision. With any other it gets no change.
pub async fn watch_with_another_fingerprint_fails_as_diverged(
    store: impl IndexWriter + IndexWatch,
) {
    let mut reader = Reader::new(&store);
    // A store may still be agreeing on its first configuration.
    while reader.fingerprint.is_none() {
        reader.step_or_resume(&store).await;
    }

    let appended = append(&store, &one(1, 0, 0, 0)).await;
    reader.follow(&store, appended.revision).await;
    let (revision, own) = (
        reader.at.expect("followed"),
        reader.fingerprint.expect("known"),
    );
    assert_eq!(appended.history, Some(own.history));

    let last = append(&store, &one(1, 1, 1, 1)).await.revision;
    let (hash, history) = (!own.hash, HistoryId(!own.history.0));
    for other in [Fingerprint { hash, ..own }, Fingerprint { history, ..own }] {
        let fingerprint = Some(other);
        let first = store
            .watch_from(Some(Position {
                revision,
                fingerprint,
            }))
            .next()
            .await;
        assert!(
            matches!(first, Some(Err(WatchError::Diverged { at })) if at == revision),
            "{first:?}"
        );
    }

    reader.resume(&store);
    reader.follow(&store, last).await;
    assert_ne!(reader.fingerprint, Some(own));
}
