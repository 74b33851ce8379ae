//! Reports two engines that publish under one name, or that share one replay address.

use std::sync::Arc;

use common_server::finding::FindingKind;
use proto_model::Publisher;

use super::Publishers;
use super::tracked::TrackedPublisher;
use crate::findings::{FindingText, Findings};
use crate::receive::queue::ConnectionId;
use crate::receive::resolver::PublisherStreamDescriptor;

impl Publishers {
    /// Records that the publisher uses the stream's replay address. Returns whether another engine
    /// that is connected has the same address.
    pub(super) fn claim_replay(
        &mut self,
        publisher: &Arc<Publisher>,
        stream: &PublisherStreamDescriptor,
    ) -> bool {
        let Some(address) = &stream.replay else {
            return false;
        };

        // The addresses of earlier connections would otherwise accumulate.
        if self.replays.len() > 2 * self.known.len() {
            self.replays.retain(|address, owner| {
                self.known
                    .get(owner)
                    .is_some_and(|known| known.replay.as_ref() == Some(address))
            });
        }

        let before = self.replays.insert(address.clone(), Arc::clone(publisher));
        let Some(other) = before.filter(|other| other.endpoint != publisher.endpoint) else {
            return false;
        };
        let Some(known) = self.known.get_mut(&other) else {
            return false;
        };
        if known.connections.is_empty() || known.replay.as_ref() != Some(address) {
            return false;
        }

        known.shares_replay = true;
        let seen = format!("{other} has the same replay address, {address}");
        report_shared_replay(publisher, seen, &self.context.findings);
        true
    }
}

/// Whether a replayed message with this topic counts for the publisher. If it may be another
/// engine's, the publisher goes on without a replay.
pub(super) fn check_replayed(
    known: &mut TrackedPublisher,
    publisher: &Publisher,
    topic: Option<&[u8]>,
    findings: &Findings,
) -> bool {
    let Some(address) = &known.replay else {
        return false;
    };

    let seen = match topic.zip(known.topic.as_deref()) {
        Some((topic, own)) if topic == own.as_bytes() => return true,
        Some((topic, _)) => {
            let topic: String = String::from_utf8_lossy(topic).chars().take(64).collect();
            format!("the replay from {address} has another engine's topic, {topic:?}")
        }
        None if known.shares_replay => {
            format!("the replay from {address} does not say which of two engines it is from")
        }
        None => return true,
    };

    report_shared_replay(publisher, seen, findings);
    known.lose_replay();
    false
}

fn report_shared_replay(publisher: &Publisher, seen: String, findings: &Findings) {
    let describe = || FindingText {
        seen,
        expected: "a replay socket for each engine".to_owned(),
        fix: "--replay-port serves one engine per host. Give each engine an endpoint and a \
                 replay_endpoint tcp://*:PORT of its own, and name it with --endpoint or --connect"
            .to_owned(),
    };
    findings.add(FindingKind::SharedSocket, &publisher.to_string(), describe);
}

/// Notes who sent the newest live message, and reports connections that keep contradicting each
/// other.
pub(super) fn check_shared_name(
    known: &mut TrackedPublisher,
    publisher: &Publisher,
    connection: ConnectionId,
    sequence: u64,
    findings: &Findings,
) {
    if known.sequencer.saw_duplicate() {
        return;
    }

    let before = known.last_sender.replace((connection, sequence));
    let went_back = before.is_some_and(|(other, last)| other != connection && sequence <= last);
    if !went_back || known.connections.len() < 2 {
        return;
    }

    known.contradictions = known.contradictions.saturating_add(1);
    if !known.has_shared_name() {
        return;
    }

    let describe = || {
        let hosts: Vec<_> = known
            .connections
            .iter()
            .take(8)
            .map(|(open, _)| open.remote.to_string())
            .collect();
        FindingText {
            seen: format!(
                "{} connections, from {}, publish different messages under this name",
                known.connections.len(),
                hosts.join(" and ")
            ),
            expected: "one publisher for each address and rank".to_owned(),
            fix: "give each engine a topic with its own address, and let only one process of \
                     a rank publish"
                .to_owned(),
        }
    };
    let subject = publisher.to_string();
    findings.clear(FindingKind::Lost, &subject);
    findings.clear(FindingKind::ClockWentBack, &subject);
    findings.add(FindingKind::SharedName, &subject, describe);
}
