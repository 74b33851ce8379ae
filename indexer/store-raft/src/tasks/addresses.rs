//! Tracks nodes whose address differs from the one in the membership.
//!
//! A node that returns under a new address contacts the others while it hears no leader. Every
//! message carries its sender's address, and every status report the addresses that the reporting
//! node uses. A new address is adopted once the node answers there and not at the old one. The
//! leader then writes it into the membership, so that every node has it on disk. If all nodes have
//! moved, they find each other at the addresses of `peers`, or `kvatlas store update` names them.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;

use crate::cluster::RaftCluster;
use crate::node::Node;
use crate::rpc::client::Member;

const CHECK_EVERY: Duration = Duration::from_secs(1);

/// Finds nodes that have moved, this one included, until the node stops.
pub(crate) async fn follow_addresses(node: Arc<Node>) {
    let cluster = &node.cluster;
    let silence = cluster.settings.tuning.election_timeout_max * 2;
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        if node.is_new() || cluster.health.removed() {
            continue;
        }

        if cluster.health.leader_silent_for(silence) {
            ask_others(cluster).await;
        }

        let members = cluster.members();
        cluster
            .client
            .addresses
            .retain(cluster.settings.node_id, &members);
        join_all(members.iter().map(|member| look_for(cluster, member))).await;

        if let Err(refusal) = node.membership.record_addresses().await {
            tracing::debug!("new addresses are not recorded yet: {}", refusal.message);
        }
    }
}

/// Sends this node's address to the other members, and collects the addresses that they use.
async fn ask_others(cluster: &RaftCluster) {
    let others = cluster.others();
    let asked = others.iter().map(|other| cluster.client.inspect(other));
    for report in join_all(asked).await.into_iter().flatten() {
        for other in &others {
            let address = report.addresses.get(&other.id);
            // The membership's stale address must not overwrite a newer claim.
            if let Some(address) = address.filter(|address| **address != other.address) {
                cluster.client.addresses.claim(other.id, address);
            }
        }
    }
}

/// Adopts the member's claimed address, or else its address in `peers`, if it has moved there.
async fn look_for(cluster: &RaftCluster, member: &Member) {
    let addresses = &cluster.client.addresses;
    let current = addresses.current(member);

    let mut candidates = Vec::from_iter(addresses.claimed(member));
    if let Some(configured) = cluster.peers().remove(&member.id)
        && configured != current
    {
        candidates.push(configured);
    }
    if candidates.is_empty() || cluster.is_at(member, &current).await {
        return;
    }

    for to in candidates {
        if cluster.is_at(member, &to).await {
            tracing::info!(node = member.id, from = current, to, "a node has moved");
            addresses.relocate(member, to);
            return;
        }
    }
}
