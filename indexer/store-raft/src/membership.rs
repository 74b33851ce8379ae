//! Changes of the membership, and what each one requires.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use indexer_store::host_and_port;
use openraft::ChangeMembers;
use openraft::error::{ChangeMembershipError, ClientWriteError, InitializeError, RaftError};
use proto_api::v1::{StoreMember, StoreRefusal, StoreRefusalReason};

use crate::cluster::Cluster;
use crate::leadership_transfer::LeadershipTransfer;
use crate::peers::{Peer, within};
use crate::types::{DirectoryId, NodeId, RaftNode};

/// How long a change may take to be committed.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);

/// How long notifying a removed node may take.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(2);

/// A learner that lags by more log entries is not promoted.
const LAG_MAX: u64 = 256;

/// A larger cluster is slower without being safer.
const NODES_MAX: usize = 16;

/// The outcome of a change; an error is sent to the operator.
pub(crate) type Changed = Result<(), StoreRefusal>;

fn refusal(reason: StoreRefusalReason, message: impl Into<String>) -> StoreRefusal {
    StoreRefusal {
        reason: reason.into(),
        message: message.into(),
        leader: String::new(),
    }
}

fn refuse<T>(reason: StoreRefusalReason, message: impl Into<String>) -> Result<T, StoreRefusal> {
    Err(refusal(reason, message))
}

pub(crate) struct MembershipChanges {
    pub(crate) cluster: Cluster,
    pub(crate) transfer: Arc<LeadershipTransfer>,
}

impl MembershipChanges {
    /// Creates a cluster of this node and `members`, none of which may have been in a cluster.
    pub(crate) async fn initialise(&self, members: Vec<StoreMember>) -> Changed {
        const IN_A_CLUSTER: &str = "this node is in a cluster already; add others with join";
        use StoreRefusalReason::{AlreadyInitialised, Invalid};
        let mut members = self.first_members(members)?;
        if matches!(Box::pin(self.cluster.raft.is_initialized()).await, Ok(true)) {
            return refuse(AlreadyInitialised, IN_A_CLUSTER);
        }
        for (id, node) in &mut members {
            node.directory = if *id == self.cluster.settings.node_id {
                self.cluster.peers.disk.identity()
            } else {
                let advice = "join this node to that one";
                self.check_new_member(*id, &node.addr, advice).await?
            };
        }
        match Box::pin(self.cluster.raft.initialize(members)).await {
            Ok(()) => Ok(()),
            Err(RaftError::APIError(InitializeError::NotAllowed(_))) => {
                refuse(AlreadyInitialised, IN_A_CLUSTER)
            }
            Err(error) => refuse(Invalid, error.to_string()),
        }
    }

    fn first_members(
        &self,
        members: Vec<StoreMember>,
    ) -> Result<BTreeMap<NodeId, RaftNode>, StoreRefusal> {
        let invalid = |message: String| refusal(StoreRefusalReason::Invalid, message);
        let (id, advertise) = (
            self.cluster.settings.node_id,
            &self.cluster.settings.advertise,
        );
        if members.len() > NODES_MAX {
            return Err(invalid(format!("at most {NODES_MAX} nodes")));
        }
        let mut nodes = BTreeMap::new();
        for member in members {
            check_member(&member)?;
            let number = member.node_id;
            let node = without_directory(member.address);
            if nodes.insert(number, node).is_some() {
                return Err(invalid(format!("node {number} is named twice")));
            }
        }
        let addresses: BTreeSet<_> = nodes.values().map(|node| &node.addr).collect();
        if addresses.len() != nodes.len() {
            return Err(invalid("two nodes have one address".into()));
        }
        if nodes.is_empty() {
            nodes.insert(id, without_directory(advertise.clone()));
        }
        match nodes.get(&id) {
            None => Err(invalid(format!(
                "this is node {id}, which is not among the members; ask one of them"
            ))),
            Some(node) if node.addr != *advertise => Err(invalid(format!(
                "node {id} advertises {advertise}, not {}",
                node.addr
            ))),
            Some(_) => Ok(nodes),
        }
    }

