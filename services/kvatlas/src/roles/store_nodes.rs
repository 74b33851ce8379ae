//! Findings about the nodes of a Raft store. The nodes check each other. Scorers check the store
//! that they follow, because `kvatlas doctor` asks scorers.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use common_server::diagnosis::{Diagnoses, Diagnosis, Level};
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use indexer_store::grpc::{RemoteSettings, RemoteStore};
use indexer_store::{Backend, StoreSource};
use indexer_store_raft::{AdminClient, ClusterStatus, MemberStatus, RaftStore, Role};
use tokio::time::{Instant, sleep, timeout, timeout_at};

use crate::config::wiring::stores::client_tls;
use crate::dashboard::overview::{Member, Overview};

const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// The interval while the page is open.
const WATCHED_INTERVAL: Duration = Duration::from_secs(1);

/// The other nodes are asked if the first has given no current status by then.
const OTHERS_AFTER: Duration = Duration::from_millis(250);

const ANSWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Applies once a node has answered. A node waits 2 s for another that hangs.
const BETTER_ANSWER_TIMEOUT: Duration = Duration::from_millis(2500);

/// Periodically checks all nodes from one of them. Never returns.
pub(crate) async fn examine_peers(node: Arc<RaftStore>) {
    let mut found = NodeFindings::default();
    loop {
        sleep(CHECK_INTERVAL).await;
        found.update(&node.cluster_status().await);
    }
}

/// Periodically checks a store's nodes from another process. Does nothing unless the store is Raft.
pub(crate) fn examine_store(source: &StoreSource, overview: &Arc<Overview>) -> Result<()> {
    if source.backend != Backend::Raft {
        return Ok(());
    }
    let tls = client_tls(&source.tls)?;
    let addresses = source.addresses.iter();
    let clients = addresses.map(|address| AdminClient::new(address, tls.clone()));
    let clients: Vec<_> = clients.collect();
    let (addresses, overview) = (source.addresses.clone(), Arc::clone(overview));
    tokio::spawn(async move {
        let mut found = NodeFindings::default();
        loop {
            sleep(WATCHED_INTERVAL).await;
            let looked_at = overview.looked_at.notified();
            timeout(CHECK_INTERVAL - WATCHED_INTERVAL, looked_at)
                .await
                .ok();
            let status = ask(&clients).await;
            // Without an answer the findings stay. The replica reports an unreachable store.
            status.iter().for_each(|status| found.update(status));
            let nodes = members(status.as_ref(), &addresses);
            overview.store_nodes.lock().insert(addresses.clone(), nodes);
        }
    });
    Ok(())
}

/// The nodes of a status. Without one, none of the configured `addresses` has answered.
fn members(status: Option<&ClusterStatus>, addresses: &[String]) -> Vec<Member> {
    let member = |address: &String, state: String| Member {
        name: address.clone(),
        state,
        models: Vec::new(),
    };
    let Some(status) = status else {
        let silent = addresses.iter().map(|it| member(it, "silent".to_owned()));
        return silent.collect();
    };
    let state = |known: &MemberStatus| match &known.node {
        None if !known.voter => "silent learner".to_owned(),
        None => "silent".to_owned(),
        Some(_) if absence(status, known).is_some() => "foreign".to_owned(),
        Some(_) if status.leader_id.is_none() => "without leader".to_owned(),
        Some(node) => node.role_name(),
    };
    let nodes = status.nodes.iter();
    nodes.map(|it| member(&it.address, state(it))).collect()
}

