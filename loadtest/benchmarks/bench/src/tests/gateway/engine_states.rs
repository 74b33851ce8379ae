//! Engines whose server answers while they cannot serve, behind both front ends.

use std::time::Duration;

use loadtest_testbed::eventually;
use simulator::EngineSim;

use crate::gateway::{Client, FrontEnd, InjectedOutage, Stack};
use crate::tests::gateway::bench::programs;

/// Sends a new question. Returns whether it was answered before the client gave up.
async fn ask(stack: &Stack, patience: Duration) -> bool {
    let request = Stack::question(&rand::random::<u64>().to_string());
    let answer = tokio::time::timeout(patience, Client::once(stack.address, request)).await;
    answer.is_ok_and(|answer| answer.unwrap().status == 200)
}

/// Sends questions until the engine is up, or until it is not.
async fn until_up(stack: &Stack, engine: &EngineSim, is_up: bool) {
    let reached = async || {
        ask(stack, Duration::from_secs(3)).await;
        Ok(((stack.state(engine).await? == "up") == is_up).then_some(()))
    };
    eventually(&format!("up: {is_up}"), reached).await.unwrap();
}

async fn is_left_out_until_it_is_back(front_end: FrontEnd, outages: &[InjectedOutage]) {
    let development = outages.iter().any(|outage| outage.needs_development());
    let stack = Stack::start(programs(), front_end, 2, |config| {
        config.development = development
    });
    let stack = stack.await.unwrap();
    let engine = &stack.engines[0];
    for outage in outages {
        until_up(&stack, engine, true).await;
        outage.begin(engine).await.unwrap();
        until_up(&stack, engine, false).await;
        let before = engine.stats().requests;
        let mut answered = 0;
        for _ in 0..20 {
            let patience = Duration::from_secs(if outage.is_announced() { 60 } else { 5 });
            answered += u64::from(ask(&stack, patience).await);
        }
        let probes = engine.stats().requests - before;
        let allowed = if outage.is_announced() { 0 } else { 3 };
        assert!(probes <= allowed, "{outage:?}: {probes} requests");
        assert!(answered >= 20 - probes, "{outage:?}: {answered} answers");
        outage.end(engine).await.unwrap();
        until_up(&stack, engine, true).await;
        let is_used = async || {
            assert!(ask(&stack, Duration::from_secs(60)).await);
            Ok((engine.stats().requests > before + probes).then_some(()))
        };
        eventually("a request for the engine", is_used)
            .await
            .unwrap();
    }
}

const QUICKLY_NOTICED: [InjectedOutage; 4] = [
    InjectedOutage::DeadCore,
    InjectedOutage::Asleep,
    InjectedOutage::Paused,
    InjectedOutage::Failing,
];

#[tokio::test]
async fn the_gateway_leaves_out_a_broken_or_halted_engine() {
    is_left_out_until_it_is_back(FrontEnd::Gateway, &QUICKLY_NOTICED).await;
}

#[tokio::test]
async fn envoy_leaves_out_a_broken_or_halted_engine() {
    is_left_out_until_it_is_back(FrontEnd::Envoy, &QUICKLY_NOTICED).await;
}

#[tokio::test]
async fn envoy_leaves_out_a_stalled_engine() {
    is_left_out_until_it_is_back(FrontEnd::Envoy, &[InjectedOutage::Stalled]).await;
}
