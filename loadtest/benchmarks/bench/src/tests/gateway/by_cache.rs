//! A new conversation waits for room in the cache: behind Envoy, in the gateway, and for `Pick`.

use std::net::SocketAddr;

use loadtest_testbed::{Metrics, Port, Role, Server, eventually};
use serde_json::{Value, json};

use crate::gateway::{Client, CompleteResponse, EchoEngine, EnvoyClusterKind, post};
use crate::tests::gateway::bench::{CHAT, HOST, TestBench, echoes, said, testbed};

/// A conversation has about 2,000 tokens, so two do not fit into this cache.
const SMALL_CACHE: u32 = 3_000;
const LARGE_CACHE: u32 = 100_000;

/// So slow that one conversation keeps the engine busy.
const PREFILL_RATE: u32 = 10;

fn turn_of(conversation: &str) -> Value {
    said(&format!("{conversation:>10}").repeat(800))
}

/// `ask` sends a turn of the conversation that it is given. Metrics are at `http`.
async fn waits_for_room(
    engine: &EchoEngine,
    http: SocketAddr,
    ask: impl AsyncFn(&str) -> CompleteResponse,
) {
    let reaches = async |name: &str, least: f64| {
        let has_reached = async || {
            let metrics = Metrics::read(http).await?;
            anyhow::Ok((metrics.sum(name, &[]) >= least).then_some(()))
        };
        eventually(name, has_reached).await.unwrap();
    };

    engine.set_cache(SMALL_CACHE);
    reaches("kvatlas_epp_loads_fresh", 1.0).await;
    for _ in 0..3 {
        assert_eq!(ask("resident").await.status, 200);
    }
    reaches("kvatlas_epp_live_cache_utilization", 0.5).await;

    let meanwhile = async {
        reaches("kvatlas_epp_waiting_requests", 1.0).await;
        reaches("kvatlas_epp_engines_needed", 1.5).await;
        assert_eq!(ask("resident").await.status, 200);
        engine.set_cache(LARGE_CACHE);
    };
    let (answer, ()) = tokio::join!(ask("new"), meanwhile);
    assert_eq!(answer.status, 200, "{}", answer.text());
}

/// Without a scorer, admission would let every request pass.
async fn scorer() -> Server {
    let mut scorer = testbed().server("scorer", Role::Standalone).await.unwrap();
    scorer.start().await.unwrap();
    scorer
}

async fn gateway(engine: &EchoEngine, scorer: &Server) -> Server {
    let grpc = scorer.address(Port::Grpc);
    let settings = json!({
        "epp": {
            "endpoints": [engine.address()], "scorers": [grpc], "scorer_timeout": "60s",
            "serve": {"decision_timeout": "90s"},
            "flow_control": {"by_cache": true}, "policy": {"prefill_rate": PREFILL_RATE},
        },
    });

    let mut gateway = testbed()
        .server("gateway", Role::GatewayWithoutIndex)
        .await
        .unwrap();
    gateway.set(settings).start().await.unwrap();
    gateway
}

#[tokio::test]
async fn admission_by_cache_queues_requests_behind_envoy() {
    let engines = echoes(&["127.0.0.1:0"]).await;
    let scorer = scorer().await;
    let bench = TestBench::before(engines, EnvoyClusterKind::OriginalDst, |setup| {
        setup.scorers.push(scorer.address(Port::Grpc));
        setup.settings.extend([
            "epp.scorer_timeout=60s".to_owned(),
            "epp.serve.decision_timeout=90s".to_owned(),
            "epp.flow_control.by_cache=true".to_owned(),
            format!("epp.policy.prefill_rate={PREFILL_RATE}"),
        ]);
    });
    let bench = bench.await;

    let ask = async |conversation: &str| bench.ask(post(HOST, CHAT, &turn_of(conversation))).await;
    waits_for_room(
        &bench.engines[0],
        bench.gateway.picker.address(Port::Http),
        ask,
    )
    .await;
}

#[tokio::test]
async fn admission_by_cache_queues_requests_in_the_gateway() {
    let engines = echoes(&["127.0.0.1:0"]).await;
    let scorer = scorer().await;
    let gateway = gateway(&engines[0], &scorer).await;
    let http = gateway.address(Port::Http);

    let ask = async |conversation: &str| {
        let request = post(HOST, CHAT, &turn_of(conversation));
        Client::once(gateway.address(Port::Listen), request)
            .await
            .unwrap()
    };
    waits_for_room(&engines[0], http, ask).await;
}

#[tokio::test]
async fn admission_by_cache_queues_requests_of_the_pick_api() {
    let engines = echoes(&["127.0.0.1:0"]).await;
    let scorer = scorer().await;
    let gateway = gateway(&engines[0], &scorer).await;
    let http = gateway.address(Port::Http);

    let call = async |path: &str, body: Value| {
        let request = post("localhost", path, &body);
        Client::once(http, request).await.unwrap()
    };
    let ask = async |conversation: &str| {
        let text = format!("{conversation:>10}").repeat(800);
        let picked = call("/v1/pick", json!({"model": "m", "text": text})).await;

        let answer: Value = serde_json::from_str(&picked.text()).unwrap();
        let report = json!({"ticket": answer["ticket"], "event": "done"});
        call("/v1/pick/report", json!({"reports": [report]})).await;
        picked
    };
    waits_for_room(&engines[0], http, ask).await;
}
