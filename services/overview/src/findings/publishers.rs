//! Checks of the publishers that the scorer lists.

use std::collections::{BTreeMap, BTreeSet};

use common_server::finding::{Finding, FindingKind, Level};
use proto_api::Candidate;
use proto_api::v1::EndpointInfo;

use super::publisher_context::{PublisherDiagnosticEvidence, forget_if_gone, warning};
use super::{renamed, trust};
use crate::coverage::START_WITH_EVENTS;
use crate::names::publisher_name;

pub(super) fn endpoints(
    endpoints: &[EndpointInfo],
    now_s: u64,
    silent_after_s: u64,
    context: &PublisherDiagnosticEvidence<'_>,
) -> Vec<Finding> {
    // Endpoints without an incarnation are known only from routes.
    let (heard, unheard): (Vec<_>, Vec<_>) = endpoints
        .iter()
        .partition(|endpoint| endpoint.incarnation > 0);
    if heard.is_empty() {
        return Vec::from_iter(no_publisher(context));
    }

    let mut unexplained = heard.clone();
    let mut found = renamed::extract(&mut unexplained);
    unexplained.retain(|endpoint| !context.has_stopped_as_planned(&publisher_name(endpoint)));
    found.extend(trust::diagnose(&unexplained, context));
    found.extend(slow_ingestion(&heard, now_s, context));
    for endpoint in unexplained.iter().filter(|endpoint| !endpoint.behind) {
        found.extend(lack_of_contact(endpoint, now_s, silent_after_s, context));
    }
    found.extend(without_events(&heard, &unheard, context));
    found
}

fn no_publisher(context: &PublisherDiagnosticEvidence<'_>) -> Option<Finding> {
    // A pool is routed without events too, and a connected engine may be idle.
    let has_connections = !context.silent_hosts.is_empty() || !context.connected.is_empty();
    if !context.engines.is_empty() || has_connections {
        return None;
    }

    Some(Finding {
        level: Level::Error,
        kind: FindingKind::NoEngines,
        subject: "endpoints".to_owned(),
        seen: "no engine has sent KV events".to_owned(),
        expected: "at least one engine with KV events on".to_owned(),
        fix: format!(
            "if `kvatlas pool` lacks your engines, check their addresses or their pods' labels. Otherwise \
             {START_WITH_EVENTS}; also check the network between the engines and KVAtlas"
        ),
    })
}

/// Endpoints that get requests and send no events, where others do.
fn without_events(
    heard: &[&EndpointInfo],
    unheard: &[&EndpointInfo],
    context: &PublisherDiagnosticEvidence<'_>,
) -> Vec<Finding> {
    let addresses = |list: &[&EndpointInfo]| -> BTreeSet<String> {
        list.iter()
            .map(|endpoint| endpoint.address.clone())
            .collect()
    };
    let heard = addresses(heard);

    let mut found = Vec::new();
    let mut heard_without_port: BTreeMap<String, Vec<String>> = BTreeMap::new();
    for address in addresses(unheard).difference(&heard) {
        let host = Candidate::host_of(address);
        if heard.contains(host) || heard.contains(&format!("[{host}]")) {
            heard_without_port
                .entry(host.to_owned())
                .or_default()
                .push(address.clone());
        } else if !context.explains_silence(address) && !context.missing.contains(address) {
            found.push(Finding {
                level: Level::Warning,
                kind: FindingKind::NoEvents,
                subject: address.clone(),
                seen: "it gets requests, and has never sent an event".to_owned(),
                expected: "KV events, as from other engines".to_owned(),
                fix: format!(
                    "if its KV events are on, check the network between the engine and the ingestors. \
                     Otherwise {START_WITH_EVENTS}"
                ),
            });
        }
    }

    // Omitting the port is fine if the host has only one engine.
    heard_without_port.retain(|_, ports| ports.len() > 1);
    found.extend(heard_without_port.into_iter().map(|(host, ports)| Finding {
        level: Level::Error,
        kind: FindingKind::TopicWithoutPort,
        subject: host,
        seen: format!(
            "its events name no port, and requests go to {}",
            ports.join(" and ")
        ),
        expected: "events that say which of them holds a block".to_owned(),
        fix: "set each engine's topic to kv@IP:PORT@MODEL".to_owned(),
    }));
    found
}

