//! Leadership transfer.

use std::time::Duration;

use common_server::metrics::Registry;
use indexer_store::{AppendError, IndexWriter};

use crate::raft::batches::one;
use crate::raft::support::{Cluster, PATIENCE};

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn draining_leader_transfers_leadership_and_redirects() {
    let cluster = Cluster::of(3, |_| {}).await;
    cluster.append(&one(1, 0)).await;
    let old = cluster.leader().await;

    old.store.drain(PATIENCE).await;
    assert!(!old.store.leads(), "it leads still");
    let new = cluster.leader().await;
    assert_ne!(new.id, old.id);

    let refused = old.store.append(&one(1, 1)).await;
    let Err(AppendError::NotLeader { leader }) = refused else {
        panic!("a draining node took an append: {refused:?}");
    };
    assert_eq!(leader, Some(new.address.clone()));
    new.store.append(&one(1, 1)).await.expect("appended");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn leadership_transfer_works_with_five_nodes() {
    let cluster = Cluster::of(5, |_| {}).await;
    let old = cluster.leader().await;
    old.store.drain(PATIENCE).await;
    assert!(!old.store.leads(), "it leads still");
    cluster.append(&one(1, 0)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn single_node_drains_without_waiting_for_a_successor() {
    let cluster = Cluster::of(1, |_| {}).await;
    let node = cluster.leader().await;
    // The leader does not wait for a successor that is unavailable.
    node.store.drain(Duration::MAX / 4).await;
    let refused = node.store.append(&one(1, 0)).await;
    assert!(
        matches!(refused, Err(AppendError::NotLeader { leader: None })),
        "{refused:?}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_append_that_a_draining_node_refuses_is_counted() {
    let cluster = Cluster::of(1, |_| {}).await;
    let node = cluster.leader().await;
    node.store.drain(PATIENCE).await;
    assert!(node.store.append(&one(1, 0)).await.is_err());
    let mut registry = Registry::default();
    node.store.register(&mut registry);
    let text = registry.encode().expect("metrics encode");
    let refused = "kvatlas_store_raft_appends_total{outcome=\"NotLeader\"} 1";
    assert!(text.contains(refused), "{text}");
}
