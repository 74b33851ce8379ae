//! SGLang on several nodes, and with a port for each rank.

use std::fmt::Write as _;
use std::sync::Arc;

use loadtest_scripted_engine::{Answer, TestEngine};
use serde_json::{Value, json};
use tokio::net::TcpSocket;
use tokio::sync::watch;
use tokio::time::Instant;

use super::engine::until;
use super::polls::{Pool, quick, view};
use crate::{EngineState, Engines, HealthTier};

/// Fails a query like a timeout, without the wait.
const UNREADABLE_STATUS: u16 = 0;

/// The metrics of a node, whose rank `n` runs `n + 1` requests.
fn metrics(ranks: &[u32]) -> Answer {
    let mut text = String::new();
    for rank in ranks {
        for (name, value) in [
            ("num_running_reqs", rank + 1),
            ("num_queue_reqs", 0),
            ("max_total_num_tokens", 1000),
        ] {
            writeln!(text, "sglang:{name}{{dp_rank=\"{rank}\"}} {value}").unwrap();
        }
    }
    Answer::Text(text)
}

async fn sglang(metrics: Answer, info: Value, ranks_with_loads: &[u32]) -> TestEngine {
    let engine = TestEngine::with_metrics(metrics).await;
    engine.route(
        "/v1/models",
        200,
        r#"{"data": [{"id": "q", "owned_by": "sglang"}]}"#,
    );
    engine.route("/server_info", 200, &info.to_string());

    if !ranks_with_loads.is_empty() {
        let loads = Vec::from_iter(ranks_with_loads.iter().map(|rank| {
            json!({"dp_rank": rank, "num_running_reqs": 10 * rank, "num_waiting_reqs": 0,
                "token_usage": 0.5, "max_total_num_tokens": 1000})
        }));
        engine.route("/v1/loads", 200, &json!({ "loads": loads }).to_string());
    }
    engine
}

/// Each rank with its running requests, and the size of all caches.
async fn ranks_of(engine: &TestEngine) -> (Vec<(u32, u32)>, u32) {
    let pool = Pool::of(&[engine.address], quick());
    let sample = || {
        pool.load(&engine.address)
            .filter(|sample| !sample.ranks.is_empty())
    };
    until("ranks", || sample().is_some()).await;

    let sample = sample().unwrap();
    let ranks = Vec::from_iter(
        sample
            .ranks
            .iter()
            .map(|(rank, load)| (*rank, load.running)),
    );
    assert_eq!(
        sample.load.running,
        ranks.iter().map(|(_, running)| running).sum::<u32>()
    );
    (ranks, sample.load.kv_tokens)
}

#[tokio::test]
async fn the_ranks_of_other_nodes_count_with_and_without_their_load() {
    let info = || json!({"version": "1.0.1", "attn_dp_size": 4});

    let with_loads = sglang(metrics(&[0, 1]), info(), &[0, 1, 2, 3]).await;
    assert_eq!(
        ranks_of(&with_loads).await,
        (vec![(0, 1), (1, 2), (2, 20), (3, 30)], 4000)
    );

    let without = sglang(metrics(&[0, 1]), info(), &[]).await;
    assert_eq!(
        ranks_of(&without).await,
        (vec![(0, 1), (1, 2), (2, 2), (3, 2)], 4000)
    );
}

#[tokio::test]
async fn per_rank_port_reports_only_its_data_parallel_rank_with_or_without_metrics() {
    let info =
        |rank: u32| json!({"version": "1.0.1", "deployment_info": {"dp_size": 4, "dp_rank": rank}});

    let first = sglang(metrics(&[2, 3]), info(2), &[]).await;
    assert_eq!(ranks_of(&first).await, (vec![(2, 3)], 1000));

    let second = sglang(Answer::Status(404, String::new()), info(3), &[0]).await;
    assert_eq!(ranks_of(&second).await, (vec![(3, 0)], 1000));
}

#[tokio::test]
async fn ranks_in_node_metrics_are_ignored_until_server_info_is_read() {
    let engine = sglang(metrics(&[2, 3]), Value::Null, &[]).await;
    engine.route("/server_info", UNREADABLE_STATUS, "");

    let pool = Pool::of(&[engine.address], quick());
    pool.engines.asked().await;
    let record = pool.engine(&engine.address).unwrap();
    let asked_at = Instant::now();
    let newer_sample = || {
        record
            .last_load()
            .filter(|sample| sample.sampled_at > asked_at)
    };
    until("a sample", || newer_sample().is_some()).await;
    assert!(newer_sample().unwrap().ranks.is_empty());

    let info = json!({"version": "1.0.1", "deployment_info": {"dp_size": 4, "dp_rank": 2}});
    engine.route("/server_info", 200, &info.to_string());
    until("the port's rank", || record.only_rank() == Some(2)).await;
}

#[tokio::test]
async fn a_server_with_nothing_but_health_checks_is_a_worker() {
    for (api_status, expected) in [(404, EngineState::Worker), (405, EngineState::Up)] {
        let engine = TestEngine::with_metrics(metrics(&[1])).await;
        engine.route("/v1/models", 404, "");
        engine.route("/health_generate", 200, "");
        engine.route("/v1/chat/completions", api_status, "");

        let pool = Pool::of(&[engine.address], quick());
        pool.engines.asked().await;
        let record = pool.engine(&engine.address).unwrap();
        assert_eq!(record.state(), expected);

        let is_worker = expected == EngineState::Worker;
        assert_eq!(record.health_tier() == HealthTier::Excluded, is_worker);
        assert_eq!(pool.engines.descriptions().borrow().is_empty(), is_worker);
        assert_eq!(record.load().is_none(), is_worker);
        assert_eq!(record.takes_requests(), !is_worker);

        for wanted in ["all", "model=q"] {
            let administered = pool.engines.select(wanted, |_| true);
            assert_eq!(administered.is_err(), is_worker, "{wanted}");
        }
    }
}

#[tokio::test]
async fn leader_worker_set_pod_is_a_worker_if_its_port_is_closed_but_not_if_silent() {
    let closed = TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    let silent = TestEngine::with_metrics(Answer::Raw(Vec::new())).await;
    silent.route("/v1/models", UNREADABLE_STATUS, "");

    let mut pods = view(&[closed.local_addr().unwrap(), silent.address]);
    for pod in &mut pods.endpoints {
        let label = "leaderworkerset.sigs.k8s.io/worker-index".to_owned();
        Arc::make_mut(pod).labels.insert(label, "1".to_owned());
    }
    let (_views, pool) = watch::channel(Arc::new(pods));
    let engines = Arc::new(Engines::new(quick(), pool).unwrap());
    tokio::spawn(Arc::clone(&engines).run());

    let snapshot = engines.current();
    until("a worker", || snapshot.engines[0].is_worker()).await;
    until("a check", || snapshot.engines[1].description().is_some()).await;
    assert!(!snapshot.engines[1].is_worker());
}
