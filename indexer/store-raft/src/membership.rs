//! Changes of the membership, and what each one requires.
//!
//! A leader makes one change at a time, and only if a majority of the voters answers, before the
//! change and after it.

mod change;
mod joining;
mod wanted;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use common_server::config::host_port::host_and_port;
use openraft::ChangeMembers;
use proto_api::v1::{StoreMember, StoreRefusal, StoreRefusalReason};
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep};

use self::change::MembershipChangeGuard;
pub(crate) use self::joining::JoinRequester;
use crate::cluster::RaftCluster;
use crate::leadership::transfer::LeadershipTransfer;
use crate::rpc::client::{Member, within};
use crate::state_machine::SharedStateMachine;
use crate::types::{DirectoryId, NodeId, RaftNode, random_id};

/// How often a node that hears no leader asks whether it is still a member.
pub(crate) const REMOVAL_CHECK_INTERVAL: Duration = Duration::from_secs(2);

/// How long a change waits for a node to catch up.
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(3);

/// How long notifying a removed node may take.
const NOTIFY_TIMEOUT: Duration = Duration::from_secs(2);

/// A learner that lags by more log entries is not promoted.
const LAG_MAX: u64 = 256;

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

pub(crate) struct MembershipManager {
    pub(crate) cluster: RaftCluster,
    pub(crate) transfer: Arc<LeadershipTransfer>,
    pub(crate) machine: Arc<SharedStateMachine>,
    /// One permit, for the change under way.
    pub(crate) permit: Semaphore,
}

impl MembershipManager {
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
        self.cluster.client.addresses.relocate(&known, address);

        // The member learns this node's address from the request's header.
        let _ = self.cluster.client.inspect(&known).await;
        Ok(())
    }

    /// Writes the addresses in use into the membership, if this node leads. Directory ids and voters
    /// do not change, so no other node can take over a member's identity.
    pub(crate) async fn record_addresses(&self) -> Changed {
        if !self.cluster.leads() || self.moved_members().is_empty() {
            return Ok(());
        }

        // The members are read again, because they may change while `begin` waits.
        let _change = self.begin().await?;
        self.apply(ChangeMembers::SetNodes(self.moved_members()))
            .await?;
        tracing::info!("the membership has the new addresses");
        Ok(())
    }

    /// The members that are reached at another address than the membership has, with that address.
    fn moved_members(&self) -> BTreeMap<NodeId, RaftNode> {
        let mut moved = BTreeMap::new();
        for member in self.cluster.members() {
            let addr = self.cluster.client.addresses.current(&member);
            if addr != member.address {
                let directory = member.directory;
                moved.insert(member.id, RaftNode { addr, directory });
            }
        }
        moved
    }

    /// Promotes a learner that has caught up to a voter.
    pub(crate) async fn promote(&self, id: NodeId) -> Changed {
        let change = self.begin().await?;
        self.must_know(id)?;

        let mut voters = self.cluster.voters();
        if !voters.insert(id) {
            return Ok(());
        }

        self.must_be_caught_up(&change, id).await?;
        change.require_majority(&voters, &format!("with node {id}"))?;
        self.change_voters(voters).await
    }

    /// Removes a node. A leader that is to remove itself transfers its leadership, and redirects
    /// the caller to its successor.
    pub(crate) async fn remove(&self, id: NodeId) -> Changed {
        let change = self.begin().await?;
        let member = self.must_know(id)?;

        let mut voters = self.cluster.voters();
        voters.remove(&id);
        if voters.is_empty() {
            return refuse(
                StoreRefusalReason::LastVoter,
                format!("node {id} is the last one with a vote; promote another first"),
            );
        }
        change.require_majority(&voters, &format!("without node {id}"))?;

        if id == self.cluster.settings.node_id {
            self.step_down(None).await?;
            return Err(self.not_leader());
        }

        if member.directory == DirectoryId::REPLACED {
            // Ends the replacement, so that the id counts as removed.
            self.set_directory(&member, DirectoryId(random_id()))
                .await?;
        }
        self.drop_member(id).await?;
        self.notify_removed(&member).await;
        Ok(())
    }

    /// Moves the leadership to the voter `to`, or to any other.
    pub(crate) async fn transfer(&self, to: Option<NodeId>) -> Changed {
        let change = self.begin().await?;
        let own = self.cluster.settings.node_id;
        let voters = self.cluster.voters();
        let Some(id) = to else {
            if voters.len() == 1 {
                let message = format!("node {own} is the only one with a vote");
                return refuse(StoreRefusalReason::LastVoter, message);
            }
            return self.step_down(None).await;
        };
        if id == own {
            return Ok(());
        }

        self.must_know(id)?;
        if !voters.contains(&id) {
            let message = format!("node {id} has no vote; promote it first");
            return refuse(StoreRefusalReason::Invalid, message);
        }

        self.must_be_caught_up(&change, id).await?;
        self.step_down(to).await?;

        // The caller is redirected, so that the new leader confirms the transfer.
        Err(self.not_leader())
    }

    /// Waits a little, because a node that has just joined has not caught up yet.
    async fn must_be_caught_up(&self, change: &MembershipChangeGuard<'_>, id: NodeId) -> Changed {
        use StoreRefusalReason::NotCaughtUp;
        if !change.answering.contains(&id) {
            let message = format!("node {id} does not answer; start it, then try again");
            return refuse(NotCaughtUp, message);
        }

        let lag = || self.cluster.replication_lags().get(&id).copied().flatten();
        let end = Instant::now() + CATCH_UP_TIMEOUT;
        while lag().is_none_or(|lag| lag > LAG_MAX) {
            if Instant::now() > end {
                let lag = lag().map_or_else(|| "everything".into(), |lag| format!("{lag} entries"));
                let message =
                    format!("node {id} has {lag} to catch up with; try again when it has");
                return refuse(NotCaughtUp, message);
            }
            sleep(self.cluster.settings.tuning.heartbeat_interval).await;
        }
        Ok(())
    }

    /// Best effort: a node that is down asks for its membership when it returns.
    async fn notify_removed(&self, node: &Member) {
        let notice = async {
            let (mut stub, call) = self.cluster.client.call(node, Bytes::new())?;
            within(NOTIFY_TIMEOUT, stub.tell_removed(call)).await
        };
        if let Err(status) = notice.await {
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
            || "no leader is known here; is a majority of the nodes up?".to_owned(),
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

    fn must_know(&self, id: NodeId) -> Result<Member, StoreRefusal> {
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
}

fn check_member(member: &StoreMember) -> Changed {
    let id = member.node_id;
    let address = &member.address;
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
