//! The work that clients' requests start at engines is bounded, whatever the clients do.

use std::time::Duration;

use futures::FutureExt;
use futures::future::join_all;
use http::HeaderValue;
use loadtest_scripted_engine::{Answer, TestEngine};
use tokio::time::{Instant, sleep, timeout};

use super::engine::{until, vllm};
use super::polls::{Pool, quick, unasked};

const MODELS: &str = "/v1/models";

async fn engine_with_a_model() -> TestEngine {
    let engine = TestEngine::with_metrics(Answer::Text(vllm(0, 0, 0.0))).await;
    engine.route(MODELS, 200, r#"{"data": [{"id": "q"}]}"#);
    engine
}

async fn pool_of(engines: &[&TestEngine]) -> Pool {
    let addresses = Vec::from_iter(engines.iter().map(|engine| engine.address));
    let pool = Pool::of(&addresses, quick());
    pool.engines.asked().await;
    pool
}

/// The most times that something with this gap can have happened since `began`.
fn times_since(began: Instant, gap_ms: u128) -> usize {
    (began.elapsed().as_millis() / gap_ms) as usize + 1
}

#[tokio::test]
async fn model_list_refresh_stays_rate_limited_when_callers_cancel() {
    let fast = engine_with_a_model().await;
    let slow = engine_with_a_model().await;
    let pool = pool_of(&[&fast, &slow]).await;
    slow.delay_routes(Duration::from_millis(300));

    let began = Instant::now();
    let before = fast.heads_of(MODELS).len();
    for _ in 0..50 {
        let _ = timeout(Duration::from_millis(20), pool.engines.relist(None)).await;
    }

    // The monitor's own checks come at most every 1.6 s.
    let allowed = times_since(began, 200) + times_since(began, 1_600);
    let listings = fast.heads_of(MODELS).len() - before;
    assert!((2..=allowed).contains(&listings), "{listings} of {allowed}");
}

#[tokio::test]
async fn concurrent_callers_share_one_fresh_model_list_request() {
    let engine = engine_with_a_model().await;
    let pool = pool_of(&[&engine]).await;
    pool.engines.relist(None).await;

    let began = Instant::now();
    let before = engine.heads_of(MODELS).len();
    engine.route(MODELS, 200, r#"{"data": [{"id": "new"}]}"#);
    join_all((0..100).map(|_| pool.engines.relist(None))).await;

    assert_eq!(pool.engines.listing("new").len(), 1);
    assert!(engine.heads_of(MODELS).len() - before <= 1 + times_since(began, 1_600));
}

#[tokio::test]
async fn model_list_refresh_uses_a_client_key_once_even_if_the_client_cancels() {
    let engine = engine_with_a_model().await;
    let pool = pool_of(&[&engine]).await;
    let with_key = || {
        let heads = engine.heads_of(MODELS);
        heads.iter().filter(|head| head.contains("secret")).count()
    };

    let key = HeaderValue::from_static("Bearer secret");
    for key in [None, Some(&key), None] {
        assert_eq!(pool.engines.relist(key).now_or_never(), None);
    }
    until("the listing", || with_key() == 1).await;

    pool.engines.relist(None).await;
    assert_eq!(with_key(), 1);
}

#[tokio::test(start_paused = true)]
async fn a_caller_does_not_wait_for_ever_for_a_monitor_that_has_stopped() {
    let (_view, engines) = unasked(&[]);
    let relisted = timeout(Duration::from_secs(3), engines.relist(None)).await;
    assert!(relisted.is_ok());
}

#[tokio::test]
async fn failed_requests_cause_at_most_five_checks_a_second() {
    let engine = engine_with_a_model().await;
    let pool = pool_of(&[&engine]).await;

    let began = Instant::now();
    let before = engine.heads_of(MODELS).len();
    while engine.heads_of(MODELS).len() < before + 4 {
        pool.engines.current().engines[0].check_soon();
        sleep(Duration::from_millis(2)).await;
    }

    assert!(times_since(began, 200) >= 4);
}
