//! The operator's commands against a running standalone.

use std::fs;

use loadtest_scripted_engine::TestEngine;
use loadtest_testbed::Role;
use loadtest_testbed::blocking::{post, wait_for};
use serde_json::{Value, json};

use crate::programs::{parsed, run, start, text};
use crate::publisher::{Engine, recordings, settled};

const TAG: &str = "v0.32.0-sha256_cbor";
const MODEL: &str = "Qwen3-32B";
const TOPIC: &str = "kv@10.1.2.3:8000@Qwen3-32B";

#[test]
fn endpoints_and_score_show_what_a_libzmq_engine_published() {
    let folder = recordings().join("model");
    let source = format!("{MODEL}={}", folder.display());
    let mut standalone = start(Role::Standalone, &["--model", &source]);
    let engine = Engine::play(&standalone, TAG, TOPIC);
    let endpoint = settled(&standalone, &engine);
    assert_eq!(endpoint["address"], "10.1.2.3:8000");
    assert_eq!(endpoint["trust"], "exact");
    assert_eq!(endpoint["model"], MODEL);
    assert_eq!(endpoint["spaces"][0]["block_size"], 32);

    // The recording's last chat is still cached at its end.
    let requests = recordings().join(format!("traces/{TAG}.requests.jsonl"));
    let requests = fs::read_to_string(requests).expect("requests");
    let last: Value = serde_json::from_str(requests.lines().last().expect("a line")).expect("JSON");
    let body = tempfile::NamedTempFile::new().expect("a file");
    fs::write(body.path(), last["body"].to_string()).expect("a body");
    let ids: Vec<String> = last["prompt_token_ids"]
        .as_array()
        .expect("ids")
        .iter()
        .map(ToString::to_string)
        .collect();
    let ids = ids.join(",");
    let body = body.path().to_str().expect("UTF-8");
    let server = standalone.grpc();

    for input in [["--chat", body], ["--tokens", &ids]] {
        let asked = [
            &["score", "--server", &server, "--json", "--model", MODEL][..],
            &input,
        ]
        .concat();
        let answer = parsed(&run(&asked));
        let prompt = answer["prompt_tokens"].as_u64().expect("tokens");
        assert_eq!(prompt, last["prompt_tokens"].as_u64().expect("tokens"));
        // All whole blocks but none with the last token.
        assert_eq!(
            answer["endpoints"][0]["reusable_tokens"],
            (prompt - 1) / 32 * 32
        );
        assert_eq!(answer["endpoints"][0]["address"], "10.1.2.3:8000");
    }

    let chat = json!({"model": MODEL, "messages": [{"role": "user", "content": "hi"}]});
    fs::write(body, chat.to_string()).expect("a body");
    let asked = ["score", "--server", &standalone.grpc(), "--chat", body];
    let mistyped = run(&[&asked[..], &["--candidate", "10.1.2.4:8000"]].concat());
    assert!(text(&mistyped.stdout).contains("10.1.2.4:8000 is not known"));
    assert_eq!(standalone.terminate(), Some(0));
}

#[test]
fn an_adapter_is_learned_from_events() {
    let standalone = start(Role::Standalone, &[]);
    let engine = Engine::play(&standalone, TAG, TOPIC);
    settled(&standalone, &engine);

    let asked = [
        "score",
        "--server",
        &standalone.grpc(),
        "--json",
        "--model",
        "my-adapter",
    ];
    let answer = parsed(&run(&[&asked[..], &["--tokens", "1,2,3"]].concat()));

    assert_eq!(answer["model"], MODEL);
}

