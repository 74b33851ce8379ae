//! An item's timestamp shows its delay in transit, whatever the node's clock skew.

use std::sync::Arc;
use std::time::Duration;

use futures::stream::{self, StreamExt};
use indexer_store::grpc::{RemoteSettings, RemoteStore, StoreServiceSettings};
use indexer_store::{IndexWatch, WatchItem, WatchStream, steady_ms};
use proto_model::Revision;
use tokio::time::timeout;

use super::node::{Node, PATIENCE, embedded};

/// A node whose clock is an hour ahead, and whose items take as many seconds as
/// given until they are sent.
struct Late {
    seconds: Vec<u64>,
}

/// How far ahead the node's clock is.
const AHEAD_MS: u64 = 3_600_000;

impl IndexWatch for Late {
    fn watch_from(&self, _: Option<indexer_store::Position>) -> WatchStream {
        let begun = steady_ms();
        let begin = [
            WatchItem::SnapshotBegin,
            WatchItem::SnapshotEnd(Revision(1), None),
        ];
        let beats = self
            .seconds
            .clone()
            .into_iter()
            .map(move |seconds| WatchItem::Heartbeat {
                revision: Revision(1),
                at_ms: begun + AHEAD_MS - seconds * 1000,
                fingerprint: None,
            });
        stream::iter(begin.into_iter().chain(beats).map(Ok))
            .chain(stream::pending())
            .boxed()
    }
}

#[tokio::test]
async fn a_delay_is_told_apart_from_the_nodes_clock() {
    let node = Node::start(
        &embedded(),
        &Arc::new(Late {
            seconds: vec![0, 30, 0],
        }),
        StoreServiceSettings::default(),
    )
    .await;
    let client = RemoteStore::connect(RemoteSettings::new(vec![node.address()])).expect("valid");
    let begun = steady_ms();
    let mut items = client.watch(None);
    let mut dated = Vec::new();
    while dated.len() < 3 {
        let item = timeout(PATIENCE, items.next()).await.expect("in time");
        if let WatchItem::Heartbeat { at_ms, .. } = item.expect("open").expect("an item") {
            dated.push((at_ms, steady_ms()));
        }
    }
    let slack = Duration::from_secs(1).as_millis() as u64;
    for place in [0, 2] {
        let (at, now) = dated[place];
        assert!(at <= now && at + slack >= begun, "{place}: {dated:?}");
    }
    let (at, now) = dated[1];
    assert!(at + 30_000 <= now + slack, "{dated:?}");
}
