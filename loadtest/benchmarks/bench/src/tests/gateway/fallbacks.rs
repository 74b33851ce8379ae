//! An ordered list of endpoints: the first is dead, the second serves.

use simulator::process::free_port;

use crate::gateway::{EchoEngine, EnvoyClusterKind, post};
use crate::tests::gateway::bench::{CHAT, TestBench, chat, echoes, marked, said, with_header};
use crate::tests::gateway::requests::{large, whole};

const CHOICES: &str = "epp.choices=2";

/// Two engines: one looks idle and refuses, one looks busy and serves.
async fn one_refuses() -> (TestBench, &'static str) {
    let bench = TestBench::with(EnvoyClusterKind::OverrideHost, 2, |setup| {
        setup.settings.push(CHOICES.to_owned());
    });
    let bench = bench.await;
    bench.engines[1].set_load(3, 10);
    (bench, "engine-1")
}

#[tokio::test]
async fn fallback_endpoint_serves_and_is_logged_when_the_first_refuses() {
    let (bench, serving) = one_refuses().await;
    bench.engines[0].refuse(true);
    let retried = async |test: &'static str| {
        let answer = bench.ask(chat(test)).await;
        assert_eq!(answer.status, 200, "{}", answer.text());
        assert_eq!(answer.header("x-engine"), serving);
        bench.gateway.accessed(test).await.unwrap()
    };

    let mut tried_both = false;
    for test in ["1", "2", "3", "4", "5", "6", "7", "8", "9", "10"] {
        let line = retried(test).await;
        if line["attempts"] != 2 {
            continue;
        }

        tried_both = true;
        let id = bench.engines[1].seen(test).unwrap();
        let id = id.header("x-request-id").to_owned();
        let finished = bench.gateway.line("Request finished", &id).await.unwrap();
        let served = bench.engines[1].address().to_string();
        assert_eq!(finished["served"], served, "{finished}");
    }

    assert!(tried_both, "the refusing engine was never the first choice");
}

#[tokio::test]
async fn large_bodies_are_retried_on_routes_that_buffer_them() {
    let (bench, serving) = one_refuses().await;
    bench.engines[0].refuse(true);
    let body = large(2);

    for _ in 0..5 {
        let request = marked(post("retries.test", CHAT, &said("x")), "again");
        let answer = bench.ask(request.map(|_| whole(body.clone()))).await;
        assert_eq!(answer.status, 200, "{}", answer.text());
        assert_eq!(answer.header("x-engine"), serving);
        let seen = bench.engines[1].seen("again").unwrap();
        assert!(seen.body == body, "{} bytes", seen.body.len());
    }
}

#[tokio::test]
async fn dead_endpoint_in_the_fallback_list_is_skipped() {
    let dead = format!("127.0.0.1:{}", free_port().await.unwrap());
    let mut engines = echoes(&[&dead, "127.0.0.1:0"]).await;
    let bench = TestBench::with(EnvoyClusterKind::OverrideHost, 1, |setup| {
        setup.settings.push(CHOICES.to_owned());
        setup.manifests.endpoints = engines.iter().map(EchoEngine::address).collect();
    });
    let bench = bench.await;

    drop(engines.remove(0));
    let hint = format!("{dead}, {}", engines[0].address());
    for _ in 0..10 {
        let request = with_header(chat("dead"), "x-test-subset", &hint);
        let answer = bench.ask(request).await;
        assert_eq!(answer.status, 200, "{}", answer.text());
    }

    assert_eq!(engines[0].served(), 10);
}

#[tokio::test]
async fn destination_header_has_no_fallbacks_by_default() {
    let bench = TestBench::start(EnvoyClusterKind::OverrideHost).await;
    let answer = bench.ask(chat("one")).await;
    let seen = bench.assert_served(&answer, "one");
    assert!(!seen.header("x-gateway-destination-endpoint").contains(','));
}
