//! Checks of the publishers whose trust is not `exact`, or whose blocks wait for a parent.
//!
//! A late start needs no operator, and neither does a loss that the index has recovered from. The scorer
//! itself reports the engines whose blocks it cannot link.

use common_server::finding::{Finding, FindingKind};
use proto_api::v1::{EndpointInfo, LearningPhase, Trust, TrustReason};

use super::publisher_context::{PublisherDiagnosticEvidence, warning};
use crate::learning::phase_of;
use crate::names::publisher_name;
use crate::trust::meaning_of;

const NO_GAP: &str = "no gap that the replay socket cannot fill";

const TRUST_RETURNS: &str = "trust returns by itself when the engine has replaced its cache";

const ADD_REPLAY: &str = "To avoid losses, an engine needs a replay_endpoint, such as tcp://*:5558. If \
    the engine connects to KVAtlas, KVAtlas needs --replay-port 5558 (the chart's \
    modelServers.replayPort)";

pub(super) fn diagnose(
    heard: &[&EndpointInfo],
    context: &PublisherDiagnosticEvidence<'_>,
) -> Vec<Finding> {
    let mut found = Vec::new();
    for endpoint in heard.iter().filter(|endpoint| endpoint.unheard_ms == 0) {
        let subject = publisher_name(endpoint);
        if !context.explained.contains(subject.as_str()) {
            found.extend(lack_of_trust(endpoint, &subject, context));
            found.extend(waiting_blocks(endpoint, &subject));
        }
    }
    found
}

fn lack_of_trust(
    endpoint: &EndpointInfo,
    subject: &str,
    context: &PublisherDiagnosticEvidence<'_>,
) -> Option<Finding> {
    let reason = endpoint.trust_reason();
    let (kind, expected, fix) = match reason {
        TrustReason::LostEvents | TrustReason::Unspecified => {
            return incomplete_events(endpoint, subject, context);
        }
        TrustReason::MissedEvents => {
            let is_left_out = endpoint.lost == 0 && context.is_index_full;
            return (!is_left_out).then(|| stays_incomplete(endpoint, subject));
        }

        // The engine publishes again.
        TrustReason::UnreportedBlocks if endpoint.trust() == Trust::Partial => return None,
        TrustReason::UnreportedBlocks => (
            FindingKind::UnreportedBlocks,
            "a KV event for every block that the engine caches",
            "its event socket was open while its cache published nothing. Check that its prefix cache \
             is on, look for errors of the publisher in its log, and restart or upgrade the engine. \
             Until then Score may miss its prompts, and routing estimates them",
        ),
        TrustReason::SharedName => (
            FindingKind::SharedName,
            "one engine for each name",
            "give each entry of scorer.stores a cluster of its own",
        ),
        TrustReason::UnknownGroup => (
            FindingKind::CacheGroupMismatch,
            "full attention, sliding windows, chunked attention or Mamba states, all on the GPU",
            "hits may be shorter than predicted. vLLM's HiSparse has this effect, since it keeps a group in \
             CPU memory. For any other engine, upgrade KVAtlas",
        ),
        TrustReason::MissingGroup => (
            FindingKind::CacheGroupMismatch,
            "all of the engine's KV events, or the KV-cache groups of its model's other engines",
            "if this lasts while the engine serves long prompts, it probably has fewer groups. Restart \
             it, so that KVAtlas gets all its events",
        ),
        TrustReason::WaitingChunks => (
            FindingKind::WaitingChunks,
            "a KV event for every chunk of a prompt",
            "Score is too low for these prompts, and routing estimates them. LMCache announces a prefix \
             only when it stores it, so an engine's restart does not help. With LMCacheMPConnector, run \
             `kvatlas pool pause && kvatlas pool resume`, which aborts running requests and empties both \
             the GPUs' caches and LMCache",
        ),

        // The first six have findings of their own, and the others need no operator.
        TrustReason::Stale
        | TrustReason::Unheard
        | TrustReason::TooManyBlocks
        | TrustReason::IndexFull
        | TrustReason::OtherHashes
        | TrustReason::OtherTokens
        | TrustReason::UpperBound
        | TrustReason::Learning
        | TrustReason::WholeBlocks
        | TrustReason::ReplacedAdapter
        | TrustReason::UnreportedRemovals
        | TrustReason::Learned => return None,
    };

    let seen = format!(
        "trust {}: {}",
        endpoint.trust().as_str(),
        meaning_of(reason)
    );
    Some(warning(kind, subject, &seen, expected, fix))
}

