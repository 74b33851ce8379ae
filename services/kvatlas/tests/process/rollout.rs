//! What an orchestrator asks of processes: they start in any order, and replace each other.

use std::fs;

use crate::replicated::role::{Role, free_port, http, ready};
use crate::running::{Engine, Running, recordings, run, settled, wait_for};

#[test]
fn a_successor_begins_with_the_index_of_its_predecessor() {
    let folders = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
    let start = |folder: usize, from: &str| {
        let data = folders[folder].path().to_str().expect("UTF-8");
        Running::start(&["--data", data, "--set", &format!("store.copy_from={from}")])
    };
    let first = start(0, &format!("127.0.0.1:{}", free_port()));
    let mut engine = Engine::stepwise(&first, "exp-dp", "kv@10.0.0.1:8000@m");
    engine.publish(1);
    let known = settled(&first, &engine);
    let second = start(1, &first.http);
    assert_eq!(settled(&second, &engine)["blocks"], known["blocks"]);
}

#[test]
fn a_predecessor_that_refuses_is_a_warning() {
    let folders = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
    let clients = folders[0].path().join("clients");
    fs::write(&clients, "ask token anna t0ken-0123456789abcdef\n").expect("written");
    let first = Running::start(&["--set", &format!("access.clients={}", clients.display())]);
    let data = folders[1].path().to_str().expect("UTF-8");
    let from = format!("store.copy_from={}", first.http);
    let second = Running::start(&["--data", data, "--set", &from]);
    let warning = second.logged("denies access to its index").to_string();
    assert!(warning.contains("401"), "{warning}");
}

#[test]
fn a_gateway_without_engines_is_ready_and_counts_no_pods() {
    let free = ["--listen", "--http", "--grpc"].map(|flag| [flag, "127.0.0.1:0"]);
    let own = [
        "gateway",
        "--endpoint",
        "announced",
        "--bind",
        "tcp://127.0.0.1:0",
    ];
    let gateway = Role::start(&[&own[..], &free.concat()].concat());
    ready(&gateway.at("http"));
    let health = gateway.at("listen").replace("/v1", "/health");
    assert_eq!(http("GET", &health).0, 503);
    let (_, metrics) = http("GET", &format!("{}/metrics", gateway.at("http")));
    assert!(metrics.contains(r#"inference_pool_ready_pods{name="fixed"} 0"#));
    assert!(!metrics.contains("inference_pool_average_queue_size{"));
}

#[test]
fn a_policy_that_comes_after_the_start_gives_its_tokenizer() {
    let folder = tempfile::tempdir().expect("a folder");
    let (model, commit) = (
        folder.path().join("models--Qwen--Qwen3-32B"),
        "a".repeat(40),
    );
    let snapshot = model.join("snapshots").join(&commit);
    fs::create_dir_all(model.join("refs")).expect("made");
    fs::create_dir_all(&snapshot).expect("made");
    fs::write(model.join("refs/main"), commit).expect("written");
    for file in fs::read_dir(recordings().join("model"))
        .expect("a model")
        .flatten()
    {
        fs::copy(file.path(), snapshot.join(file.file_name())).expect("copied");
    }
    let both = fs::read_to_string(recordings().join("../manifests/tracking.yaml"));
    let both = both.expect("readable");
    let mut documents = both.split("\n---\n");
    let pool = documents.find(|text| text.contains("\nkind: InferencePool"));
    let file = folder.path().join("pool.yaml");
    fs::write(&file, pool.expect("a pool")).expect("written");
    let path = folder.path().to_str().expect("UTF-8");
    let ports = ["--ext-proc", "127.0.0.1:0", "--health", "127.0.0.1:0"];
    let standalone = Running::start_with(
        &[&["--manifests", path][..], &ports].concat(),
        &[("HF_HUB_CACHE", path), ("HF_HUB_OFFLINE", "1")],
    );
    let mut engine = Engine::stepwise(&standalone, "exp-dp", "kv@10.0.0.1:8000@Qwen3-32B");
    engine.publish(1);
    settled(&standalone, &engine);
    let score = [
        "score",
        "--model",
        "Qwen3-32B",
        "--prompt",
        "Hello",
        "--server",
    ];
    let is_scored = || {
        run(&[&score[..], &[&standalone.grpc]].concat())
            .status
            .success()
    };
    assert!(!is_scored());
    fs::write(&file, both).expect("written");
    wait_for("a score", || is_scored().then_some(()));
}
