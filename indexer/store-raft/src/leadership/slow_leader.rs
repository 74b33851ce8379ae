//! A leader whose disk alone is slow transfers the leadership.
//!
//! Every commit waits for the leader's disk, but only for the faster half of the followers' disks.
//! So a transfer helps if a majority without this node is much faster.
//!
//! The transfer needs a majority that is four times as fast. If the leader's disk hangs, the others
//! elect a leader within 4 s. A minority of slow or hanging followers does not slow writes, and
//! scorers leave a node that is 5 s behind.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use indexer_store::fsync::SLOW_FSYNC;
use tokio::time::sleep;

use super::keep_alive::exchange_keep_alives;
use super::transfer::LeadershipTransfer;
use crate::cluster::RaftCluster;
use crate::health::millis;
use crate::types::NodeId;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// Volumes with the same writes are throttled at nearly the same time, so one check is not enough.
const CHECKS_IN_A_ROW: u32 = 3;

/// How many times as fast the other disks must be.
const SPEEDUP_MIN: u32 = 4;

/// The log entries that a voter may lack. One that is further behind cannot take over soon.
const LAG_MAX: u64 = 8;

const TRANSFER_TIMEOUT: Duration = Duration::from_secs(10);

/// Compares the disks whenever this node leads with a slow one, until the node stops.
pub(crate) async fn yield_to_faster_disks(transfer: Arc<LeadershipTransfer>) {
    let cluster = &transfer.cluster;
    let mut checks = 0;
    loop {
        sleep(CHECK_INTERVAL).await;
        if cluster.fsyncs().hung_for().is_some() {
            // A hung leader must stay silent, so that the others elect.
            continue;
        }
        let Some(successor) = faster_successor(cluster).await else {
            checks = 0;
            continue;
        };

        checks += 1;
        if checks == CHECKS_IN_A_ROW {
            checks = 0;
            tracing::warn!(
                successor,
                fsync_ms = millis(cluster.fsyncs().typical()),
                "this leader's disk is much slower than the others; transferring the leadership"
            );
            transfer.step_down(TRANSFER_TIMEOUT, Some(successor)).await;
        }
    }
}

async fn faster_successor(cluster: &RaftCluster) -> Option<NodeId> {
    // When all disks recover, the typical time is still high.
    let own = cluster.fsyncs().typical().min(cluster.fsyncs().latest());
    if own < SLOW_FSYNC || !cluster.leads() || cluster.health.appends_paused() {
        return None;
    }

    let mut faster = exchange_keep_alives(cluster).await;
    let lags = cluster.replication_lags();
    faster.retain(|id, fsync| {
        let lag = lags.get(id).copied().flatten();
        *fsync < own / SPEEDUP_MIN && lag.is_some_and(|lag| lag <= LAG_MAX)
    });

    let ids: BTreeSet<NodeId> = faster.keys().copied().collect();
    let (fastest, _) = faster.into_iter().min_by_key(|(_, fsync)| *fsync)?;
    cluster.is_majority(&ids).then_some(fastest)
}
