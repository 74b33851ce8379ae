//! Tracks nodes whose address differs from the one in the membership.
//!
//! A node that returns under a new address contacts the others while it hears no leader. Every
//! message carries its sender's address, and every status report the addresses that the reporting
//! node uses. A new address is adopted once the node answers there and not at the old one. The
//! leader then writes it into the membership, so that every node has it on disk. If all nodes have
//! moved, `kvatlas store update` supplies one address by hand.
//!
//! During a rolling upgrade, older nodes neither send nor read these addresses. They learn them
//! from the membership, whose format is the same. So a moved node is found only while an upgraded
//! node leads.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use openraft::ChangeMembers;

use crate::cluster::Cluster;
use crate::node::Node;
use crate::peers::Peer;
use crate::types::RaftNode;

const CHECK_EVERY: Duration = Duration::from_secs(1);

/// How long a membership change may take to commit before it is retried.
const RECORD_TIMEOUT: Duration = Duration::from_secs(15);

/// Finds nodes that have moved, this one included, until the node stops.
pub(crate) async fn follow_addresses(node: Arc<Node>) {
    let cluster = &node.cluster;
    let silence = cluster.settings.elections.timeout_max * 2;
    loop {
        tokio::time::sleep(CHECK_EVERY).await;
        if node.is_new() || cluster.health.removed() {
            continue;
        }
        let heard = cluster.health.leader_heard_at();
        if heard.is_none_or(|at| at.elapsed() > silence) {
            ask_others(cluster).await;
        }
        let members = cluster.members();
        cluster.peers.addresses.retain(&members);
        for member in &members {
            check_claim(cluster, member).await;
        }
        if cluster.leads() {
            record(cluster).await;
        }
    }
}

/// Sends this node's address to the other members, and collects the addresses that they use.
async fn ask_others(cluster: &Cluster) {
    let others = cluster.others();
    let asked = others.iter().map(|other| cluster.peers.inspect(other));
    for report in join_all(asked).await.into_iter().flatten() {
        for other in &others {
            let address = report.addresses.get(&other.id);
            // The membership's stale address must not overwrite a newer claim.
            if let Some(address) = address.filter(|address| **address != other.address) {
                cluster.peers.addresses.claim(other.id, address);
            }
        }
    }
}

async fn check_claim(cluster: &Cluster, member: &Peer) {
    let addresses = &cluster.peers.addresses;
    let Some(claimed) = addresses.claimed(member) else {
        return;
    };
    let current = addresses.current(member);
    if cluster.is_at(member, &current).await || !cluster.is_at(member, &claimed).await {
        return;
    }
    tracing::info!(
        node = member.id,
        from = current,
        to = claimed,
        "a node has moved"
    );
    addresses.relocate(member, claimed);
}

/// Writes the addresses in use into the membership. Directory ids and voters do not change, so no
/// other node can take over a member's identity.
async fn record(cluster: &Cluster) {
    let addresses = &cluster.peers.addresses;
    let moved = cluster.members().into_iter().filter_map(|member| {
        let addr = addresses.current(&member);
        let directory = member.directory;
        (addr != member.address).then_some((member.id, RaftNode { addr, directory }))
    });
    let moved: BTreeMap<_, _> = moved.collect();
    if moved.is_empty() {
        return;
    }
    let change = cluster
        .raft
        .change_membership(ChangeMembers::SetNodes(moved), true);
    match tokio::time::timeout(RECORD_TIMEOUT, Box::pin(change)).await {
        Ok(Ok(_)) => tracing::info!("the membership has the new addresses"),
        Ok(Err(error)) => tracing::debug!("new addresses are not recorded yet: {error}"),
        Err(_) => tracing::debug!("new addresses are not recorded yet: no majority answers"),
    }
}
