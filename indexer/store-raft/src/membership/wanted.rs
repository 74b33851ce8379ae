//! Decides whether the leader admits a node that asks to join without an operator. An admitted node
//! gets a vote, so its request alone is never enough. An operator's `join` skips these checks.
//!
//! | the node's id is | it is admitted if |
//! |---|---|
//! | new | the leader's `peers` or `member_pattern` name the id at the node's address |
//! | a silent member's | the same, or it has the member's address, or the member stays silent |
//! | a removed one | `member_pattern` names it, and its directory is empty |
//!
//! `peers` cannot bring a removed node back, because they still name it right after its removal.

use std::time::Duration;

use common_server::escape::shell_word;
use indexer_store::WITH_TLS;
use proto_api::v1::{StoreMember, StoreRefusalReason};

use super::{Changed, MembershipManager, refuse};
use crate::rpc::client::Member;
use crate::types::{DirectoryId, NodeId};

/// A member that has been silent for less may only be restarting.
const RESTART_GRACE: Duration = Duration::from_secs(20);

impl MembershipManager {
    /// Refuses a new or removed id that the leader's settings do not ask for.
    pub(super) async fn must_be_wanted(&self, member: &StoreMember) -> Changed {
        let id = member.node_id;
        let address = &member.address;
        let command = join_command(id, address);

        if self.machine.was_removed(id) {
            if self.fits_pattern(id, address) && self.is_empty(id, address).await {
                return Ok(());
            }
            let message = format!("node {id} was removed; {command} adds it again");
            return refuse(StoreRefusalReason::Removed, message);
        }

        if self.cluster.member(id).is_some() || self.is_named(id, address) {
            return Ok(());
        }
        let leader = self.cluster.settings.node_id;
        let message = format!(
            "store.peers of the leader, node {leader}, does not name node {id} at {address}; add \
             it to store.peers of all nodes, or run {command}"
        );
        refuse(StoreRefusalReason::NotNamed, message)
    }

    /// Refuses a node at `address` the place of a silent member that may return.
    pub(super) fn must_be_lost(&self, member: &Member, address: &str) -> Changed {
        let id = member.id;
        let known = self.cluster.client.addresses.current(member);
        let is_given_up = member.directory == DirectoryId::REPLACED;
        if is_given_up || known == address || self.is_named(id, address) {
            return Ok(());
        }

        // This node knows nothing of the member's answers to earlier leaders.
        let leading_for = self.cluster.health.leading_for().unwrap_or_default();
        let heard_ago = self.cluster.client.heard_ago(member.directory);
        let silent_for = heard_ago.unwrap_or(Duration::MAX).min(leading_for);
        if silent_for >= RESTART_GRACE {
            return Ok(());
        }

        let message = format!(
            "node {id} at {known} may only be restarting; a node at another address replaces it \
             after {} s of silence, or at once by {}",
            RESTART_GRACE.as_secs(),
            join_command(id, address)
        );
        refuse(StoreRefusalReason::Taken, message)
    }

    fn is_named(&self, id: NodeId, address: &str) -> bool {
        let peers = self.cluster.peers();
        peers.get(&id).is_some_and(|named| named == address) || self.fits_pattern(id, address)
    }

    fn fits_pattern(&self, id: NodeId, address: &str) -> bool {
        let pattern = self.cluster.settings.member_pattern.as_ref();
        pattern.is_some_and(|pattern| pattern.address(id) == address)
    }

    /// A node that was removed while it caught up still asks for admission, and has a part of a log.
    async fn is_empty(&self, id: NodeId, address: &str) -> bool {
        let report = self.cluster.client.inspect(&Member::at(id, address)).await;
        report.is_ok_and(|report| report.cluster.is_none() && report.last_log.is_none())
    }
}

fn join_command(id: NodeId, address: &str) -> String {
    let address = shell_word(address);
    format!("`kvatlas store join --node {id}={address} --at NODE` {WITH_TLS}")
}
