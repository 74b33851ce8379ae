mod departures;

use proto_api::v1::{StoreStanding, StoreStats};
use serde_json::{Value, json};

use super::*;

const HEARD: &str = "10.0.0.1:8000";
const OTHER: &str = "10.0.0.2:8000";

fn indexed(cluster: &str, address: &str) -> EndpointInfo {
    EndpointInfo {
        cluster: cluster.to_owned(),
        address: address.to_owned(),
        model: "q".to_owned(),
        incarnation: 1,
        ..EndpointInfo::default()
    }
}

fn with(mut usual: Value, changes: &Value) -> Value {
    for (field, value) in changes.as_object().unwrap() {
        usual[field] = value.clone();
    }
    usual
}

/// An ingestor whose pool has `OTHER`, by default with its events off.
fn ingestor(of_engine: &Value, of_report: &Value) -> Arc<IngestReport> {
    let engine = json!({"address": OTHER, "can_publish": true, "model": "q",
        "condition": {"event_socket": "absent"}});
    let report = json!({"findings": [], "publishers": [], "cluster": "c",
        "engines": [with(engine, of_engine)]});
    serde_json::from_value(with(report, of_report)).unwrap()
}

fn without_events() -> [Arc<IngestReport>; 1] {
    [ingestor(&json!({}), &json!({}))]
}

fn down() -> Value {
    json!({"condition": {"outage": {"level": "error", "seen": "refused", "advice": ""}}})
}

fn with_connections(connections: usize) -> Value {
    json!({"publishers": [{"publisher": format!("c/{OTHER}#0"), "connections": connections,
        "replaying": false, "replayable": false, "restarts": 0, "lag": 0}]})
}

fn picker(changes: &Value) -> PoolListing {
    let endpoint = json!({"name": "e", "address": OTHER, "url": "", "listed_by": "pool",
        "drained": false, "requests": 0, "state": "up", "base_models": ["q"]});
    serde_json::from_value(json!({"endpoints": [with(endpoint, changes)], "troubles": []})).unwrap()
}

fn seen(coverage: &EngineCoverage) -> String {
    coverage.findings().map(|finding| finding.seen).collect()
}

#[test]
fn coverage_names_each_cause_of_missing_events_even_with_an_empty_index() {
    let socket = |kind: &str| json!({"condition": {"event_socket": kind}});

    for (engine, cause) in [
        (down(), "refused"),
        (json!({"can_publish": false}), "only those of vLLM"),
        (socket("absent"), "listens on no port"),
        (socket("unreported"), "does not say where"),
        (socket("elsewhere"), "another IP address"),
        (socket("own"), "no ingestor is connected"),
        (with(socket("own"), &json!({"model": null})), "no model"),
        (socket("of a later release"), "another release"),
        (json!({"condition": {}}), "another release"),
    ] {
        let coverage = EngineCoverage::of(&[], &[ingestor(&engine, &json!({}))], None);
        assert!(seen(&coverage).contains(cause), "{coverage:?}");
        assert_eq!(coverage.hint(), None);
    }
}

#[test]
fn gateway_reports_missing_events_only_if_other_engines_send_some() {
    let pool = picker(&json!({}));

    let alone = EngineCoverage::of(&[], &without_events(), Some(&pool));
    assert_eq!(seen(&alone), "");
    assert!(alone.hint().unwrap().starts_with("No engine has sent"));
    assert!(alone.hint().unwrap().contains("--scorer"));

    let mixed = EngineCoverage::of(&[indexed("c", HEARD)], &without_events(), Some(&pool));
    assert_eq!(mixed.missing().count(), 1);
}

#[test]
fn engine_without_a_model_is_missing_from_an_empty_index_behind_a_picker() {
    let pool = picker(&json!({"base_models": []}));
    let seen_with = |condition: Value| {
        let engine = json!({"model": null, "condition": condition});
        seen(&EngineCoverage::of(
            &[],
            &[ingestor(&engine, &json!({}))],
            Some(&pool),
        ))
    };

    // SGLang's key also guards the route that names the event port.
    for socket in ["own", "unreported"] {
        let seen = seen_with(json!({"event_socket": socket, "wants_key": true}));
        assert!(seen.contains("API key"), "{seen}");
    }
    assert!(seen_with(json!({"event_socket": "own"})).contains("no model"));
    assert_eq!(seen_with(json!({"event_socket": "unreported"})), "");
}

#[test]
fn no_engine_is_missing_from_an_index_that_is_not_loaded() {
    for (state, missing) in [(ReplicaState::Starting, 0), (ReplicaState::Live, 1)] {
        let stats = StatsResponse {
            state: state.into(),
            ..StatsResponse::default()
        };
        let mut coverage = EngineCoverage::of(&[], &without_events(), None);

        coverage.excuse_unloaded_stores(&stats);

        assert_eq!(coverage.missing().count(), missing);
    }
}

