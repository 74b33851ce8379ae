//! The endpoint picker as users start it. What it says to gateways is tested where
//! the protocol is, and with a real Envoy.

use std::fs;
use std::net::{SocketAddr, TcpListener};

use loadtest_testbed::blocking::{block_on, wait_for};
use loadtest_testbed::{Metrics, Role};
use serde_json::Value;

use crate::programs::{kvatlas, parsed, prepare, run, start, start_as_typed, text};
use crate::publisher::Engine;

/// Engines that take connections and never answer.
pub(crate) struct Engines([TcpListener; 2]);

impl Engines {
    pub(crate) fn new() -> Self {
        Self([(); 2].map(|()| TcpListener::bind("127.0.0.1:0").expect("a free port")))
    }

    pub(crate) fn addresses(&self) -> [String; 2] {
        let address = |engine: &TcpListener| engine.local_addr().expect("it is bound").to_string();
        [address(&self.0[0]), address(&self.0[1])]
    }

    /// A manifest of the first `count`.
    fn manifest(&self, count: usize) -> String {
        let engines = self.addresses();
        let listed = engines.iter().take(count);
        let listed: Vec<_> = listed.map(|at| format!("{{address: \"{at}\"}}")).collect();
        format!(
            "apiVersion: kvatlas/v1\nkind: KVAtlasEndpoints\nmetadata: {{name: qwen}}\nspec:\n  \
             poolRef: {{name: qwen-inference-pool}}\n  endpoints: [{}]\n",
            listed.join(", ")
        )
    }
}

/// Free ports, in the flags of other pickers, and a quick end.
const FREE: [&str; 8] = [
    "--grpc-port",
    "0",
    "--grpc-health-port",
    "0",
    "--drain-timeout",
    "5s",
    "--set",
    "epp.serve.drain_delay=0s",
];

fn tracking() -> String {
    concat!(
        env!("CARGO_MANIFEST_DIR"),
        "/../../testdata/manifests/tracking.yaml"
    )
    .to_owned()
}

#[test]
fn picker_starts_with_other_pickers_flags_and_exits_cleanly() {
    let engines = Engines::new();
    let one = format!("{}=one", engines.addresses()[0]);
    let own = [
        "epp",
        "--endpoint",
        &one,
        "--metrics-port",
        "0",
        "--secure-serving=false",
        "--health-checking",
        "--cert-path",
        "",
        "--v=4",
        "--zap-encoder=console",
        "--tracing=false",
        "--metrics-endpoint-auth=false",
    ];

    let mut picker = start_as_typed(&[&own[..], &FREE].concat());
    let bound: Result<SocketAddr, _> = picker.announced("ext_proc").parse();
    assert!(bound.expect("an address").ip().is_unspecified());
    picker.ready();

    let (status, metrics) = picker.get("/metrics");
    assert_eq!(status, 200);
    assert_eq!(
        Metrics::parse(&metrics).value("kvatlas_epp_endpoints"),
        Some(1.0)
    );
    assert_eq!(
        Metrics::parse(&metrics).value("kvatlas_epp_scorers"),
        Some(0.0)
    );
    assert!(metrics.contains("kvatlas_epp_decision_seconds_bucket{le=\"+Inf\"} 0"));

    assert_eq!(picker.terminate(), Some(0));
}

#[test]
fn picker_follows_manifest_changes_and_reports_broken_manifests() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| folder.path().join(name);
    let engines = Engines::new();
    fs::copy(tracking(), path("pool.yaml")).expect("copied");
    fs::write(path("endpoints.yaml"), engines.manifest(2)).expect("written");
    let manifests = folder.path().to_str().expect("UTF-8");
    let picker = start(Role::Picker, &["--manifests", manifests]);
    let metric = |name: &str| picker.metric(name);
    assert_eq!(metric("kvatlas_epp_endpoints"), Some(2.0));
    fs::write(path("endpoints.yaml"), engines.manifest(1)).expect("written");
    wait_for("the change", || {
        (metric("kvatlas_epp_endpoints") == Some(1.0)).then_some(())
    });
    fs::write(
        path("endpoints.yaml"),
        engines.manifest(2).replace("qwen-inference-pool", "other"),
    )
    .expect("written");
    wait_for("the mistake", || {
        (metric("kvatlas_epp_manifests_broken") == Some(1.0)).then_some(())
    });
    assert_eq!(metric("kvatlas_epp_endpoints"), Some(1.0));
    drop(picker);

    let output = run(&["epp", "--manifests", manifests]);
    assert_eq!(output.status.code(), Some(2));
    let said = text(&output.stderr);
    assert!(
        said.contains("endpoints.yaml") && said.contains("other"),
        "{said}"
    );
}

