//! A changed configuration file reaches every role of a running process.

use std::fs;

use loadtest_testbed::blocking::{free_port, wait_for};
use loadtest_testbed::{Role, Signal};
use serde_json::{Value, json};

use crate::gateway::engine;
use crate::programs::{curl, run, start, text};
use crate::publisher::{Engine, recordings};

#[test]
fn a_gateway_takes_endpoints_peers_limits_rewrites_and_models_on_sighup() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let write = |settings: Value| fs::write(&file, settings.to_string()).expect("written");
    let [first, second] = [engine(), engine()];
    write(json!({"epp": {"endpoints": [first]}}));

    let config = file.path().to_str().expect("UTF-8");
    let gateway = start(Role::Gateway, &["--config", config]);
    let printed = |command: &str, wanted: &str| {
        wait_for(wanted, || {
            let output = text(&run(&[command, "--http", &gateway.http()]).stdout);
            output.contains(wanted).then_some(output)
        })
    };
    let answered = |port: &str, path: &str, options: &[&str], wanted: &str| {
        wait_for(wanted, || {
            let (_, body) = curl(&(gateway.announced(port) + path), options);
            body.contains(wanted).then_some(())
        });
    };

    let events = recordings().join("traces/v0.35.0-sha256_cbor-swa.events.jsonl");
    let mut publisher = Engine::connect(
        &[gateway.events()],
        &events,
        &format!("kv@{second}@announced"),
        &["--step"],
    );
    publisher.publish(1);
    printed("endpoints", "announced");

    let peer = format!("http://127.0.0.1:{}", free_port());
    write(json!({
        "epp": {
            "endpoints": [second],
            "peers": [{"name": "ohio", "url": peer}],
            "rewrites": {"assistant": {"q": 1}},
        },
        "gateway": {"body_bytes": "1KiB", "path_prefix": "/llm"},
        "models": [{"name": "renamed", "aliases": ["announced", "alias"]}],
    }));
    gateway.signal(Signal::HUP);
    gateway.logged("SIGHUP");

    let pool = printed("pool", &second);
    assert!(pool.contains("ohio") && !pool.contains(&first), "{pool}");
    printed("doctor", "gateway.path_prefix");
    answered("listen", "/models", &[], "assistant");
    answered(
        "listen",
        "/completions",
        &["--data", &"a".repeat(2000)],
        "gateway.body_bytes",
    );

    let query = r#"{"model": "alias", "tokens": [1]}"#;
    answered("http", "/v1/score", &["--data", query], "renamed");
    publisher.publish(1);
    printed("endpoints", "renamed");
}

#[test]
fn configuration_warning_is_logged_and_is_a_finding_until_the_file_is_corrected() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&file, "store: {peers: {1: a:7400, 2: a:7400}}\n").expect("written");
    let config = file.path().to_str().expect("UTF-8");
    let standalone = start(Role::Standalone, &["--config", config]);
    let await_finding = |is_present: bool| {
        wait_for("the findings", || {
            let (_, findings) = standalone.get("/v1/findings");
            (findings.contains("store_peers_share_address") == is_present).then_some(())
        });
    };

    standalone.logged("store.peers.2");
    await_finding(true);

    fs::write(&file, "store: {peers: {1: a:7400}}\n").expect("written");
    standalone.signal(Signal::HUP);
    await_finding(false);
}
