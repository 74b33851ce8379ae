//! Cases about operators' drains.

use std::time::Duration;

use proto_model::{Revision, RouteRecorded};

use super::append;
use super::make::{drain_record, drains, one};
use super::reader::Reader;
use crate::seam::{IndexWatch, IndexWriter};

/// Waits until the store has agreed on rules that have drains and leases.
pub(super) async fn await_newest_rules(store: &impl IndexWriter) {
    const ATTEMPTS_MAX: usize = 600;

    let unchanged = drains(&[], &[]);
    for _ in 0..ATTEMPTS_MAX {
        match store.append(&unchanged).await {
            Ok(_) => return,
            Err(error) => assert!(error.retryable(), "{error}"),
        }
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    panic!("the store has agreed on no rules");
}

async fn change(store: &impl IndexWriter, ended: &[u64], begun: &[u64]) -> Revision {
    append(store, &drains(ended, begun)).await.revision
}

fn ids(reader: &Reader) -> Vec<u64> {
    reader.replica.drains().map(|record| record.id.0).collect()
}

/// Live and late readers see the same drains beside blocks, each with the store's time.
pub async fn drains_are_seen_by_watchers(store: impl IndexWriter + IndexWatch) {
    await_newest_rules(&store).await;
    let mut live = Reader::new(&store);
    let first = append(&store, &one(1, 0, 1, 1)).await.revision;
    live.follow(&store, first).await;

    change(&store, &[], &[1, 2]).await;
    let last = change(&store, &[1], &[3]).await;

    let mut late = Reader::new(&store);
    for reader in [&mut live, &mut late] {
        reader.follow(&store, last).await;
        assert_eq!(ids(reader), [2, 3]);
    }
    assert_eq!(live.replica, late.replica);

    for record in late.replica.drains() {
        assert_ne!(record.began_at, RouteRecorded::BY_STORE);
        assert_eq!(record.endpoint, drain_record(record.id.0).endpoint);
    }
}

/// A change that is appended again has no effect, even after its drain has ended.
pub async fn a_drain_appended_again_changes_nothing(store: impl IndexWriter + IndexWatch) {
    await_newest_rules(&store).await;
    let mut reader = Reader::new(&store);
    change(&store, &[], &[1, 2]).await;
    let ended = change(&store, &[1], &[]).await;
    reader.follow(&store, ended).await;
    let before = reader.replica.clone();

    let repeated = change(&store, &[], &[1, 2]).await;
    reader.follow(&store, repeated).await;
    assert_eq!(reader.replica, before);
    assert_eq!(ids(&reader), [2]);
}
