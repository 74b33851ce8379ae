//! What the processes of the cluster find wrong with themselves, and the processes that have vanished.

use std::net::SocketAddr;
use std::time::Duration;

use common_live::ScorerLinkState;
use common_server::finding::{Finding, FindingKind, Level, some_names, text_of_first};

use crate::cluster::{ClusterProcess, ProcessState, Processes};
use crate::onsets::Onsets;

/// A scorer gets this long to start or to restart.
const SCORER_GRACE: Duration = Duration::from_secs(20);

/// A finding that several processes have is listed once, with their names.
pub(crate) fn of_processes(processes: &Processes, is_index_empty: bool) -> Vec<Finding> {
    if let [only] = processes.all() {
        return only.status.process.findings.clone();
    }

    let is_store_down = processes
        .present()
        .any(|process| has_lost_majority(process) && !is_node_outside_majority(process, processes));
    // Behind a store without a majority, processes wait for the same cause, whatever their last error was.
    let is_like = |one: &Finding, other: &Finding| {
        let both_wait = [one.kind, other.kind] == [FindingKind::NotReady; 2];
        one.subject == other.subject && (one.is_like(other) || (is_store_down && both_wait))
    };

    let mut shared: Vec<(Vec<&Finding>, Vec<&str>)> = Vec::new();
    for process in processes.present() {
        if is_in_rollout(process, processes) {
            continue;
        }

        let name = process.identity().name.as_str();
        let may_be_cut_off = is_node_outside_majority(process, processes);
        for finding in &process.status.process.findings {
            // A node that is itself cut off misses all others.
            let misses_members = matches!(
                finding.kind,
                FindingKind::StoreNodeAbsent | FindingKind::StoreNoMajority
            );
            if misses_members && may_be_cut_off {
                continue;
            }

            // The lost majority names each absent node.
            if is_store_down && finding.kind == FindingKind::StoreNodeAbsent {
                continue;
            }

            let same = shared
                .iter_mut()
                .find(|(alike, names)| is_like(alike[0], finding) && !names.contains(&name));
            match same {
                Some((alike, names)) => {
                    alike.push(finding);
                    names.push(name);
                }
                None => shared.push((vec![finding], vec![name])),
            }
        }
    }

    let with_names = shared.into_iter().map(|(alike, names)| Finding {
        subject: format!("{} ({})", alike[0].subject, some_names(&names)),
        seen: text_of_first(&alike, |finding| &finding.seen),
        ..alike[0].clone()
    });
    let all = processes.all().iter();
    let vanished = all.filter(|process| process.state == ProcessState::Vanished);
    with_names
        .chain(vanished.map(has_vanished))
        .chain(lacks_ingestor(processes, is_index_empty))
        .collect()
}

/// Where scorers or store nodes report to each other, ingestors are expected to report too. Without one
/// the index stops changing, and the store cannot tell that from idle engines.
fn lacks_ingestor(processes: &Processes, is_index_empty: bool) -> Option<Finding> {
    // An ingestor without `epp.scorers` fills the index and never reports.
    let has_reported = |process: &ClusterProcess| process.status.publishers.is_some();
    if !is_index_empty && !processes.all().iter().any(has_reported) {
        return None;
    }

    let of_index = processes
        .present()
        .filter(|process| matches!(process.identity().role.as_str(), "scorer" | "store"));
    let ingests = |process: &ClusterProcess| {
        let is_there = process.gone_for.is_none() || process.state == ProcessState::Reconnecting;
        is_there && has_reported(process)
    };
    if of_index.count() < 2 || processes.all().iter().any(ingests) {
        return None;
    }

    Some(Finding {
        level: Level::Error,
        kind: FindingKind::NoIngestor,
        subject: "ingestors".to_owned(),
        seen: "no ingestor reports to the scorers".to_owned(),
        expected: "an ingestor, without which the index does not follow the engines".to_owned(),
        fix: "start one; if one runs, give it --scorer or epp.scorers".to_owned(),
    })
}

