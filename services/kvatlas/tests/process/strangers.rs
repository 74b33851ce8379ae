//! What a host gets that no setting names, and how it is admitted.
//!
//! The other host is 127.0.0.6. That address never counts as this machine, because Istio's sidecar
//! forwards other pods' requests from it.

use std::fs;
use std::path::Path;

use loadtest_testbed::blocking::{RunningKvatlas, block_on, free_address, free_port, wait_for};
use loadtest_testbed::{Port, Role, bootstrap, raft_store};
use serde_json::{Value, json};

use crate::gateway::engine;
use crate::programs::{curl, parsed, prepare, run, start, testbed};
use crate::publisher::{Engine, recordings, settled};

const STRANGER: &str = "127.0.0.6";

const PROBES: [&str; 3] = ["/healthz", "/readyz", "/metrics"];

const EXT_PROC: &str = "/envoy.service.ext_proc.v3.ExternalProcessor/Process";
const SCORE: &str = "/kvatlas.v1.Scorer/Score";
const SGL_ROUTER: &str = "/kv_indexer.v1.KVIndexer/MatchExternalKvPrefix";

const PERMISSION_DENIED: &str = "7";
const UNAVAILABLE: &str = "14";

fn http(method: &str, url: &str) -> (u16, String) {
    curl(url, &["--interface", STRANGER, "--request", method])
}

/// The status of a call without a message, unless the server sends none with the headers.
fn grpc(address: impl std::fmt::Display, method: &str) -> Option<String> {
    let transport = ["--interface", STRANGER, "--http2-prior-knowledge"];
    let call = ["--include", "--request", "POST"];
    let grpc = ["--header", "content-type: application/grpc"];

    let url = format!("http://{address}{method}");
    let (_, answer) = curl(&url, &[&transport[..], &call, &grpc].concat());
    let status = answer
        .lines()
        .find_map(|line| line.strip_prefix("grpc-status: "));
    status.map(|status| status.trim().to_owned())
}

/// Adds the path of each method in the `.proto` files below `path`.
fn add_methods(path: &Path, methods: &mut Vec<String>) {
    if let Ok(entries) = fs::read_dir(path) {
        return entries.for_each(|entry| add_methods(&entry.expect("an entry").path(), methods));
    }
    if path.extension().is_none_or(|ending| ending != "proto") {
        return;
    }

    let text = fs::read_to_string(path).expect("a text");
    let mut package = "";
    let mut service = "";
    for line in text.lines() {
        let mut words = line.trim_start().split([' ', ';', '(']);
        match (words.next(), words.next()) {
            (Some("package"), Some(name)) => package = name,
            (Some("service"), Some(name)) => service = name,
            (Some("rpc"), Some(name)) => methods.push(format!("/{package}.{service}/{name}")),
            _ => {}
        }
    }
}

fn assert_routes_are_closed(process: &RunningKvatlas) {
    let (_, spec) = process.get("/openapi.json");
    let spec: Value = serde_json::from_str(&spec).expect("JSON");
    let paths = spec["paths"].as_object().expect("paths");

    let mut routes = vec![("GET".to_owned(), "/".to_owned())];
    for (path, operations) in paths {
        let methods = operations.as_object().expect("operations").keys();
        routes.extend(methods.map(|method| (method.to_uppercase(), path.replace(['{', '}'], ""))));
    }

    for (method, path) in routes {
        let (status, answer) = http(&method, &format!("{}{path}", process.http()));
        let is_refused = status == 403 && answer.contains("To admit it");
        let is_probe = PROBES.contains(&path.as_str());
        assert_eq!(is_refused, !is_probe, "{method} {path}: {status} {answer}");
    }
}

fn assert_methods_are_closed(address: impl std::fmt::Display + Copy) {
    let mut methods = vec!["/grpc.reflection.v1.ServerReflection/ServerReflectionInfo".to_owned()];
    let protos = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../proto");
    add_methods(&protos, &mut methods);
    assert!(methods.iter().any(|method| method == SCORE), "{methods:?}");

    for method in methods {
        let expected = match method.as_str() {
            SGL_ROUTER => UNAVAILABLE,
            _ => PERMISSION_DENIED,
        };
        assert_eq!(
            grpc(address, &method).as_deref(),
            Some(expected),
            "{method}"
        );
    }
}

/// The advice of the finding that names the stranger.
fn advice(process: &RunningKvatlas) -> String {
    wait_for("a finding", || {
        let findings = parsed(&run(&["doctor", "--json", "--http", &process.http()]));
        let mut findings = findings.as_array()?.iter();
        let refused = findings.find(|finding| finding["kind"] == "caller_refused")?;
        Some(refused["advice"].as_str()?.to_owned())
    })
}

#[test]
fn stranger_gets_only_probes_and_metrics_from_a_single_process() {
    let sgl_router = free_address();
    let flags = ["--endpoint", &engine(), "--secure-serving=false"];
    let mut server = prepare(Role::StandaloneWithPicker, &flags);
    server.set(json!({
        "models": [{"name": "m", "server": "sglang", "profile": "engine"}],
        "scorer": {"sgl_router": {"model": "m", "listen": sgl_router}},
    }));
    let api = server.address(Port::Grpc);
    let ext_proc = server.address(Port::ExtProc);
    let process = RunningKvatlas::start(server);

    assert_routes_are_closed(&process);
    assert_methods_are_closed(api);
    assert_eq!(grpc(ext_proc, EXT_PROC).as_deref(), Some(PERMISSION_DENIED));
    assert_eq!(grpc(&sgl_router, SGL_ROUTER).as_deref(), Some(UNAVAILABLE));
}

