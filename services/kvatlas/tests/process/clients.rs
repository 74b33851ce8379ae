//! Clients in other languages: Python's gRPC, curl, and our own in Python.

use std::fs;
use std::process::Command;

use loadtest_testbed::Role;
use loadtest_testbed::blocking::{RunningKvatlas, wait_for};
use serde_json::{Value, json};

use crate::programs::{python, start, text};
use crate::publisher::{Engine, recordings};

const TAG: &str = "v0.32.0-sha256_cbor";
const MODEL: &str = "Qwen3-32B";
const ENDPOINT: &str = "10.9.8.7:8000";

/// A standalone with one engine's recording, and the recording's last request.
fn fleet() -> (RunningKvatlas, Engine, Value) {
    let folder = recordings().join("model");
    let standalone = start(
        Role::Standalone,
        &["--model", &format!("{MODEL}={}", folder.display())],
    );
    let engine = Engine::play(&standalone, TAG, &format!("kv@{ENDPOINT}@{MODEL}"));
    wait_for("the whole recording", || {
        let (_, body) = standalone.get("/v1/endpoints");
        let list: Value = serde_json::from_str(&body).expect("JSON");
        let next = list
            .pointer("/endpoints/0/next_sequence")
            .map(Value::to_string);
        (next?.trim_matches('"') == engine.published.to_string()).then_some(())
    });
    let requests = recordings().join(format!("traces/{TAG}.requests.jsonl"));
    let requests = fs::read_to_string(requests).expect("requests");
    let last = serde_json::from_str(requests.lines().last().expect("a line")).expect("JSON");
    (standalone, engine, last)
}

/// What the engine reuses of the recording's last request.
fn reusable(last: &Value) -> u64 {
    (last["prompt_tokens"].as_u64().expect("tokens") - 1) / 32 * 32
}

fn succeeds(command: &mut Command) {
    let output = command.output();
    let output = output.expect("Python runs; ./test.sh installs its packages");
    assert!(
        output.status.success(),
        "{}{}",
        text(&output.stdout),
        text(&output.stderr)
    );
}

#[test]
fn python_grpc_uses_reflection_and_generated_stubs() {
    let (standalone, _engine, last) = fleet();
    let ids = tempfile::NamedTempFile::new().expect("a file");
    fs::write(ids.path(), last["prompt_token_ids"].to_string()).expect("ids");

    succeeds(&mut python(
        "../../scorer/server/tests/peers/grpc_client.py",
        &[
            "--target",
            standalone.grpc().trim_start_matches("http://"),
            "--model",
            MODEL,
            "--tokens",
            ids.path().to_str().expect("UTF-8"),
            "--prompt",
            "Once upon a time",
            "--expect",
            &format!("{ENDPOINT}={}", reusable(&last)),
        ],
    ));
}

#[test]
fn the_python_client_passes_its_tests() {
    let (standalone, _engine, last) = fleet();
    let file = tempfile::NamedTempFile::new().expect("a file");
    let described = json!({
        "url": standalone.http(),
        "model": MODEL,
        "endpoint": ENDPOINT,
        "tokens": last["prompt_token_ids"],
        "chat": last["body"],
        "reusable": reusable(&last),
    });
    fs::write(file.path(), described.to_string()).expect("a description");

    let client = concat!(env!("CARGO_MANIFEST_DIR"), "/../../proto/python");
    succeeds(
        python("../../proto/python/tests/test_client.py", &[])
            .env("KVATLAS_FLEET", file.path())
            .env("PYTHONPATH", client),
    );
}

#[test]
fn curl_gets_scores_from_dynamo_mooncake_and_native_apis() {
    let (standalone, _engine, last) = fleet();
    let ids = &last["prompt_token_ids"];
    let whole = last["prompt_tokens"].as_u64().expect("tokens") / 32 * 32;
    let ask = |path: &str, body: Value| {
        let (status, answer) = standalone.post(path, &body.to_string());
        assert_eq!(status, 200, "{path}: {answer}");
        serde_json::from_str::<Value>(&answer).expect("JSON")
    };

    let dynamo = ask("/query", json!({ "model_name": MODEL, "token_ids": ids }));
    assert_eq!(dynamo["scores"][ENDPOINT]["0"], whole, "{dynamo}");

    let mooncake = ask(
        "/query",
        json!({ "model": MODEL, "token_ids": ids, "block_size": 32 }),
    );
    assert_eq!(
        mooncake["default"][ENDPOINT]["longest_matched"], whole,
        "{mooncake}"
    );

    let own = ask("/v1/score", json!({ "model": MODEL, "chat": last["body"] }));
    assert_eq!(own["endpoints"][0]["address"], ENDPOINT, "{own}");
}

#[test]
fn curl_gets_health_metrics_and_clear_errors() {
    let (standalone, _engine, _) = fleet();
    assert_eq!(standalone.get("/healthz").0, 200);
    wait_for("readiness", || {
        (standalone.get("/readyz").0 == 200).then_some(())
    });

    let (status, metrics) = standalone.get("/metrics");
    assert_eq!(status, 200);
    for name in [
        "kvatlas_scorer_",
        "kvatlas_ingest_",
        "process_resident_memory_bytes",
    ] {
        assert!(metrics.contains(name), "no {name}");
    }

    let (status, said) = standalone.post("/query", "{\"model_name\":\"none\",\"token_ids\":[1]}");
    assert_eq!(status, 404, "{said}");
    let (status, said) = standalone.post("/query", "{\"token_ids\":[1]}");
    assert_eq!(status, 400, "{said}");
    let (status, said) = standalone.post("/query", "{");
    assert_eq!(status, 400, "{said}");
}