#[test]
fn doctor_reports_missing_events_wrong_block_size_and_missing_tokenizer() {
    let standalone = start(
        Role::Standalone,
        &["--set", "models=[{name: Qwen3-32B, block_size: 16}]"],
    );
    let doctor = [
        "doctor",
        "--server",
        &standalone.grpc(),
        "--http",
        &standalone.http(),
        "--json",
    ];
    let nobody = run(&doctor);
    assert_eq!(nobody.status.code(), Some(1));
    assert_eq!(parsed(&nobody)[0]["subject"], "endpoints");
    let (_, findings) = standalone.get("/v1/findings");
    assert!(
        findings.contains("no engine has sent KV events"),
        "{findings}"
    );

    let engine = Engine::play(&standalone, TAG, TOPIC);
    settled(&standalone, &engine);
    let found = run(&doctor);
    let printed = text(&found.stdout);
    assert_eq!(found.status.code(), Some(1), "{printed}");
    // Wrong block size, no tokenizer.
    assert!(printed.contains("block_size"), "{printed}");
    assert!(printed.contains("no tokenizer"), "{printed}");
}

/// An engine whose `/tokenize` answers with `tokens`. With a key, it refuses requests without that key.
fn tokenizing_engine(
    key: Option<&str>,
    tokens: impl Fn(&Value) -> Value + Send + Sync + 'static,
) -> TestEngine {
    let authorization = key.map(|key| format!("Bearer {key}"));

    TestEngine::on_thread("", move |mut asked| {
        let is_allowed =
            authorization.is_none() || asked.header("authorization") == authorization.as_deref();
        let status = if is_allowed { 200 } else { 401 };

        let body = json!({"tokens": tokens(&asked.body.parse().expect("JSON"))}).to_string();
        async move { asked.answer(status, "connection: close\r\n", &body).await }
    })
}

/// An engine whose template and tokenizer are ours, and one whose are not.
#[test]
fn doctor_compares_tokens_with_a_running_engine() {
    let folder = recordings().join("model");
    let standalone = start(
        Role::Standalone,
        &["--model", &format!("{MODEL}={}", folder.display())],
    );
    let _engine = Engine::play(&standalone, TAG, TOPIC);

    let score_url = standalone.http() + "/v1/score";
    let ours = move |body: &Value| {
        let input = if body.get("prompt").is_some() {
            "completion"
        } else {
            "chat"
        };
        let asked = json!({ "model": MODEL, input: body, "include_token_ids": true });
        let (status, answer) = post(&score_url, &asked.to_string());
        assert_eq!(status, 200, "{answer}");
        serde_json::from_str::<Value>(&answer).expect("JSON")["token_ids"].clone()
    };

    let key = tempfile::NamedTempFile::new().expect("a file");
    fs::write(key.path(), "s3cret\n").expect("a key");
    let key = ["--engine-key-file", key.path().to_str().expect("UTF-8")];
    let examine = |engine: &TestEngine, key: &[&str]| {
        let url = format!("http://{}", engine.address);
        let args = [
            "doctor",
            "--server",
            &standalone.grpc(),
            "--http",
            &standalone.http(),
            "--json",
        ];
        let output = run(&[&args[..], &["--engine", &url, "--model", MODEL], key].concat());
        let printed = text(&output.stdout) + &text(&output.stderr);
        assert!(!printed.contains("s3cret"), "{printed}");
        printed
    };

    let same = tokenizing_engine(Some("s3cret"), ours);
    let said = examine(&same, &[]);
    assert!(said.contains("--engine-key-file"), "{said}");
    let said = examine(&same, &key);
    assert!(!said.contains("/tokenize"), "{said}");
    assert!(!said.contains("the engine's"), "{said}");
    let probes = scorer_server::Probe::all(MODEL).len();
    assert_eq!(same.count(), 1 + probes);

    let other = tokenizing_engine(None, |_| json!([1, 2, 3]));
    let said = examine(&other, &[]);
    assert_eq!(
        said.matches("the engine's 3 tokens").count(),
        probes,
        "{said}"
    );
}

