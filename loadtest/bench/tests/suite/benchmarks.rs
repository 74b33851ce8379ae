//! Small runs of the benchmarks with real processes: answers must be what engines hold.

use std::process::Command;

use loadtest_engines::kvatlas_for_tests;
use serde_json::Value;

const PROGRAM: &str = env!("CARGO_BIN_EXE_loadtest-bench");

/// The tables of a run that found nothing wrong.
fn tables(arguments: &str) -> Vec<Value> {
    let output = Command::new(PROGRAM)
        .args(arguments.split(' '))
        .arg("--json")
        .arg("--kvatlas")
        .arg(kvatlas_for_tests(PROGRAM))
        .output()
        .expect("the program runs");
    assert!(output.status.success(), "{output:?}");
    serde_json::from_slice(&output.stdout).expect("JSON")
}

#[test]
fn a_store_has_what_the_engines_hold_and_is_started_over() {
    let arguments = "store --stores embedded-disk --engines 9 --events 20000 --seconds 1 --cores 1";
    let row = &tables(arguments)[0]["rows"][0];
    assert_eq!(row["engines"], 9, "{row}");
    for figure in ["block events/s", "delay p50 ms", "scorer started s"] {
        assert!(
            row[figure].as_f64().is_some_and(|value| value > 0.0),
            "{row}"
        );
    }
}

#[test]
fn a_scorer_that_starts_during_churn_ends_with_what_the_engines_hold() {
    // The history is still filling in so short a run.
    let arguments = "soak --minutes 0.08 --memberships 20000 --engines 4 --rate 5000 --growth 1000 \
                     --chats 8 --chat-bytes 2000";
    let tables = tables(arguments);
    let peaks = &tables[0]["rows"];
    assert!(peaks[0]["disk peak MiB"].as_f64() > Some(0.0), "{peaks}");
    assert_eq!(peaks[5]["process"], "late-scorer", "{peaks}");

    let total = &tables[2]["rows"][0];
    let of_one_node = peaks[0]["memory peak MiB"].as_f64();
    assert!(
        total["highest sample MiB"].as_f64() > of_one_node,
        "{total}"
    );

    let ages = tables[3]["rows"].as_array().expect("rows");
    let of_start = ages.iter().find(|row| row["during"] == "a scorer's start");
    assert!(of_start.is_some(), "{ages:?}");

    let chats = &tables[4]["rows"][0];
    assert!(chats["held tokens found %"].as_f64() > Some(0.0), "{chats}");
}

#[test]
fn scores_are_compared_before_they_are_timed() {
    let arguments =
        "score --engines 9 --memberships 20000 --tokens 960 --seconds 0.3 --turns 1 --callers 2";
    let tables = tables(arguments);
    assert_eq!(tables[0]["rows"].as_array().map(Vec::len), Some(3));
    for table in &tables[1..] {
        for row in table["rows"].as_array().expect("rows") {
            assert!(row["us of the server"].as_f64().is_some(), "{row}");
        }
    }
    assert_eq!(tables[2]["rows"][1]["scorer"], "started from a snapshot");
}

#[test]
fn two_binaries_do_the_work_of_every_workload() {
    let kvatlas = kvatlas_for_tests(PROGRAM);
    let output = Command::new(PROGRAM)
        .args(["compare", "--rounds=1", "--seconds=0", "--json"])
        .args(["--memberships=4000", "--endpoints=20"])
        .args([&kvatlas, &kvatlas])
        .output()
        .expect("the program runs");
    assert!(output.status.success(), "{output:?}");

    let tables: [Value; 2] = serde_json::from_slice(&output.stdout).expect("two tables");
    for table in tables {
        let rows = table["rows"].as_array().expect("rows");
        assert_eq!(rows.len(), 7, "{table}");
        for row in rows {
            assert!(row["new/old"].as_f64() > Some(0.0), "{row}");
            assert_eq!(row["verdict"], "unclear", "one round has no interval");
        }
    }
}

#[test]
fn only_kvatlas_binaries_are_compared() {
    for (binary, expected) in [
        ("missing", "OLD: no kvatlas at missing"),
        (PROGRAM, "is not a kvatlas binary"),
    ] {
        let output = Command::new(PROGRAM)
            .args(["compare", binary, binary])
            .output()
            .expect("the program runs");

        let error = String::from_utf8_lossy(&output.stderr);
        assert!(error.contains(expected), "{error}");
        assert_eq!(output.status.code(), Some(2));
    }
}

#[test]
fn processes_with_tls_and_tokens_are_measured_beside_plain_ones() {
    let arguments = "gateway access --calls 20 --prompt-tokens 960 --memberships 20000 \
                     --rate 5000 --seconds 1 --turns 1";
    let rows = &tables(arguments)[0]["rows"];
    // Score has the echo too.
    assert_eq!(rows.as_array().map(Vec::len), Some(3 + 2 + 2), "{rows}");
}

#[test]
fn a_picker_is_measured_beside_its_floor() {
    let arguments =
        "gateway cost --ways floor,load --prompt-tokens 100 --connections 1 --seconds 1";
    let rows = &tables(arguments)[0]["rows"];
    assert_eq!(rows[1]["way"], "load", "{rows}");
}

#[test]
fn a_gateway_holds_many_streams_in_little_memory() {
    let rows = &tables("gateway memory --streams 500 --requests 0")[0]["rows"];
    assert_eq!(rows[2]["after"], "500 streams open", "{rows}");
}

#[test]
fn a_client_with_only_bad_requests_takes_no_engine_out() {
    let arguments = "gateway engine-faults --outages --troubles bad-requests --front-ends gateway";
    let row = &tables(arguments)[1]["rows"][0];
    assert_eq!(row["states"], "up", "{row}");
}
