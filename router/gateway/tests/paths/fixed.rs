//! Scenarios with one lasting fault, beside a path that works.

use std::time::Duration;

use crate::client::{Api, ClientRequest};
use crate::faults::{Fault, FaultKind, Part};
use crate::fleet::{Fleet, MODELS, Role, Setup};
use crate::report::Report;
use crate::scenario::Scenario;

/// The model that clients ask for.
const MODEL: &str = MODELS[1];

#[test]
fn busy_local_engine_serves_when_a_peers_second_model_fails() {
    check(
        busy_engine_and_peer(1),
        FaultKind::Answers500,
        Part::Model(1, MODEL),
    );
}

#[test]
fn a_refusing_peer_with_three_addresses_leaves_a_try_for_this_cluster() {
    check(
        busy_engine_and_peer(3),
        FaultKind::Answers429,
        Part::Model(1, MODEL),
    );
}

#[test]
fn a_retry_leaves_a_prefill_engine_whose_bootstrap_port_is_unreachable() {
    check(
        sglang_pairs(),
        FaultKind::BootstrapUnreachable,
        Part::Engine(0),
    );
}

#[test]
fn a_request_leaves_a_prefill_engine_whose_scheduler_is_stuck() {
    check(sglang_pairs(), FaultKind::SchedulerStuck, Part::Engine(0));
}

fn busy_engine_and_peer(links: usize) -> Fleet {
    let mut fleet = Fleet::default();
    fleet.add_cluster(Setup::Vllm, 1);
    fleet.add_engines(1, Role::Whole, MODEL);
    fleet.make_busy();

    fleet.add_cluster(Setup::Vllm, links);
    for model in MODELS {
        fleet.add_engines(1, Role::Whole, model);
    }
    fleet
}

fn sglang_pairs() -> Fleet {
    let mut fleet = Fleet::default();
    fleet.add_cluster(Setup::SglangDisaggregated, 1);
    fleet.add_engines(2, Role::Prefill, MODEL);
    fleet.add_engines(3, Role::Decode, MODEL);
    fleet
}

fn check(fleet: Fleet, kind: FaultKind, part: Part) {
    let fault = Fault {
        kind,
        part,
        begins_at: Duration::ZERO,
        heals_at: None,
    };
    let requests = (0..20).map(|number| ClientRequest {
        number,
        sent_at: Duration::from_millis(300) * (number as u32 + 1),
        model: MODEL,
        api: Api::Chat,
        is_streamed: number % 2 == 0,
        has_rid: false,
        compute_time: Duration::from_millis(500),
    });

    let report = Report::of_run(Scenario {
        fleet,
        faults: vec![fault],
        requests: requests.collect(),
    });
    assert!(report.violations.is_empty(), "\n{report}");
}
