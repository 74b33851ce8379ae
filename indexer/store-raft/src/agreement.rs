//! The leader puts the members' rules and limit in the log, and all nodes compare their states.
//!
//! A node reports its revision and fingerprint. The other looks that revision up among its recent
//! ones. The leader's state is the reference, unless a majority of the voters has another:
//!
//! ```text
//!  follower differs from the leader ─ a majority agrees with it ─▶ the leader steps down
//!                                   └ otherwise ─▶ it takes the leader's state (`repair`)
//! ```

use std::sync::Arc;
use std::time::Duration;

use common_server::diagnosis::Diagnoses;
use futures::future::join_all;
use indexer_store::{Offer, Position, configuring, negotiate, report_divergence};
use proto_api::v1::StoreNode;
use proto_model::{HistoryId, Revision, Rules};
use tokio::time::{sleep, timeout};

use crate::node::Node;
use crate::peers::Peer;
use crate::repair::repair;

const ROUND: Duration = Duration::from_secs(2);

/// Rounds in which a majority differs from the leader before it steps down. Followers that differ
/// from each other as well take the leader's state sooner.
const OUTVOTED_ROUNDS: u32 = 3;

const STEP_DOWN_TIMEOUT: Duration = Duration::from_secs(10);

/// Members, each with its report if it answered.
type Reports = Vec<(Peer, Option<StoreNode>)>;

pub(crate) async fn agree(node: Arc<Node>) {
    let (cluster, history) = (&node.cluster, &node.machine.history);
    let (diagnoses, mut outvoted) = (Diagnoses::default(), 0);
    let mut changes = cluster.raft.server_metrics();
    history.reached(Revision(1)).await;
    // The cluster's number is made durable a moment after the history has begun.
    while cluster.health.cluster().is_none() {
        sleep(Duration::from_millis(5)).await;
    }
    loop {
        changes.mark_unchanged();
        let current = history.configuration();
        if cluster.leads() || current.is_none() {
            let reports = ask(&node, cluster.others()).await;
            note_first_release(&node, &reports);
            if cluster.leads() {
                configure(&node, &reports).await;
                outvoted = if is_outvoted(&node, &reports).await {
                    outvoted + 1
                } else {
                    0
                };
            }
        } else if let Some(leader) = cluster.leader() {
            outvoted = 0;
            Box::pin(compare_with_leader(&node, leader)).await;
        }
        node.proposals.negotiating.cancel();
        if outvoted >= OUTVOTED_ROUNDS {
            tracing::warn!("most voters have another state than this leader; it steps down");
            Box::pin(node.transfer.step_down(STEP_DOWN_TIMEOUT, None)).await;
        }
        if cluster
            .health
            .unready(cluster.settings.tuning.contact_max)
            .is_none()
        {
            let blocks = history.configuration().map(|it| it.blocks);
            let finding = cluster.settings.history.offer().finding(blocks);
            diagnoses.set(finding.into_iter().collect());
        }
        if let Ok(Err(_)) = timeout(ROUND, changes.changed()).await {
            return;
        }
    }
}

/// A report counts only if it is that member's.
async fn ask(node: &Node, members: Vec<Peer>) -> Reports {
    let own = node.cluster.health.cluster().map(|cluster| cluster.0);
    let asked = members.into_iter().map(|member| async move {
        let report = node.cluster.peers.inspect(&member).await.ok();
        let is_member = |report: &StoreNode| {
            report.node_id == member.id && report.cluster.is_none_or(|theirs| Some(theirs) == own)
        };
        let report = report.filter(is_member);
        (member, report)
    });
    join_all(asked).await
}

/// The first release reports neither rules nor addresses. A silent member may still be of it.
fn note_first_release(node: &Node, reports: &Reports) {
    let is_first = |report: &StoreNode| report.rules_known == 0 && report.addresses.is_empty();
    let found = reports.iter().flat_map(|(_, report)| report).any(is_first);
    if found || reports.iter().all(|(_, report)| report.is_some()) {
        node.proposals.withhold_newer_spaces(found);
    }
}

async fn configure(node: &Node, reports: &Reports) {
    let (cluster, current) = (&node.cluster, node.machine.history.configuration());
    cluster.health.set_diverged(false);
    let offer = |report: &StoreNode| Offer {
        rules: Rules(report.rules_offered).max(Rules::FIRST),
        blocks: report.blocks_offered,
    };
    let offers = reports.iter().map(|(_, report)| report.as_ref().map(offer));
    let offers: Vec<_> = offers
        .chain([Some(cluster.settings.history.offer())])
        .collect();
    let history = cluster.health.cluster().map(|cluster| HistoryId(cluster.0));
    let Some(agreed) = history.and_then(|history| negotiate(history, current, &offers)) else {
        return;
    };
    // No node of an older release may join between the reports and the entry.
    let Ok(_no_change) = timeout(ROUND, node.membership.permit.acquire()).await else {
        return;
    };
    let asked = reports
        .iter()
        .map(|(member, _)| (member.id, member.directory));
    if !cluster
        .others()
        .iter()
        .map(|member| (member.id, member.directory))
        .eq(asked)
    {
        return;
    }
    let (rules, blocks) = (agreed.rules.0, agreed.blocks);
    match node
        .proposals
        .check_and_propose(&configuring(agreed, false))
        .await
    {
        Ok(_) => tracing::info!(rules, blocks, "the store has a new configuration"),
        Err(error) => tracing::debug!("the configuration is not in the log: {error}"),
    }
}

async fn is_outvoted(node: &Node, reports: &Reports) -> bool {
    count_voters(node, reports, false).await > node.cluster.voters().len() / 2
}

async fn compare_with_leader(node: &Node, leader: Peer) {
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
    let agreeing = count_voters(node, &others, true).await + usize::from(cluster.is_voter());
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

/// The voters whose states are known to equal this node's, or known not to.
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
    let (history, revision) = (&node.machine.history, Revision(report.revision?));
    let fingerprint = Some(report.fingerprint?.into());
    timeout(ROUND, history.reached(revision)).await.ok()?;
    history.agrees_with(Position {
        revision,
        fingerprint,
    })
}
