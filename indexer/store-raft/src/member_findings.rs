//! Reports problems of a Raft store's members, such as a node that is down, to operators. The nodes
//! check each other. Scorers check the store that they follow, because `kvatlas doctor` asks
//! scorers.
//!
//! A finding advises a start, a replacement or a recovery only if the node is known to be down. A node
//! that is slow, or whose DNS name still has its former address, returns by itself.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use common_server::escape::shell_word;
use common_server::finding::{Finding, FindingKind, FindingReporter, Level};
use futures::future::BoxFuture;
use indexer_store::WITH_TLS;
use indexer_store::fsync::slow_disk;
use tokio::time::{Instant, sleep};

use crate::admin::{ClusterStatus, MemberStatus};
use crate::remote_status::DNS_DELAY_MAX;
use crate::status::{NodeStatus, Role};
use crate::store::RaftStore;
use crate::types::NodeId;

const GUIDE: &str = "docs/guides/operate/store.md";

const EXPECTED_ALL: &str = "all nodes of the store: with fewer, it may stop at the next loss";
const EXPECTED_MAJORITY: &str = "more than half of the nodes";

/// Periodically checks all members from one of them. Never returns.
pub fn check_members(node: Arc<RaftStore>) -> BoxFuture<'static, ()> {
    Box::pin(async move {
        let mut findings = MemberFindings::default();
        loop {
            sleep(MemberFindings::CHECK_INTERVAL).await;
            let status = node.cluster_status().await;
            findings.update(&status, unjoined_peers(&node, &status));
        }
    })
}

/// The nodes of `store.peers` that are no members. Only the leader's list admits nodes.
fn unjoined_peers(store: &RaftStore, status: &ClusterStatus) -> Vec<Finding> {
    let node = &store.node;
    if !node.cluster.leads() {
        return Vec::new();
    }

    let mut found = Vec::new();
    for (id, address) in node.cluster.peers() {
        if status.nodes.iter().any(|member| member.node_id == id) {
            continue;
        }

        let (seen, first_step) = if node.machine.was_removed(id) {
            let join = join_command(&format!("{id}={}", shell_word(&address)), status);
            (
                "it was removed from the store",
                format!("start the node, and run {join}"),
            )
        } else {
            (
                "it has not joined the store",
                "read the node's log".to_owned(),
            )
        };
        found.push(Finding {
            level: Level::Warning,
            kind: FindingKind::StoreNodeUnjoined,
            subject: format!("store node {id} at {address}"),
            seen: format!("store.peers names it, but {seen}"),
            expected: "each node of store.peers as a member".to_owned(),
            fix: format!("{first_step}; if there is no such node, delete it from store.peers"),
        });
    }
    found
}

/// This process's findings about the members of one store. They end when this is dropped.
#[derive(Default)]
pub struct MemberFindings {
    reporter: FindingReporter,
    /// The kind and the subject of everything that the last update has found.
    found_before: BTreeSet<(FindingKind, String)>,
    /// Since when nothing has listened at a member's address.
    vacant_since: BTreeMap<NodeId, Instant>,
}

impl MemberFindings {
    /// The usual time between two updates.
    pub const CHECK_INTERVAL: Duration = Duration::from_secs(5);

    /// Reports only what two updates in a row have found, because a restarting node misses one.
    /// `of_settings` are the findings about configured nodes that are no members.
    pub fn update(&mut self, status: &ClusterStatus, of_settings: Vec<Finding>) {
        let mut found = diagnose(status, &self.down_members(status));
        found.extend(slow_disks(status));
        found.extend(of_settings);
        let id = |finding: &Finding| (finding.kind, finding.subject.clone());
        let found_before =
            std::mem::replace(&mut self.found_before, found.iter().map(id).collect());
        found.retain(|finding| found_before.contains(&id(finding)));
        self.reporter.set(found);
    }

    /// The members at whose address nothing listens, unless that may be a former address.
    fn down_members(&mut self, status: &ClusterStatus) -> Vec<NodeId> {
        let before = std::mem::take(&mut self.vacant_since);
        let mut down = Vec::new();

        for member in status.nodes.iter().filter(|member| is_vacant(member)) {
            let id = member.node_id;
            let since = before.get(&id).copied().unwrap_or_else(Instant::now);
            self.vacant_since.insert(id, since);

            let has_host_name = member.address.parse::<SocketAddr>().is_err();
            let may_have_moved = has_host_name && since.elapsed() < DNS_DELAY_MAX;
            if !may_have_moved && !is_heard(status, id) {
                down.push(id);
            }
        }
        down
    }
}