#[test]
fn standalone_takes_its_pool_and_model_from_manifests() {
    let folder = tempfile::tempdir().expect("a folder");
    let endpoints = folder.path().join("endpoints.yaml");
    let engines = Engines::new();
    fs::write(&endpoints, engines.manifest(2)).expect("written");
    let pool = tracking();
    let own = [
        "standalone",
        "--manifests",
        &pool,
        "--manifests",
        endpoints.to_str().expect("UTF-8"),
        "--bind",
        "tcp://127.0.0.1:0",
        "--grpc",
        "127.0.0.1:0",
        "--http",
        "127.0.0.1:0",
    ];
    let free: Vec<_> = FREE
        .into_iter()
        .filter(|flag| !["--drain-timeout", "5s"].contains(flag))
        .collect();

    let mut standalone = start_as_typed(&[&own[..], &free].concat());
    standalone.ready();

    let (_, metrics) = standalone.get("/metrics");
    assert_eq!(
        Metrics::parse(&metrics).value("kvatlas_epp_endpoints"),
        Some(2.0)
    );
    assert_eq!(
        Metrics::parse(&metrics).value("kvatlas_epp_scorers"),
        Some(1.0)
    );

    // The policy's model is known before any engine has spoken, by both names.
    for model in ["Qwen3-32B", "Qwen/Qwen3-32B"] {
        let server = standalone.grpc();
        let asked = ["score", "--server", &server, "--json", "--model", model];
        let answer = parsed(&run(&[&asked[..], &["--tokens", "1,2,3"]].concat()));
        assert_eq!(answer["model"], Value::from("Qwen3-32B"), "{answer}");
    }

    assert_eq!(standalone.terminate(), Some(0));
}

#[test]
fn model_flag_keeps_policy_settings_and_a_conflict_fails_startup() {
    let pool = tracking();
    let folder = tempfile::tempdir().expect("a folder");
    let endpoints = folder.path().join("endpoints.yaml");
    let engines = Engines::new();
    fs::write(&endpoints, engines.manifest(2)).expect("written");
    let own = [
        "standalone",
        "--manifests",
        &pool,
        "--manifests",
        endpoints.to_str().expect("UTF-8"),
        "--bind",
        "tcp://127.0.0.1:0",
        "--grpc",
        "127.0.0.1:0",
        "--http",
        "127.0.0.1:0",
        "--ext-proc",
        "127.0.0.1:0",
        "--health",
        "127.0.0.1:0",
    ];

    let model = format!("Qwen/Qwen3-32B={}", folder.path().display());
    let standalone = start_as_typed(&[&own[..], &["--model", &model]].concat());
    standalone.ready();

    // The policy's other name for it is known too.
    let server = standalone.grpc();
    let asked = [
        "score",
        "--server",
        &server,
        "--json",
        "--model",
        "Qwen3-32B",
    ];
    let answer = parsed(&run(&[&asked[..], &["--tokens", "1,2,3"]].concat()));
    assert_eq!(answer["model"], Value::from("Qwen/Qwen3-32B"), "{answer}");
    drop(standalone);

    let other = r#"models=[{name: "Qwen3-32B", block_size: 16}]"#;
    let output = run(&[&own[..], &["--set", other]].concat());
    let said = text(&output.stderr);
    assert_eq!(output.status.code(), Some(2), "{said}");
    assert!(
        said.contains("block_size is 16") && said.contains("blockSize 64"),
        "{said}"
    );
}

#[test]
fn picker_warns_whenever_its_pool_becomes_empty() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| folder.path().join(name);
    let engines = Engines::new();
    let none = engines.manifest(0);
    fs::copy(tracking(), path("pool.yaml")).expect("copied");
    fs::write(path("endpoints.yaml"), &none).expect("written");
    let manifests = folder.path().to_str().expect("UTF-8");
    let mut picker = prepare(Role::Picker, &["--manifests", manifests]);
    block_on(async { picker.spawn() });

    let warned = |times: usize| {
        wait_for("a warning that names the fix", || {
            let said = picker.log().text().expect("a log");
            let lines = said.lines().filter(|line| {
                let warning = line.contains("WARN") && line.contains("has no ready endpoint");
                warning && line.contains("--endpoint") && line.contains("KVAtlasEndpoints")
            });
            (lines.count() == times).then_some(())
        });
    };

    warned(1);
    fs::write(path("endpoints.yaml"), engines.manifest(2)).expect("written");
    wait_for("two endpoints", || {
        let said = picker.log().text().expect("a log");
        said.contains("endpoints=2").then_some(())
    });

    fs::write(path("endpoints.yaml"), &none).expect("written");
    warned(2);
}