    /// Adds a node as a learner.
    pub(crate) async fn join(&self, member: StoreMember) -> Changed {
        use StoreRefusalReason::{Invalid, Taken};
        check_member(&member)?;
        self.must_lead()?;
        let StoreMember { node_id, address } = member;
        let members = self.cluster.members();
        for Peer {
            id, address: known, ..
        } in &members
        {
            let (same_id, same_address) = (*id == node_id, *known == address);
            if same_id != same_address {
                let what = "remove it, or name its address by update";
                return refuse(Taken, format!("node {id} is at {known}; {what}"));
            }
            if same_id && self.cluster.voters().contains(id) {
                let what = "is a member with a vote already";
                return refuse(Taken, format!("node {id} at {known} {what}"));
            }
            if same_id {
                return Ok(());
            }
        }
        if members.len() >= NODES_MAX {
            return refuse(Invalid, format!("at most {NODES_MAX} nodes"));
        }
        let advice = "give it an empty directory";
        let node = RaftNode {
            directory: self.check_new_member(node_id, &address, advice).await?,
            addr: address,
        };
        self.changed(self.cluster.raft.add_learner(node_id, node, false))
            .await
    }

    /// Switches to a member's new address, and sends it this node's address. The module `addresses`
    /// spreads the change.
    pub(crate) async fn update(&self, member: StoreMember) -> Changed {
        check_member(&member)?;
        let StoreMember { node_id, address } = member;
        let known = self.must_know(node_id)?;
        if !self.cluster.is_at(&known, &address).await {
            return refuse(
                StoreRefusalReason::BadNode,
                format!("node {node_id} of this cluster does not answer at {address}"),
            );
        }
        tracing::info!(
            node = node_id,
            from = known.address,
            to = address,
            "told by hand that a node has moved"
        );
        self.cluster.peers.addresses.relocate(&known, address);
        // The member learns this node's address from the request's header.
        let _ = self.cluster.peers.inspect(&known).await;
        Ok(())
    }

    /// Promotes a learner that has caught up to a voter.
    pub(crate) async fn promote(&self, id: NodeId) -> Changed {
        self.must_lead()?;
        self.must_know(id)?;
        if self.cluster.voters().contains(&id) {
            return Ok(());
        }
        let lag = self.cluster.replication_lags().get(&id).copied().flatten();
        if lag.is_none_or(|lag| lag > LAG_MAX) {
            let lag = lag.map_or_else(|| "everything".into(), |lag| format!("{lag} entries"));
            return refuse(
                StoreRefusalReason::NotCaughtUp,
                format!("node {id} has {lag} to catch up with; try again when it has"),
            );
        }
        let change = ChangeMembers::AddVoterIds(BTreeSet::from([id]));
        self.changed(self.cluster.raft.change_membership(change, true))
            .await
    }

    /// Removes a node. A leader that is to remove itself transfers its leadership, and redirects
    /// the caller to its successor.
    pub(crate) async fn remove(&self, id: NodeId) -> Changed {
        self.must_lead()?;
        let member = self.must_know(id)?;
        let voters = self.cluster.voters();
        let votes = voters.contains(&id);
        if votes && voters.len() == 1 {
            return refuse(
                StoreRefusalReason::LastVoter,
                format!("node {id} is the last one with a vote; promote another first"),
            );
        }
        if id == self.cluster.settings.node_id {
            if !Box::pin(self.transfer.step_down(CHANGE_TIMEOUT)).await {
                return refuse(
                    StoreRefusalReason::Unavailable,
                    "nobody took the leadership over; is a majority of the nodes up?",
                );
            }
            return self.must_lead();
        }
        let ids = BTreeSet::from([id]);
        let change = if votes {
            ChangeMembers::RemoveVoters(ids)
        } else {
            ChangeMembers::RemoveNodes(ids)
        };
        self.changed(self.cluster.raft.change_membership(change, false))
            .await?;
        self.tell_removed(&member).await;
        Ok(())
    }