/// A process that stops is not ready, and neither is one that starts beside a ready one of its role. That
/// is no fault of the cluster.
fn is_in_rollout(process: &ClusterProcess, processes: &Processes) -> bool {
    match process.state {
        ProcessState::Stopping => true,
        ProcessState::Starting => has_ready_replica(process, processes),
        _ => false,
    }
}

/// A ready store node follows a leader, so a majority works. The ready nodes and the scorers then name
/// the absent members.
fn is_node_outside_majority(process: &ClusterProcess, processes: &Processes) -> bool {
    process.identity().role == "store"
        && process.state != ProcessState::Ready
        && has_ready_replica(process, processes)
}

fn has_lost_majority(process: &ClusterProcess) -> bool {
    let mut own = process.status.process.findings.iter();
    own.any(|finding| finding.kind == FindingKind::StoreNoMajority)
}

fn has_ready_replica(process: &ClusterProcess, processes: &Processes) -> bool {
    processes.present().any(|other| {
        other.state == ProcessState::Ready && other.identity().role == process.identity().role
    })
}

fn has_vanished(process: &ClusterProcess) -> Finding {
    let identity = process.identity();
    Finding {
        level: Level::Warning,
        kind: FindingKind::ProcessVanished,
        subject: format!("{} {}", identity.role, identity.name),
        seen: "it has vanished without shutting down: it crashed, was killed, hangs, or lost its \
               connection"
            .to_owned(),
        expected: "a process that reports to the scorers until it is told to stop".to_owned(),
        fix: "see its log and its machine; this finding ends when it reports again, when \
                 another process of its role starts, or after 15 minutes"
            .to_owned(),
    }
}

/// The finding of a process whose streams to all scorers have failed.
pub(crate) fn reaches_no_scorer(links: &[(String, ScorerLinkState)]) -> Option<Finding> {
    let mut seen = "no name in epp.scorers has an address".to_owned();
    for (scorer, state) in links {
        let ScorerLinkState::Failed(reason) = state else {
            return None;
        };
        seen = format!("no scorer takes this process's status; {scorer}: {reason}");
    }

    Some(Finding {
        level: Level::Error,
        kind: FindingKind::NoScorer,
        subject: "scorers".to_owned(),
        seen,
        expected:
            "a scorer that runs. Without one, Score fails, and doctor knows only this process"
                .to_owned(),
        fix: "start a scorer, or correct epp.scorers; with access.clients this process needs the \
             `write` permission"
            .to_owned(),
    })
}

/// The entries of `epp.scorers` that have led to no scorer for a while. One address of a name is enough,
/// because DNS may still list a pod that has ended, or an IP family on which the scorer does not listen.
pub(crate) fn unreached_scorers(
    names: &[(String, Vec<SocketAddr>)],
    links: &[(String, ScorerLinkState)],
    onsets: &Onsets<String>,
) -> Vec<Finding> {
    let mut unreached: Vec<_> = names
        .iter()
        .filter_map(|(name, addresses)| Some((name, why_unreached(addresses, links)?)))
        .collect();
    onsets.note(unreached.iter().map(|(name, _)| String::clone(name)));
    unreached.retain(|(name, _)| onsets.has_lasted(name, SCORER_GRACE));

    let finding = |(name, reason)| Finding {
        level: Level::Warning,
        kind: FindingKind::ScorerUnreachable,
        subject: format!("scorer {name}"),
        seen: format!("it cannot be reached: {reason}"),
        expected: "a scorer at each entry of epp.scorers".to_owned(),
        fix: "start the scorer, check the network to its gRPC port, or correct epp.scorers \
                 (--scorer)"
            .to_owned(),
    };
    unreached.into_iter().map(finding).collect()
}

