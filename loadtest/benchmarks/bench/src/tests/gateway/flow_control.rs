//! Requests wait while the engine is saturated: behind Envoy, and in the gateway.

use std::future::Future;
use std::net::SocketAddr;
use std::time::Duration;

use loadtest_testbed::{Metrics, Port, eventually};
use serde_json::json;

use crate::gateway::{Client, CompleteResponse, EchoEngine, EnvoyClusterKind};
use crate::tests::gateway::bench::{TestBench, chat, echoes, gateway_by_load, testbed};

async fn saturated() -> Vec<EchoEngine> {
    let engines = echoes(&["127.0.0.1:0"]).await;
    engines[0].set_load(50, 100);
    engines
}

/// `asked` is answered, but not before the engine has room. Metrics are at `http`.
async fn waits(
    engine: &EchoEngine,
    http: SocketAddr,
    asked: impl Future<Output = CompleteResponse>,
) {
    let is_one = async |name: &str| {
        let metrics = Metrics::read(http).await?;
        anyhow::Ok((metrics.sum(name, &[]) == 1.0).then_some(()))
    };
    let known = eventually("the load", async || is_one("kvatlas_epp_loads_fresh").await);
    known.await.unwrap();
    let relieved = async {
        let queued = eventually("a queue", async || {
            is_one("kvatlas_epp_queue_requests").await
        });
        queued.await.unwrap();
        // Longer than a decision may take.
        tokio::time::sleep(Duration::from_millis(1500)).await;
        assert!(engine.seen("queue").is_none());
        engine.set_load(0, 0);
    };
    let (answer, ()) = tokio::join!(asked, relieved);
    assert_eq!(answer.status, 200, "{}", answer.text());
}

#[tokio::test]
async fn flow_control_queues_requests_behind_envoy() {
    let bench = TestBench::before(saturated().await, EnvoyClusterKind::OriginalDst, |setup| {
        let queue = "epp.flow_control.enabled=true";
        setup.settings.push(queue.to_owned());
    });
    let bench = bench.await;
    let http = bench.gateway.picker.address(Port::Http);
    waits(&bench.engines[0], http, bench.ask(chat("queue"))).await;
}

#[tokio::test]
async fn flow_control_queues_requests_in_the_gateway() {
    let engines = saturated().await;
    let settings =
        json!({"epp": {"endpoints": [engines[0].address()], "flow_control": {"enabled": true}}});
    let mut gateway = gateway_by_load(&testbed()).await;
    gateway.set(settings).start().await.unwrap();

    let asked = async {
        Client::once(gateway.address(Port::Listen), chat("queue"))
            .await
            .unwrap()
    };
    waits(&engines[0], gateway.address(Port::Http), asked).await;
}
