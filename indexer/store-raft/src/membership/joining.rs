//! The first members of a Raft cluster, and nodes that join it or replace a member.
//!
//! A replacement takes three changes, because openraft keeps a member's progress until its id
//! leaves the membership. If the leader is lost between two, the next join goes on from there.
//!
//! ```text
//!  mark the directory as replaced ──▶ remove the member ──▶ add the new directory as a learner
//! ```

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use common_server::escape::shell_word;
use indexer_store::WITH_TLS;
use openraft::errors::{InitializeError, RaftError};
use proto_api::v1::{StoreMember, StoreRefusal, StoreRefusalReason};
use tokio::time::{sleep, timeout};

use super::{Changed, MembershipManager, REMOVAL_CHECK_INTERVAL, check_member, refusal, refuse};
use crate::rpc::client::Member;
use crate::types::{ClusterId, DirectoryId, NODES_MAX, NodeId, RaftNode};

/// How long a join waits for a removed node to learn of its removal.
const NOTICE_TIMEOUT: Duration = REMOVAL_CHECK_INTERVAL.saturating_mul(3);

/// Who asks for a join.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum JoinRequester {
    Operator,
    Node,
}

impl MembershipManager {
    /// Creates a Raft cluster of this node and `members`, none of which may have been in a cluster.
    pub(crate) async fn initialise(&self, members: Vec<StoreMember>) -> Changed {
        const IN_A_CLUSTER: &str = "this node is in a cluster already; add others with join";
        use StoreRefusalReason::{AlreadyInitialised, Invalid};

        let mut members = self.first_members(members)?;
        if matches!(Box::pin(self.cluster.raft.is_initialized()).await, Ok(true)) {
            return refuse(AlreadyInitialised, IN_A_CLUSTER);
        }

        // A node that has lost its disk would otherwise make a second store beside the first.
        let peers = self.cluster.peers().into_iter();
        for (id, address) in peers.filter(|(id, _)| !members.contains_key(id)) {
            let report = self.cluster.client.inspect(&Member::at(id, &address)).await;
            if report.is_ok_and(|report| report.cluster.is_some()) {
                let message = format!(
                    "node {id} of store.peers is in a store already; see \
                     `kvatlas store status --at {}` {WITH_TLS}, and join this node there, or recover",
                    shell_word(&address)
                );
                return refuse(AlreadyInitialised, message);
            }
        }

        for (id, node) in &mut members {
            node.directory = if *id == self.cluster.settings.node_id {
                self.cluster.client.disk.identity()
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
        let id = self.cluster.settings.node_id;
        let advertise = &self.cluster.settings.advertise;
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

    /// Adds a node as a learner, in the place of a member with its id that does not answer.
    pub(crate) async fn join(&self, member: StoreMember, requester: JoinRequester) -> Changed {
        use StoreRefusalReason::{Invalid, Taken};
        check_member(&member)?;

        // An unwanted node asks every second, and must not delay other changes. The check is
        // repeated, because the node may be removed while `begin` waits.
        let asks_itself = requester == JoinRequester::Node;
        self.must_lead()?;
        if asks_itself {
            self.must_be_wanted(&member).await?;
        }
        let change = self.begin().await?;
        if asks_itself {
            self.must_be_wanted(&member).await?;
        }

        let StoreMember { node_id, address } = member;
        let members = self.cluster.members();
        let addresses = &self.cluster.client.addresses;
        for member in &members {
            let id = member.id;
            let known = addresses.current(member);
            let answers = id == node_id && change.answering.contains(&id);
            if answers && known == address {
                return Ok(());
            }
            if answers || (id != node_id && known == address) {
                let advice = "remove it, or name its address by update";
                return refuse(Taken, format!("node {id} is at {known}; {advice}"));
            }
        }

        let known = members.iter().find(|member| member.id == node_id);
        if known.is_none() && members.len() >= NODES_MAX {
            return refuse(Invalid, format!("at most {NODES_MAX} nodes"));
        }

        if self.machine.was_removed(node_id) {
            self.await_notice_of_removal(node_id, &address).await;
        }
        let advice = "give it an empty directory";
        let directory = self.check_new_member(node_id, &address, advice).await?;

        if let Some(known) = known {
            if known.directory == directory {
                addresses.relocate(known, address);
                return Ok(());
            }
            if asks_itself {
                self.must_be_lost(known, &address)?;
            }

            tracing::warn!(
                node = node_id,
                address,
                "a node with another directory replaces a member"
            );
            self.set_directory(known, DirectoryId::REPLACED).await?;
            self.drop_member(node_id).await?;
        }

        let node = RaftNode {
            addr: address,
            directory,
        };
        self.changed(|| self.cluster.raft.add_learner(node_id, node.clone(), false))
            .await
    }

    /// Waits until a removed node has learnt of its removal. Only then does the node report its
    /// directory id, and a script may join it right after the removal.
    async fn await_notice_of_removal(&self, id: NodeId, address: &str) {
        let node = Member::at(id, address);
        let cluster = self.cluster.health.cluster();
        let noticed = async {
            while let Ok(report) = self.cluster.client.inspect(&node).await
                && report.directory.is_none()
                && report.cluster.map(ClusterId) == cluster
            {
                sleep(self.cluster.settings.tuning.heartbeat_interval).await;
            }
        };
        let _ = timeout(NOTICE_TIMEOUT, noticed).await;
    }

    /// Checks that a node may become a member, and returns its directory id. `advice` completes the
    /// error for a node of another Raft cluster.
    async fn check_new_member(
        &self,
        id: NodeId,
        address: &str,
        advice: &str,
    ) -> Result<DirectoryId, StoreRefusal> {
        use StoreRefusalReason::{AlreadyInitialised, BadNode};
        let report = self.cluster.client.inspect(&Member::at(id, address)).await;
        let report = report.map_err(|reason| {
            let message = format!("node {id} at {address} does not answer: {reason}");
            refusal(BadNode, message)
        })?;
        let seen = report.node_id;
        if seen != id {
            return refuse(
                BadNode,
                format!("at {address} is node {seen}, not node {id}"),
            );
        }

        let known = report.rules_known;
        if let Some(configuration) = self.machine.watched.configuration()
            && configuration.rules.0 > known
        {
            let rules = configuration.rules.0;
            let seen = format!("node {id} knows version {known} of the rules");
            let message = format!("{seen}, and the store has version {rules}; upgrade the node");
            return refuse(BadNode, message);
        }

        let mine = self.cluster.health.cluster().map(|cluster| cluster.0);
        let may_join = match report.cluster {
            Some(theirs) => Some(theirs) == mine,
            None => report.last_log.is_none(),
        };
        // Only removed nodes and those that have not joined report their directory id.
        match report.directory {
            Some(directory) if may_join && directory != 0 => Ok(DirectoryId(directory)),
            _ => {
                let message = format!("node {id} is in a cluster already; {advice}");
                refuse(AlreadyInitialised, message)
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