/// Whether the member's host says that nothing listens. A status has only the error's text.
fn is_vacant(member: &MemberStatus) -> bool {
    let reason = member.unreachable.as_deref();
    reason.is_some_and(|reason| reason.contains("refused"))
}

/// Whether the node leads, or answers at the address of any member.
fn is_heard(status: &ClusterStatus, id: NodeId) -> bool {
    let own = status
        .nodes
        .iter()
        .filter(|member| !status.is_foreign(member));
    let mut reports = own.filter_map(|member| member.node.as_ref());
    status.leader_id == Some(id) || reports.any(|node| node.node_id == id)
}

/// A member's state in a word or two, for the operators' page.
#[must_use]
pub fn member_state(status: &ClusterStatus, member: &MemberStatus) -> String {
    match &member.node {
        None if !member.voter => "silent learner".to_owned(),
        None => "silent".to_owned(),
        Some(_) if absence(status, member).is_some() => "foreign".to_owned(),
        Some(_) if !has_leader(status) => "without leader".to_owned(),
        Some(node) => node.role_name(),
    }
}

fn diagnose(status: &ClusterStatus, down: &[NodeId]) -> Vec<Finding> {
    let mut answering = status
        .nodes
        .iter()
        .filter_map(|member| member.node.as_ref());
    if answering.any(|node| node.role == Role::Removed) {
        // The node that gave the status was removed, so it does not know the current members.
        return Vec::new();
    }

    let absent: Vec<_> = status
        .nodes
        .iter()
        .filter_map(|member| Some((member, absence(status, member)?)))
        .collect();
    let has_lost_majority = !has_leader(status) && !status.nodes.is_empty();

    let mut found = Vec::new();
    if has_lost_majority {
        found.push(lost_majority(status, &absent, down));
    }
    for (member, reason) in absent {
        let fix = if !down.contains(&member.node_id) {
            fix_unless_down(status, member)
        } else if has_lost_majority {
            "start it again".to_owned()
        } else {
            format!(
                "start it again. If its disk or host is lost, start it with the same ID and an empty \
                 data directory. It needs store.peers for that; see {GUIDE}#replace-a-disk-or-a-host"
            )
        };
        found.push(Finding {
            level: Level::Warning,
            kind: FindingKind::StoreNodeAbsent,
            subject: subject(member),
            seen: reason,
            expected: EXPECTED_ALL.to_owned(),
            fix,
        });
    }
    if !has_lost_majority {
        found.extend(expired_lease(status));
        found.extend(few_voters(status));
    }
    found
}

/// A leader that the other nodes answer stays the leader, however late they do.
#[must_use]
pub fn expired_lease(status: &ClusterStatus) -> Option<Finding> {
    let (leader, _) = present_members(status).find(|(_, node)| node.lease_expired)?;
    Some(Finding {
        level: Level::Error,
        kind: FindingKind::StoreLeaseExpired,
        subject: subject(leader),
        seen: "it leads and takes no writes, because a majority of the voters answers it too late"
            .to_owned(),
        expected: "answers within store.raft.election_timeout_min".to_owned(),
        fix: "check the network and the disks of the nodes. If they are far apart, raise \
              store.raft.election_timeout_min and store.raft.election_timeout_max on all nodes"
            .to_owned(),
    })
}

/// A store of several nodes that cannot lose a voter. With two voters, it stops more often than a store
/// of a single node, because a majority of two is both.
fn few_voters(status: &ClusterStatus) -> Option<Finding> {
    let seen = match voters(status).count() {
        1 if status.nodes.len() > 1 => {
            "only one of its nodes votes, so the loss of that one stops the store"
        }
        2 => "it has two voters, so the loss of either stops the store",
        _ => return None,
    };

    let fix = match status.nodes.iter().find(|member| !member.voter) {
        Some(learner) => format!(
            "once node {id} has caught up, run `kvatlas store promote {id} --at {}` {WITH_TLS}",
            shell_word(present_address(status)),
            id = learner.node_id
        ),
        None => format!(
            "list a third node in store.peers, and start it. Without store.peers, or if the node was \
             removed earlier, also run {}. See {GUIDE}#add-a-node",
            join_command("ID=HOST:PORT", status)
        ),
    };
    Some(Finding {
        level: Level::Warning,
        kind: FindingKind::StoreFewVoters,
        subject: subject_of_store(voters(status)),
        seen: seen.to_owned(),
        expected: "three voters or more".to_owned(),
        fix,
    })
}

