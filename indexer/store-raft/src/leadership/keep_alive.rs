//! Keeps the election timers from running out while nodes wait for their disks.
//!
//! openraft neither sends heartbeats nor reads messages while it writes. So a slow write
//!
//! - holds its own node's timer, because a leader's message may be waiting;
//! - makes a leader or candidate send keep-alives beside the log, which hold the voters' timers.
//!
//! Both end when the write has taken [`HUNG_FSYNC`], so that a leader with a hung disk is replaced.
//! With fast disks nothing is sent.
//!
//! A keep-alive only postpones elections. It never reaches openraft, and confirms neither a commit
//! nor a quorum, so Raft's safety and the age of answers do not depend on it.

use std::collections::BTreeMap;
use std::time::Duration;

use futures::future::join_all;
use indexer_store::fsync::HUNG_FSYNC;
use tokio::time::{Instant, sleep_until};
use tonic::Status;

use crate::cluster::RaftCluster;
use crate::rpc::client::{Member, within};
use crate::rpc::wire;
use crate::types::{NodeId, Vote};

/// A write holds election timers from this time on. Several shorter ones in a row fit into an
/// election timeout.
const LONG_WRITE: Duration = Duration::from_millis(50);

/// Sends keep-alives whenever they are due, until the node stops.
pub(crate) async fn send_keep_alives(cluster: RaftCluster) {
    loop {
        let next_at = Instant::now() + cluster.settings.tuning.heartbeat_interval;
        send_if_due(&cluster).await;
        sleep_until(next_at).await;
    }
}

/// When a leader or candidate, which may be this node, was last known to be alive.
pub(super) fn leader_alive_at(cluster: &RaftCluster) -> Option<Instant> {
    let health = &cluster.health;
    let heard_at = health.leader_heard_at().max(health.keep_alive_at());
    heard_at.max(own_vote(cluster).and_then(|_| waited_for_disk_at(cluster)))
}

/// This node's vote, if it leads or campaigns.
fn own_vote(cluster: &RaftCluster) -> Option<Vote> {
    let vote = cluster.client.disk.latest_vote();
    vote.filter(|vote| vote.leader_id().node_id == cluster.settings.node_id)
}

/// The last moment of a long write, or the moment at which the running one began to hang.
pub(super) fn waited_for_disk_at(cluster: &RaftCluster) -> Option<Instant> {
    if let Some(hung_for) = cluster.fsyncs().hung_for() {
        return Instant::now().checked_sub(hung_for - HUNG_FSYNC);
    }

    let writes = cluster.fsyncs().latest_writes();
    writes
        .filter(|write| write.took >= LONG_WRITE)
        .map(|write| write.began_at + write.took)
        .max()
}

async fn send_if_due(cluster: &RaftCluster) {
    let interval = cluster.settings.tuning.heartbeat_interval;
    if waited_for_disk_at(cluster).is_some_and(|waited_at| waited_at.elapsed() < interval) {
        exchange_keep_alives(cluster).await;
    }
}

/// Sends keep-alives if this node leads or campaigns. Returns the latest fsync of each voter that
/// answers within a heartbeat.
pub(super) async fn exchange_keep_alives(cluster: &RaftCluster) -> BTreeMap<NodeId, Duration> {
    let Some(vote) = own_vote(cluster) else {
        return BTreeMap::new();
    };

    let sent = cluster.other_voters().into_iter().map(|voter| async move {
        let fsync = send(cluster, &voter, vote).await.ok()?;
        Some((voter.id, fsync))
    });
    join_all(sent).await.into_iter().flatten().collect()
}

async fn send(cluster: &RaftCluster, voter: &Member, vote: Vote) -> Result<Duration, Status> {
    let (mut stub, call) = cluster.client.call(voter, wire::encode(&vote))?;
    let limit = cluster.settings.tuning.heartbeat_interval;
    let reply = within(limit, stub.keep_alive(call)).await?;
    wire::decode(&reply.payload)
}

/// Takes a keep-alive, unless its sender has been superseded. Returns this node's latest fsync.
pub(crate) fn reply_to_keep_alive(cluster: &RaftCluster, vote: Vote) -> Duration {
    if Some(vote) >= cluster.client.disk.latest_vote() {
        cluster.health.hear_keep_alive();
    }
    cluster.fsyncs().latest()
}
