//! What an orchestrator asks of processes: they start in any order, and replace each other.

use std::fs;

use loadtest_testbed::Role;
use loadtest_testbed::blocking::{RunningKvatlas, free_address, get, wait_for};

use crate::programs::{prepare, run, start};
use crate::publisher::{Engine, recordings, settled};

#[test]
fn copy_from_starts_with_the_predecessors_index() {
    let folders = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
    let start_from = |folder: usize, from: &str| {
        let data = folders[folder].path().to_str().expect("UTF-8");
        start(
            Role::Standalone,
            &["--data", data, "--set", &format!("store.copy_from={from}")],
        )
    };

    let first = start_from(0, &free_address());
    let mut engine = Engine::stepwise(&first, "exp-dp", "kv@10.0.0.1:8000@m");
    engine.publish(1);
    let known = settled(&first, &engine);

    let second = start_from(1, &first.http());
    assert_eq!(settled(&second, &engine)["blocks"], known["blocks"]);
}

#[test]
fn copy_from_warns_when_the_predecessor_denies_access() {
    let folders = [(); 2].map(|()| tempfile::tempdir().expect("a folder"));
    let clients = folders[0].path().join("clients");
    fs::write(&clients, "ask token anna t0ken-0123456789abcdef\n").expect("written");
    let first = start(
        Role::Standalone,
        &["--set", &format!("access.clients={}", clients.display())],
    );

    let data = folders[1].path().to_str().expect("UTF-8");
    let from = format!("store.copy_from={}", first.http());
    let second = start(Role::Standalone, &["--data", data, "--set", &from]);

    let warning = second.logged("denies access to its index").to_string();
    assert!(warning.contains("401"), "{warning}");
}

#[test]
fn store_that_starts_empty_names_a_file_that_is_no_backup() {
    let folder = tempfile::tempdir().expect("a folder");
    fs::write(folder.path().join("backup.kva.gz"), [0x1f, 0x8b]).expect("written");

    let data = folder.path().to_str().expect("UTF-8");
    let standalone = start(Role::Standalone, &["--data", data]);

    let warning = standalone.logged("this is no backup").to_string();
    assert!(warning.contains("backup.kva.gz"), "{warning}");
}

#[test]
fn gateway_without_engines_is_ready_but_unhealthy_and_reports_zero_pods() {
    let gateway = start(Role::Gateway, &["--endpoint", "announced"]);
    gateway.ready();
    let health = gateway.listen().replace("/v1", "/health");
    assert_eq!(get(&health).0, 503);
    let (_, metrics) = gateway.get("/metrics");
    assert!(metrics.contains(r#"inference_pool_ready_pods{name="fixed"} 0"#));
    assert!(!metrics.contains("inference_pool_average_queue_size{"));
}

#[test]
fn policy_added_after_startup_provides_its_tokenizer() {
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
    let mut server = prepare(Role::StandaloneWithPicker, &["--manifests", path]);
    server.variable("HF_HUB_CACHE", path);
    let standalone = RunningKvatlas::start(server);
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
        run(&[&score[..], &[&standalone.grpc()]].concat())
            .status
            .success()
    };
    assert!(!is_scored());

    fs::write(&file, both).expect("written");
    wait_for("a score", || is_scored().then_some(()));
}
