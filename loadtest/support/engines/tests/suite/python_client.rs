//! The Python client picks among these engines.

use std::process::Command;

use loadtest_testbed::kvatlas_for_tests;

const ENGINE_SIM: &str = env!("CARGO_BIN_EXE_loadtest-engine-sim");
const CLIENT: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../../proto/python");

#[test]
fn python_client_passes_its_pick_tests() {
    passes("test_pick.py");
}

#[test]
fn python_client_passes_its_kv_transfer_tests() {
    passes("test_transfers.py");
}

#[test]
fn python_client_passes_its_scorer_affinity_tests() {
    passes("test_affinity.py");
}

#[test]
fn python_client_and_example_pass_their_scheduling_tests() {
    passes("test_scheduling.py");
}

#[test]
fn python_client_and_example_pass_their_tests_of_estimates() {
    passes("test_estimates.py");
}

#[test]
fn python_client_passes_its_failover_tests() {
    passes("test_failover.py");
}

#[test]
fn python_client_passes_its_tests_of_bodies_in_bytes() {
    passes("test_raw_body.py");
}

#[test]
fn python_client_passes_its_overload_tests() {
    passes("test_overload.py");
}

#[test]
fn python_client_passes_its_tests_of_late_answers() {
    passes("test_late.py");
}

#[test]
fn python_client_passes_its_tests_of_dead_connections() {
    passes("test_dead_connections.py");
}

#[cfg(target_os = "linux")]
#[test]
fn python_client_passes_its_token_and_address_renewal_tests() {
    passes("test_renewal.py");
}

fn passes(tests: &str) {
    let output = Command::new("python3")
        .arg(format!("{CLIENT}/tests/{tests}"))
        .env("PYTHONPATH", CLIENT)
        .env("KVATLAS_BINARY", kvatlas_for_tests(ENGINE_SIM))
        .env("ENGINE_SIM", ENGINE_SIM)
        .output()
        .expect("Python runs; ./test.sh installs its packages");
    let said = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{said}");
}
