//! Keeps the nodes' copies of the index equal. The leader logs the newest format version (`Rules`)
//! and the block limit that all members accept. All nodes compare hashes of their states, to detect
//! divergence.
//!
//! A node reports its revision and fingerprint. The node that asked looks that revision up among
//! its own recent ones. The leader's state is the reference, unless a majority of the voters has
//! another:
//!
//! ```text
//!  follower differs from the leader ─ a majority agrees with it ─▶ the leader steps down
//!                                   └ otherwise ─▶ it takes the leader's state (`repair`)
//! ```

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use indexer_store::{
    AgreementFindings, ConfigurationOffer, Position, configuring, negotiate, report_divergence,
};
use openraft::metrics::RaftServerMetrics;
use openraft::rt::WatchReceiver;
use proto_api::v1::StoreNode;
use proto_model::{HistoryId, Revision, Rules};
use tokio::time::{sleep, timeout};

use crate::cluster::Reports;
use crate::node::Node;
use crate::rpc::client::Member;
use crate::tasks::repair::repair;
use crate::types::TypeConfig;

const POLL_INTERVAL: Duration = Duration::from_secs(2);

/// Polls in which a majority differs from the leader before the leader steps down. If the
/// followers also differ from each other, they take the leader's state before that.
const OUTVOTED_POLLS: u32 = 3;

const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Polls the members every [`POLL_INTERVAL`] and at each change of leader or members, until the node stops.
pub(crate) async fn agree(node: Arc<Node>) {
    let cluster = &node.cluster;
    let watched = &node.machine.watched;
    let mut outvoted_polls = 0;
    let mut changes = cluster.raft.server_metrics();

    watched.reached(Revision(1)).await;
    // The Raft cluster's number is made durable a moment after the history has begun.
    while cluster.health.cluster().is_none() {
        sleep(Duration::from_millis(5)).await;
    }

    let findings = AgreementFindings::new(cluster.settings.state.offer());
    loop {
        let seen = without_contact(&changes.borrow_watched());
        watched.set_capacity((cluster.settings.state.read_capacity)());
        if cluster.leads() {
            let reports = ask(&node, cluster.others()).await;
            configure(&node, &reports).await;
            if is_outvoted(&node, &reports).await {
                outvoted_polls += 1;
            } else {
                outvoted_polls = 0;
            }
        } else if let Some(leader) = cluster.leader() {
            outvoted_polls = 0;
            Box::pin(compare_with_leader(&node, leader)).await;
        }
        node.proposals.negotiating.cancel();

        if outvoted_polls >= OUTVOTED_POLLS {
            tracing::warn!("most voters have another state than this leader; it steps down");
            Box::pin(node.transfer.step_down(STEP_DOWN_TIMEOUT, None)).await;
        }

        let contact_max = cluster.settings.tuning.contact_max;
        if cluster.health.unready(contact_max).is_none() {
            findings.report(watched.configuration());
        }

        let changed = changes.wait_until(|metrics| without_contact(metrics) != seen);
        if let Ok(Err(_)) = timeout(POLL_INTERVAL, changed).await {
            return;
        }
    }
}

/// The metrics without the time of the leader's last message, which every heartbeat changes.
fn without_contact(metrics: &RaftServerMetrics<TypeConfig>) -> RaftServerMetrics<TypeConfig> {
    RaftServerMetrics {
        last_leader_contact: None,
        ..metrics.clone()
    }
}

/// Asks each member for its report. A report of another node or Raft cluster counts as no answer.
async fn ask(node: &Node, members: Vec<Member>) -> Reports {
    let own = node.cluster.health.cluster().map(|cluster| cluster.0);
    let asked = members.into_iter().map(|member| async move {
        let report = node.cluster.client.inspect(&member).await.ok();
        let is_member = |report: &StoreNode| {
            report.node_id == member.id && report.cluster.is_none_or(|theirs| Some(theirs) == own)
        };
        let report = report.filter(is_member);
        (member, report)
    });
    join_all(asked).await
}

