//! This node's view of the Raft cluster: its members and its leader.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;

use indexer_store::fsync::FsyncTimes;
use openraft::errors::{ChangeMembershipError, ClientWriteError, ForwardReason, RaftError};
use openraft::raft::ClientWriteResponse;
use openraft::rt::WatchReceiver;
use openraft::{LinearizerOption, Raft, ServerState};
use parking_lot::Mutex;
use proto_api::v1::{RaftHeader, StoreNode};

use crate::health::NodeHealth;
use crate::rpc::client::{Member, MemberClient};
use crate::settings::RaftSettings;
use crate::state_machine::StateMachine;
use crate::types::{LogId, NodeId, StoredMembership, TypeConfig};

/// Members, each with its report if it answered.
pub(crate) type Reports = Vec<(Member, Option<StoreNode>)>;

type WriteError = RaftError<TypeConfig, ClientWriteError<TypeConfig>>;
pub(crate) type WriteResult = Result<ClientWriteResponse<TypeConfig>, WriteError>;

/// Clones share one Raft cluster view.
#[derive(Clone)]
pub(crate) struct RaftCluster {
    pub(crate) settings: Arc<RaftSettings>,
    pub(crate) raft: Raft<TypeConfig, StateMachine>,
    pub(crate) client: Arc<MemberClient>,
    pub(crate) health: Arc<NodeHealth>,
    /// The current value of the setting `peers`.
    pub(crate) peers: Arc<Mutex<BTreeMap<NodeId, String>>>,
}

impl RaftCluster {
    pub(crate) fn peers(&self) -> BTreeMap<NodeId, String> {
        self.peers.lock().clone()
    }

    pub(crate) fn has_peers(&self) -> bool {
        !self.peers.lock().is_empty()
    }

    /// Of this node's disk.
    pub(crate) fn fsyncs(&self) -> &FsyncTimes {
        self.client.disk.fsyncs()
    }

    pub(crate) fn leads(&self) -> bool {
        self.raft.server_metrics().borrow_watched().state == ServerState::Leader
    }

    /// Repeats a write for as long as openraft refuses it only for the moment, and has not appended
    /// it. The caller must limit the time.
    ///
    /// A leader needs a lease: a majority's answers to messages that it sent within an election
    /// timeout. A new leader has none yet, and one slow fsync can outlast it. For a change of the
    /// members, a leader must also have committed its first entry.
    pub(crate) async fn write_with_lease<F>(&self, write: impl Fn() -> F) -> WriteResult
    where
        F: Future<Output = WriteResult>,
    {
        loop {
            let written = Box::pin(write()).await;

            // Each wait sends heartbeats if the lease has expired. The next write reports any error.
            let max_ack_age = None;
            let sends_heartbeats = true;
            let lease = LinearizerOption::new(max_ack_age, sends_heartbeats);
            match written.as_ref().err().and_then(RaftError::api_error) {
                Some(ClientWriteError::ForwardToLeader(forward))
                    if forward.reason == ForwardReason::LeaseExpired =>
                {
                    let _ = Box::pin(self.raft.get_read_linearizer(lease)).await;
                }
                Some(ClientWriteError::ChangeMembershipError(
                    ChangeMembershipError::UncommittedLeaderLog(_),
                )) => {
                    let _ = Box::pin(self.raft.ensure_linearizable(lease)).await;
                }
                _ => return written,
            }
        }
    }

    /// The leader; may be this node.
    pub(crate) fn leader(&self) -> Option<Member> {
        let leader = self.raft.server_metrics().borrow_watched().current_leader?;
        self.member(leader)
    }

    pub(crate) fn membership(&self) -> Arc<StoredMembership> {
        let metrics = self.raft.server_metrics();
        Arc::clone(&metrics.borrow_watched().membership_config)
    }

    pub(crate) fn members(&self) -> Vec<Member> {
        let membership = self.membership();
        let nodes = membership.membership().nodes();
        nodes.map(|(id, node)| Member::new(*id, node)).collect()
    }