fn incomplete_events(
    endpoint: &EndpointInfo,
    subject: &str,
    context: &PublisherDiagnosticEvidence<'_>,
) -> Option<Finding> {
    // The full index is the finding, unless there is also a loss that nothing repairs.
    if (endpoint.lost == 0 || endpoint.learning.is_some()) && context.is_index_full {
        return None;
    }

    match (endpoint.trust(), phase_of(endpoint)) {
        (Trust::Partial, LearningPhase::Unspecified) => Some(stays_incomplete(endpoint, subject)),
        // The lost connection is the finding, unless the engine is back.
        (Trust::Suspect, _) if context.disconnected.contains(subject) => None,
        (Trust::Suspect, LearningPhase::Checking) => avoidable_loss(subject, context),
        (Trust::Suspect, _) => stays_suspect(endpoint, subject, context),
        _ => None,
    }
}

fn stays_incomplete(endpoint: &EndpointInfo, subject: &str) -> Finding {
    let trust = endpoint.trust().as_str();
    warning(
        FindingKind::NotLearning,
        subject,
        &format!("trust {trust}: some of its blocks were left out"),
        "trust exact",
        "raise store.blocks if the store was full",
    )
}

/// `None` if no setting would have helped, as after a restore of the store.
fn avoidable_loss(subject: &str, context: &PublisherDiagnosticEvidence<'_>) -> Option<Finding> {
    let has_replay = context.with_replay.contains(subject);

    if !has_replay && context.connected.contains(subject) {
        let seen =
            "trust suspect: KV events may have been lost, and KVAtlas knows no replay socket";
        let fix = format!("{TRUST_RETURNS}. {ADD_REPLAY}");
        return Some(warning(FindingKind::Lost, subject, seen, NO_GAP, &fix));
    }

    if has_replay && context.with_losses.contains(subject) {
        let seen = "trust suspect: KV events were lost, and its replay did not return them";
        let fix = format!(
            "{TRUST_RETURNS}. If this recurs, look for outages of the ingestors, the store or the network"
        );
        return Some(warning(FindingKind::Lost, subject, seen, NO_GAP, &fix));
    }
    None
}

fn stays_suspect(
    endpoint: &EndpointInfo,
    subject: &str,
    context: &PublisherDiagnosticEvidence<'_>,
) -> Option<Finding> {
    // An engine that has published nothing has no entries that could be wrong.
    let has_replay = context.with_replay.contains(subject);
    if has_replay && endpoint.next_sequence == 0 {
        return None;
    }

    let mut fix =
        "the index may list blocks that the engine has evicted. See the known gaps in the \
        KV events reference"
            .to_owned();
    if !has_replay {
        fix = format!("{fix}. {ADD_REPLAY}");
    }
    let seen = "trust suspect: its KV events may be incomplete. Possible causes are that its connection \
        was renewed, that its events contradict each other, or that the store was full or restored";
    Some(warning(FindingKind::Lost, subject, seen, NO_GAP, &fix))
}

