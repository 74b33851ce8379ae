//! What an operator sees while all calls of a scheduler fail.

use std::fs;
use std::path::Path;

use loadtest_testbed::blocking::{RunningKvatlas, wait_for};
use loadtest_testbed::{Certificates, Role};
use serde_json::{Value, json};

use crate::gateway::engine;
use crate::programs::{curl, prepare, start};

const OPERATOR: &str = "authorization: Bearer 0ps";

/// Returns the HTTP status.
fn score(index: &RunningKvatlas, model: &str, header: &str) -> u16 {
    let body = json!({"model": model, "tokens": [1, 2, 3]}).to_string();
    let url = index.http() + "/v1/score";
    curl(&url, &["--header", header, "--data", &body]).0
}

fn failing_calls_finding(index: &RunningKvatlas) -> Option<Value> {
    let (_, answer) = curl(&(index.http() + "/v1/findings"), &["--header", OPERATOR]);
    let answer: Value = serde_json::from_str(&answer).expect("JSON");

    let findings = answer["findings"].as_array().expect("a list");
    let finding = findings.iter().find(|it| it["subject"] == "Score calls");
    finding.cloned()
}

/// curl does not know the certificate authority, so it fails at the handshake.
fn start_with_tls(role: Role, arguments: &[&str], folder: &Path) -> RunningKvatlas {
    let certificates = Certificates::make(folder).expect("certificates");
    let mut server = prepare(role, arguments);
    server.settings["access"] = certificates.section(Certificates::NODE);
    RunningKvatlas::start(server)
}

fn get_unverified(index: &RunningKvatlas, path: &str) -> String {
    curl(&(index.http() + path), &["--insecure"]).1
}

fn handshakes_for_the_alert(index: &RunningKvatlas) -> u64 {
    let metrics = get_unverified(index, "/metrics");
    let (_, rest) = metrics
        .split_once("\nkvatlas_scorer_rejected_handshakes_total ")
        .expect("the counter");
    let count = rest.lines().next().expect("a value");
    count.parse().expect("a number")
}

#[test]
fn calls_with_a_wrong_model_name_are_a_finding_that_names_caller_and_model() {
    let index = start(Role::Standalone, &[]);
    index.ready();
    assert_eq!(index.metric("kvatlas_process_ready"), Some(1.0));

    let finding = wait_for("finding", || {
        assert_eq!(score(&index, "org/misspelt", OPERATOR), 404);
        failing_calls_finding(&index)
    });

    assert_eq!(finding["level"], "error");
    assert_eq!(finding["part"], "calls");
    let seen = finding["seen"].as_str().expect("text");
    assert!(
        seen.contains("from 127.0.0.") && seen.contains("org/misspelt"),
        "{seen}"
    );
}

#[test]
fn caller_without_the_certificate_authority_is_a_finding_and_counts_for_the_alert() {
    let folder = tempfile::tempdir().expect("a folder");
    let index = start_with_tls(Role::Standalone, &[], folder.path());

    assert_eq!(score(&index, "q", OPERATOR), 0);
    wait_for("the handshake's count", || {
        (handshakes_for_the_alert(&index) == 1).then_some(())
    });

    let findings = wait_for("finding", || {
        assert_eq!(score(&index, "q", OPERATOR), 0);
        let findings = get_unverified(&index, "/v1/findings");
        findings.contains("Score calls").then_some(findings)
    });

    let seen = [
        "came from 127.0.0.",
        "a rejected TLS handshake",
        "certificate authority",
    ];
    assert!(
        seen.iter().all(|text| findings.contains(text)),
        "{findings}"
    );
}

#[test]
fn handshakes_that_a_gateway_rejects_are_no_failing_calls() {
    let folder = tempfile::tempdir().expect("a folder");
    let gateway = start_with_tls(Role::Gateway, &["--endpoint", &engine()], folder.path());
    let url = gateway.http() + "/v1/score";
    let misspelt = json!({"model": "org/misspelt", "tokens": [1, 2, 3]}).to_string();

    // The finding about the wrong model name shows that the gateway has looked at its counts.
    let findings = wait_for("finding", || {
        assert_eq!(score(&gateway, "q", OPERATOR), 0);
        curl(&url, &["--insecure", "--data", &misspelt]);
        let findings = get_unverified(&gateway, "/v1/findings");
        findings.contains("Score calls").then_some(findings)
    });

    assert!(findings.contains("org/misspelt"), "{findings}");
    assert_eq!(handshakes_for_the_alert(&gateway), 0);
}

#[test]
fn revoked_token_is_logged_and_reported_by_its_name_and_never_by_its_secret() {
    let folder = tempfile::tempdir().expect("a folder");
    let clients = folder.path().join("clients");
    let operator = "administer token ops 0ps\n";
    fs::write(&clients, format!("{operator}ask token batch s3cret\n")).expect("written");
    let mut server = prepare(Role::Standalone, &[]);
    server.settings["access"]["clients"] = json!(clients);
    let index = RunningKvatlas::start(server);
    let call = || score(&index, "q", "authorization: Bearer s3cret");
    assert_ne!(call(), 401);

    fs::write(&clients, operator).expect("written");
    wait_for("refusal", || (call() == 401).then_some(()));
    let finding = wait_for("finding", || {
        assert_eq!(call(), 401);
        failing_calls_finding(&index)
    });

    let revoked = "the revoked token of batch";
    assert!(finding.to_string().contains(revoked), "{finding}");
    let line = index.logged("a call was refused");
    assert!(line.to_string().contains(revoked), "{line}");
    assert_eq!(line["path"], "/v1/score");

    let log = index.server.log().text().expect("a log");
    assert!(!log.contains("s3cret") && !finding.to_string().contains("s3cret"));
}
