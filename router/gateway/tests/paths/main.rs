//! A seeded test over paths: real gateways in virtual time, with engines and links that have faults.
//!
//! ```text
//!  seed ─▶ scenario ─▶ run ─▶ traces ─▶ invariants ─▶ report
//!
//!  client ─▶ cluster ─▶ network ─▶ engine ─▶ inference
//!               ▲──── peer ──┘
//! ```
//! A seed fixes the fleet, the traffic and the faults, but not the router's jitter and tie-breaks.
//! `queues` has the scenarios of overload, and `streams` those of engines that are lost in mid-response.
//! `churn` has engines that fail again and again, and `fatal` has requests that kill them. `names` checks
//! which weights answer.

mod churn;
mod client;
mod cluster;
mod engine;
mod fatal;
mod faults;
mod fixed;
mod fleet;
mod inference;
mod invariants;
mod names;
mod network;
mod queues;
mod recordings;
mod report;
mod run;
mod scenario;
mod scorer;
mod streams;
mod trace;
mod world;

use std::collections::{BTreeMap, BTreeSet};
use std::ops::Range;
use std::time::{Duration, Instant};

use client::ClientResult;
use fleet::Setup;
use report::Report;
use scenario::Scenario;

#[test]
fn fault_simulation_keeps_the_invariants_on_the_first_seeds() {
    for seed in 0..16 {
        let report = Report::of_run(Scenario::of_seed(seed));
        assert!(report.violations.is_empty(), "seed {seed}\n{report}");
    }
}

/// In these seeds a peer cuts a reused connection, before or after an engine has got the request.
#[test]
fn a_cut_connection_to_a_peer_costs_one_try() {
    for seed in [3502, 6419, 6642, 7578] {
        let report = Report::of_run(Scenario::of_seed(seed));
        assert!(report.violations.is_empty(), "seed {seed}\n{report}");
    }
}

/// In this seed an engine is tried with and without a KV transfer, and is found stalled during the second try.
#[test]
fn one_stall_counts_as_one_death_for_two_tries_at_its_engine() {
    let report = Report::of_run(Scenario::of_seed(2_082_001_912));
    assert!(report.violations.is_empty(), "\n{report}");
}

/// In this seed a peer's gateway dies, and its other gateway leads to the SGLang that still has the
/// request's `rid`. The router's tie-breaks choose the dying gateway in half of the runs.
#[test]
fn a_retry_at_the_same_peer_waits_until_the_request_id_is_free() {
    for _ in 0..8 {
        let report = Report::of_run(Scenario::of_seed(2_082_300_083));
        assert!(report.violations.is_empty(), "\n{report}");
    }
}

/// In this seed the prefill engine cannot be reached, and the request still gets three tries at peers.
#[test]
fn retries_do_not_count_a_pair_with_an_unreachable_engine() {
    let report = Report::of_run(Scenario::of_seed(2_082_305_776));
    assert!(report.violations.is_empty(), "\n{report}");
}

/// Faults on paths that no request takes would show nothing.
#[test]
fn without_faults_all_is_served_and_every_kind_of_path_is_taken() {
    let mut visits = Vec::new();
    for seed in 0..16 {
        let mut scenario = Scenario::of_seed(seed);
        scenario.faults.clear();
        for trace in run::run(&scenario) {
            assert_eq!(trace.result, ClientResult::Served, "\n{scenario}{trace}");
            visits.extend(trace.visits);
        }
    }

    assert!(visits.iter().any(|visit| visit.crossing.is_some()));
    visits.retain(|visit| visit.kv_source.is_some());
    for setup in [
        Setup::VllmDisaggregated,
        Setup::VllmP2p,
        Setup::SglangDisaggregated,
    ] {
        assert!(
            visits.iter().any(|visit| visit.engine.setup == setup),
            "{setup:?}"
        );
    }
}

#[test]
#[ignore = "takes an hour; a command of its own"]
fn fault_simulation_keeps_the_invariants_on_many_seeds() {
    check_many_seeds(|seed| {
        let report = Report::of_run(Scenario::of_seed(seed));
        let description = report.to_string();
        let faults = report.violations.into_keys().flat_map(|(_, faults)| faults);
        (faults.collect(), description)
    });
}

#[test]
#[ignore = "takes an hour; a command of its own"]
fn overload_simulation_keeps_the_invariants_on_many_seeds() {
    check_many_seeds(queues::check);
}

/// `KVATLAS_SEEDS` is `17`, `0..10000` or `0..`. No seed begins after `KVATLAS_MINUTES`, by default 60.
/// `check` returns a label for each violation, and a report.
#[expect(clippy::disallowed_methods, reason = "a test has no other arguments")]
#[expect(clippy::print_stdout, reason = "the result of a command")]
fn check_many_seeds(check: impl Fn(u64) -> (Vec<String>, String)) {
    let seeds = std::env::var("KVATLAS_SEEDS").map_or(0..u64::MAX, |text| parse_seeds(&text));
    let minutes = std::env::var("KVATLAS_MINUTES").map_or(60, |text| text.parse().unwrap());
    let end = Instant::now() + Duration::from_secs(60 * minutes);

    let mut done = 0;
    let mut failed = 0;
    let mut seeds_by_fault = BTreeMap::<_, BTreeSet<u64>>::new();
    for seed in seeds.take_while(|_| Instant::now() < end) {
        let (faults, report) = check(seed);
        done += 1;
        if !faults.is_empty() {
            println!("seed {seed}\n{report}");
            failed += 1;
        }

        for fault in faults {
            seeds_by_fault.entry(fault).or_default().insert(seed);
        }
    }

    for (fault, seeds) in seeds_by_fault {
        let first = Vec::from_iter(seeds.iter().take(5));
        println!("{:5} seeds: {fault}, first {first:?}", seeds.len());
    }
    println!("{done} seeds, {failed} with a violation");
    assert_eq!(failed, 0);
}

fn parse_seeds(text: &str) -> Range<u64> {
    let seed = |text: &str| text.parse::<u64>().expect("a seed");
    match text.split_once("..") {
        Some((first, "")) => seed(first)..u64::MAX,
        Some((first, end)) => seed(first)..seed(end),
        None => seed(text)..seed(text) + 1,
    }
}
