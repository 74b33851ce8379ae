//! The suite's short form: most kinds of fault once or twice, and the suite's own
//! alarm.

use std::path::PathBuf;
use std::process::{Command, Output, Stdio};
use std::sync::OnceLock;

use loadtest_testbed::kvatlas_for_tests;

fn kvatlas() -> &'static PathBuf {
    static FOUND: OnceLock<PathBuf> = OnceLock::new();
    FOUND.get_or_init(|| kvatlas_for_tests(env!("CARGO_BIN_EXE_loadtest-chaos")))
}

fn suite(arguments: &[&str]) -> Output {
    Command::new(env!("CARGO_BIN_EXE_loadtest-chaos"))
        .args(arguments)
        // A busy machine may delay any call, and the long faults would take minutes.
        .args(["--deadline-seconds", "30", "--fault-seconds", "1"])
        .arg("--kvatlas")
        .arg(kvatlas())
        .stdin(Stdio::null())
        .output()
        .expect("the suite runs")
}

/// Runs a scenario under a load that a debug build keeps up with, and returns the report.
fn holds(arguments: &[&str], runs: usize) -> String {
    holds_at_full_load(&[arguments, &["--pause-factor", "8"]].concat(), runs)
}

/// For faults that should meet full queues and a long Raft log.
fn holds_at_full_load(arguments: &[&str], runs: usize) -> String {
    let output = suite(arguments);
    let printed = String::from_utf8_lossy(&output.stdout);
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{printed}\n{errors}");
    let right = printed.lines().filter(|line| line.contains(" ok ")).count();
    assert_eq!(right, runs, "{printed}\n{errors}");
    printed.into_owned()
}

#[test]
fn invariants_hold_when_the_leader_is_killed() {
    holds(&["leader-kill", "--seed", "1"], 1);
}

#[test]
fn invariants_hold_when_all_nodes_lose_power() {
    holds_at_full_load(&["power-loss", "--seed", "1"], 1);
}

#[test]
fn invariants_hold_during_a_rolling_restart() {
    holds(&["rolling-restart", "--seed", "1"], 1);
}

#[test]
fn invariants_hold_during_network_partitions() {
    holds(&["partition", "--seed", "1", "--runs", "2"], 2);
}

#[test]
fn invariants_hold_when_processes_freeze() {
    holds_at_full_load(&["freeze", "--seed", "1"], 1);
}

#[test]
fn invariants_hold_when_files_are_damaged() {
    holds_at_full_load(&["damaged-disk", "--seed", "1"], 1);
}

/// `join` is left to the nightly run, because it needs three nodes with a long log.
#[test]
fn interrupted_starts_lose_nothing_in_a_sample_of_faults() {
    let starts = "new-node,node-restart,new-standalone,standalone-restart,restore,copy-from,\
                  recover-backup,recover-node";
    holds(
        &["interrupted-starts", "--starts", starts, "--trials", "2"],
        8,
    );
}

/// sled takes a failed read for the end of its log, and overwrites the rest.
#[test]
fn interrupted_start_keeps_the_log_after_a_read_error() {
    let arguments = [
        "interrupted-starts",
        "--starts=node-restart",
        "--first-fault=read ./sled/db",
        "--trials=4",
    ];

    let printed = holds(&arguments, 1);

    assert!(!printed.contains(" 0 faults"), "{printed}");
}

#[test]
fn invariants_hold_when_every_node_loses_its_disk() {
    holds(&["lost-disks", "--log-entries", "300"], 1);
}

#[test]
fn invariants_hold_when_nodes_change_addresses() {
    holds(&["new-addresses", "--seed", "1"], 1);
}

#[test]
fn invariants_hold_when_only_one_node_survives() {
    holds(&["one-survivor", "--seed", "1"], 1);
}

#[test]
fn invariants_hold_when_engines_fall_silent() {
    holds(&["silent-engines", "--seed", "1"], 1);
}

#[test]
fn invariants_hold_when_one_of_two_ingestors_dies() {
    holds(&["active-active", "--seed", "1"], 1);
}

#[test]
fn invariants_hold_during_a_scorer_cold_start() {
    holds(&["cold-start", "--seed", "1"], 1);
}

#[test]
fn invariants_hold_and_doctor_names_the_store_during_a_store_outage() {
    let printed = holds(&["store-outage", "--seed", "1"], 1);

    assert!(printed.contains("diagnosed step `the store"), "{printed}");
}

#[test]
fn doctor_names_dead_ingestors_first() {
    let printed = holds(&["lasting-fault", "--fault", "dead-ingestors"], 1);

    assert!(
        printed.contains("diagnosed step `dead-ingestors`"),
        "{printed}"
    );
}

/// This seed draws a partition, reused addresses and a power loss.
#[test]
fn invariants_hold_under_mixed_random_faults() {
    holds(&["mixed", "--seed", "1"], 1);
}

#[test]
fn invariants_hold_when_redis_is_killed() {
    holds(&["power-loss", "--backend", "redis", "--seed", "1"], 1);
}

#[test]
fn invariants_hold_when_the_redis_master_goes_silent() {
    holds(&["silent-master", "--backend", "redis-sentinel"], 1);
    holds(&["silent-master", "--backend", "redis-cluster"], 1);
}

#[test]
fn invariants_hold_in_standalone_mode_when_engines_restart() {
    let arguments = ["engine-restart", "--backend", "standalone", "--runs", "2"];
    holds(&arguments, 2);
}

#[test]
fn chaos_run_fails_on_a_wrong_index() {
    let arguments = [
        "engine-restart",
        "--backend",
        "standalone",
        "--seed",
        "7",
        "--settle-seconds",
        "5",
        "--forget-unheard",
    ];

    let output = suite(&arguments);

    let printed = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{printed}");
    assert!(printed.contains("seed 7"), "{printed}");
    assert!(printed.contains("oracle"), "{printed}");
}

#[test]
fn chaos_run_fails_if_a_process_does_not_start() {
    let output = Command::new(env!("CARGO_BIN_EXE_loadtest-chaos"))
        .args([
            "cold-start",
            "--backend",
            "standalone",
            "--kvatlas",
            "/bin/false",
        ])
        .output()
        .expect("the suite runs");

    let printed = String::from_utf8_lossy(&output.stdout);
    assert_eq!(output.status.code(), Some(1), "{printed}");
    assert!(printed.contains("ended with"), "{printed}");
}
