//! An item's time shows its true age at a remote reader.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use indexer_state::{State, StateLimits};
use indexer_store::grpc::{RemoteSettings, RemoteStore, StoreServiceSettings};
use indexer_store::{IndexWatch, WatchItem, WatchStream, WatchedState, steady_ms};
use proto_model::{Batch, Revision};
use tokio::time::timeout;

use super::node::{Node, PATIENCE, embedded, quick};

const HOUR: Duration = Duration::from_secs(3600);

fn replica_at_ten() -> Arc<WatchedState> {
    let state = State::new(StateLimits::default());
    Arc::new(WatchedState::replica(state, Revision(10), quick()))
}

async fn serve(replica: &Arc<WatchedState>) -> (Node, RemoteStore) {
    let node = Node::start(&embedded(), replica, StoreServiceSettings::default()).await;
    let client = RemoteStore::connect(RemoteSettings::new(vec![node.address()])).expect("valid");
    (node, client)
}

/// The age of the next item that has a revision, rounded to hours; `None` if it is unknown.
async fn next_age(items: &mut WatchStream) -> Option<u64> {
    loop {
        let item = timeout(PATIENCE, items.next()).await.expect("in time");
        if let WatchItem::Deltas {
            applied_at_ms: at_ms,
            ..
        }
        | WatchItem::Heartbeat { at_ms, .. }
        | WatchItem::SnapshotEnd { at_ms, .. } = item.expect("open").expect("an item")
        {
            let age = Duration::from_millis(steady_ms() - at_ms);
            return (at_ms > 0).then(|| age.div_duration_f64(HOUR).round() as u64);
        }
    }
}

#[tokio::test]
async fn resumed_watch_shows_the_age_of_its_backlog() {
    let replica = replica_at_ten();
    replica.confirm(Revision(11), 3 * HOUR);
    replica.apply(&Batch::default()).expect("open");
    replica.confirm(Revision(11), Duration::ZERO);
    let (_node, client) = serve(&replica).await;

    let mut items = client.watch(Some(Revision(10)));

    assert_eq!(next_age(&mut items).await, Some(3));
    assert_eq!(next_age(&mut items).await, Some(0), "the heartbeat");
}

#[tokio::test]
async fn shared_snapshot_keeps_its_original_age_for_a_later_reader() {
    let replica = replica_at_ten();
    replica.confirm(Revision(10), 2 * HOUR);
    let mut first = replica.watch(None);
    first.next().await.expect("open").expect("it begins");
    replica.apply(&Batch::default()).expect("open");
    replica.confirm(Revision(11), Duration::ZERO);
    let (_node, client) = serve(&replica).await;

    let mut second = client.watch(None);

    assert_eq!(next_age(&mut second).await, Some(2));
}

#[tokio::test]
async fn revision_age_is_that_of_the_last_confirmed_revision_at_or_below_it() {
    let replica = replica_at_ten();
    replica.confirm(Revision(12), 5 * HOUR);
    replica.confirm(Revision(14), HOUR);
    for _ in 11..=14 {
        replica.apply(&Batch::default()).expect("open");
    }

    let mut items = replica.watch(Some(Revision(10)));

    for expected in [None, Some(5), Some(5), Some(1)] {
        assert_eq!(next_age(&mut items).await, expected);
    }
}