#[test]
fn stranger_gets_only_probes_and_metrics_from_each_replicated_role() {
    let testbed = testbed();
    let server = |name, role| block_on(testbed.server(name, role));
    let mut node = block_on(testbed.raft_node(1));
    node.set(bootstrap([&node]));
    let mut ingestor = server("ingestor", Role::Ingestor);
    ingestor.set(raft_store([&node]));
    let mut scorer = server("scorer", Role::Scorer);
    scorer.set(raft_store([&node]));

    let pick = free_address();
    let scorer_flag = format!("--scorer={}", scorer.address(Port::Grpc));
    let pool = ["--endpoint", &engine(), &scorer_flag];
    let mut picker = server("picker", Role::Picker);
    picker
        .args(pool)
        .args([format!("--set=epp.pick_grpc={pick}")]);
    let mut gateway = server("gateway", Role::GatewayWithoutIndex);
    gateway.args(pool);

    let grpc_ports = [node.address(Port::Listen), scorer.address(Port::Grpc)];
    let processes = [node, ingestor, scorer, picker, gateway].map(RunningKvatlas::start);

    processes.iter().for_each(assert_routes_are_closed);
    grpc_ports.into_iter().for_each(assert_methods_are_closed);
    assert_methods_are_closed(&pick);
}

#[test]
fn listed_host_may_ask_but_not_administer_or_call_ext_proc() {
    let allow = format!("--allow=api={STRANGER}");
    let flags = ["--endpoint", &engine(), "--secure-serving=false", &allow];
    let server = prepare(Role::StandaloneWithPicker, &flags);
    let api = server.address(Port::Grpc);
    let ext_proc = server.address(Port::ExtProc);
    let process = RunningKvatlas::start(server);
    process.ready();

    assert_eq!(
        http("GET", &format!("{}/v1/endpoints", process.http())).0,
        200
    );
    assert_ne!(grpc(api, SCORE).as_deref(), Some(PERMISSION_DENIED));

    assert_eq!(grpc(ext_proc, EXT_PROC).as_deref(), Some(PERMISSION_DENIED));
    let fix = advice(&process);
    assert!(fix.contains("`--allow ext_proc=127.0.0.6`"), "{fix}");

    let forget = format!("{}/v1/endpoints?endpoint=default/a:1", process.http());
    let (status, answer) = http("DELETE", &forget);
    assert_eq!(status, 403);
    assert!(answer.contains("epp.operator_networks"), "{answer}");
}

#[test]
fn gateway_lends_its_engine_key_only_to_listed_hosts_and_logs_a_stranger_once() {
    let key = tempfile::NamedTempFile::new().expect("a file");
    fs::write(&key, "sk-engine-51d0aa7c").expect("written");
    let lend = format!("--set=gateway.engine_key={}", key.path().display());
    let engine = engine();
    let models = |gateway: &RunningKvatlas| http("GET", &format!("{}/models", gateway.listen()));

    let server = prepare(Role::Gateway, &["--endpoint", &engine, &lend]);
    let log = server.log();
    let health = format!("{}/health", server.url(Port::Listen));
    let closed = RunningKvatlas::start(server);
    for _ in 0..20 {
        let (status, answer) = models(&closed);
        assert_eq!(status, 403);
        assert!(answer.contains("`--allow gateway=127.0.0.6`"), "{answer}");
    }
    closed.logged("a call was refused");
    let log = log.text().expect("a log");
    assert_eq!(log.matches("/v1/models").count(), 1, "{log}");
    wait_for("health", || (http("GET", &health).0 == 200).then_some(()));

    let allow = format!("--allow=gateway={STRANGER}");
    let open = start(Role::Gateway, &["--endpoint", &engine, &lend, &allow]);
    wait_for("the models", || (models(&open).0 == 200).then_some(()));
}

#[test]
fn engine_that_connects_before_it_joins_the_pool_loses_no_event() {
    let process = start(Role::StandaloneWithPicker, &["--endpoint", &engine()]);
    let address = format!("{STRANGER}:{}", free_port());
    let from_stranger = process
        .events()
        .replace("tcp://", &format!("tcp://{STRANGER}:0;"));
    let events = recordings().join("traces/v0.32.0-sha256_cbor.events.jsonl");
    let topic = format!("kv@{address}@qwen");
    let mut publisher = Engine::connect(&[from_stranger], &events, &topic, &["--step"]);

    publisher.publish(3);
    let fix = advice(&process);
    assert!(fix.contains("`--allow events=127.0.0.6`"), "{fix}");
    let (_, listed) = process.get("/v1/endpoints");
    assert!(!listed.contains(&address), "{listed}");

    let added = process.post("/v1/pool/add", &format!(r#"{{"endpoint":"{address}"}}"#));
    assert!(added.0 < 300, "{added:?}");
    assert_eq!(settled(&process, &publisher)["trust"], "exact");
}
