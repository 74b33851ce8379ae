//! Checks of the ingestors' reports.

use std::collections::BTreeSet;
use std::sync::Arc;

use common_server::finding::{Finding, FindingKind, Level};
use indexer_ingest::IngestReport;

use super::publisher_context::{PublisherDiagnosticEvidence, forget_if_gone};
use crate::coverage::Departures;

/// The kinds of an ingestor's findings that explain why a publisher is not trusted.
const EXPLAINS_TRUST: [FindingKind; 5] = [
    FindingKind::Unreadable,
    FindingKind::ClockWentBack,
    FindingKind::NoReplay,
    FindingKind::SharedName,
    FindingKind::SharedSocket,
];

/// What all ingestors together know of publishers.
pub(super) fn publisher_context(
    reports: &[Arc<IngestReport>],
    is_index_full: bool,
) -> PublisherDiagnosticEvidence<'_> {
    let mut context = PublisherDiagnosticEvidence {
        is_index_full,
        ..PublisherDiagnosticEvidence::default()
    };

    for report in reports {
        for finding in &report.findings {
            if EXPLAINS_TRUST.contains(&finding.kind()) {
                context.explained.insert(&finding.subject);
            } else if finding.kind() == FindingKind::Lost {
                context.with_losses.insert(&finding.subject);
            }
        }

        for reported in &report.publishers {
            if reported.replayable {
                context.with_replay.insert(&reported.publisher);
            }
            if reported.connections > 0 {
                context.connected.insert(&reported.publisher);
            } else {
                context.disconnected.insert(&reported.publisher);
            }
        }

        context.silent_hosts.extend(&report.silent_hosts);
        for engine in &report.engines {
            context.engines.insert(engine.address, engine.can_publish);
            // An engine that another ingestor hears is connected too, and may be idle.
            if engine.is_left_to_other {
                context.silent_hosts.insert(engine.address.ip());
            }
        }
    }

    // A connection to one ingestor is enough.
    context.disconnected = &context.disconnected - &context.connected;
    context
}

/// The ingestors' findings, and the publishers that are connected to none of them.
pub(super) fn diagnose(
    reports: &[Arc<IngestReport>],
    departures: &Departures,
    is_index_known: bool,
) -> Vec<Finding> {
    let mut found = Vec::new();

    // Several ingestors may subscribe to the same engine, and then have the same findings.
    let mut listed = BTreeSet::new();
    for finding in reports.iter().flat_map(|report| &report.findings) {
        let kind = finding.kind();

        // The index says whether a loss still matters, so `trust` reports it.
        if kind == FindingKind::Lost && is_index_known {
            continue;
        }

        if listed.insert((&finding.kind, &finding.subject)) {
            // The other tiers' entries stay right.
            let level = if kind == FindingKind::OddTier {
                Level::Warning
            } else {
                Level::Error
            };
            found.push(Finding {
                level,
                kind,
                subject: format!(
                    "{} ({}, {} times)",
                    finding.subject, finding.kind, finding.count
                ),
                seen: finding.seen.clone(),
                expected: finding.expected.clone(),
                fix: finding.fix.clone(),
            });
        }
    }

    let context = publisher_context(reports, false);
    for &publisher in &context.disconnected {
        if !context.may_be_idle(publisher) && !departures.contains(publisher) {
            found.push(Finding {
                level: Level::Warning,
                kind: FindingKind::EngineUnheard,
                subject: publisher.to_owned(),
                seen: "no connection delivers its KV events any more".to_owned(),
                expected: "a connection for as long as the engine runs".to_owned(),
                fix: format!("if {}", forget_if_gone()),
            });
        }
    }
    found
}

#[cfg(test)]
mod tests {
    use indexer_ingest::{ReportedEngine, ReportedFinding, ReportedPublisher};
    use pool_monitor::PoolListing;
    use serde_json::json;

    use super::*;
    use crate::names::address_of;

    fn report(publishers: &[(&str, usize)]) -> IngestReport {
        let publishers = publishers
            .iter()
            .map(|(name, connections)| ReportedPublisher {
                publisher: (*name).to_owned(),
                connections: *connections,
                replaying: false,
                replayable: false,
                is_pooled: false,
                is_stored: false,
                restarts: 0,
                lag: 0,
            });
        IngestReport {
            publishers: publishers.collect(),
            ..IngestReport::default()
        }
    }

    #[test]
    fn duplicate_ingestor_findings_are_listed_once() {
        let lost = || ReportedFinding {
            kind: "lost".to_owned(),
            subject: "a".to_owned(),
            seen: "3 messages missing".to_owned(),
            expected: String::new(),
            fix: String::new(),
            count: 1,
        };
        let reports = [lost(), lost()].map(|finding| IngestReport {
            findings: vec![finding],
            ..IngestReport::default()
        });
        let reports = reports.map(Arc::new);

        assert_eq!(diagnose(&reports, &Departures::default(), false).len(), 1);
        assert_eq!(diagnose(&reports, &Departures::default(), true), []);
        assert_eq!(
            publisher_context(&reports, false).with_losses,
            BTreeSet::from(["a"])
        );
    }

    #[test]
    fn an_engine_that_was_removed_from_every_pool_is_no_finding() {
        let followed = "c/10.0.0.1:8000#0";
        let routed = "c/10.0.0.2:8000#0";
        let removed = "c/10.0.0.3:8000#0";

        let mut report = report(&[(followed, 0), (routed, 0), (removed, 0)]);
        report.engines.push(ReportedEngine {
            address: address_of(followed).parse().unwrap(),
            can_publish: true,
            is_left_to_other: false,
            model: None,
            ranks: Vec::new(),
            condition: Default::default(),
        });
        let endpoint = json!({"name": "e", "address": address_of(routed), "url": "",
            "listed_by": "operator", "drained": false, "requests": 0});
        let pool = json!({"endpoints": [endpoint], "troubles": []});
        let pool: PoolListing = serde_json::from_value(pool).unwrap();

        let reports = [Arc::new(report)];
        let found = diagnose(&reports, &Departures::of(&reports, Some(&pool)), true);
        let subjects: Vec<_> = found.iter().map(|found| &found.subject[..]).collect();
        assert_eq!(subjects, [followed, routed]);
    }

    #[test]
    fn publisher_is_reported_disconnected_only_if_no_ingestor_has_a_connection() {
        let reports = [report(&[("a", 0), ("b", 0)]), report(&[("a", 1)])];
        let found = diagnose(&reports.map(Arc::new), &Departures::default(), false);
        let subjects: Vec<_> = found.iter().map(|found| &found.subject[..]).collect();
        assert_eq!(subjects, ["b"]);
    }
}
