//! Nodes with unequal memory.

use std::sync::atomic::{AtomicU64, Ordering};

use indexer_store::MemoryCapacity;
use indexer_store_raft::RaftSettings;

use crate::raft::batches::message;
use crate::raft::support::{Cluster, wait_for};

/// The blocks that fit into node 3. The others fit 1,000.
static THIRD_FITS: AtomicU64 = AtomicU64::new(400);

fn fitting(blocks: u64) -> Option<MemoryCapacity> {
    Some(MemoryCapacity {
        blocks,
        ..MemoryCapacity::of_node(1 << 30)
    })
}

fn unequal(settings: &mut RaftSettings) {
    settings.state.has_default_blocks = true;
    settings.state.read_capacity = match settings.node_id {
        3 => || fitting(THIRD_FITS.load(Ordering::Relaxed)),
        _ => || fitting(1000),
    };
}

async fn until_limit(cluster: &Cluster, limit: u64) {
    for node in &cluster.nodes {
        wait_for(|| async { (node.store.status().blocks == Some(limit)).then_some(()) }).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn default_block_limit_follows_the_memory_of_the_smallest_running_voter() {
    let cluster = Cluster::of(3, unequal).await;
    until_limit(&cluster, 400).await;
    cluster.append(&message(1, 0, 200)).await;

    THIRD_FITS.store(100, Ordering::Relaxed);
    until_limit(&cluster, 250).await;

    THIRD_FITS.store(2000, Ordering::Relaxed);
    until_limit(&cluster, 1000).await;
}