/// At the leader: proposes the rules and the limit that the members' offers result in, if these
/// differ from the configuration in force.
async fn configure(node: &Node, reports: &Reports) {
    let cluster = &node.cluster;
    let current = node.machine.watched.configuration();
    cluster.health.set_diverged(false);

    let voters = cluster.voters();
    let mut offers = vec![cluster.settings.state.offer()];
    for (member, report) in reports {
        let mut offer = report
            .as_ref()
            .map_or_else(|| ConfigurationOffer::of_silent(current), offer_of);
        if !voters.contains(&member.id) {
            // The store does not depend on a learner's memory.
            offer.capacity = Some(u64::MAX);
        }
        offers.push(offer);
    }

    let held = Some(node.machine.watched.blocks());
    let history = cluster.health.cluster().map(|cluster| HistoryId(cluster.0));
    let Some(agreed) = history.and_then(|history| negotiate(history, current, &offers, held))
    else {
        return;
    };

    // A node that joined between the reports and the entry might not know the new rules.
    let Ok(_no_change) = timeout(POLL_INTERVAL, node.membership.permit.acquire()).await else {
        return;
    };
    let identity = |member: &Member| (member.id, member.directory);
    let asked = reports.iter().map(|(member, _)| identity(member));
    if !cluster.others().iter().map(identity).eq(asked) {
        return;
    }

    let rules = agreed.rules.0;
    let blocks = agreed.blocks;
    let batch = configuring(agreed, false);
    match node.proposals.check_and_propose(&batch).await {
        Ok(_) => tracing::info!(rules, blocks, "the store has a new configuration"),
        Err(error) => tracing::debug!("the configuration is not in the log: {error}"),
    }
}

fn offer_of(report: &StoreNode) -> ConfigurationOffer {
    ConfigurationOffer {
        rules: Rules(report.rules_offered),
        blocks: report.blocks_offered,
        is_default: report.has_default_blocks,
        capacity: report.blocks_capacity,
    }
}

async fn is_outvoted(node: &Node, reports: &Reports) -> bool {
    count_voters(node, reports, false).await > node.cluster.voters().len() / 2
}

async fn compare_with_leader(node: &Node, leader: Member) {
    let cluster = &node.cluster;
    if node.machine.is_replacing() {
        return;
    }

    let Some((leader, Some(report))) = ask(node, vec![leader]).await.pop() else {
        return;
    };
    match agrees(node, &report).await {
        None => return,
        Some(true) => {
            cluster.health.set_diverged(false);
            return;
        }
        Some(false) => {}
    }

    let others = ask(node, cluster.other_voters()).await;
    let mut agreeing = count_voters(node, &others, true).await;
    if cluster.is_voter() {
        agreeing += 1;
    }
    if agreeing > cluster.voters().len() / 2 {
        return;
    }

    if !cluster.health.set_diverged(true) {
        report_divergence("the store on this node", Revision(report.revision()));
    }
    if let Err(status) = Box::pin(repair(node, &leader)).await {
        tracing::warn!("the leader's state was not loaded: {}", status.message());
    }
}

/// Counts the voters whose state is known to equal this node's, or with `are_equal` false, known
/// to differ from it.
async fn count_voters(node: &Node, reports: &Reports, are_equal: bool) -> usize {
    let voters = node.cluster.voters();
    let reports = reports
        .iter()
        .filter(|(member, _)| voters.contains(&member.id));
    let compared = reports
        .flat_map(|(_, report)| report)
        .map(|report| agrees(node, report));

    let compared = join_all(compared).await.into_iter();
    compared.filter(|agrees| *agrees == Some(are_equal)).count()
}

/// `None` if the two states cannot be compared at present.
async fn agrees(node: &Node, report: &StoreNode) -> Option<bool> {
    let watched = &node.machine.watched;
    let revision = Revision(report.revision?);
    let fingerprint = Some(report.fingerprint?.into());

    timeout(POLL_INTERVAL, watched.reached(revision))
        .await
        .ok()?;
    watched.agrees_with(Position {
        revision,
        fingerprint,
    })
}
