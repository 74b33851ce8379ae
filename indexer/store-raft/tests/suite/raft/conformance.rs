//! The suite of the seams, on one node and on three.

use std::time::Duration;

use indexer_store::conformance::RequiredStoreSetup;
use indexer_store_raft::RaftSettings;
use proto_model::Rules;

use crate::raft::support::{Change, Cluster, wait_for};

/// The cases expect the newest rules from their first batch on.
async fn configured(nodes: u64, setup: RequiredStoreSetup) -> Cluster {
    let cluster = Cluster::of(nodes, change(setup)).await;
    for node in &cluster.nodes {
        wait_for(|| async { (node.store.status().rules == Rules::NEWEST.0).then_some(()) }).await;
    }
    cluster
}

fn change(setup: RequiredStoreSetup) -> Change {
    fn short_log(options: &mut RaftSettings) {
        // Snapshots are written all the time.
        options.tuning.log_bytes.0 = 1 << 16;
        options.log_share_percent = 0;
        options.log_keep_entries = 4;
        // Freshness is not what is tested here, and a large batch takes a while on
        // a busy machine.
        options.tuning.contact_max = Duration::from_secs(60);
    }
    fn short_ring(options: &mut RaftSettings) {
        options.state.ring_bytes = 1 << 14;
    }
    match setup {
        RequiredStoreSetup::Plain => short_log,
        RequiredStoreSetup::ShortRing => short_ring,
    }
}

mod one_node {
    use super::{Cluster, RequiredStoreSetup, configured};

    async fn make(setup: RequiredStoreSetup) -> Cluster {
        configured(1, setup).await
    }

    indexer_store::conformance_suite!(make);
}

mod three_nodes {
    use super::{Cluster, RequiredStoreSetup, configured};

    async fn make(setup: RequiredStoreSetup) -> Cluster {
        configured(3, setup).await
    }

    indexer_store::conformance_suite!(make);
}