/// One finding for all engines whose events arrive late, because they have one cause.
fn slow_ingestion(
    endpoints: &[&EndpointInfo],
    now_s: u64,
    context: &PublisherDiagnosticEvidence<'_>,
) -> Option<Finding> {
    // The time without contact bounds the error of an engine's clock.
    let lag_s = |endpoint: &EndpointInfo| {
        let by_events = now_s.saturating_sub(endpoint.last_event_us / 1_000_000);
        by_events.min(endpoint.unheard_ms / 1000)
    };
    let behind: Vec<_> = endpoints
        .iter()
        .filter(|endpoint| endpoint.behind && !context.is_stale(&endpoint.cluster))
        .collect();
    let furthest = behind.iter().max_by_key(|endpoint| lag_s(endpoint))?;

    let mut seen = format!(
        "trust suspect: the KV events of {} of {} engines arrive late",
        behind.len(),
        endpoints.len()
    );
    if lag_s(furthest) > 0 {
        seen += &format!(
            "; {} is {} s behind",
            publisher_name(furthest),
            lag_s(furthest)
        );
    }
    Some(warning(
        FindingKind::EventsLate,
        "ingestors",
        &seen,
        "events that are indexed within a second",
        "wait, if an outage has just ended. Otherwise the ingestors cannot keep up: give them more CPU \
         or bandwidth, or add one. If kvatlas_ingest_append_seconds is high, the store needs more CPU, \
         more bandwidth or a faster disk",
    ))
}

fn lack_of_contact(
    endpoint: &EndpointInfo,
    now_s: u64,
    silent_after_s: u64,
    context: &PublisherDiagnosticEvidence<'_>,
) -> Option<Finding> {
    let subject = publisher_name(endpoint);
    if endpoint.unheard_ms > 0 {
        return unheard(endpoint, &subject, context);
    }

    // An idle engine is silent too, but keeps its connection. A lost connection is its own finding.
    let is_known_to_ingestor = context.connected.contains(subject.as_str())
        || context.disconnected.contains(subject.as_str())
        || context.may_be_idle(&subject);
    let silent_s = now_s.saturating_sub(endpoint.last_event_us / 1_000_000);
    if silent_s <= silent_after_s || endpoint.last_event_us == 0 || is_known_to_ingestor {
        return None;
    }

    Some(warning(
        FindingKind::EngineUnheard,
        &subject,
        &format!("silent for {silent_s} s"),
        "a connection to an ingestor",
        &format!("if {}", forget_if_gone()),
    ))
}

/// An ingestor that has lost the connection reports that itself. An engine that has restarted is
/// heard with its first event.
fn unheard(
    endpoint: &EndpointInfo,
    subject: &str,
    context: &PublisherDiagnosticEvidence<'_>,
) -> Option<Finding> {
    let is_connected = context.connected.contains(subject) || context.may_be_idle(subject);
    let is_explained = if is_connected {
        endpoint.next_sequence == 0
    } else {
        context.disconnected.contains(subject)
    };
    if is_explained || context.is_stale(&endpoint.cluster) {
        return None;
    }

    let fix = if is_connected {
        "an ingestor is connected, but cannot confirm that the store is up to date. The engine may be \
         frozen or cut off, or the store too slow. An idle engine without a replay is confirmed only \
         by its next event".to_owned()
    } else {
        format!(
            "check that an ingestor runs, has CPU time, and reaches the engine and the store. If {}",
            forget_if_gone()
        )
    };
    let seen = format!(
        "trust suspect: no ingestor has had contact with it for {} s",
        endpoint.unheard_ms / 1000
    );
    Some(warning(
        FindingKind::EngineUnheard,
        subject,
        &seen,
        "an ingestor that receives its KV events",
        &fix,
    ))
}

#[cfg(test)]
mod tests {
    use proto_api::v1::Trust;

    use super::*;

    fn endpoint(trust: Trust) -> EndpointInfo {
        EndpointInfo {
            cluster: "c".to_owned(),
            address: "10.0.0.1:8000".to_owned(),
            trust: trust.into(),
            incarnation: 1,
            last_event_us: 1_000_000_000,
            ..Default::default()
        }
    }

    fn at(listed: &[EndpointInfo], now_s: u64) -> Vec<Finding> {
        endpoints(listed, now_s, 300, &PublisherDiagnosticEvidence::default())
    }

    fn routed(address: &str) -> EndpointInfo {
        EndpointInfo {
            cluster: "c".to_owned(),
            address: address.to_owned(),
            ..Default::default()
        }
    }

    #[test]
    fn a_healthy_fleet_has_no_findings() {
        assert_eq!(at(&[endpoint(Trust::Exact)], 1_010), []);
    }

    #[test]
    fn store_outage_hides_no_silent_engine_of_another_store() {
        let unheard = ["lost", "live"].map(|cluster| EndpointInfo {
            cluster: cluster.to_owned(),
            unheard_ms: 90_000,
            ..endpoint(Trust::Suspect)
        });
        let context = PublisherDiagnosticEvidence {
            is_scorer_stale: true,
            live_stores: ["live"].into(),
            ..PublisherDiagnosticEvidence::default()
        };

        let found = endpoints(&unheard, 1_040, 300, &context);

        let subjects: Vec<_> = found.iter().map(|found| &found.subject).collect();
        assert_eq!(subjects, ["live/10.0.0.1:8000#0"]);
    }

