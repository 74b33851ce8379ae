//! Recovery from one node of a lost cluster.

use std::time::Duration;

use futures::FutureExt;
use futures::future::select_all;
use indexer_store::IndexWriter;
use indexer_store_raft::{RaftSettings, recover};
use tokio::net::TcpListener;
use tokio::time::timeout;

use crate::raft::batches::{one, publisher};
use crate::raft::support::{Cluster, TestNode, wait_for};

const LIMIT: Duration = Duration::from_secs(60);

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn recovery_from_one_survivor_keeps_the_index_and_fences_old_nodes() {
    let mut cluster = Cluster::of(3, |_| {}).await;
    let mut before = cluster.append(&one(1, 0)).await.revision;
    for sequence in 1..20 {
        before = cluster.append(&one(1, sequence)).await.revision;
    }
    let survivor = cluster.follower().await.id;
    wait_for(|| async {
        let cursor = cluster.node(survivor).store.cursor(&publisher(1));
        cursor.is_some_and(|cursor| cursor.next == 20).then_some(())
    })
    .await;
    let old = cluster.node(survivor).store.status().cluster;
    let mut lost: Vec<_> = (1..=3).filter(|id| *id != survivor).collect();
    let addresses: Vec<_> = (1..=3).map(|id| cluster.kill(id)).collect();

    let folder = tempfile::tempdir().expect("a directory");
    let data = folder.path().join("node");
    // Where the others look for it.
    let address = &addresses[usize::try_from(survivor).expect("small") - 1];
    let settings = RaftSettings::new(survivor, address, &data);
    let from = cluster.data(survivor);
    let recovered = recover(&from, &settings).await.expect("recovered");
    assert_eq!(recovered.publishers, 1);
    let again = recover(&from, &settings).await.expect_err("not empty");
    assert!(again.to_string().contains("empty directory"), "{again}");

    let outside = wait_for(|| async { TcpListener::bind(address).await.ok() }).await;
    let node = TestNode::start(survivor, &data, outside, None, |_| {}).await;
    wait_for(|| async { node.store.unready().is_none().then_some(()) }).await;
    // The two abandoned nodes are a majority of the old cluster.
    for id in &lost {
        let address = &addresses[usize::try_from(*id).expect("small") - 1];
        cluster.restart(*id, address).await;
    }
    while !lost.is_empty() {
        let failing = lost
            .iter()
            .map(|id| cluster.node(*id).store.failed().boxed());
        let ended = timeout(LIMIT, select_all(failing)).await;
        let (reason, at, _) = ended.expect("two stores at a time");
        assert!(reason.contains("goes on as cluster"), "{reason}");
        // As its process does then.
        cluster.kill(lost.remove(at));
    }
    assert_ne!(node.store.status().cluster, old);
    let appended = node.store.append(&one(1, 20)).await.expect("it leads");
    assert_eq!(appended.outcomes[0].applied, 1, "the index is not whole");
    assert!(appended.revision > before, "readers would be taken back");
}