/// Periodically gives a client the store's members, so that it outlives the nodes that it was
/// configured with. Never returns.
pub(super) async fn learn_members(store: RemoteStore, settings: RemoteSettings) {
    let clients = |addresses: &[String]| -> Vec<_> {
        let client = |address| AdminClient::new(address, settings.tls.clone());
        addresses.iter().map(client).collect()
    };
    let (mut cluster, mut members) = (None, Vec::new());
    loop {
        let mut status = ask(&clients(&settings.addresses)).await.filter(is_current);
        if status.is_none() {
            // Another store may have taken a learnt address.
            let learnt = ask(&clients(&members)).await.filter(is_current);
            status = learnt.filter(|status| status.cluster == cluster);
        }
        if let Some(status) = status {
            let own = status
                .nodes
                .iter()
                .filter(|member| !status.is_foreign(member));
            members = own.map(|member| member.address.clone()).collect();
            store.learn_members(members.clone());
            cluster = status.cluster;
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// Whether the leader that the status names answers as one. A removed node names its last leader.
fn is_current(status: &ClusterStatus) -> bool {
    let mut answered = status.nodes.iter().flat_map(|member| &member.node);
    answered.any(|node| Some(node.node_id) == status.leader_id && node.role == Role::Leader)
}

/// The status from a node that reaches the leader, or else from any node. A single node may be
/// partitioned from the others.
async fn ask(clients: &[AdminClient]) -> Option<ClusterStatus> {
    let asked = clients.iter().enumerate().map(|(at, client)| async move {
        sleep(OTHERS_AFTER * u32::from(at > 0)).await;
        client.status().await
    });
    let mut answers: FuturesUnordered<_> = asked.collect();
    let (began, mut limit, mut last) = (Instant::now(), ANSWER_TIMEOUT, None);
    while let Ok(Some(answer)) = timeout_at(began + limit, answers.next()).await {
        match answer {
            Ok(status) if is_current(&status) => return Some(status),
            Ok(status) => (last, limit) = (Some(status), BETTER_ANSWER_TIMEOUT),
            Err(_) => {}
        }
    }
    last
}

#[derive(Default)]
struct NodeFindings {
    diagnoses: Diagnoses,
    /// The subjects of the previous check.
    before: BTreeSet<String>,
}

impl NodeFindings {
    fn update(&mut self, status: &ClusterStatus) {
        let mut found = diagnose(status);
        let subjects = found.iter().map(|found| found.subject.clone());
        let before = std::mem::replace(&mut self.before, subjects.collect());
        // Report only what two checks in a row found: a restarting node misses one.
        found.retain(|found| before.contains(&found.subject));
        self.diagnoses.set(found);
    }
}

fn diagnose(status: &ClusterStatus) -> Vec<Diagnosis> {
    let mut answered = status.nodes.iter().flat_map(|member| &member.node);
    if answered.any(|node| node.role == Role::Removed) {
        // The answering node was removed, so it does not know the current members.
        return Vec::new();
    }
    let members = status.nodes.iter();
    let absent = members.filter_map(|member| Some((member, absence(status, member)?)));
    let absent: Vec<_> = absent.collect();
    let has_leader = status.leader_id.is_some() || status.nodes.is_empty();
    let lost = (!has_leader).then(|| without_majority(status, &absent));
    let each = absent.iter().map(|(member, reason)| Diagnosis {
        level: Level::Warning,
        subject: name(member),
        seen: reason.clone(),
        expected: "all nodes of the store: with fewer, it may stop at the next loss".to_owned(),
        advice: match has_leader {
            true => format!(
                "start it again; if it is lost for good: kvatlas store remove {}",
                member.node_id
            ),
            false => "start it again".to_owned(),
        },
    });
    lost.into_iter().chain(each).collect()
}

/// Why a member does not take part in the cluster, if it does not.
fn absence(status: &ClusterStatus, member: &MemberStatus) -> Option<String> {
    let Some(node) = &member.node else {
        let reason = member.unreachable.as_deref().unwrap_or_default();
        return Some(format!("it does not answer: {reason}"));
    };
    if status.is_foreign(member) {
        return Some("a node of another store is there".to_owned());
    }
    if status.cluster.is_some() && node.cluster.is_none() {
        return Some("a node with an empty directory is there".to_owned());
    }
    (node.node_id != member.node_id).then(|| format!("node {} is there", node.node_id))
}

fn without_majority(status: &ClusterStatus, absent: &[(&MemberStatus, String)]) -> Diagnosis {
    let members: Vec<_> = status.nodes.iter().map(|member| &*member.address).collect();
    let reasons = absent
        .iter()
        .map(|(member, reason)| format!("; {}: {reason}", name(member)));
    let left = status
        .nodes
        .iter()
        .filter_map(|member| member.node.as_ref());
    let left = left.max_by_key(|node| node.last_log);
    let recover = left.map(|node| {
        format!(
            ". Only if they are lost for good, stop node {id} and go on from its folder: kvatlas \
             store recover --from FOLDER --data NEW_FOLDER --node-id {id} --advertise {}",
            node.address,
            id = node.node_id
        )
    });
    Diagnosis {
        level: Level::Error,
        subject: format!("store {}", members.join(", ")),
        seen: format!(
            "no majority of its nodes follows a leader, so nothing is appended{}",
            reasons.collect::<String>()
        ),
        expected: "more than half of the nodes".to_owned(),
        advice: format!(
            "start the nodes that are away{}",
            recover.unwrap_or_default()
        ),
    }
}

fn name(member: &MemberStatus) -> String {
    format!("store node {} at {}", member.node_id, member.address)
}

#[cfg(test)]
mod tests {
    use proto_api::v1::{StoreMember, StoreNode, StoreNodeStatus, StoreStatus};

    use super::*;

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
    fn a_node_that_stays_away_is_named_until_it_is_back() {
        let (whole, one_away) = (["", "", ""], ["", "", "refused"]);
        let mut found = NodeFindings::default();
        for (reasons, is_found) in [
            (whole, false),
            (one_away, false),
            (one_away, true),
            (whole, false),
        ] {
            found.update(&status(Some(1), reasons));
            let mut current = common_server::diagnosis::current().into_iter();
            let is_listed = current.any(|found| found.subject == "store node 3 at store-3:7400");
            assert_eq!(is_listed, is_found);
        }
    }

    #[test]
    fn a_status_is_current_only_if_its_leader_answers_as_one() {
        assert!(!is_current(&status(Some(1), ["refused", "", ""])));
        let mut status = status(Some(1), ["", "", ""]);
        for role in [Role::Removed, Role::Leader] {
            status.nodes[0].node.as_mut().unwrap().role = role;
            assert_eq!(is_current(&status), role == Role::Leader);
        }
    }

    #[test]
    fn a_lost_majority_has_the_reasons_and_the_command_that_goes_on() {
        let found = diagnose(&status(None, ["refused", "", "timed out"]));
        assert_eq!(found.len(), 3, "{found:?}");
        for reason in ["answer: refused", "answer: timed out"] {
            assert!(found[0].seen.contains(reason), "{}", found[0].seen);
        }
        let nodes = members(Some(&status(None, ["refused", "", "timed out"])), &[]);
        let states = nodes.iter().map(|node| &node.state);
        assert!(states.eq(["silent", "without leader", "silent"]));
        let command = "--node-id 2 --advertise store-2:7400";
        assert!(found[0].advice.contains(command), "{}", found[0].advice);
    }

    #[test]
    fn another_node_in_the_place_of_a_member_is_told_apart() {
        let mut other = status(Some(1), ["", "", ""]);
        for (member, cluster) in other.nodes.iter_mut().zip([7, 8]) {
            let node = member.node.as_mut().unwrap();
            (node.node_id, node.cluster) = (9, Some(format!("{cluster:016x}")));
        }
        let found = diagnose(&other);
        let seen: Vec<_> = found.iter().map(|found| &*found.seen).collect();
        assert_eq!(
            seen,
            ["node 9 is there", "a node of another store is there"]
        );
    }

    #[test]
    fn a_store_that_is_not_made_yet_is_no_finding() {
        let status = ClusterStatus {
            cluster: None,
            leader_id: None,
            nodes: Vec::new(),
            joint: None,
        };
        assert_eq!(diagnose(&status), []);
    }
}
