//! When this node campaigns for leadership, and the pre-vote before it.
//!
//! Without a pre-vote, a node that was frozen or partitioned would unseat a leader that the other
//! nodes still hear. A node that has not heard from a leader for a random time between `timeout_min`
//! and `timeout_max` first asks the other voters, and campaigns only if a majority would vote for it.
//!
//! openraft's own timer and pre-vote are off. They begin only after the voters' lease and one more
//! timeout (`Engine::election_deadline`). With the lease of 800 ms that the defaults ask for, that is
//! 1.0 to 1.6 s after a leader's last message, instead of 0.8 to 1.5 s.
//!
//! Voters refuse if their log is longer, and for `timeout_min` after a leader's last message. So a
//! lost leader is replaced within `timeout_max` plus the time of the election. A node that
//! oversleeps its timer by much was suspended, and waits again. `keep_alive` holds the timer while
//! disks are slow.

use std::collections::BTreeSet;
use std::time::Duration;

use futures::StreamExt;
use futures::future::join_all;
use futures::stream::FuturesUnordered;
use indexer_store::fsync::SLOW_FSYNC;
use openraft::raft::TransferLeaderRequest;
use openraft::rt::WatchReceiver;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;
use tonic::Status;

use super::keep_alive::{leader_alive_at, waited_for_disk_at};
use crate::cluster::RaftCluster;
use crate::rpc::client::{Member, within};
use crate::rpc::wire;
use crate::types::{LogId, NodeId, jitter};

/// This module does its own pre-vote, which also allows for slow disks.
const OPENRAFT_PRE_VOTE: bool = false;

/// The answer to a pre-vote.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) enum PreVoteAnswer {
    Granted,
    LeaderHeard,
    /// The candidate's log is shorter than the voter's, or the voter waits for its disk, and so may
    /// lack a leader's message. Other voters can still make a majority.
    LogBehind,
}

/// Campaigns whenever no leader is heard, until the node stops.
pub(crate) async fn campaign(cluster: RaftCluster) {
    let settings = &cluster.settings.tuning;
    let spread = settings.election_timeout_max - settings.election_timeout_min;
    // The start counts as a leader's message, so that a restart triggers no election.
    let mut timer_started_at = Instant::now();

    loop {
        let mut timeout = settings.election_timeout_min + jitter(spread);
        if cluster.fsyncs().latest() >= SLOW_FSYNC {
            // Nodes with fast disks campaign first, and a candidate waits for its voters' fsyncs.
            timeout += spread;
        }

        let silence_began_at = silent_since(&cluster, timer_started_at);
        let now = Instant::now();
        let remaining = (silence_began_at + timeout).saturating_duration_since(now);

        if !remaining.is_zero() {
            tokio::time::sleep(remaining).await;
            if now.elapsed() > remaining + settings.election_timeout_min / 2 {
                // This process was not running, so a leader may have sent messages.
                timer_started_at = Instant::now();
            }
            if silent_since(&cluster, timer_started_at) > silence_began_at {
                continue;
            }
        }

        timer_started_at = Instant::now();
        let would_win = can_campaign(&cluster) && pre_vote(&cluster).await;

        // A campaign would unseat a leader that this node has heard, or voted for, meanwhile.
        let is_still_silent = silent_since(&cluster, timer_started_at) == timer_started_at;
        if would_win && is_still_silent {
            tracing::info!("no leader is heard; standing for election");
            if cluster
                .raft
                .trigger()
                .elect(OPENRAFT_PRE_VOTE)
                .await
                .is_err()
            {
                return;
            }
        }
    }
}

/// The latest of a leader's last message, this node's last long write, its last vote, and the timer's
/// start. The vote gives its candidate the time to win.
fn silent_since(cluster: &RaftCluster, timer_started_at: Instant) -> Instant {
    let restarts = [
        leader_alive_at(cluster),
        waited_for_disk_at(cluster),
        cluster.client.disk.voted_at(),
    ];
    restarts
        .into_iter()
        .flatten()
        .fold(timer_started_at, Instant::max)
}

fn can_campaign(cluster: &RaftCluster) -> bool {
    !cluster.leads()
        && !cluster.health.appends_paused()
        && !cluster.health.removed()
        && cluster.health.ended().is_none()
        && cluster.fsyncs().hung_for().is_none()
        && cluster.is_voter()
}

