//! Nodes that are not reached where the membership says.
//!
//! A node that returns under another address asks the others while it hears no leader. Every
//! message carries its sender's address, and every report those that the reporting node uses. An
//! address is taken once the old one no longer leads to the node and the new one does. The leader
//! then writes it into the membership, so that every node has it on disk. If no node is where
//! another one looks for it, `kvatlas store update` names one address by hand.
//!
//! During a rolling upgrade, older nodes neither send nor read these addresses. They get them with
//! the membership, whose form is the same; so a new leader makes a moved node known to all, and an
//! older leader does not find it until one of the new nodes leads.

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

/// How long the membership may take to be committed before it is tried again.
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

/// Tells the others where this node is, and asks where the members are.
async fn ask_others(cluster: &Cluster) {
    let others = cluster.others();
    let asked = others.iter().map(|other| cluster.peers.inspect(other));
    for report in join_all(asked).await.into_iter().flatten() {
        for other in &others {
            let address = report.addresses.get(&other.id);
            // An older address must not hide one that the node itself has named.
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

/// Writes the addresses in use into the membership. Directories and votes stay, so no other node
/// can take a member's part.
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
