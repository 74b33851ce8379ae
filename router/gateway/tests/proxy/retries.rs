//! The retries of clients, peers and chained gateways do not multiply.

use std::net::SocketAddr;
use std::time::Duration;

use futures::future::join_all;
use router_gateway::Keys;

use crate::fleet::eventually;
use crate::peers::{CHAT, broken, cluster, peer};
use crate::world::{ReceivedRequest, TestEngine, TestGateway, nobody};
use crate::{busy, cut, good};

const NO_RETRY: &str = "x-should-retry: false";

async fn engine(behavior: &str) -> TestEngine {
    match behavior {
        "fatal" => TestEngine::start("q", fatal).await,
        "cut" => TestEngine::start("q", cut).await,
        "busy" => TestEngine::start("q", busy).await,
        "full" => TestEngine::start("q", full).await,
        _ => TestEngine::start("q", good).await,
    }
}

/// A stream fails behind its head, as at vLLM.
async fn fatal(mut asked: ReceivedRequest) {
    if !asked.body.contains("stream") {
        return broken(asked).await;
    }
    asked.stream().await;
    tokio::time::sleep(Duration::from_millis(20)).await;
    asked.event(r#"{"error":{"code":500}}"#).await;
    asked.end_stream().await;
}

async fn full(mut asked: ReceivedRequest) {
    asked.answer(503, "connection: close\r\n", "full").await;
}

fn addresses(engines: &[TestEngine]) -> Vec<SocketAddr> {
    engines.iter().map(|engine| engine.address).collect()
}

fn requests_at(engines: &[TestEngine]) -> usize {
    engines.iter().map(TestEngine::count).sum()
}

/// A gateway for each `size` of the endpoints.
async fn tier(endpoints: &[SocketAddr], size: usize) -> Vec<TestGateway> {
    join_all(endpoints.chunks(size).map(TestGateway::without_scorer)).await
}

async fn await_chain(gateway: &TestGateway) {
    let snapshot = gateway.engines.current();
    eventually(async || snapshot.all().all(|endpoint| endpoint.is_gateway())).await;
}

#[tokio::test]
async fn client_retry_is_forbidden_only_if_an_engine_failed_and_the_tries_are_used_up() {
    for (behaviors, is_forbidden) in [
        ("fatal fatal fatal fatal", true),
        ("cut cut cut cut", true),
        ("fatal busy full", true),
        ("busy busy full full", false),
        ("fatal fatal good", false),
        ("fatal", false),
        ("", false),
    ] {
        let engines = join_all(behaviors.split_whitespace().map(engine)).await;
        let mut pool = addresses(&engines);
        pool.extend([nobody(), nobody(), nobody()]);

        let answer = TestGateway::without_scorer(&pool).await.chat().await;

        assert_eq!(
            answer.contains(NO_RETRY),
            is_forbidden,
            "{behaviors}: {answer}"
        );
    }
}

#[tokio::test]
async fn chained_gateways_share_three_tries() {
    for body in [r#"{"model":"q"}"#, r#"{"model":"q","stream":true}"#] {
        for sizes in [&[3][..], &[2, 2]] {
            let engines = join_all(["fatal"; 9].map(engine)).await;
            let mut gateways = tier(&addresses(&engines), 3).await;
            for &size in sizes {
                let inner = Vec::from_iter(gateways.iter().map(|gateway| gateway.address));
                gateways = tier(&inner, size).await;
                join_all(gateways.iter().map(await_chain)).await;
            }

            let answer = gateways[0].ask(CHAT, "", body).await;

            assert_eq!(requests_at(&engines), 3, "{sizes:?}: {answer}");
            assert!(!answer.contains(": x-kvatlas-reached"), "{answer}");
            assert!(
                answer.starts_with("HTTP/1.1 200") || answer.contains(NO_RETRY),
                "{answer}"
            );
        }
    }
}

#[tokio::test]
async fn chained_gateway_leaves_a_try_for_the_next_one() {
    let engines = join_all(["busy", "busy", "busy", "good"].map(engine)).await;
    let inner = tier(&addresses(&engines), 3).await;
    let front = TestGateway::before(&[inner[0].address, inner[1].address]).await;
    await_chain(&front).await;

    let answer = front.chat().await;

    assert!(answer.ends_with("good"), "{answer}");
    assert_eq!(requests_at(&engines), 3);
}

#[tokio::test]
async fn copy_that_a_chained_gateway_may_have_passed_on_counts_as_an_attempt() {
    // Cuts a fatal request on a reused connection, and fails its second copy at two engines.
    async fn inner(mut asked: ReceivedRequest) {
        while !asked.body.contains("fatal") {
            asked.answer(200, "x-kvatlas-gateways: 1\r\n", "{}").await;
            let Some(next) = asked.next_request().await else {
                return;
            };
            asked = next;
        }
        if asked.header("x-kvatlas-reached") == Some("1") {
            asked.answer(500, "x-kvatlas-reached: 2\r\n", "dead").await;
        }
    }
    let inner = TestEngine::start("", inner).await;
    let front = TestGateway::without_scorer(&[inner.address]).await;
    await_chain(&front).await;
    front.chat().await;

    let answer = front
        .ask(CHAT, "", r#"{"model":"q","prompt":"fatal"}"#)
        .await;

    assert!(answer.ends_with("dead"), "{answer}");
    assert!(answer.contains(NO_RETRY), "{answer}");
}

#[tokio::test]
async fn client_retry_is_forbidden_after_peer_engines_fail_but_allowed_if_they_are_busy() {
    for (behavior, is_forbidden) in [("fatal", true), ("busy", false)] {
        let engines = join_all([behavior; 6].map(engine)).await;
        let mut peers = Vec::new();
        for (name, pool) in ["ohio", "tokyo"].into_iter().zip(engines.chunks(3)) {
            let there = cluster(Some(name), &addresses(pool), Vec::new(), Keys::default()).await;
            peers.push(peer(name, there.address, None, None));
        }

        let answer = cluster(None, &[], peers, Keys::default())
            .await
            .chat()
            .await;

        assert_eq!(requests_at(&engines), 3);
        assert_eq!(answer.contains(NO_RETRY), is_forbidden, "{answer}");
    }
}
