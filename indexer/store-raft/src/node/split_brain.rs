//! Detects a split brain: two separate Raft stores in one deployment. Each would get only a part of
//! the KV events, so only one of them may go on serving.
//!
//! Two stores meet when the membership or the `peers` of one name a node of the other, by its id and
//! its advertised address. The naming node sees that in the other node's report. The named node
//! sees it in the report of its caller. Further members learn of it from these two.
//!
//! | the younger store | outcome |
//! |---|---|
//! | was recovered, and the older one counts one of its nodes as a member | the older one's nodes end |
//! | otherwise, while the older one serves | the younger one serves nobody |
//!
//! The younger store has the higher revision, because a history begins at a revision from the clock.
//! Its nodes keep running, since each restart would make them ready until the next meeting.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use common_server::config::host_port::host_and_port;
use common_server::finding::{Finding, FindingKind, FindingReporter, Level};
use futures::future::join_all;
use parking_lot::Mutex;
use proto_api::v1::{RaftHeader, StoreNode};
use tokio::time::{Instant, sleep};

use crate::cluster::RaftCluster;
use crate::node::Node;
use crate::rpc::client::Member;
use crate::types::{ClusterId, NODES_MAX};

const LOOK_EVERY: Duration = Duration::from_secs(2);

/// How long the younger store waits after the last meeting. Clients must not return to it during an
/// election or a restart of the older store.
const YIELD_FOR: Duration = Duration::from_secs(30);

/// What a node knows of other stores.
#[derive(Default)]
pub(crate) struct SplitBrainDetector {
    /// The addresses of other stores' nodes that have called this node since the last search.
    callers: Mutex<BTreeSet<String>>,
    /// The address of an older store's node that this node met itself in the last search. Passing on
    /// only these lets the news end with its cause.
    met_at: Mutex<Option<String>>,
    /// The store that this recovered store replaces. A backup does not name that store if the backup
    /// is of format 2, or if a store was recovered from it before.
    predecessor: Mutex<Option<ClusterId>>,
}

impl SplitBrainDetector {
    /// Remembers the sender if it is of another store, and asks for this node by its id.
    pub(crate) fn note_caller(&self, cluster: &RaftCluster, header: &RaftHeader) {
        let is_for_this_node = header.to == cluster.settings.node_id;
        if !is_for_this_node || !is_other_store(cluster, header.cluster) {
            return;
        }

        let mut callers = self.callers.lock();
        if callers.len() < NODES_MAX && host_and_port(&header.from_address).is_some() {
            callers.insert(header.from_address.clone());
        }
    }

    pub(crate) fn met_at(&self) -> Option<String> {
        self.met_at.lock().clone()
    }

    pub(crate) fn predecessor(&self) -> Option<ClusterId> {
        *self.predecessor.lock()
    }
}

/// Looks for an older store, and yields to it, until the node stops.
pub(crate) async fn watch_other_stores(node: Arc<Node>) {
    let health = &node.cluster.health;
    let reporter = FindingReporter::default();
    let mut yields_until = Instant::now();

    loop {
        if let Some(own) = health.cluster()
            && let Some(older) = Box::pin(find_older_store(&node)).await
        {
            let finding = finding(own, &older);
            health.set_other_store(Some(format!("{}; {}", finding.seen, finding.fix)));
            reporter.set(vec![finding]);
            yields_until = Instant::now() + YIELD_FOR;
        } else if Instant::now() >= yields_until {
            health.set_other_store(None);
            reporter.clear();
        }
        sleep(LOOK_EVERY).await;
    }
}

