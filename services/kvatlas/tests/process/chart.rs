//! What the chart says about the program, against the program.

use std::fs;
use std::io::Write;
use std::process::{Command, Stdio};

use loadtest_testbed::blocking::{RunningKvatlas, block_on, free_port, wait_for};
use loadtest_testbed::{Port, Role, redis_store};

use crate::gateway::engine;
use crate::programs::{curl, prepare, run, start, testbed, text};

const DEPLOY: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy");

/// What the chart was rendered to, and the roles that read its configuration.
const MANIFESTS: [(&str, &[&str]); 4] = [
    ("small.yaml", &["standalone"]),
    ("gateway.yaml", &["gateway"]),
    ("replicated.yaml", &["epp", "ingestor", "scorer", "store"]),
    ("ack/picker.yaml", &["standalone"]),
];

#[test]
fn kubernetes_manifest_configs_are_valid_for_every_role() {
    let folder = tempfile::tempdir().expect("a folder");
    let config = folder.path().join("config.yaml");

    for (name, roles) in MANIFESTS {
        let path = format!("{DEPLOY}/kubernetes/{name}");
        let manifests = fs::read_to_string(path).expect("readable");
        let (_, block) = manifests.split_once("  config.yaml: |\n").expect("one");
        let lines = block.lines().map_while(|line| line.strip_prefix("    "));
        let lines: Vec<_> = lines.collect();
        fs::write(&config, lines.join("\n")).expect("written");

        for role in roles {
            // What the pods' arguments and variables add; models are not fetched.
            let own = ["store.node_id=1", "epp.pool.name=q", "models=[]"];
            let own: Vec<_> = own.into_iter().flat_map(|set| ["--set", set]).collect();
            let file = config.to_str().expect("UTF-8");
            let check = [
                "config",
                "check",
                "--no-files",
                "--config",
                file,
                "--role",
                role,
            ];
            let checked = run(&[&check[..], &own[..]].concat());
            assert!(
                checked.status.success(),
                "{name}, {role}: {}",
                text(&checked.stderr)
            );
        }
    }
}

#[test]
fn helm_chart_passes_its_check_script() {
    let checked = Command::new(format!("{DEPLOY}/kubernetes/check.sh"))
        // Each of its many Helm runs is too short to need garbage collection.
        .env("GOGC", "off")
        .output()
        .expect("bash");
    let said = text(&checked.stdout) + &text(&checked.stderr);
    assert!(checked.status.success(), "{said}");
}

#[test]
fn panels_alerts_and_autoscalers_ask_for_metrics_that_exist() {
    let engine = engine();
    let peer = format!("ohio=http://127.0.0.1:{}", free_port());
    let gateway = start(Role::Gateway, &["--peer", &peer, "--endpoint", &engine]);
    let folder = tempfile::tempdir().expect("a folder");
    let data = folder.path().to_str().expect("UTF-8");
    let store = start(Role::StoreNode, &["--node-id", "1", "--data", data]);
    gateway.ready();

    let mut redis = block_on(testbed().redis("redis", &[]));
    block_on(redis.start());
    let mut on_redis = prepare(Role::Ingestor, &[]);
    on_redis.set(redis_store(redis.address(Port::Listen)));
    let on_redis = RunningKvatlas::start(on_redis);
    on_redis.ready();

    // The series of queries, routes and refusals begin with the first one.
    let query = r#"{"model": "q", "tokens": [1]}"#;
    gateway.post("/v1/score", query);
    let from_another_site = ["-H", "origin: https://a.example", "-d", "{}"];
    curl(&format!("{}/v1/routes", gateway.http()), &from_another_site);

    // Until the engine has been asked for its load.
    wait_for("a load", || {
        let (_, metrics) = gateway.get("/metrics");
        metrics.contains("average_queue_size 1").then_some(())
    });
    let metrics = [gateway, store, on_redis].map(|role| {
        let (status, text) = role.get("/metrics");
        assert_eq!(status, 200);
        lint(&text);
        text
    });
    let is_there = |name: &str| {
        let mut lines = metrics.iter().flat_map(|text| text.lines());
        lines.any(|line| {
            let rest = line.strip_prefix(name);
            rest.is_some_and(|rest| rest.starts_with(['{', ' ']))
        })
    };

    for (file, names_min) in [
        ("files/panels.yaml", 6),
        ("files/alerts.yaml", 6),
        ("examples/autoscaling/keda.yaml", 1),
        ("examples/autoscaling/prometheus-adapter.yaml", 1),
        ("examples/prefill-decode/keda.yaml", 2),
    ] {
        let text = fs::read_to_string(format!("{DEPLOY}/chart/{file}")).expect("readable");
        let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
        let is_metric =
            |word: &&str| word.starts_with("kvatlas_") || word.starts_with("inference_");
        let names: Vec<_> = words.filter(is_metric).collect();
        assert!(names.len() >= names_min, "{file}");
        let missing: Vec<_> = names.into_iter().filter(|name| !is_there(name)).collect();
        assert!(missing.is_empty(), "{file}: no process has {missing:?}");
    }
}

/// Prometheus' own rules for names, units and help.
fn lint(metrics: &str) {
    let mut promtool = Command::new("promtool")
        .args(["check", "metrics"])
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .stderr(Stdio::piped())
        .spawn()
        .expect("promtool: run ./test.sh --prepare, and set the PATH that it prints");
    let mut input = promtool.stdin.take().expect("piped");
    input.write_all(metrics.as_bytes()).expect("it reads");
    drop(input);
    let checked = promtool.wait_with_output().expect("it ends");
    let said = text(&checked.stdout) + &text(&checked.stderr);
    assert!(checked.status.success(), "{said}");
}
