//! One change of the membership: the checks before it, and its entries in the log.

use std::collections::BTreeSet;
use std::time::Duration;

use openraft::ChangeMembers;
use openraft::error::{ChangeMembershipError, ClientWriteError, RaftError};
use proto_api::v1::{StoreRefusal, StoreRefusalReason};
use tokio::sync::SemaphorePermit;
use tokio::time::timeout;

use super::{Changed, MembershipManager, refusal, refuse};
use crate::leadership::elections::answering;
use crate::rpc::client::Member;
use crate::types::{DirectoryId, NodeId, RaftNode};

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
        let change = if self.cluster.voters().contains(&id) {
            ChangeMembers::RemoveVoters([id].into())
        } else {
            ChangeMembers::RemoveNodes([id].into())
        };
        self.apply(change).await
    }

    pub(super) async fn apply(&self, change: ChangeMembers<NodeId, RaftNode>) -> Changed {
        self.changed(self.cluster.raft.change_membership(change, false))
            .await
    }

    /// Waits until openraft has committed the change, and turns its errors into refusals.
    pub(super) async fn changed<T>(
        &self,
        change: impl Future<Output = Result<T, RaftError<NodeId, ClientWriteError<NodeId, RaftNode>>>>,
    ) -> Changed {
        use StoreRefusalReason::{InProgress, Invalid, Unavailable};
        let changed = timeout(CHANGE_TIMEOUT, Box::pin(change)).await;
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
                    metrics.wait_for(|metrics| *metrics.membership_config.log_id() >= applied);
                let _ = timeout(WAIT_TIMEOUT, published).await;
                Ok(())
            }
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
