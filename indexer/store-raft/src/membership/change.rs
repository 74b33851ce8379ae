//! One change of the membership: the checks before it, and its entries in the log.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use openraft::errors::{ChangeMembershipError, ClientWriteError, RaftError};
use openraft::rt::WatchReceiver;
use openraft::{ChangeMembers, Precondition};
use proto_api::v1::{StoreRefusal, StoreRefusalReason};
use tokio::sync::SemaphorePermit;
use tokio::time::timeout;

use super::{Changed, MembershipManager, refusal, refuse};
use crate::cluster::WriteResult;
use crate::leadership::elections::answering;
use crate::rpc::client::Member;
use crate::types::{DirectoryId, EntryPayload, Membership, NodeId, RaftNode};

/// How long a change waits for the one before it.
const WAIT_TIMEOUT: Duration = Duration::from_secs(8);

/// How long a change may take to be committed.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(15);

/// A change under way.
pub(crate) struct MembershipChangeGuard<'a> {
    _permit: SemaphorePermit<'a>,
    /// The members that answered when the change began.
    pub(super) answering: BTreeSet<NodeId>,
}

impl MembershipChangeGuard<'_> {
    pub(super) fn require_majority(&self, voters: &BTreeSet<NodeId>, when: &str) -> Changed {
        let silent = voters - &self.answering;
        if silent.len() * 2 < voters.len() {
            return Ok(());
        }
        refuse(
            StoreRefusalReason::NoMajority,
            format!(
                "{when} the voters are {voters:?}, and {silent:?} of them do not answer, which \
                 leaves no majority; nothing was changed; start or remove those nodes first"
            ),
        )
    }
}

impl MembershipManager {
    /// Waits for earlier changes, checks that a majority answers, and completes a joint
    /// configuration. Afterwards the membership is committed and has one set of voters.
    pub(crate) async fn begin(&self) -> Result<MembershipChangeGuard<'_>, StoreRefusal> {
        let in_progress = || {
            let message = "another change of the members is under way; try again";
            refusal(StoreRefusalReason::InProgress, message)
        };

        self.must_lead()?;
        let permit = timeout(WAIT_TIMEOUT, self.permit.acquire()).await;
        let change = MembershipChangeGuard {
            _permit: permit.ok().and_then(Result::ok).ok_or_else(in_progress)?,
            answering: answering(&self.cluster).await,
        };

        // The leadership may have been lost during the wait.
        self.must_lead()?;
        let members = self.cluster.membership();
        for voters in members.membership().get_joint_config() {
            change.require_majority(voters, "at present")?;
        }

        let index = members.log_id().map(|entry| entry.index);
        let wait = self.cluster.raft.wait(Some(WAIT_TIMEOUT));
        let applied = Box::pin(wait.applied_index_at_least(index, "the membership")).await;
        applied.map_err(|_| in_progress())?;

        if self.cluster.is_joint() {
            let voters = self.cluster.final_voters();
            if !voters.contains(&self.cluster.settings.node_id) {
                // A node that has removed itself cannot campaign, and its log may be the longest.
                self.step_down(None).await?;
                return Err(self.not_leader());
            }
            tracing::info!(?voters, "completing an interrupted change of the voters");
            self.apply(ChangeMembers::ReplaceAllVoters(voters)).await?;
        }

        Ok(change)
    }

    pub(super) async fn step_down(&self, to: Option<NodeId>) -> Changed {
        if Box::pin(self.transfer.step_down(CHANGE_TIMEOUT, to)).await {
            return Ok(());
        }
        refuse(
            StoreRefusalReason::Unavailable,
            "nobody took the leadership over; is a majority of the nodes up?",
        )
    }

    pub(super) async fn set_directory(&self, member: &Member, directory: DirectoryId) -> Changed {
        let addr = member.address.clone();
        let nodes = [(member.id, RaftNode { addr, directory })];
        self.apply(ChangeMembers::SetNodes(nodes.into())).await
    }

    pub(super) async fn drop_member(&self, id: NodeId) -> Changed {
        let mut voters = self.cluster.voters();
        if voters.remove(&id) {
            return self.change_voters(voters).await;
        }
        self.apply(ChangeMembers::RemoveNodes([id].into())).await
    }

    /// Changes the voters through a joint configuration, which openraft would skip for a single
    /// voter. A voter that is left out leaves the membership.
    pub(crate) async fn change_voters(&self, voters: BTreeSet<NodeId>) -> Changed {
        let current = self.cluster.membership();
        let nodes = current.nodes().map(|(id, node)| (*id, node.clone()));
        let nodes: BTreeMap<_, _> = nodes.collect();
        let joint = Membership::new(vec![current.voter_ids().collect(), voters.clone()], nodes);
        let joint =
            joint.map_err(|error| refusal(StoreRefusalReason::Invalid, error.to_string()))?;

        let raft = &self.cluster.raft;
        self.changed(|| {
            let unchanged = Precondition::LastMembershipLogId {
                last_membership_log_id: *current.log_id(),
            };
            raft.append_membership(joint.clone(), EntryPayload::Blank, [unchanged])
        })
        .await?;

        self.apply(ChangeMembers::ReplaceAllVoters(voters)).await
    }

    pub(super) async fn apply(&self, change: ChangeMembers<NodeId, RaftNode>) -> Changed {
        self.changed(|| self.cluster.raft.change_membership(change.clone(), false))
            .await
    }

    /// Waits until openraft has committed the change, and turns its errors into refusals.
    pub(super) async fn changed<F>(&self, change: impl Fn() -> F) -> Changed
    where
        F: Future<Output = WriteResult>,
    {
        use StoreRefusalReason::{InProgress, Invalid, Unavailable};
        let changed = self.cluster.write_with_lease(change);
        let changed = timeout(CHANGE_TIMEOUT, Box::pin(changed)).await;
        let Ok(changed) = changed else {
            return refuse(
                Unavailable,
                format!("not committed within {CHANGE_TIMEOUT:?}; is a majority of the nodes up?"),
            );
        };

        match changed {
            Ok(_) => {
                // openraft answers before it publishes its metrics, which the next step reads.
                let applied = *self.machine.membership().log_id();
                let mut metrics = self.cluster.raft.server_metrics();
                let published =
                    metrics.wait_until(|metrics| *metrics.membership_config.log_id() >= applied);
                let _ = timeout(WAIT_TIMEOUT, published).await;
                Ok(())
            }
            Err(RaftError::Fatal(fatal)) => refuse(Unavailable, fatal.to_string()),
            Err(RaftError::APIError(
                ClientWriteError::ForwardToLeader(_) | ClientWriteError::LogEntryDiscarded(_),
            )) => Err(self.not_leader()),
            Err(RaftError::APIError(ClientWriteError::PreconditionFailed(error))) => {
                refuse(InProgress, error.to_string())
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