fn why_unreached<'a>(
    addresses: &[SocketAddr],
    links: &'a [(String, ScorerLinkState)],
) -> Option<&'a str> {
    let mut reason = "its name has no address";
    for address in addresses.iter().map(SocketAddr::to_string) {
        let (_, state) = links.iter().find(|(scorer, _)| *scorer == address)?;
        reason = match state {
            ScorerLinkState::Failed(reason) => reason,
            ScorerLinkState::Joining => "it does not answer",
            ScorerLinkState::Joined | ScorerLinkState::Duplicate => {
                return None;
            }
        };
    }
    Some(reason)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{LifecyclePhase, ProcessDescription, ProcessStatus, Status};

    fn process(name: &str, phase: LifecyclePhase, seen: &[&str]) -> ClusterProcess {
        let finding = |seen: &&str| Finding {
            level: Level::Error,
            kind: FindingKind::IndexStale,
            subject: "replica".to_owned(),
            seen: (*seen).to_owned(),
            expected: String::new(),
            fix: String::new(),
        };
        ClusterProcess::present(Status::of(ProcessStatus {
            identity: ProcessDescription {
                name: name.to_owned(),
                ..ProcessDescription::default()
            },
            phase,
            findings: seen.iter().map(finding).collect(),
        }))
    }

    fn subjects(processes: Vec<ClusterProcess>) -> Vec<String> {
        subjects_beside_index(processes, false)
    }

    fn subjects_beside_index(processes: Vec<ClusterProcess>, is_index_empty: bool) -> Vec<String> {
        let found = of_processes(&Processes::new(processes), is_index_empty).into_iter();
        found.map(|finding| finding.subject).collect()
    }

    #[test]
    fn missing_ingestor_is_reported_if_the_index_is_empty_or_one_has_left() {
        let of_role = |role: &str| {
            let mut status = Status::of(ProcessStatus {
                identity: ProcessDescription {
                    role: role.to_owned(),
                    ..ProcessDescription::default()
                },
                phase: LifecyclePhase::Ready,
                findings: Vec::new(),
            });
            if role == "ingestor" {
                status.set_ingestor(Default::default());
            }
            ClusterProcess::present(status)
        };
        let found = |roles: &[&str]| {
            subjects_beside_index(roles.iter().copied().map(of_role).collect(), true)
        };

        assert_eq!(found(&["scorer", "store"]), ["ingestors"]);
        assert!(found(&["scorer", "store", "ingestor"]).is_empty());
        assert!(found(&["scorer", "gateway"]).is_empty());

        assert!(subjects(vec![of_role("scorer"), of_role("store")]).is_empty());

        let mut left = of_role("ingestor");
        left.state = ProcessState::Left;
        left.gone_for = Some(Duration::from_secs(9));
        let processes = vec![of_role("scorer"), of_role("store"), left];
        assert_eq!(subjects(processes), ["ingestors"]);
    }

    #[tokio::test(start_paused = true)]
    async fn unreachable_scorer_name_is_reported_after_a_grace_period() {
        let [up, down]: [SocketAddr; 2] =
            ["10.0.0.1:1", "10.0.0.2:1"].map(|text| text.parse().unwrap());
        let links = [
            (up.to_string(), ScorerLinkState::Joined),
            (
                down.to_string(),
                ScorerLinkState::Failed("refused".to_owned()),
            ),
        ];
        let names = [
            ("both", vec![down, up]),
            ("dead", vec![down]),
            ("typo", vec![]),
        ];
        let names = names.map(|(name, addresses)| (name.to_owned(), addresses));

        let onsets = Onsets::default();
        assert_eq!(unreached_scorers(&names, &links, &onsets), []);

        tokio::time::advance(SCORER_GRACE).await;
        let found = unreached_scorers(&names, &links, &onsets);
        let subjects: Vec<_> = found.iter().map(|found| &found.subject).collect();
        assert_eq!(subjects, ["scorer dead", "scorer typo"]);
        assert!(found[0].seen.ends_with("refused"));
    }

    #[test]
    fn duplicate_process_findings_are_listed_once() {
        let processes = vec![
            process("a", LifecyclePhase::Ready, &["heard 9 s ago"]),
            process("b", LifecyclePhase::NotReady, &["heard 10 s ago", "full"]),
        ];
        assert_eq!(subjects(processes), ["replica (a, b)", "replica (b)"]);
    }

    fn lost_majority(seen: &str) -> Finding {
        Finding {
            level: Level::Error,
            kind: FindingKind::StoreNoMajority,
            subject: "majority".to_owned(),
            seen: seen.to_owned(),
            expected: "more than half of the nodes".to_owned(),
            fix: String::new(),
        }
    }

    fn node(name: &str, phase: LifecyclePhase, findings: Vec<Finding>) -> ClusterProcess {
        ClusterProcess::present(Status::of(ProcessStatus {
            identity: ProcessDescription {
                name: name.to_owned(),
                role: "store".to_owned(),
                ..ProcessDescription::default()
            },
            phase,
            findings,
        }))
    }

    #[test]
    fn absent_store_nodes_are_listed_once_whatever_the_connection_errors() {
        let seeing = |name, seen| node(name, LifecyclePhase::NotReady, vec![lost_majority(seen)]);

        let processes = vec![seeing("a", "broken pipe"), seeing("b", "connection reset")];

        assert_eq!(subjects(processes), ["majority (a, b)"]);
    }

    #[test]
    fn absent_store_node_is_not_listed_beside_the_lost_majority_that_names_it() {
        let absent = Finding {
            level: Level::Warning,
            kind: FindingKind::StoreNodeAbsent,
            subject: "node 1".to_owned(),
            ..lost_majority("refused")
        };
        let beside = |findings| {
            subjects(vec![
                node("a", LifecyclePhase::NotReady, vec![absent.clone()]),
                node("b", LifecyclePhase::NotReady, findings),
            ])
        };

        assert_eq!(beside(Vec::new()), ["node 1 (a)"]);
        assert_eq!(beside(vec![lost_majority("refused")]), ["majority (b)"]);
    }

    #[test]
    fn processes_that_are_not_ready_for_different_reasons_are_listed_apart() {
        let waiting = |name, seen| {
            let finding = Finding {
                kind: FindingKind::NotReady,
                ..lost_majority(seen)
            };
            node(name, LifecyclePhase::NotReady, vec![finding])
        };

        let processes = vec![
            waiting("a", "no token"),
            waiting("b", "refused"),
            waiting("c", "refused"),
        ];

        assert_eq!(subjects(processes), ["majority (a)", "majority (b, c)"]);
    }

    #[test]
    fn processes_that_wait_for_a_lost_majority_are_listed_once_whatever_their_last_errors() {
        let waiting = |name, seen| {
            let finding = Finding {
                kind: FindingKind::NotReady,
                subject: "ingestor".to_owned(),
                ..lost_majority(seen)
            };
            node(name, LifecyclePhase::NotReady, vec![finding])
        };

        let processes = vec![
            node(
                "a",
                LifecyclePhase::NotReady,
                vec![lost_majority("no leader")],
            ),
            waiting("b", "connection reset"),
            waiting("c", "connection closed"),
        ];

        assert_eq!(subjects(processes), ["majority (a)", "ingestor (b, c)"]);
    }

    #[test]
    fn lost_majority_at_a_cut_off_node_is_no_finding_while_another_node_is_ready() {
        let beside = |phase| {
            let findings = vec![
                lost_majority("timed out"),
                Finding {
                    kind: FindingKind::StoreSlowDisk,
                    subject: "disk".to_owned(),
                    ..lost_majority("slow")
                },
            ];
            let cut_off = node("a", LifecyclePhase::NotReady, findings);
            subjects(vec![cut_off, node("b", phase, Vec::new())])
        };

        assert_eq!(beside(LifecyclePhase::Ready), ["disk (a)"]);
        assert_eq!(
            beside(LifecyclePhase::NotReady),
            ["majority (a)", "disk (a)"]
        );
    }

    #[test]
    fn a_rollout_is_no_finding_while_a_process_of_the_role_is_ready() {
        let starting = || process("a", LifecyclePhase::Starting, &["not ready"]);
        let stopping = || process("b", LifecyclePhase::Stopping, &["not ready"]);
        let ready = process("c", LifecyclePhase::Ready, &[]);

        assert!(subjects(vec![starting(), stopping(), ready]).is_empty());
        assert_eq!(subjects(vec![starting(), stopping()]), ["replica (a)"]);
        assert_eq!(subjects(vec![stopping()]), ["replica"]);
    }
}
