//! The gateway as users start it. What it does with requests is tested where the proxy is.

use loadtest_scripted_engine::TestEngine;
use loadtest_testbed::Role;
use loadtest_testbed::blocking::{free_address, post, wait_for};
use serde_json::json;

use crate::programs::{curl, parsed, run, start, text};
use crate::publisher::{Engine, recordings};

/// An engine that answers everything with its list of models and the rank that it was asked for,
/// and says its load.
pub(crate) fn engine() -> String {
    let engine = TestEngine::on_thread("", |asked| async move {
        let usage = json!({"prompt_tokens": 3, "completion_tokens": 2});
        let rank = asked.header("x-data-parallel-rank");
        let body = json!({"data": [{"id": "q"}], "usage": usage, "rank": rank});
        asked.answer_json(&body.to_string()).await;
    });

    let load = "vllm:num_requests_waiting 1\nvllm:num_requests_running 2\n\
                vllm:kv_cache_usage_perc 0.5\n";
    engine.route("/metrics", 200, load);
    engine.address.to_string()
}

#[test]
fn gateway_serves_and_reports_decisions_with_embedded_or_remote_scorer() {
    let engine = engine();
    let own = ["--endpoint", &engine, "--set", "gateway.drain_delay=1h"];
    let whole = start(Role::Gateway, &own);
    let scorer = whole.grpc().replace("http://", "");
    let with_scorer = [&own[..], &["--scorer", &scorer]].concat();
    let thin = || start(Role::GatewayWithoutIndex, &with_scorer);
    let mut gateways = [thin(), thin(), whole];

    for (gateway, id) in gateways.iter().zip(["first", "second", "third"]) {
        gateway.ready();
        let url = gateway.listen();
        let id = format!("x-request-id: {id}");
        for (method, path) in [("GET", "models"), ("POST", "chat/completions")] {
            let url = format!("{url}/{path}");
            let (status, body) = curl(&url, &["--request", method, "--header", &id]);
            assert!(
                status == 200 && body.contains(r#""id":"q""#),
                "{path}: {body}"
            );
        }
        let (_, metrics) = gateway.get("/metrics");
        assert!(metrics.contains("kvatlas_gateway_answers_total{status=\"2xx\"} 2"));
    }

    // The scorer explains the requests of every gateway.
    let operators = gateways[2].http();
    let why = |id: &str| run(&["why", id, "--http", &operators]);
    for id in ["first", "second", "third"] {
        let said = text(&why(id).stdout);
        assert!(said.contains("there is no other"), "{id}: {said}");
    }
    let latest = parsed(&run(&["why", "--json", "--http", &operators]));
    assert_eq!(latest["decisions"].as_array().map(Vec::len), Some(3));
    assert_eq!(why("nobody").status.code(), Some(1));

    // Also the last request of a gateway that ends, and one with a long id.
    let id = "x".repeat(4096);
    let url = format!("{}/chat/completions", gateways[0].listen());
    let header = format!("x-request-id: {id}");
    assert_eq!(
        curl(&url, &["--request", "POST", "--header", &header]).0,
        200
    );
    assert_eq!(gateways[0].interrupt(), Some(0));
    assert_eq!(why(&id).status.code(), Some(0));

    for gateway in &mut gateways[1..] {
        // Only SIGTERM is followed by the delay.
        assert_eq!(gateway.interrupt(), Some(0));
    }
}

#[test]
fn log_suggests_the_model_flag_for_an_added_engine_without_a_tokenizer() {
    let away = free_address();
    let gateway = start(Role::Gateway, &["--endpoint", &away]);
    gateway.ready();
    let added = run(&["pool", "add", &engine(), "--http", &gateway.http()]);
    assert!(added.status.success());
    assert!(!text(&added.stdout).contains("epp.endpoints"));
    gateway.logged("--model q=DIRECTORY");
}

/// A pod of wide expert parallelism has ranks 8 to 15, say, and counts those from 0 that it is
/// asked for.
#[test]
fn gateway_routes_to_the_pod_local_rank_that_holds_the_prefix() {
    let address = engine();
    let gateway = start(Role::Gateway, &["--endpoint", &address]);
    gateway.ready();
    let events = [gateway.events()];
    let publish = |rank: &str, recording: &str| {
        let recording = recordings().join(format!("experiments/{recording}.jsonl"));
        let topic = format!("kv@{address}@q");
        let mut engine = Engine::connect(&events, &recording, &topic, &["--step", "--rank", rank]);
        engine.publish(1);
        engine
    };
    let _engines = [publish("8", "exp-joiner"), publish("13", "exp-dp")];
    // What the second recording begins with, and one token more.
    let prompt: Vec<u32> = (0..65).map(|at| 1 + 3 * at).collect();

    // A request before the second rank's events would count as cached at the first.
    let score_url = format!("{}/v1/score", gateway.http());
    let query = json!({"model": "q", "tokens": prompt}).to_string();
    wait_for("the second rank's blocks", || {
        let (_, answer) = post(&score_url, &query);
        answer.contains(r#""rank":13"#).then_some(())
    });

    let body = json!({"model": "q", "prompt": prompt}).to_string();
    let url = format!("{}/completions", gateway.listen());
    wait_for("the rank", || {
        let (_, answer) = post(&url, &body);
        answer.contains(r#""rank":"5""#).then_some(())
    });
}
