//! A node: holds its parts, and reports its status.

pub(crate) mod split_brain;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use futures::future::join_all;
use indexer_store::WITH_TLS;
use openraft::ServerState;
use openraft::rt::WatchReceiver;
use parking_lot::Mutex;
use proto_api::v1::{StoreMember, StoreNode, StoreNodeStatus, StoreRole, StoreStatus};
use proto_model::Rules;
use tokio::sync::Notify;

use crate::cluster::RaftCluster;
use crate::health::{majority_lost, millis};
use crate::leadership::transfer::LeadershipTransfer;
use crate::membership::MembershipManager;
use crate::metrics::NodeMetrics;
use crate::node::split_brain::SplitBrainDetector;
use crate::proposals::ProposalQueue;
use crate::state_machine::SharedStateMachine;
use crate::types::{ClusterId, NODES_MAX, NodeId};
use crate::watch::WatchServer;

pub(crate) struct Node {
    pub(crate) cluster: RaftCluster,
    /// Size of the directory when it was last measured.
    pub(crate) disk_bytes: AtomicU64,
    /// That size plus the free space of its volume; 0 if it is not known.
    pub(crate) space_bytes: AtomicU64,
    pub(crate) machine: Arc<SharedStateMachine>,
    pub(crate) transfer: Arc<LeadershipTransfer>,
    pub(crate) membership: MembershipManager,
    /// Notified when another node says that this one was removed.
    pub(crate) removal_notice: Notify,
    /// Why the nodes of `peers` have not admitted this node.
    pub(crate) not_admitted: Mutex<Option<String>>,
    pub(crate) split_brain: SplitBrainDetector,
    pub(crate) proposals: Arc<ProposalQueue>,
    pub(crate) watches: Arc<WatchServer>,
    pub(crate) metrics: Arc<NodeMetrics>,
}

impl Node {
    /// The time since a majority last answered, if it exceeds `contact_max` and this is a member.
    fn majority_lost(&self) -> Option<Duration> {
        let health = &self.cluster.health;
        let silent = health.majority_lost(self.cluster.settings.tuning.contact_max)?;
        if self.is_new() || health.removed() {
            return None;
        }
        Some(silent)
    }

    /// The leader; may be this node. `None` if no majority confirms it any more.
    pub(crate) fn leader_id(&self) -> Option<NodeId> {
        let metrics = self.cluster.raft.server_metrics();
        let leader = metrics.borrow_watched().current_leader;
        if self.majority_lost().is_some() {
            return None;
        }
        leader
    }

    /// Why readers should go to another node; `None` if they are served here.
    pub(crate) fn unready(&self) -> Option<String> {
        let health = &self.cluster.health;
        let Some(reason) = health.unready(self.cluster.settings.tuning.contact_max) else {
            // A rolling restart stops the next node as soon as this one is ready. So this node's
            // vote must count by then.
            if self.awaits_vote() {
                return Some("this node has caught up, and waits for its vote".to_owned());
            }
            return None;
        };

        if health.ended().is_some() {
            return Some(reason);
        }
        if self.is_new() && !health.removed() {
            return Some(format!("{reason}; {}", self.advice_for_new_node()));
        }
        if let Some(silent) = self.majority_lost() {
            return Some(majority_lost(silent));
        }
        if health.cluster().is_none() && !self.is_new() && !health.removed() {
            return Some("this node is a member of a store, and waits for its leader".to_owned());
        }
        Some(reason)
    }

    fn advice_for_new_node(&self) -> String {
        let advice = if self.cluster.settings.bootstrap {
            "start all nodes of store.peers that are down, and they create the store or admit this node".to_owned()
        } else {
            format!(
                "add it to its store with `kvatlas store join --node ID=HOST:PORT --at NODE`. If there is \
                 no store yet, run `kvatlas store init --at NODE` with one --node ID=HOST:PORT for each \
                 node {WITH_TLS}"
            )
        };

        match self.not_admitted.lock().as_ref() {
            Some(refusal) => format!("{advice}; through store.peers: {refusal}"),
            None => advice,
        }
    }