/// The report of a node whose store takes precedence over this node's.
async fn find_older_store(node: &Node) -> Option<StoreNode> {
    let cluster = &node.cluster;
    let (mut met, members) = ask_named_nodes(node).await;

    let callers = std::mem::take(&mut *node.split_brain.callers.lock());
    let mut callers = ask_other_stores(cluster, callers).await;
    callers.retain(|report| names_this_node(cluster, report));
    met.extend(callers);

    if let Some(replaced) = met.iter().find(|report| is_predecessor(node, report)) {
        *node.split_brain.predecessor.lock() = replaced.cluster.map(ClusterId);
    }

    let has_precedence = |report: &StoreNode| {
        is_older(node, report) && report.ready && !is_predecessor(node, report)
    };
    let older = met.into_iter().find(has_precedence);
    *node.split_brain.met_at.lock() = older.as_ref().map(|report| report.address.clone());
    if older.is_some() {
        return older;
    }

    let met_by_members = members.into_iter().flat_map(|report| report.older_store_at);
    let reports = ask_other_stores(cluster, met_by_members.collect()).await;
    reports.into_iter().find(has_precedence)
}

/// Asks the members and the nodes of `peers`. Returns the reports of those that are of another store,
/// and of those that are of this one.
async fn ask_named_nodes(node: &Node) -> (Vec<StoreNode>, Vec<StoreNode>) {
    let cluster = &node.cluster;
    let mut named = cluster.others();
    for (id, address) in node.wanted_peers() {
        if id != cluster.settings.node_id && cluster.member(id).is_none() {
            named.push(Member::at(id, &address));
        }
    }

    let asked = named.into_iter().map(|member| async move {
        let report = cluster.client.inspect(&member).await.ok()?;
        // A host name may still lead to an IP address that some other node has got since.
        let address = cluster.client.addresses.current(&member);
        (report.node_id == member.id && report.address == address).then_some(report)
    });

    let reports = join_all(asked).await.into_iter().flatten();
    let with_store = reports.filter(|report| report.cluster.is_some());
    with_store.partition(|report| is_other_store(cluster, report.cluster))
}

/// The reports of the nodes at these addresses that are of another store. The calls name no node id,
/// so that they cause no calls in return.
async fn ask_other_stores(cluster: &RaftCluster, addresses: BTreeSet<String>) -> Vec<StoreNode> {
    let asked = addresses.into_iter().map(|address| async move {
        let report = cluster.client.inspect(&Member::at(0, &address)).await;
        report.ok()
    });

    let reports = join_all(asked).await.into_iter().flatten();
    reports
        .filter(|report| is_other_store(cluster, report.cluster))
        .collect()
}

fn is_other_store(cluster: &RaftCluster, theirs: Option<u64>) -> bool {
    let both = cluster.health.cluster().zip(theirs);
    both.is_some_and(|(own, theirs)| own.0 != theirs)
}

/// A caller may also have asked because of a mistyped `join`, which must not stop a store.
fn names_this_node(cluster: &RaftCluster, report: &StoreNode) -> bool {
    let settings = &cluster.settings;
    [&report.addresses, &report.peers]
        .iter()
        .any(|named| named.get(&settings.node_id) == Some(&settings.advertise))
}

fn is_older(node: &Node, report: &StoreNode) -> bool {
    let both = report.revision.zip(node.watches.revision());
    both.is_some_and(|(theirs, own)| theirs < own.0)
}

/// Whether this store was recovered in the place of the reporting node's store.
fn is_predecessor(node: &Node, report: &StoreNode) -> bool {
    let own_members = node.cluster.addresses();
    let shares_a_member = own_members
        .iter()
        .any(|(id, address)| report.addresses.get(id) == Some(address));

    node.machine.disk.recovered_from().is_some() && shares_a_member && is_older(node, report)
}

fn finding(own: ClusterId, older: &StoreNode) -> Finding {
    let theirs = ClusterId(older.cluster.unwrap_or_default());
    let address = &older.address;

    Finding {
        level: Level::Error,
        kind: FindingKind::StoreSplitBrain,
        subject: format!("store {own}"),
        seen: format!(
            "this node's store {own} has met the older store {theirs} at {address}, and serves \
             nobody, because each store would get a part of the events"
        ),
        expected: "one store among the members and store.peers of a node".to_owned(),
        fix: format!(
            "to keep the older store, start this store's nodes with empty directories and the \
             older store's store.peers; to keep this one, stop the older store's nodes, or make \
             the two stop naming each other, and wait {} s",
            YIELD_FOR.as_secs()
        ),
    }
}