fn join_command(node: &str, status: &ClusterStatus) -> String {
    let at = shell_word(present_address(status));
    format!("`kvatlas store join --node {node} --at {at}` {WITH_TLS}")
}

/// An address at which a command reaches the store.
fn present_address(status: &ClusterStatus) -> &str {
    let present = present_members(status).next();
    present.map_or("NODE", |(member, _)| &member.address)
}

fn voters(status: &ClusterStatus) -> impl Iterator<Item = &MemberStatus> {
    status.nodes.iter().filter(|member| member.voter)
}

/// The members that take part in the Raft cluster, with their reports.
fn present_members(status: &ClusterStatus) -> impl Iterator<Item = (&MemberStatus, &NodeStatus)> {
    let members = status.nodes.iter();
    members
        .filter(|member| absence(status, member).is_none())
        .filter_map(|member| Some((member, member.node.as_ref()?)))
}

/// The node that gave the status may know no leader only because its own disk hangs.
fn has_leader(status: &ClusterStatus) -> bool {
    status.leader_id.is_some()
        || present_members(status).any(|(_, node)| node.role == Role::Leader && node.ready)
}

fn slow_disks(status: &ClusterStatus) -> impl Iterator<Item = Finding> {
    present_members(status).filter_map(|(member, node)| {
        slow_disk(&subject(member), Duration::from_millis(node.fsync_ms))
    })
}

fn fix_unless_down(status: &ClusterStatus, member: &MemberStatus) -> String {
    if is_empty(member) {
        return format!(
            "it joins by itself if it has store.peers and the store has a leader; otherwise see \
             its log, and {GUIDE}"
        );
    }

    if member.node.is_some() {
        "its address leads to another process; this ends by itself if DNS is only late, and \
         otherwise correct the DNS record or store.peers"
            .to_owned()
    } else if is_heard(status, member.node_id) {
        "the node runs, so keep it; check its CPU and disk, and DNS and the network between the nodes"
            .to_owned()
    } else {
        format!(
            "it may be slow or cut off, or DNS may be late; check its process, its CPU and disk, \
             and the network. If its host is gone, see {GUIDE}"
        )
    }
}

/// Whether the member itself answers, and has none of the store's data.
fn is_empty(member: &MemberStatus) -> bool {
    let node = member.node.as_ref();
    node.is_some_and(|node| {
        node.node_id == member.node_id && node.cluster.is_none() && node.last_log.is_none()
    })
}

/// Why a member does not take part in the Raft cluster, if it does not.
fn absence(status: &ClusterStatus, member: &MemberStatus) -> Option<String> {
    let Some(node) = &member.node else {
        let reason = member.unreachable.as_deref().unwrap_or_default();
        return Some(format!("it does not answer: {reason}"));
    };

    if status.is_foreign(member) {
        Some("a node of another store is there".to_owned())
    } else if node.node_id != member.node_id {
        Some(format!("node {} is there", node.node_id))
    } else if status.cluster.is_some() && is_empty(member) {
        Some("a node with an empty directory is there".to_owned())
    } else {
        None
    }
}

fn lost_majority(
    status: &ClusterStatus,
    absent: &[(&MemberStatus, String)],
    down: &[NodeId],
) -> Finding {
    let mut seen = "no majority of its nodes follows a leader, so nothing is appended".to_owned();
    for (member, reason) in absent {
        seen += &format!("; {}: {reason}", subject(member));
    }

    Finding {
        level: Level::Error,
        kind: FindingKind::StoreNoMajority,
        subject: subject_of_store(status.nodes.iter()),
        seen,
        expected: EXPECTED_MAJORITY.to_owned(),
        fix: majority_fix(status, down),
    }
}

fn majority_fix(status: &ClusterStatus, down: &[NodeId]) -> String {
    let remaining =
        voters(status).filter(|member| !down.contains(&member.node_id) && !is_empty(member));
    let may_have_majority = remaining.count() > voters(status).count() / 2;

    let with_longest_log = present_members(status)
        .map(|(_, node)| node)
        .max_by_key(|node| node.last_log);
    let Some(node) = with_longest_log.filter(|_| !may_have_majority) else {
        return format!(
            "the store goes on by itself once most nodes reach each other; check their processes, \
             CPU and disks, DNS and the network. If hosts are gone or have new addresses, see {GUIDE}"
        );
    };

    let first_step = if down.is_empty() {
        "too many nodes have lost their data, so".to_owned()
    } else {
        format!(
            "start the nodes that are down. If they have moved, run `kvatlas store update --node \
             ID=HOST:PORT --at {}` for each {WITH_TLS}. Only if they are lost for good,",
            shell_word(present_address(status))
        )
    };
    format!(
        "{first_step} stop node {id}, run `kvatlas store recover --from DIR --data NEW_DIR --node-id \
         {id} --advertise {}`, start it with NEW_DIR, and then the others with empty directories. On \
         Kubernetes, follow docs/guides/operate/backup.md#recover-from-a-lost-quorum instead",
        shell_word(&node.address),
        id = node.node_id
    )
}