    /// This node's own status.
    pub(crate) fn report(&self) -> StoreNode {
        let metrics = self.cluster.raft.metrics().borrow_watched().clone();
        let health = &self.cluster.health;
        let reason = self.unready();
        let role = match metrics.state {
            _ if health.ended().is_some() => StoreRole::Stopped,
            _ if health.removed() => StoreRole::Removed,
            ServerState::Leader if self.majority_lost().is_some() => StoreRole::Candidate,
            ServerState::Leader => StoreRole::Leader,
            ServerState::Follower => StoreRole::Follower,
            ServerState::Candidate => StoreRole::Candidate,
            ServerState::Learner => StoreRole::Learner,
            ServerState::Shutdown => StoreRole::Stopped,
        };

        let offer = self.cluster.settings.state.offer();
        // Before the position, because the history may begin in between.
        let has_begun = health.cluster().is_some();
        let position = self.machine.watched.position();
        let configuration = self.machine.watched.configuration();
        let fingerprint = if health.diverged() {
            None
        } else {
            position.fingerprint
        };
        StoreNode {
            node_id: metrics.id,
            address: self.cluster.settings.advertise.clone(),
            cluster: self.machine.disk.cluster().map(|cluster| cluster.0),
            role: role.into(),
            term: metrics.current_term,
            leader_id: self.leader_id(),
            last_log: metrics.last_log_index,
            committed: health.committed(),
            applied: health.applied(),
            revision: has_begun.then_some(position.revision.0),
            fingerprint: fingerprint.map(Into::into),
            rules_known: Rules::NEWEST.0,
            rules_offered: offer.rules.0,
            blocks_offered: offer.blocks,
            has_default_blocks: offer.is_default,
            blocks_capacity: offer.capacity,
            rules: configuration.map_or(Rules::FIRST, |agreed| agreed.rules).0,
            blocks: configuration.map_or(offer.blocks, |agreed| agreed.blocks),
            snapshot: self.machine.saved_index(),
            purged: metrics.purged.map(|purged| purged.index),
            log_bytes: self.machine.disk.stats().log_bytes,
            disk_bytes: self.disk_bytes.load(Ordering::Relaxed),
            fsync_ms: millis(self.cluster.fsyncs().typical()),
            lease_expired: health
                .lease_expired_for()
                .is_some_and(|time| time > self.cluster.settings.tuning.contact_max),
            ready: reason.is_none(),
            reason: reason.unwrap_or_default(),
            age_ms: health.caught_up_age().map(millis),
            ..StoreNode::default()
        }
    }

    /// All members, each with its own report.
    pub(crate) async fn cluster_status(&self) -> StoreStatus {
        let lags = self.cluster.replication_lags();
        let voters = self.cluster.voters();
        let asked = self.cluster.members().into_iter().map(|member| async {
            let node = if member.id == self.cluster.settings.node_id {
                Ok(self.report())
            } else {
                self.cluster.client.inspect(&member).await
            };
            (member, node)
        });

        let nodes = join_all(asked).await.into_iter().map(|(member, node)| {
            let unreachable = node.as_ref().err().cloned().unwrap_or_default();
            StoreNodeStatus {
                voter: voters.contains(&member.id),
                lag: lags.get(&member.id).copied().flatten(),
                node: node.ok(),
                unreachable,
                member: Some(StoreMember {
                    node_id: member.id,
                    address: self.cluster.client.addresses.current(&member),
                }),
            }
        });

        let (old_voters, new_voters) =
            match &self.cluster.membership().membership().get_joint_config()[..] {
                [old, new] => (old.iter().copied().collect(), new.iter().copied().collect()),
                _ => (Vec::new(), Vec::new()),
            };

        StoreStatus {
            cluster: self.cluster.health.cluster().map(|cluster| cluster.0),
            leader_id: self.leader_id(),
            nodes: nodes.collect(),
            old_voters,
            new_voters,
        }
    }

    /// Ends the node because it cannot continue.
    pub(crate) fn fail(&self, reason: &str) {
        if self.cluster.health.end(reason, true) {
            tracing::error!("the store has ended: {reason}");
        }
        self.machine.watched.close(reason);
    }

    /// Records that this node was removed from the Raft cluster.
    pub(crate) fn note_removed(&self) {
        if !self.cluster.health.set_removed(true) {
            tracing::warn!(
                node = self.cluster.settings.node_id,
                "this node was removed from the cluster; stop it, or join it again"
            );
        }
    }

    /// Whether this node has applied a membership with its own directory. That stays so when it is
    /// removed, because it gets no entry from then on.
    pub(crate) fn has_joined(&self) -> bool {
        let members = self.machine.membership();
        let own = members
            .membership()
            .get_node(&self.cluster.settings.node_id);
        own.is_some_and(|own| own.directory == self.machine.disk.identity())
    }

    /// Whether this node is to become a voter by itself, and its promotion is not complete.
    pub(crate) fn awaits_vote(&self) -> bool {
        self.cluster.has_peers() && !self.machine.is_settled_voter(self.cluster.settings.node_id)
    }

    /// The nodes of `peers` that were not removed, up to the number that a store can have.
    pub(crate) fn wanted_peers(&self) -> BTreeMap<NodeId, String> {
        let peers = self.cluster.peers().into_iter();
        let wanted = peers.filter(|(id, _)| !self.machine.was_removed(*id));
        wanted.take(NODES_MAX).collect()
    }

    /// Whether this node's Raft cluster was recovered from the cluster `old`.
    pub(crate) fn replaces(&self, old: ClusterId) -> bool {
        self.machine.disk.recovered_from() == Some(old.to_string())
            || self.split_brain.predecessor() == Some(old)
    }

    /// Whether this node has never been in any Raft cluster.
    pub(crate) fn is_new(&self) -> bool {
        self.cluster.health.cluster().is_none() && self.cluster.members().is_empty()
    }
}
