//! A node with `peers` becomes a voter without a command.
//!
//! ```text
//!  not joined ── Admit ──▶ learner ── caught up, Promote ──▶ voter
//! ```
//!
//! The leader decides both steps, and `wanted` says whom it admits. A node that has once joined never
//! asks for admission again. The node is ready only when it votes.

use std::sync::Arc;
use std::time::Duration;

use crate::admin::{AdminClient, AdminError, RefusalReason};
use crate::node::Node;

/// The pause between a node's attempts to join or create the Raft cluster of its `peers`.
pub(crate) const ENROLMENT_INTERVAL: Duration = Duration::from_secs(1);

pub(crate) async fn enrol(node: Arc<Node>) {
    let cluster = &node.cluster;

    while cluster.health.ended().is_none() {
        tokio::time::sleep(ENROLMENT_INTERVAL).await;
        if !cluster.has_peers() {
            continue;
        }

        if !node.has_joined() {
            let refusal = Box::pin(ask_for_admission(&node)).await;
            let before = std::mem::replace(&mut *node.not_admitted.lock(), refusal.clone());
            if refusal.is_some() && refusal != before {
                tracing::info!(reason = refusal, "this node has not joined a store yet");
            }
        } else if !cluster.is_voter() {
            ask_for_promotion(&node).await;
        }
    }
}

/// Asks the leader to make this learner a voter, once the learner has caught up.
async fn ask_for_promotion(node: &Node) {
    let cluster = &node.cluster;
    let settings = &cluster.settings;
    if cluster
        .health
        .unready(settings.tuning.contact_max)
        .is_some()
    {
        return;
    }
    let Some(leader) = cluster.leader() else {
        return;
    };

    let address = cluster.client.addresses.current(&leader);
    let admin = AdminClient::of_node(settings, &address);
    match Box::pin(admin.promote(settings.node_id)).await {
        Ok(()) => tracing::info!("this node has caught up, and votes"),
        Err(error) => tracing::info!(%error, "this node has no vote yet"),
    }
}

/// Asks the nodes of `peers` in turn until a leader answers. Returns why this node was not
/// admitted, or `None` if it was.
async fn ask_for_admission(node: &Node) -> Option<String> {
    let settings = &node.cluster.settings;
    let mut last_failure = None;

    for (id, address) in &node.cluster.peers() {
        if *id == settings.node_id {
            continue;
        }

        let admin = AdminClient::of_node(settings, address);
        let Err(error) = admin.admit(settings.node_id, &settings.advertise).await else {
            return None;
        };
        last_failure = Some(match error {
            AdminError::Unreachable { .. } => error.to_string(),
            AdminError::Refused {
                reason: RefusalReason::NotLeader,
                ..
            } => format!("{address} knows no leader"),
            AdminError::Refused { message, .. } => return Some(message),
        });
    }

    last_failure
}
