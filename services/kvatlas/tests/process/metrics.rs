//! The released metrics of pickers and gateways: names, types and labels.

use std::collections::BTreeSet;

use loadtest_testbed::Role;
use loadtest_testbed::blocking::{RunningKvatlas, free_address, wait_for};

use crate::gateway::engine;
use crate::programs::start;

/// Types and series without their values, once the engine is up and its load is known.
fn series(role: &RunningKvatlas) -> Vec<String> {
    let metrics = wait_for("an engine that is up", || {
        let (_, metrics) = role.get("/metrics");
        let is_up = metrics.contains("kvatlas_epp_engines{state=\"up\"} 1");
        let has_model = metrics.contains("model=\"q\",role=");
        (is_up && has_model && metrics.contains("average_queue_size")).then_some(metrics)
    });
    let named = metrics.lines().filter_map(|line| {
        let kind = line.strip_prefix("# TYPE ");
        kind.or_else(|| Some(line.rsplit_once(' ')?.0))
    });
    let is_ours = |name: &&str| {
        ["kvatlas_epp_", "kvatlas_gateway_", "kvatlas_pick_"]
            .iter()
            .any(|it| name.starts_with(it))
    };
    named.filter(is_ours).map(str::to_owned).collect()
}

#[test]
fn dead_engine_counts_as_an_endpoint_but_not_as_a_ready_pod() {
    let engine = engine();
    let dead = free_address();
    let picker = start(Role::Picker, &["--endpoint", &engine, "--endpoint", &dead]);

    wait_for("one ready pod of two members", || {
        let (_, metrics) = picker.get("/metrics");
        let has_one_ready = metrics.contains("inference_pool_ready_pods{name=\"fixed\"} 1");
        (has_one_ready && metrics.contains("kvatlas_epp_endpoints 2\n")).then_some(())
    });
}

#[test]
fn metric_names_match_golden_file_before_any_request() {
    let engine = engine();
    let picker = start(Role::Picker, &["--endpoint", &engine]);
    let gateway = start(Role::Gateway, &["--endpoint", &engine]);
    gateway.ready();

    let all: BTreeSet<_> = [&picker, &gateway].into_iter().flat_map(series).collect();
    let lines: String = all.iter().map(|line| format!("{line}\n")).collect();
    let seen = concat!(env!("CARGO_TARGET_TMPDIR"), "/metrics.txt");
    std::fs::write(seen, lines).expect("written");

    let golden = include_str!("../golden/metrics.txt").lines();
    let golden: BTreeSet<_> = golden.map(str::to_owned).collect();
    let differing: Vec<_> = all.symmetric_difference(&golden).collect();
    assert!(differing.is_empty(), "{differing:#?}; all are in {seen}");
}