fn subject_of_store<'a>(members: impl Iterator<Item = &'a MemberStatus>) -> String {
    let addresses = Vec::from_iter(members.map(|member| member.address.as_str()));
    format!("store {}", addresses.join(", "))
}

fn subject(member: &MemberStatus) -> String {
    format!("store node {} at {}", member.node_id, member.address)
}

#[cfg(test)]
mod tests {
    use proto_api::v1::{StoreMember, StoreNode, StoreNodeStatus, StoreStatus};

    use super::*;
    use crate::remote_status::{best_of, is_current};

    /// Nodes 1 to 3. Those with a reason do not answer.
    fn status(leader_id: Option<u64>, reasons: [&str; 3]) -> ClusterStatus {
        let nodes = (1..).zip(reasons).map(|(node_id, reason)| StoreNodeStatus {
            member: Some(StoreMember {
                node_id,
                address: format!("store-{node_id}:7400"),
            }),
            node: reason.is_empty().then(|| StoreNode {
                node_id,
                address: format!("store-{node_id}:7400"),
                cluster: Some(7),
                last_log: Some(node_id),
                ..Default::default()
            }),
            unreachable: reason.to_owned(),
            voter: true,
            ..Default::default()
        });
        let status = StoreStatus {
            cluster: Some(7),
            leader_id,
            nodes: nodes.collect(),
            ..Default::default()
        };
        status.into()
    }

    #[test]
    fn unreachable_member_is_a_finding_until_it_returns() {
        let (whole, one_away) = (["", "", ""], ["", "", "refused"]);
        let mut found = MemberFindings::default();

        for (reasons, is_found) in [
            (whole, false),
            (one_away, false),
            (one_away, true),
            (whole, false),
        ] {
            found.update(&status(Some(1), reasons), Vec::new());
            let mut current = common_server::finding::current().into_iter();
            let is_listed = current.any(|found| found.subject == "store node 3 at store-3:7400");
            assert_eq!(is_listed, is_found);
        }
    }

    #[test]
    fn cluster_status_is_current_only_with_a_ready_leader() {
        assert!(!is_current(&status(Some(1), ["refused", "", ""])));

        let mut status = status(Some(1), ["", "", ""]);
        for (role, ready, expected) in [
            (Role::Removed, true, false),
            (Role::Leader, false, false),
            (Role::Leader, true, true),
        ] {
            let leader = status.nodes[0].node.as_mut().unwrap();
            leader.role = role;
            leader.ready = ready;
            assert_eq!(is_current(&status), expected);
        }
    }

    #[test]
    fn status_with_members_is_preferred_to_a_later_one_of_an_empty_node() {
        let of_empty_node = ClusterStatus::from(StoreStatus::default());

        let best = best_of(vec![status(None, ["", "", ""]), of_empty_node]);

        assert_eq!(best.unwrap().nodes.len(), 3);
    }

    #[test]
    fn lost_quorum_finding_has_causes_and_recovery_command() {
        let found = diagnose(&status(None, ["refused", "", "timed out"]), &[1, 3]);
        assert_eq!(found.len(), 3, "{found:?}");
        for reason in ["answer: refused", "answer: timed out"] {
            assert!(found[0].seen.contains(reason), "{}", found[0].seen);
        }

        let lost = status(None, ["refused", "", "timed out"]);
        let states = lost.nodes.iter().map(|member| member_state(&lost, member));
        assert!(states.eq(["silent", "without leader", "silent"]));

        let command = "--node-id 2 --advertise store-2:7400";
        assert!(found[0].fix.contains(command), "{}", found[0].fix);
    }