    /// Checks that a node may become a member, and returns its directory id. `advice` completes the
    /// error for a node of another cluster.
    async fn check_new_member(
        &self,
        id: NodeId,
        address: &str,
        advice: &str,
    ) -> Result<DirectoryId, StoreRefusal> {
        use StoreRefusalReason::{AlreadyInitialised, BadNode};
        let report = self.cluster.peers.inspect(&Peer::at(id, address)).await;
        let report = report.map_err(|seen| {
            let message = format!("node {id} at {address} does not answer: {seen}");
            refusal(BadNode, message)
        })?;
        let seen = report.node_id;
        if seen != id {
            return refuse(
                BadNode,
                format!("at {address} is node {seen}, not node {id}"),
            );
        }
        let mine = self.cluster.health.cluster().map(|cluster| cluster.0);
        let may_join = match report.cluster {
            Some(theirs) => Some(theirs) == mine,
            None => report.last_log.is_none(),
        };
        // Only new and removed nodes report their directory id.
        match report
            .directory
            .filter(|directory| may_join && *directory != 0)
        {
            Some(directory) => Ok(DirectoryId(directory)),
            None => {
                let message = format!("node {id} is in a cluster already; {advice}");
                refuse(AlreadyInitialised, message)
            }
        }
    }

    /// Best effort: a node that is down asks for its membership when it returns.
    async fn tell_removed(&self, node: &Peer) {
        let told = async {
            let (mut client, call) = self.cluster.peers.call(node, Bytes::new())?;
            within(NOTIFY_TIMEOUT, client.tell_removed(call)).await
        };
        if let Err(status) = told.await {
            let reason = status.message();
            tracing::info!(node = node.id, "was not told that it is removed: {reason}");
        }
    }

    fn must_lead(&self) -> Changed {
        if self.cluster.leads() {
            return Ok(());
        }
        Err(self.not_leader())
    }

    fn not_leader(&self) -> StoreRefusal {
        let leader = self.cluster.leader().map(|leader| leader.address);
        let hint = leader.as_ref().map_or_else(
            || "no leader is known here".to_owned(),
            |leader| format!("the leader is at {leader}"),
        );
        StoreRefusal {
            leader: leader.unwrap_or_default(),
            ..refusal(
                StoreRefusalReason::NotLeader,
                format!("this node does not lead; {hint}"),
            )
        }
    }

    fn must_know(&self, id: NodeId) -> Result<Peer, StoreRefusal> {
        self.cluster.member(id).ok_or_else(|| {
            let members = self.cluster.members();
            let known: Vec<_> = members.iter().map(|member| member.id.to_string()).collect();
            refusal(
                StoreRefusalReason::UnknownNode,
                format!(
                    "no node {id} in this cluster; there are {}",
                    known.join(", ")
                ),
            )
        })
    }

    async fn changed<T>(
        &self,
        change: impl Future<Output = Result<T, RaftError<NodeId, ClientWriteError<NodeId, RaftNode>>>>,
    ) -> Changed {
        use StoreRefusalReason::{InProgress, Invalid, Unavailable};
        let changed = tokio::time::timeout(CHANGE_TIMEOUT, Box::pin(change)).await;
        let Ok(changed) = changed else {
            return refuse(
                Unavailable,
                format!("not committed within {CHANGE_TIMEOUT:?}; is a majority of the nodes up?"),
            );
        };
        match changed {
            Ok(_) => Ok(()),
            Err(RaftError::Fatal(fatal)) => refuse(Unavailable, fatal.to_string()),
            Err(RaftError::APIError(ClientWriteError::ForwardToLeader(_))) => {
                Err(self.not_leader())
            }
            Err(RaftError::APIError(ClientWriteError::ChangeMembershipError(error))) => {
                let reason = match error {
                    ChangeMembershipError::InProgress(_) => InProgress,
                    _ => Invalid,
                };
                Err(refusal(reason, error.to_string()))
            }
        }
    }
}

/// A member whose directory id is not yet known.
fn without_directory(addr: String) -> RaftNode {
    RaftNode {
        addr,
        directory: DirectoryId::default(),
    }
}

fn check_member(member: &StoreMember) -> Changed {
    let (id, address) = (member.node_id, &member.address);
    if id == 0 {
        return refuse(
            StoreRefusalReason::Invalid,
            "node_id is 0; give every node a number from 1",
        );
    }
    if host_and_port(address).is_none() {
        return refuse(
            StoreRefusalReason::Invalid,
            format!("address of node {id} is {address:?}; give host:port"),
        );
    }
    Ok(())
}
