//! Envoy without a picker: the listener that users have beside it, and whether
//! the suite's own client and engine see what really passes.

use std::collections::BTreeSet;

use loadtest_testbed::free_port;

use crate::gateway::{
    Client, EchoEngine, Envoy, EnvoyClusterKind, GatewaySetup, Manifests, PickingMode,
};
use crate::tests::gateway::bench::{CHAT, HOST, addresses, chat, echoes, programs, said, testbed};

async fn alone() -> (Vec<EchoEngine>, Envoy) {
    let engines = echoes(&["127.0.0.1:0", "127.0.0.1:0"]).await;
    let bed = testbed();
    let picker = free_port().await.unwrap();
    let manifests = Manifests::new(&addresses(&engines), PickingMode::Load);
    let setup = GatewaySetup::new(EnvoyClusterKind::OriginalDst, manifests);
    let envoy = Envoy::start(programs(), &setup, picker, &bed);
    let envoy = envoy.await.unwrap();
    (engines, envoy)
}

#[tokio::test]
async fn plain_listener_routes_round_robin() {
    let (_engines, envoy) = alone().await;
    let mut names = BTreeSet::new();
    for _ in 0..4 {
        let answer = Client::once(envoy.plain, chat("turn")).await.unwrap();
        assert_eq!(answer.status, 200);
        names.insert(answer.header("x-engine").to_owned());
    }
    assert_eq!(names.len(), 2, "{names:?}");
}

#[tokio::test]
async fn fail_closed_route_answers_500_without_a_picker() {
    let (engines, envoy) = alone().await;
    let request = crate::gateway::post(HOST, CHAT, &said("x"));
    let answer = Client::once(envoy.inference, request).await.unwrap();
    assert_eq!(answer.status, 500, "{}", answer.text());
    let served: u64 = engines.iter().map(EchoEngine::served).sum();
    assert_eq!(served, 0);
}