#[test]
fn endpoint_is_forgotten_by_command_or_after_its_timeout() {
    let standalone = start(Role::Standalone, &["--set", "ingest.forget_after=1s"]);
    let endpoints = || {
        parsed(&run(&[
            "endpoints",
            "--server",
            &standalone.grpc(),
            "--json",
        ]))
    };
    let gone = || {
        wait_for("an empty list", || {
            (endpoints().as_array()?.is_empty()).then_some(())
        });
    };

    let engine = Engine::play(&standalone, TAG, TOPIC);
    settled(&standalone, &engine);
    let forgotten = run(&[
        "forget",
        "default/10.1.2.3:8000",
        "--http",
        &standalone.http(),
    ]);
    assert!(forgotten.status.success(), "{}", text(&forgotten.stderr));
    let audited = standalone.logged("forget default/10.1.2.3:8000");
    assert_eq!(audited["done"], true, "{audited}");
    let from = audited["from"].as_str().expect("an address");
    assert!(from.starts_with("127.0.0.1:"), "{audited}");
    gone();
    drop(engine);

    let engine = Engine::play(&standalone, TAG, "kv@10.1.2.4:8000@Qwen3-32B");
    settled(&standalone, &engine);
    // The engine's connection closes, and after a while its blocks are removed.
    drop(engine);
    gone();
}

#[test]
fn doctor_names_the_server_flag_when_no_server_responds() {
    let output = run(&["doctor", "--server", "http://127.0.0.1:1"]);
    assert_eq!(output.status.code(), Some(2));
    assert!(
        text(&output.stderr).contains("--server"),
        "{}",
        text(&output.stderr)
    );
}

#[test]
fn a_command_finds_its_process_through_the_configuration_file() {
    let standalone = start(Role::Standalone, &[]);
    let file = tempfile::NamedTempFile::new().expect("a file");
    let path = file.path().to_str().expect("UTF-8");
    let list_endpoints = |admin_address: &str| {
        fs::write(path, format!("scorer:\n  http: {admin_address}\n")).expect("written");
        run(&["endpoints", "--json", "--config", path])
    };

    let listed = list_endpoints(standalone.http().trim_start_matches("http://"));
    assert_eq!(parsed(&listed), json!([]));

    let refused = list_endpoints("127.0.0.1:1");
    let said = text(&refused.stderr);
    assert_eq!(refused.status.code(), Some(2), "{said}");
    assert!(said.contains("(http://127.0.0.1:1)"), "{said}");
}

#[test]
fn the_index_survives_a_restart_on_disk() {
    let folder = tempfile::tempdir().expect("a folder");
    let data = folder.path().to_str().expect("UTF-8");
    let standalone = start(Role::Standalone, &["--data", data]);
    let engine = Engine::play(&standalone, TAG, TOPIC);
    let before = settled(&standalone, &engine);

    // Killed without a graceful shutdown, and before the loss of the engine can lower its trust.
    drop(standalone);
    drop(engine);
    let standalone = start(Role::Standalone, &["--data", data]);

    let after = wait_for("the stored index", || {
        parsed(&run(&[
            "endpoints",
            "--server",
            &standalone.grpc(),
            "--json",
        ]))
        .get(0)
        .cloned()
    });
    for field in ["address", "next_sequence", "blocks", "incarnation", "trust"] {
        assert_eq!(before[field], after[field], "{field}");
    }
}

#[test]
fn config_check_reports_all_errors_at_once() {
    let file = tempfile::NamedTempFile::new().expect("a file");
    let yaml =
        "scorer:\n  in_flite: 3\n  grpc: nowhere\nmodels:\n  - name: m\n    profile: engine\n";
    fs::write(file.path(), yaml).expect("a file");

    let output = run(&[
        "config",
        "check",
        "--config",
        file.path().to_str().expect("UTF-8"),
    ]);

    let said = text(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{said}");
    for mistake in [
        "scorer.in_flite",
        "scorer.grpc",
        "models.0.engine",
        "line 2",
    ] {
        assert!(said.contains(mistake), "no {mistake} in {said}");
    }
}

#[test]
fn printed_configuration_round_trips() {
    let printed = run(&["config", "print", "--set", "cluster=eu-west-1"]);
    assert!(printed.status.success(), "{}", text(&printed.stderr));

    let file = tempfile::NamedTempFile::new().expect("a file");
    fs::write(file.path(), &printed.stdout).expect("a file");
    let again = run(&[
        "config",
        "print",
        "--config",
        file.path().to_str().expect("UTF-8"),
    ]);

    assert_eq!(text(&printed.stdout), text(&again.stdout));
    assert!(text(&again.stdout).contains("cluster: eu-west-1"));
}
