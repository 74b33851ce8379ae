//! The number of an engine's ranks follows `/scale_elastic_ep`.

use std::sync::Arc;
use std::sync::atomic::AtomicU32;
use std::sync::atomic::Ordering::SeqCst;

use loadtest_scripted_engine::{Answer, ReceivedRequest, TestEngine};
use serde_json::{Map, Value, json};
use tokio::time::Instant;

use super::engine::{until, vllm};
use super::polls::{Pool, quick};
use crate::Engine;

/// A vLLM whose metrics have four ranks.
struct Vllm {
    server: TestEngine,
    present: Arc<AtomicU32>,
}

impl Vllm {
    async fn start(present: u32, publishing: u32) -> Self {
        let count = Arc::new(AtomicU32::new(0));
        let in_refusal = Arc::clone(&count);
        let server = TestEngine::start("", move |mut asked: ReceivedRequest| {
            let count = in_refusal.load(SeqCst);
            async move {
                let rank = asked.header("x-data-parallel-rank").unwrap();
                let message = format!("data_parallel_rank {rank} is out of range [0, {count}).");
                let body = json!({"error": {"message": message}});
                asked.answer(400, "", &body.to_string()).await;
            }
        })
        .await;

        let of_rank = |rank| vllm(0, 0, 0.0).replace("engine=\"0\"", &format!("engine=\"{rank}\""));
        server.set_metrics(Answer::Text((0..4).map(of_rank).collect()));
        server.route("", 404, "");
        server.route("/v1/models", 200, r#"{"data": [{"id": "m"}]}"#);
        server.route("/version", 200, r#"{"version": "0.36.0"}"#);

        let engine = Self {
            server,
            present: count,
        };
        engine.resize(present, publishing);
        engine
    }

    fn resize(&self, present: u32, publishing: u32) {
        self.present.store(present, SeqCst);

        let source = |rank: u32| {
            (
                rank.to_string(),
                json!({"endpoint": format!("tcp://*:{}", 5600 + rank)}),
            )
        };
        let sources = Value::Object(Map::from_iter((0..publishing).map(source)));
        self.server
            .route("/kv_event_sources", 200, &sources.to_string());
    }
}

async fn polled(server: &TestEngine, ranks: u32) -> (Pool, Arc<Engine>) {
    let pool = Pool::of(&[server.address], quick());
    pool.engines.asked().await;

    let engine = pool.engine(&server.address).unwrap();
    until_ranks(&engine, ranks).await;
    (pool, engine)
}

/// Waits until routing and the ingestor both have that many ranks.
async fn until_ranks(engine: &Engine, count: u32) {
    until("the number of ranks", || {
        let routed = engine
            .load()
            .is_some_and(|load| load.rank_numbers().eq(0..count));
        routed && engine.description().unwrap().ranks == Vec::from_iter(0..count)
    })
    .await;
}

/// Waits until two checks have begun, of which the first asks for the identity.
async fn identify_again(server: &TestEngine, engine: &Engine) {
    engine.process.lock().identified_at = None;
    let checks = || server.heads_of("/v1/models").len();
    let before = checks();
    until("two checks", || {
        engine.check_soon();
        checks() >= before + 2
    })
    .await;
}

#[tokio::test]
async fn vllm_ranks_follow_its_event_sources_without_a_probe() {
    let vllm = Vllm::start(4, 4).await;
    let (_pool, engine) = polled(&vllm.server, 4).await;
    let cache_size = engine.description().unwrap().cache_size;

    for count in [2, 1, 4] {
        vllm.resize(count, count);
        identify_again(&vllm.server, &engine).await;
        until_ranks(&engine, count).await;

        assert_eq!(engine.description().unwrap().cache_size, cache_size);
    }
    assert_eq!(vllm.server.count(), 0);
}

#[tokio::test]
async fn vllm_that_has_shrunk_is_told_from_one_with_a_node_without_events() {
    for present in [2, 4] {
        let vllm = Vllm::start(present, 2).await;
        let (_pool, engine) = polled(&vllm.server, present).await;

        identify_again(&vllm.server, &engine).await;
        until_ranks(&engine, present).await;
        assert_eq!(vllm.server.count(), 1);
    }
}

#[tokio::test]
async fn vllm_without_events_is_asked_for_its_ranks_after_a_refusal() {
    let vllm = Vllm::start(4, 0).await;
    let (_pool, engine) = polled(&vllm.server, 4).await;
    identify_again(&vllm.server, &engine).await;
    assert_eq!(vllm.server.count(), 0);

    vllm.resize(2, 0);
    let sent_at = Instant::now();
    engine.rank_accepted();
    engine.rank_may_be_refused(sent_at);
    until_ranks(&engine, 2).await;

    // The late refusal of a removed rank must not end the naming of the others.
    identify_again(&vllm.server, &engine).await;
    engine.rank_refused(sent_at);
    assert_eq!(engine.rank_number(1, 0), Some(1));
}

#[tokio::test]
async fn refused_rank_brings_the_next_identification_forward() {
    let metrics =
        "sglang:num_running_reqs{dp_rank=\"0\"} 0\nsglang:num_queue_reqs{dp_rank=\"0\"} 0\n";
    let server = TestEngine::with_metrics(Answer::Text(metrics.to_owned())).await;
    let resize = |count: usize| {
        let info = json!({"version": "1.0.1", "attn_dp_size": 2, "max_ep_size": 8,
            "internal_states": vec![json!({}); count]});
        server.route("/server_info", 200, &info.to_string());
    };
    resize(4);
    let (_pool, engine) = polled(&server, 4).await;
    identify_again(&server, &engine).await;

    resize(3);
    engine.rank_refused(Instant::now());
    assert_eq!(engine.process.lock().identified_at, None);

    until_ranks(&engine, 3).await;
    assert_eq!(engine.rank_number(2, 0), Some(2));
}