    pub(crate) fn member(&self, id: NodeId) -> Option<Member> {
        let membership = self.membership();
        let node = membership.membership().get_node(&id)?;
        Some(Member::new(id, node))
    }

    pub(crate) fn voters(&self) -> BTreeSet<NodeId> {
        self.membership().membership().voter_ids().collect()
    }

    /// Whether these nodes include a majority of the voters, and in a joint configuration of each set
    /// of voters.
    pub(crate) fn is_majority(&self, nodes: &BTreeSet<NodeId>) -> bool {
        let membership = self.membership();
        let mut configs = membership.membership().get_joint_config().iter();
        configs.all(|voters| voters.intersection(nodes).count() > voters.len() / 2)
    }

    /// Whether this node votes. A node that catches up passes through old memberships, in which its
    /// id may be that of a voter with another directory.
    pub(crate) fn is_voter(&self) -> bool {
        let id = self.settings.node_id;
        let membership = self.membership();
        let own = membership.membership().get_node(&id);
        own.is_some_and(|own| own.directory == self.client.disk.identity())
            && membership.voter_ids().any(|voter| voter == id)
    }

    /// The voters once a joint configuration is completed.
    pub(crate) fn final_voters(&self) -> BTreeSet<NodeId> {
        let membership = self.membership();
        let last = membership.membership().get_joint_config().last();
        last.cloned().unwrap_or_default()
    }

    pub(crate) fn is_joint(&self) -> bool {
        self.membership().membership().get_joint_config().len() > 1
    }

    pub(crate) fn others(&self) -> Vec<Member> {
        let mut members = self.members();
        members.retain(|member| member.id != self.settings.node_id);
        members
    }

    pub(crate) fn other_voters(&self) -> Vec<Member> {
        let voters = self.voters();
        let mut others = self.others();
        others.retain(|other| voters.contains(&other.id));
        others
    }

    /// Records the address that the sender claims, if both directory ids prove it to be a member.
    pub(crate) fn record_address(&self, header: &RaftHeader) {
        let known = self.member(header.from);
        let is_member = known.is_some_and(|known| known.directory.0 == header.from_directory);
        if is_member && header.to_directory == self.client.disk.identity().0 {
            let addresses = &self.client.addresses;
            addresses.claim(header.from, &header.from_address);
        }
    }

    /// Where this node reaches the members now.
    pub(crate) fn addresses(&self) -> HashMap<NodeId, String> {
        let members = self.members().into_iter();
        members
            .map(|member| (member.id, self.client.addresses.current(&member)))
            .collect()
    }

    pub(crate) fn last_log(&self) -> Option<LogId> {
        self.raft.data_metrics().borrow_watched().last_log
    }

    /// At the leader: log entries that each node has not acknowledged; `None` if it has
    /// acknowledged nothing.
    pub(crate) fn replication_lags(&self) -> BTreeMap<NodeId, Option<u64>> {
        let metrics = self.raft.metrics().borrow_watched().clone();
        let last = metrics.last_log_index.unwrap_or(0);
        let lag = |matching: Option<LogId>| Some(last.saturating_sub(matching?.index));

        let replication = metrics.replication.unwrap_or_default();
        let lags = replication.into_iter();
        lags.map(|(id, matching)| (id, lag(matching))).collect()
    }

    /// Whether this member, and not some other node, answers at the address.
    pub(crate) async fn is_at(&self, member: &Member, address: &str) -> bool {
        let report = self.client.inspect(&Member::at(member.id, address)).await;

        // A restarted node may not know its Raft cluster id until it hears from a leader.
        let mine = self.health.cluster().map(|cluster| cluster.0);
        report.is_ok_and(|report| {
            let known = mine.zip(report.cluster);
            report.node_id == member.id
                && known.is_none_or(|(mine, theirs)| mine == theirs)
                && report.directory.is_none_or(|id| id == member.directory.0)
        })
    }
}