/// The answer to a candidate whose log ends at `last`. The membership plays no part, as in
/// openraft's votes: this node may have missed the change that made the candidate a voter.
pub(crate) fn reply_to_pre_vote(cluster: &RaftCluster, last: Option<LogId>) -> PreVoteAnswer {
    let lease = cluster.settings.tuning.election_timeout_min;
    let is_recent = |time: Instant| time.elapsed() < lease;
    let waits_for_disk =
        waited_for_disk_at(cluster).is_some_and(is_recent) || cluster.fsyncs().hung_for().is_some();

    if leader_alive_at(cluster).is_some_and(is_recent) {
        PreVoteAnswer::LeaderHeard
    } else if waits_for_disk || last < cluster.last_log() {
        PreVoteAnswer::LogBehind
    } else {
        PreVoteAnswer::Granted
    }
}

/// Whether a majority would vote for this node.
async fn pre_vote(cluster: &RaftCluster) -> bool {
    let last = cluster.last_log();
    let limit = cluster.settings.tuning.election_timeout_min / 2;

    let others = cluster.other_voters().into_iter();
    let asked =
        others.map(|other| async move { (other.id, ask(cluster, &other, last, limit).await) });
    let mut asked: FuturesUnordered<_> = asked.collect();

    let mut granted = BTreeSet::from([cluster.settings.node_id]);
    loop {
        if cluster.is_majority(&granted) {
            return true;
        }

        match asked.next().await {
            Some((id, Ok(PreVoteAnswer::Granted))) => {
                granted.insert(id);
            }
            Some((_, Ok(PreVoteAnswer::LeaderHeard))) | None => return false,
            Some((_, Ok(PreVoteAnswer::LogBehind) | Err(_))) => {}
        }
    }
}

/// The members that answer, this node included.
pub(crate) async fn answering(cluster: &RaftCluster) -> BTreeSet<NodeId> {
    let limit = cluster.settings.tuning.election_timeout_max * 2;
    let asked = cluster
        .others()
        .into_iter()
        .map(|other| async move { answers(cluster, &other, limit).await.then_some(other.id) });

    let others = join_all(asked).await.into_iter().flatten();
    others.chain([cluster.settings.node_id]).collect()
}

/// Whether the member answers from the directory that it was added with. A pre-vote for an empty log
/// checks that, and changes nothing.
pub(super) async fn answers(cluster: &RaftCluster, member: &Member, limit: Duration) -> bool {
    ask(cluster, member, None, limit).await.is_ok()
}

/// Sends one pre-vote request. `Canvass` is the released name of that call.
async fn ask(
    cluster: &RaftCluster,
    voter: &Member,
    last: Option<LogId>,
    limit: Duration,
) -> Result<PreVoteAnswer, Status> {
    let (mut stub, call) = cluster.client.call(voter, wire::encode(&last))?;
    let reply = within(limit, stub.canvass(call)).await;
    let reply = reply.inspect_err(|status| cluster.client.end_if_replaced(status))?;
    wire::decode(&reply.payload)
}

/// The receiving side of a leadership transfer: campaigns as soon as this node's log is as long as
/// the leader's.
pub(crate) async fn take_over(
    cluster: &RaftCluster,
    from: NodeId,
    last: Option<LogId>,
) -> Result<(), Status> {
    let raft = &cluster.raft;
    let server = raft.server_metrics().borrow_watched().clone();
    if server.current_leader != Some(from) {
        return Err(Status::failed_precondition(
            "asked by a node that does not lead",
        ));
    }

    let mut metrics = raft.data_metrics();
    let caught_up = metrics.wait_until(|metrics| metrics.last_log >= last);
    let limit = cluster.settings.tuning.election_timeout_max;
    let is_caught_up = matches!(tokio::time::timeout(limit, caught_up).await, Ok(Ok(_)));
    if !is_caught_up || !cluster.is_voter() {
        return Err(Status::failed_precondition("not caught up"));
    }

    tracing::info!(leader = from, "the leader goes; standing for election");
    // With a log position, openraft would also wait for this node's fsync, and give up on a slow disk.
    let request = TransferLeaderRequest::new(server.vote, cluster.settings.node_id, None);
    let started = raft.handle_transfer_leader(request).await;
    started
        .map_err(|error| Status::unavailable(error.to_string()))?
        .map_err(|error| Status::failed_precondition(error.to_string()))
}