    #[test]
    fn store_of_several_nodes_is_a_finding_until_three_of_them_vote() {
        for (node_count, voter_count, command) in [
            (1, 1, None),
            (2, 1, Some("store promote 2 --at store-1:7400")),
            (3, 1, Some("store promote 2 --at store-1:7400")),
            (
                2,
                2,
                Some("store join --node ID=HOST:PORT --at store-1:7400"),
            ),
            (3, 2, Some("store promote 3 --at store-1:7400")),
            (3, 3, None),
        ] {
            let mut status = status(Some(1), ["", "", ""]);
            status.nodes.truncate(node_count);
            for learner in &mut status.nodes[voter_count..] {
                learner.voter = false;
            }

            let found = diagnose(&status, &[]);

            assert_eq!(found.len(), usize::from(command.is_some()), "{found:?}");
            for (finding, command) in found.iter().zip(command) {
                assert_eq!(finding.kind, FindingKind::StoreFewVoters);
                assert!(finding.fix.contains(command), "{}", finding.fix);
            }
        }
    }

    #[test]
    fn absent_members_keep_the_texts_that_scorers_of_0_5_0_look_for() {
        let found = diagnose(&status(None, ["refused", "", ""]), &[]);

        let expected = Vec::from_iter(found.iter().map(|found| &*found.expected));
        assert_eq!(
            expected,
            [
                "more than half of the nodes",
                "all nodes of the store: with fewer, it may stop at the next loss"
            ]
        );
    }

    #[test]
    fn wrong_node_at_a_members_address_is_reported() {
        let mut other = status(Some(1), ["", "", ""]);
        for (member, cluster) in other.nodes.iter_mut().zip([7, 8]) {
            let node = member.node.as_mut().unwrap();
            (node.node_id, node.cluster) = (9, Some(format!("{cluster:016x}")));
        }

        let found = diagnose(&other, &[]);

        let seen: Vec<_> = found.iter().map(|found| &*found.seen).collect();
        assert_eq!(
            seen,
            ["node 9 is there", "a node of another store is there"]
        );
    }

    /// All fixes after the store has had this status for `time`.
    async fn fixes_after(time: Duration, status: &ClusterStatus) -> String {
        let mut findings = MemberFindings::default();
        findings.down_members(status);
        sleep(time).await;

        let found = diagnose(status, &findings.down_members(status));
        found.into_iter().map(|finding| finding.fix).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn fix_never_starts_removes_or_recovers_a_node_that_may_be_healthy() {
        let slow = "no response within 2000 ms";
        let mut moved = status(None, ["", "", "refused"]);
        moved.nodes[1].node.as_mut().unwrap().node_id = 3;

        for (case, time, status) in [
            ("slow", DNS_DELAY_MAX, status(Some(1), ["", "", slow])),
            ("two slow", DNS_DELAY_MAX, status(None, ["", slow, slow])),
            ("election", DNS_DELAY_MAX, status(None, ["", "", ""])),
            ("leads", DNS_DELAY_MAX, status(Some(1), ["refused", "", ""])),
            ("moved", DNS_DELAY_MAX, moved),
            (
                "late DNS",
                DNS_DELAY_MAX / 2,
                status(None, ["", "refused", "refused"]),
            ),
        ] {
            let fix = fixes_after(time, &status).await;

            assert!(!fix.is_empty(), "{case}");
            for word in ["start", "remove", "recover"] {
                assert!(!fix.contains(word), "{case}: {fix}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn fix_has_the_commands_for_nodes_that_stay_down_or_have_lost_their_data() {
        let one_down = status(Some(1), ["", "", "refused"]);
        let mut two_empty = status(None, ["", "", ""]);
        for member in &mut two_empty.nodes[1..] {
            let node = member.node.as_mut().unwrap();
            node.cluster = None;
            node.last_log = None;
        }

        for (status, command) in [
            (one_down, "same ID and an empty"),
            (two_empty, "--node-id 1"),
        ] {
            let fix = fixes_after(DNS_DELAY_MAX, &status).await;
            assert!(fix.contains(command), "{fix}");
        }
    }

    #[test]
    fn hung_disk_is_named_and_is_no_lost_majority_while_another_node_leads() {
        let mut status = status(None, ["", "", ""]);
        status.nodes[0].node.as_mut().unwrap().fsync_ms = 9_000;
        let leader = status.nodes[1].node.as_mut().unwrap();
        leader.role = Role::Leader;
        leader.ready = true;

        let named: Vec<_> = slow_disks(&status).map(|found| found.subject).collect();

        assert_eq!(named, ["disk of store node 1 at store-1:7400"]);
        assert_eq!(diagnose(&status, &[]), []);
    }

    #[test]
    fn uninitialised_store_is_no_finding() {
        let status = ClusterStatus {
            cluster: None,
            leader_id: None,
            nodes: Vec::new(),
            joint: None,
        };
        assert_eq!(diagnose(&status, &[]), []);
    }
}