#[test]
fn coverage_skips_endpoints_that_need_no_events() {
    let missing = |changes: &Value| {
        let pool = picker(changes);
        seen(&EngineCoverage::of(
            &[indexed("c", HEARD)],
            &[Arc::default()],
            Some(&pool),
        ))
    };

    for changes in [
        json!({"state": "worker"}),
        json!({"drained": true}),
        json!({"peer": {"ranks": 1}}),
        json!({"kind": "ollama"}),
        json!({"role": "decode"}),
        json!({"base_models": ["embedder"]}),
    ] {
        assert_eq!(missing(&changes), "", "{changes}");
    }

    let with_cache = json!({"base_models": ["other"], "kv_tokens": 4096});
    assert!(missing(&with_cache).contains("no ingestor has it in its pool"));
}

#[test]
fn event_coverage_gives_only_a_hint_for_a_possibly_idle_engine() {
    for report in [
        with_connections(1),
        json!({"silent_peers": ["::ffff:10.0.0.2"]}),
        json!({"silent_peers": ["10.9.9.9"]}),
    ] {
        let coverage = EngineCoverage::of(&[], &[ingestor(&json!({}), &report)], None);
        assert_eq!(seen(&coverage), "");
        assert!(coverage.hint().unwrap().contains(OTHER));
    }
}

#[test]
fn coverage_reports_events_written_to_another_store() {
    let mut report = with_connections(1);
    report["publishers"][0]["is_stored"] = true.into();
    let reports = [ingestor(&json!({}), &report)];

    assert!(seen(&EngineCoverage::of(&[], &reports, None)).contains("store lacks them"));
    let labelled = [indexed("west", OTHER)];
    assert_eq!(seen(&EngineCoverage::of(&labelled, &reports, None)), "");
}

#[test]
fn one_silent_connection_does_not_cover_two_missing_engines() {
    for host in ["10.0.0.2", "10.9.9.9"] {
        let reports = [
            ingestor(&json!({}), &json!({"silent_peers": [host]})),
            ingestor(&json!({"address": "10.0.0.2:8001"}), &json!({})),
        ];
        assert_eq!(EngineCoverage::of(&[], &reports, None).missing().count(), 2);
    }
}

#[test]
fn coverage_skips_an_engine_that_is_loading_its_model() {
    let loading = json!({"level": "warning", "seen": "loading", "advice": ""});
    let reports = [ingestor(
        &json!({"condition": {"outage": loading}}),
        &json!({}),
    )];
    let pool = picker(&json!({"cause": loading}));

    assert_eq!(
        seen(&EngineCoverage::of(
            &[indexed("c", HEARD)],
            &reports,
            Some(&pool)
        )),
        ""
    );
}

#[test]
fn index_entry_covers_only_its_own_engine_while_connected() {
    let is_missing = |cluster: &str, address: &str, report: Value| {
        let reports = [ingestor(&json!({}), &report)];
        !seen(&EngineCoverage::of(
            &[indexed(cluster, address)],
            &reports,
            None,
        ))
        .is_empty()
    };

    assert!(!is_missing("c", OTHER, with_connections(1)));
    assert!(!is_missing("c", "10.0.0.2", json!({})));
    assert!(is_missing("c", OTHER, with_connections(0)));
    assert!(is_missing("c", "10.0.0.2:8001", json!({})));
    assert!(is_missing("west", OTHER, json!({})));
}

#[test]
fn coverage_takes_the_cause_from_the_ingestor_that_reaches_the_engine() {
    let reports = [down(), json!({}), down()].map(|engine| ingestor(&engine, &json!({})));
    let coverage = EngineCoverage::of(&[], &reports, None);

    assert_eq!(coverage.missing().count(), 1);
    assert!(seen(&coverage).contains("listens on no port"));
}

#[tokio::test(start_paused = true)]
async fn coverage_grace_period_restarts_whenever_an_engine_goes_missing() {
    let onsets = Onsets::default();
    let look = |index: &[EndpointInfo]| {
        let mut coverage = EngineCoverage::of(index, &without_events(), None);
        coverage.note(&onsets);
        coverage.excuse_recent(&onsets);
        coverage
    };

    let idle = [ingestor(&json!({}), &with_connections(1))];
    EngineCoverage::of(&[], &idle, None).note(&onsets);
    tokio::time::advance(INDEXING_GRACE).await;

    for _ in 0..2 {
        assert_eq!(look(&[]).missing().count(), 0);
        assert!(look(&[]).hint().unwrap().contains("still lacks 1"));

        tokio::time::advance(INDEXING_GRACE).await;
        assert_eq!(look(&[]).missing().count(), 1);
        assert_eq!(look(&[indexed("c", OTHER)]).missing().count(), 0);
    }
}

#[test]
fn dead_engine_is_named_with_its_cluster_unless_its_store_is_not_loaded() {
    let reports = ["east", "west"].map(|cluster| ingestor(&down(), &json!({"cluster": cluster})));

    let mut coverage = EngineCoverage::of(&[], &reports, None);
    let east = StoreStanding {
        cluster: "east".to_owned(),
        state: ReplicaState::Starting.into(),
        ..StoreStanding::default()
    };
    coverage.excuse_unloaded_stores(&StatsResponse {
        stores: vec![StoreStats {
            standing: Some(east),
            ..StoreStats::default()
        }],
        ..StatsResponse::default()
    });

    let subjects: Vec<_> = coverage.findings().map(|found| found.subject).collect();
    assert_eq!(subjects, [format!("endpoint west/{OTHER}")]);
}
