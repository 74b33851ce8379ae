//! Nodes that come back with their data under other addresses, and addresses of other stores.

use std::time::Duration;

use futures::StreamExt;
use indexer_store::grpc::{RemoteSettings, RemoteStore};
use indexer_store::{IndexWatch, IndexWriter};
use indexer_store_raft::{AdminError, RefusalReason};

use crate::raft::batches::one;
use crate::raft::support::{Cluster, wait_for};

/// Stops these nodes, and starts them again with their data at new ports.
async fn relocate(cluster: &mut Cluster, ids: &[u64]) {
    for id in ids {
        cluster.kill(*id);
    }
    for id in ids {
        cluster.add(*id).await;
    }
}

/// Waits until all nodes have the leader's own address from the membership.
async fn recorded(cluster: &Cluster) {
    wait_for(|| async {
        let leader = cluster.leader().await.address.clone();
        let mut nodes = cluster.nodes.iter();
        nodes
            .all(|node| node.store.leader().as_ref() == Some(&leader))
            .then_some(())
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_majority_that_moves_is_found_by_the_node_that_stays() {
    let mut cluster = Cluster::of(3, |_| {}).await;
    cluster.append(&one(1, 0)).await;
    let stays = cluster.follower().await.id;
    let moved: Vec<_> = (1..=3).filter(|id| *id != stays).collect();
    relocate(&mut cluster, &moved).await;
    cluster.ready().await;
    recorded(&cluster).await;
    let appended = cluster.append(&one(1, 1)).await;
    assert_eq!(appended.outcomes[0].applied, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn cluster_recovers_by_address_updates_after_all_nodes_move() {
    let mut cluster = Cluster::of(3, |_| {}).await;
    cluster.append(&one(1, 0)).await;
    relocate(&mut cluster, &[1, 2, 3]).await;

    let admin = cluster.node(1).admin();
    let wrong = admin.update(2, &cluster.node(3).address).await;
    let refused = |error: &AdminError| {
        let bad_node = RefusalReason::BadNode;
        matches!(error, AdminError::Refused { reason, .. } if *reason == bad_node)
    };
    assert!(wrong.as_ref().is_err_and(refused), "{wrong:?}");

    for id in [2, 3] {
        let address = cluster.node(id).address.clone();
        admin.update(id, &address).await.expect("it is there");
    }

    cluster.ready().await;
    recorded(&cluster).await;
    let appended = cluster.append(&one(1, 1)).await;
    assert_eq!(appended.outcomes[0].applied, 1);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn store_guard_refuses_the_appends_and_watches_of_another_stores_client() {
    let cluster = Cluster::of(1, |_| {}).await;
    let node = cluster.node(1);
    let mut settings = RemoteSettings::new(vec![node.address.clone()]);
    settings.append_deadline = Duration::from_millis(500);
    settings.watch_patience = Duration::from_millis(1);
    let client = RemoteStore::connect(settings).expect("valid");

    client.learn_members(Some("00000000000000ab"), Vec::new());
    client.append(&one(1, 0)).await.expect_err("refused");
    let first = client.watch(None).next().await.expect("an item");
    let refusal = first.expect_err("refused").to_string();
    assert!(refusal.contains("00000000000000ab"), "{refusal}");

    client.learn_members(node.store.status().cluster.as_deref(), Vec::new());
    wait_for(|| async { client.append(&one(1, 0)).await.ok() }).await;
}