    #[test]
    fn slow_ingestor_has_one_finding_and_hides_no_lost_engine() {
        let unheard = |host: u8, behind| EndpointInfo {
            address: format!("10.0.0.{host}:8000"),
            unheard_ms: 90_000,
            behind,
            ..endpoint(Trust::Suspect)
        };

        let found = at(
            &[unheard(1, true), unheard(2, true), unheard(3, false)],
            1_040,
        );

        assert_eq!(found.len(), 2, "{found:?}");
        assert!(found[0].seen.contains("2 of 3 engines arrive late"));
        assert!(found[0].seen.contains("40 s behind"));
        assert_eq!(found[1].subject, "c/10.0.0.3:8000#0");
    }

    #[test]
    fn routed_peer_without_events_raises_no_finding() {
        let context = PublisherDiagnosticEvidence {
            peers: ["10.9.0.1:8080".to_owned()].into(),
            ..PublisherDiagnosticEvidence::default()
        };
        let listed = [endpoint(Trust::Exact), routed("10.9.0.1:8080")];
        assert_eq!(endpoints(&listed, 1_010, 300, &context), []);
    }

    #[test]
    fn idle_or_non_publishing_engines_raise_no_finding() {
        let pool = |can_publish| PublisherDiagnosticEvidence {
            engines: [("10.0.0.2:8000".parse().unwrap(), can_publish)].into(),
            ..PublisherDiagnosticEvidence::default()
        };
        let idle = PublisherDiagnosticEvidence {
            silent_hosts: ["10.0.0.2".parse().unwrap()].into(),
            ..PublisherDiagnosticEvidence::default()
        };
        let connected = PublisherDiagnosticEvidence {
            connected: ["c/10.0.0.2:8000#0"].into(),
            ..PublisherDiagnosticEvidence::default()
        };
        let mixed = [endpoint(Trust::Exact), routed("10.0.0.2:8000")];

        for context in [pool(false), idle, connected] {
            assert_eq!(endpoints(&[], 1_010, 300, &context), []);
            assert_eq!(endpoints(&mixed, 1_010, 300, &context), []);
        }

        assert_eq!(endpoints(&mixed[1..], 1_010, 300, &pool(true)), []);
        assert_eq!(endpoints(&mixed, 1_010, 300, &pool(true)).len(), 1);
    }

    #[test]
    fn full_index_is_not_blamed_on_publishers() {
        let context = PublisherDiagnosticEvidence {
            is_index_full: true,
            ..PublisherDiagnosticEvidence::default()
        };
        let listed = [endpoint(Trust::Suspect), endpoint(Trust::Partial)];
        assert_eq!(endpoints(&listed, 1_010, 300, &context), []);
        assert!(at(&listed[1..], 1_010)[0].seen.contains("left out"));
    }

    #[test]
    fn engine_without_events_is_reported_when_others_send_them() {
        let heard = endpoint(Trust::Exact);
        let found = at(&[heard.clone(), routed("10.0.0.2:8000")], 1_010);
        assert_eq!(found.len(), 1, "{found:?}");
        assert_eq!(found[0].subject, "10.0.0.2:8000");

        let portless = EndpointInfo {
            address: "10.0.0.2".to_owned(),
            ..heard
        };
        let one = [portless, routed("10.0.0.2:8000")];
        assert_eq!(at(&one, 1_010), []);
        let two = [&one[..], &[routed("10.0.0.2:8001")]].concat();
        let found = at(&two, 1_010);
        assert!(
            found[0].seen.contains("10.0.0.2:8000 and 10.0.0.2:8001"),
            "{found:?}"
        );

        assert!(
            at(&[routed("10.0.0.2:8000")], 0)[0]
                .seen
                .contains("no engine has sent")
        );
    }

    #[test]
    fn publisher_findings_name_a_renewed_connection_parked_blocks_and_silence() {
        let waiting = EndpointInfo {
            parked: 3,
            ..endpoint(Trust::Suspect)
        };

        let found = at(&[waiting], 2_000).into_iter();
        let text: Vec<String> = found.map(|found| found.seen).collect();
        assert_eq!(text.len(), 3);
        assert!(text[0].contains("connection was renewed"));

        let suspect = [endpoint(Trust::Suspect)];
        let renewed = at(&suspect, 1_010);
        assert!(renewed[0].seen.contains("connection was renewed"));
        assert!(text[1].contains("3 blocks wait"));
        assert!(text[2].contains("silent for 1000 s"));
        assert!(renewed[0].fix.contains("--replay-port"));

        let name = BTreeSet::from(["c/10.0.0.1:8000#0"]);
        let context = PublisherDiagnosticEvidence {
            explained: name.clone(),
            connected: name,
            ..PublisherDiagnosticEvidence::default()
        };
        assert_eq!(endpoints(&suspect, 2_000, 300, &context), []);

        assert!(at(&[], 0)[0].fix.contains("enable_kv_cache_events"));
    }
}
