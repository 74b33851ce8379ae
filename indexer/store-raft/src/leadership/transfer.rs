//! Leadership transfer, before a leader shuts down or is removed, and by command.
//!
//! ```text
//!  refuse new appends ─▶ finish those in flight ─▶ ask the follower with the longest log
//!  to campaign ─▶ vote for it, and follow
//! ```
//!
//! For `timeout_min` after a leader's message, a follower refuses other candidates, unless their
//! request names that leader's vote. The successor's request does, so the heartbeats go on. Among
//! five voters with some of 0.6.0, the transfer can therefore end in an ordinary election.
//!
//! openraft's `transfer_leader` is not used at the leader. If the successor failed, only openraft's
//! own election timer would let the leader take writes again.

use std::sync::Arc;
use std::time::Duration;

use openraft::ServerState;
use openraft::rt::WatchReceiver;
use tonic::Status;

use crate::cluster::RaftCluster;
use crate::proposals::ProposalQueue;
use crate::rpc::client::{Member, within};
use crate::rpc::wire;
use crate::types::{NodeId, Vote};

/// The successor and a voter each save a vote, the election's result and the first entry, in turn.
const ELECTION_WRITES: u32 = 6;

pub(crate) struct LeadershipTransfer {
    pub(crate) cluster: RaftCluster,
    pub(crate) proposals: Arc<ProposalQueue>,
}

impl LeadershipTransfer {
    /// Refuses appends from now on, and transfers the leadership within `limit`.
    pub(crate) async fn drain(&self, limit: Duration) {
        self.cluster.health.pause_appends();

        let transferred = tokio::time::timeout(limit, self.transfer(None)).await;
        if transferred.is_err() {
            tracing::warn!("nobody took the leadership over within {limit:?}");
        }
    }

    /// Refuses appends until another node leads or `limit` has passed. Returns whether
    /// another node leads.
    pub(crate) async fn step_down(&self, limit: Duration, to: Option<NodeId>) -> bool {
        let transferred = tokio::time::timeout(limit, self.transfer(to)).await;
        transferred.is_ok() && !self.cluster.leads()
    }

    /// Returns when this node does not lead, or when there is no other voter.
    async fn transfer(&self, to: Option<NodeId>) {
        let _guard = AppendPauseGuard::begin(self);
        self.proposals.idle().await;
        if !self.cluster.leads() || self.cluster.other_voters().is_empty() {
            return;
        }

        let timeout = self.cluster.settings.tuning.election_timeout_min;
        // A successor refuses a leader that it has not heard yet, so a new leader waits.
        let leading_for = self.cluster.health.leading_for().unwrap_or_default();
        tokio::time::sleep(timeout.saturating_sub(leading_for)).await;

        let mut tries = 0_usize;
        while self.cluster.leads() {
            let successors = self.successors(to);
            if successors.is_empty() {
                return;
            }

            // Without heartbeats the followers' leases expire, so that any voter may be elected.
            if tries > 0 {
                self.cluster.raft.runtime_config().heartbeat(false);
                tokio::time::sleep(timeout).await;
            }

            // Each try takes the next best successor.
            let successor = &successors[tries % successors.len()];
            let address = successor.address.clone();
            self.cluster.health.set_successor(Some(address));
            match self.ask_to_campaign(successor).await {
                Ok(()) => self.wait_for_other_leader(timeout).await,
                Err(status) => {
                    let reason = status.message();
                    tracing::info!(successor = successor.id, "does not take over: {reason}");
                }
            }
            tries += 1;
        }

        // This node stops leading when the election begins. Callers need the winner's address.
        let limit = self.cluster.settings.tuning.election_timeout_max * 3;
        self.wait_for_other_leader(limit).await;
    }

    /// `to`, or else the other voters that stay, the one with the longest log first.
    fn successors(&self, to: Option<NodeId>) -> Vec<Member> {
        let lags = self.cluster.replication_lags();
        let mut successors = self.cluster.other_voters();
        let staying = self.cluster.final_voters();

        successors
            .retain(|voter| staying.contains(&voter.id) && to.is_none_or(|to| to == voter.id));
        successors.sort_by_key(|voter| lags.get(&voter.id).copied().flatten().unwrap_or(u64::MAX));
        successors
    }

    async fn ask_to_campaign(&self, successor: &Member) -> Result<(), Status> {
        let last = wire::encode(&self.cluster.last_log());
        let (mut stub, call) = self.cluster.client.call(successor, last)?;
        let limit = self.cluster.settings.tuning.election_timeout_max;
        within(limit, stub.stand_for_election(call)).await?;
        Ok(())
    }

    /// Waits for `limit`, and for the writes of an election.
    async fn wait_for_other_leader(&self, limit: Duration) {
        let limit = limit + self.cluster.fsyncs().latest() * ELECTION_WRITES;
        let id = self.cluster.settings.node_id;
        let mut metrics = self.cluster.raft.server_metrics();
        let other_leads = metrics.wait_until(|metrics| {
            metrics.state != ServerState::Leader
                && metrics.current_leader.is_some_and(|leader| leader != id)
        });
        // The caller checks whether the transfer succeeded.
        let _ = tokio::time::timeout(limit, other_leads).await;
    }
}

/// This node's vote, while it leads and has asked a successor to campaign. A successor of 0.6.0 does
/// not name that vote itself, and a leader that a majority answers would refuse it.
pub(crate) fn transferring_vote(cluster: &RaftCluster) -> Option<Vote> {
    cluster.health.successor()?;
    let vote = cluster.client.disk.latest_vote();
    vote.filter(|vote| vote.leader_id.node_id == cluster.settings.node_id)
}

/// Pauses appends during a transfer. Dropping it resumes appends and heartbeats.
struct AppendPauseGuard<'a>(&'a RaftCluster);

impl<'a> AppendPauseGuard<'a> {
    fn begin(transfer: &'a LeadershipTransfer) -> Self {
        transfer.cluster.health.pause_appends();
        Self(&transfer.cluster)
    }
}

impl Drop for AppendPauseGuard<'_> {
    fn drop(&mut self) {
        self.0.raft.runtime_config().heartbeat(true);
        self.0.health.set_successor(None);
        self.0.health.resume_appends();
    }
}
