//! Small runs of the benchmarks with real processes: answers must be what engines hold.

use std::process::ExitCode;

use clap::Parser as _;
use serde_json::Value;

use super::KVATLAS;
use crate::{Args, Report, reports, run_with};

/// The word `KVATLAS` stands for the binary under test.
fn parse(arguments: &str) -> Args {
    let line = format!("loadtest-bench {arguments} --kvatlas KVATLAS");
    let kvatlas = KVATLAS.to_str().unwrap();
    let words = line.split(' ').map(|word| word.replace("KVATLAS", kvatlas));
    Args::try_parse_from(words).unwrap()
}

/// The tables of a run that found nothing wrong.
fn tables(arguments: &str) -> Vec<Value> {
    let reports = reports(&parse(arguments)).unwrap();
    for report in &reports {
        assert!(report.is_clean(), "{report}");
    }
    reports.iter().map(Report::json).collect()
}

#[test]
fn store_benchmark_reports_event_rate_delay_and_scorer_start() {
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
fn events_reach_a_scorer_through_tls_and_tokens() {
    let arguments = "store --stores raft-tls --engines 2 --events 2000 --seconds 1 --rate 1000";
    let row = &tables(arguments)[0]["rows"][0];
    assert!(row["delay p50 ms"].as_f64() > Some(0.0), "{row}");
}

#[test]
fn a_scorer_that_starts_during_churn_ends_with_what_the_engines_hold() {
    // The history is still filling in so short a run.
    let arguments = "churn --minutes 0.08 --memberships 20000 --engines 4 --rate 5000 \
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
fn churn_with_a_cut_off_scorer_ends_with_what_the_engines_hold() {
    let arguments = "churn --store raft-single --cut-off 1 --minutes 0.04 --memberships 20000 \
                     --engines 5 --engines-per-connection 2 --rate 5000";

    let tables = tables(arguments);

    assert_eq!(tables[0]["rows"].as_array().map(Vec::len), Some(3));
    assert_eq!(tables[4]["rows"][0]["failed calls"], 0);
    assert_eq!(tables[5]["rows"][0]["snapshots loaded"], 0);
}

#[test]
fn score_benchmark_reports_server_time_for_every_setup() {
    let arguments =
        "score --engines 9 --memberships 20000 --tokens 960 --seconds 0.1 --turns 1 --callers 2";

    let tables = tables(arguments);

    assert_eq!(tables[0]["rows"].as_array().map(Vec::len), Some(3));
    for table in &tables[1..] {
        for row in table["rows"].as_array().expect("rows") {
            assert!(row["us of the server"].as_f64().is_some(), "{row}");
        }
    }
    assert_eq!(tables[2]["rows"][1]["called"], "started from a snapshot");
    assert_eq!(tables[3]["rows"][1]["called"], "TLS and tokens");
}

#[test]
fn score_rate_is_measured_for_every_form_of_a_request() {
    let tables = tables("score-rate --holders 20 --chat-bytes 1000 --seconds 0 --callers 1");

    let rows = tables[0]["rows"].as_array().expect("rows");
    assert_eq!(rows.len(), 6);
    for row in rows {
        assert!(row["default"].as_f64() > Some(0.0), "{row}");
    }
}

#[test]
fn overload_benchmark_gets_answers_over_every_transport() {
    let arguments = "score-overload --one-core --tls --loads 0.1 --deadlines-ms 60000 \
                     --prompts tokens --chat-bytes 400 --warm-up 0 --seconds 0.1";

    let tables = tables(arguments);

    let rows = tables[0]["rows"].as_array().expect("rows");
    assert_eq!(rows.len(), 4);
    for row in rows {
        assert!(row["s µs"].as_f64() > Some(0.0), "{row}");
        assert_eq!(row["failed %"], 0, "{row}");
        assert!(row["p50 ms"].is_number(), "{row}");
    }
}

#[test]
fn compare_benchmark_runs_every_workload_on_both_binaries() {
    let arguments =
        "compare KVATLAS KVATLAS --rounds=1 --seconds=0 --memberships=4000 --endpoints=20";
    let tables = tables(arguments);

    assert_eq!(tables.len(), 2);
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
        ("/usr/bin/env", "is not a kvatlas binary"),
    ] {
        let args = parse(&format!("compare {binary} {binary}"));

        let error = format!("{:#}", reports(&args).unwrap_err());
        assert!(error.contains(expected), "{error}");
        assert_eq!(run_with(&args).unwrap(), ExitCode::from(2));
    }
}

#[test]
fn cost_benchmark_compares_plaintext_and_tls_pickers_with_the_baseline() {
    let ways = ["floor", "load", "tracking-plain", "tracking-tls"];
    let arguments = "gateway cost --prompt-tokens 960 --connections 1 --seconds 0.2";
    let rows = &tables(&format!("{arguments} --ways {}", ways.join(",")))[0]["rows"];

    for (position, way) in ways.into_iter().enumerate() {
        assert_eq!(rows[position]["way"], way, "{rows}");
        assert!(rows[position]["of the floor"].is_number(), "{rows}");
    }
}

#[test]
fn reply_comparison_passes_whole_replies_through_the_gateway() {
    let command =
        "compare-replies --streams 4 --reply-tokens 4 --rounds 1 --seconds 0.1 --all-cores";
    let row = &tables(command)[0]["rows"][0];

    assert!(row["µs per chunk"].as_f64() > Some(0.0), "{row}");
}

#[test]
fn a_gateway_holds_many_streams_in_little_memory() {
    let rows = &tables("gateway memory --streams 500 --requests 0")[0]["rows"];
    assert_eq!(rows[2]["after"], "500 streams open", "{rows}");
}

#[test]
fn engines_stay_up_when_a_client_sends_only_bad_requests() {
    let arguments =
        "gateway engine-faults --outages --false-alarms bad-requests --front-ends gateway";
    let row = &tables(arguments)[1]["rows"][0];
    assert_eq!(row["states"], "up", "{row}");
}