#[test]
fn picker_warns_when_it_routes_by_load_alone() {
    let engines = Engines::new();
    let [engine, _] = engines.addresses();
    let args = ["--endpoint", &engine, "--set", "epp.strategy=load"];
    let mut picker = prepare(Role::Picker, &args);
    block_on(async { picker.spawn() });

    wait_for("a warning that names the setting", || {
        let said = picker.log().text().expect("a log");
        let mut lines = said.lines().filter(|line| line.contains("WARN"));
        let found = lines.find(|line| line.contains("by load alone"))?;
        found.contains("epp.strategy").then_some(())
    });
}

#[test]
fn an_engine_outside_the_pool_keeps_its_blocks_while_it_is_connected() {
    let folder = tempfile::tempdir().expect("a folder");
    let path = |name: &str| folder.path().join(name);
    let engines = Engines::new();
    // Endpoints are removed in this order.
    let mut addresses = engines.addresses();
    addresses.sort_by_key(|address| address.parse::<SocketAddr>().expect("an address"));
    let [connected, gone] = addresses;
    fs::copy(tracking(), path("pool.yaml")).expect("copied");
    fs::write(path("endpoints.yaml"), engines.manifest(2)).expect("written");
    let manifests = folder.path().to_str().expect("UTF-8");
    let args = ["--manifests", manifests, "--set", "epp.departure_grace=1s"];
    let standalone = start(Role::StandaloneWithPicker, &args);

    let publish = |address: &str| {
        let mut engine = Engine::stepwise(&standalone, "exp-dp", &format!("kv@{address}@m"));
        engine.publish(1);
        engine
    };
    let listed = || -> Vec<String> {
        let list = parsed(&run(&[
            "endpoints",
            "--server",
            &standalone.grpc(),
            "--json",
        ]));
        let list = list.as_array().expect("a list").iter();
        list.map(|endpoint| endpoint["address"].as_str().expect("text").to_owned())
            .collect()
    };

    let _engine = publish(&connected);
    let other = publish(&gone);
    wait_for("both", || (listed().len() == 2).then_some(()));
    drop(other);
    wait_for("its end", || {
        let (_, report) = standalone.get("/v1/ingest");
        report.contains("\"connections\":0").then_some(())
    });

    fs::write(path("endpoints.yaml"), engines.manifest(0)).expect("written");
    wait_for("the removal", || (!listed().contains(&gone)).then_some(()));
    assert_eq!(listed(), [connected]);
}

#[test]
fn unsupported_picker_flags_fail_with_an_explanation() {
    let output = run(&["epp", "--endpoint-selector=app=qwen"]);
    assert_eq!(output.status.code(), Some(2));
    let said = text(&output.stderr);
    assert!(
        said.contains("--endpoint-selector is not supported") && said.contains("--pool-name"),
        "{said}"
    );
    let output = run(&["epp", "--no-such-flag"]);
    assert!(text(&output.stderr).contains("unexpected argument"));
}

#[test]
fn picker_reports_all_config_errors_at_once() {
    let output = run(&[
        "epp",
        "--scorer",
        "nowhere",
        "--set",
        "epp.choices=0",
        "--set",
        "epp.policy.near_tie=2",
        "--set",
        "epp.serve.buffered_bytes=1KiB",
    ]);

    assert_eq!(output.status.code(), Some(2));
    let said = text(&output.stderr);
    for key in [
        "epp.manifests",
        "epp.scorers.0",
        "epp.choices",
        "epp.policy.near_tie",
        "epp.serve.buffered_bytes",
    ] {
        assert!(said.contains(key), "{key}: {said}");
    }
}

#[test]
fn pool_name_flag_requires_kubernetes_access() {
    let output = kvatlas(&["epp", "--pool-name", "qwen"])
        .env("HOME", "/nonexistent")
        .env_remove("KUBECONFIG")
        .env_remove("KUBERNETES_SERVICE_HOST")
        .output()
        .expect("kvatlas runs");
    assert_eq!(output.status.code(), Some(2));
    let said = text(&output.stderr);
    assert!(said.contains("epp.kubernetes"), "{said}");
}