fn waiting_blocks(endpoint: &EndpointInfo, subject: &str) -> Option<Finding> {
    let is_reason = endpoint.trust_reason() == TrustReason::WaitingChunks;
    if endpoint.parked == 0 || endpoint.learning.is_some() || is_reason {
        return None;
    }

    let seen = format!(
        "{} blocks wait for a parent that was never seen",
        endpoint.parked
    );
    Some(warning(
        FindingKind::UnlinkedBlocks,
        subject,
        &seen,
        "every block's parent known",
        "they count again once the engine stores the parent",
    ))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use common_server::finding::summarize;
    use proto_api::v1::{LearningInfo, StatsResponse};
    use serde_json::json;

    use super::*;
    use crate::findings::{ClusterDiagnosticSnapshot, examine};

    fn lossy(trust: Trust, phase: Option<LearningPhase>) -> EndpointInfo {
        EndpointInfo {
            cluster: "c".to_owned(),
            trust: trust.into(),
            incarnation: 1,
            next_sequence: 50,
            lost: 10,
            parked: 3,
            learning: phase.map(|phase| LearningInfo {
                phase: phase.into(),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    /// The findings about 1,000 such engines, whose losses their ingestor reports.
    fn of_fleet(engine: &EndpointInfo, has_replay: bool) -> Vec<Finding> {
        let endpoints = Vec::from_iter((0..1000).map(|port| EndpointInfo {
            address: format!("10.0.0.1:{port}"),
            ..engine.clone()
        }));

        let mut publishers = Vec::new();
        let mut findings = Vec::new();
        for name in endpoints.iter().map(publisher_name) {
            publishers.push(
                json!({"publisher": name, "connections": 1, "replaying": false,
                "replayable": has_replay, "restarts": 0, "lag": 0}),
            );
            if engine.lost > 0 {
                findings.push(
                    json!({"kind": "lost", "subject": name, "seen": "", "expected": "",
                    "advice": "raise its buffer_steps", "count": 1}),
                );
            }
        }

        let report = json!({"publishers": publishers, "findings": findings});
        summarize(&examine(&ClusterDiagnosticSnapshot {
            index: Some((endpoints, StatsResponse::default())),
            ingestors: vec![Arc::new(serde_json::from_value(report).unwrap())],
            ..ClusterDiagnosticSnapshot::default()
        }))
    }

    #[test]
    fn partial_trust_during_or_after_learning_raises_no_finding() {
        for phase in [
            LearningPhase::Checking,
            LearningPhase::Linking,
            LearningPhase::Done,
        ] {
            for has_replay in [false, true] {
                assert_eq!(
                    of_fleet(&lossy(Trust::Partial, Some(phase)), has_replay),
                    []
                );
            }
        }
    }

    #[test]
    fn event_loss_is_one_finding_and_advises_replay_only_if_absent() {
        let engine = lossy(Trust::Suspect, Some(LearningPhase::Checking));
        for has_replay in [false, true] {
            let found = of_fleet(&engine, has_replay);
            assert_eq!(found.len(), 1);
            assert!(found[0].subject.ends_with("and 997 more"));
            assert_eq!(found[0].fix.contains("replay"), !has_replay);
            assert!(!found[0].fix.contains("buffer_steps"));
        }
    }

    #[test]
    fn lost_events_are_not_blamed_where_the_scorer_gives_another_reason() {
        for (reason, findings) in [
            (TrustReason::UpperBound, 0),
            (TrustReason::OtherTokens, 0),
            (TrustReason::UnknownGroup, 1),
            (TrustReason::MissingGroup, 1),
            (TrustReason::SharedName, 1),
        ] {
            let mut engine = lossy(Trust::Suspect, Some(LearningPhase::Done));
            engine.set_trust_reason(reason);

            let found = of_fleet(&engine, false);
            assert_eq!(found.len(), findings, "{reason:?}");
            assert!(
                found
                    .iter()
                    .all(|found| found.seen.ends_with(meaning_of(reason)))
            );
        }
    }

    #[test]
    fn waiting_chunks_are_one_finding_with_the_scorers_reason() {
        let mut engine = EndpointInfo {
            lost: 0,
            ..lossy(Trust::Partial, None)
        };
        engine.set_trust_reason(TrustReason::WaitingChunks);

        let [found] = of_fleet(&engine, true).try_into().unwrap();

        assert!(
            found.seen.starts_with("trust partial: LMCache"),
            "{found:?}"
        );
    }

    #[test]
    fn a_restored_engine_with_a_replay_is_not_advised_to_get_one() {
        let restored = |next_sequence, phase| EndpointInfo {
            next_sequence,
            lost: 0,
            parked: 0,
            ..lossy(Trust::Suspect, phase)
        };

        assert_eq!(of_fleet(&restored(0, None), true), []);
        assert_eq!(
            of_fleet(&restored(9, Some(LearningPhase::Checking)), true),
            []
        );
        assert!(!of_fleet(&restored(9, None), true)[0].fix.contains("replay"));
    }
}
