//! Engines on several GPUs, whose gauges cover only a part of them.

use loadtest_scripted_engine::{Answer, TestEngine};
use serde_json::{Value, json};

use super::engine::{until, vllm};
use super::polls::{Pool, quick};

fn sglang_metrics(running: u32, waiting: u32) -> Answer {
    Answer::Text(format!(
        "sglang:num_running_reqs {running}\nsglang:num_queue_reqs {waiting}\n\
         sglang:max_total_num_tokens 16000\n"
    ))
}

async fn sglang(mut server_info: Value, metrics: Answer) -> TestEngine {
    let engine = TestEngine::with_metrics(metrics).await;
    server_info["version"] = "1.0.2".into();

    engine.route("", 404, "");
    engine.route("/server_info", 200, &server_info.to_string());
    let models = r#"{"data": [{"id": "m", "owned_by": "sglang"}]}"#;
    engine.route("/v1/models", 200, models);
    engine
}

/// Waits for a sample that was scraped after the engine had described itself.
async fn settle(pool: &Pool, engine: &TestEngine) {
    let version = || pool.engine(&engine.address)?.version();
    until("the identity", || version().is_some()).await;

    let scrapes = engine.scrapes();
    until("a new sample", || engine.scrapes() > scrapes + 2).await;
}

#[tokio::test]
async fn pipeline_counts_the_running_requests_of_all_micro_batches() {
    let engine = sglang(json!({"pp_size": 4}), sglang_metrics(0, 0)).await;
    let pool = Pool::of(&[engine.address], quick());

    for (gauge, waiting, expected) in [(8, 3, 32), (8, 0, 29), (1, 0, 1), (0, 0, 0)] {
        engine.set_metrics(sglang_metrics(gauge, waiting));
        settle(&pool, &engine).await;

        let running = pool.load(&engine.address).unwrap().load.running;
        assert_eq!(running, expected, "{gauge} run, and {waiting} wait");
    }
}

#[tokio::test]
async fn sharded_cache_has_the_size_of_all_gpus_or_none() {
    let info = json!({"enable_kv_cache_sharding": true});
    let engine = sglang(info, sglang_metrics(0, 0)).await;
    let pool = Pool::of(&[engine.address], quick());
    let size = || {
        let description = pool.engine(&engine.address).unwrap().description();
        description.unwrap().cache_size.gpu_tokens
    };

    settle(&pool, &engine).await;
    assert_eq!(size(), 0);

    let load = json!({"dp_rank": 0, "num_running_reqs": 0, "num_waiting_reqs": 0,
        "max_total_num_tokens": 64_000});
    engine.route("/v1/loads", 200, &json!({"loads": [load]}).to_string());
    settle(&pool, &engine).await;
    assert_eq!(size(), 64_000);
}

#[tokio::test]
async fn blocks_are_divided_among_ranks_only_for_the_python_front_end() {
    let python = json!({"version": "0.36.0"});
    let rust = json!({"version": "0.36.0", "rust_frontend_version": "0.36.0"});

    for (version, expected) in [(python, 2401), (rust, 4802)] {
        let of_rank = |rank| vllm(0, 0, 0.0).replace("engine=\"0\"", &format!("engine=\"{rank}\""));
        let engine = TestEngine::with_metrics(Answer::Text((0..2).map(of_rank).collect())).await;
        engine.route("", 404, "");
        engine.route("/v1/models", 200, r#"{"data": [{"id": "m"}]}"#);
        engine.route("/version", 200, &version.to_string());

        let pool = Pool::of(&[engine.address], quick());
        settle(&pool, &engine).await;

        let description = pool.engine(&engine.address).unwrap().description();
        assert_eq!(description.unwrap().cache_size.gpu_blocks, expected);
    }
}

#[tokio::test]
async fn resized_sglang_gives_only_upper_bounds() {
    for (present, expected) in [(2, None), (4, Some(true))] {
        let info =
            json!({"dp_size": 2, "max_ep_size": 8, "internal_states": vec![json!({}); present]});
        let engine = sglang(info, sglang_metrics(0, 0)).await;
        let pool = Pool::of(&[engine.address], quick());
        settle(&pool, &engine).await;

        let description = pool.engine(&engine.address).unwrap().description();
        assert_eq!(description.unwrap().revision.has_hybrid_cache, expected);
    }
}

#[tokio::test]
async fn load_is_read_at_the_port_of_the_metrics_server() {
    let metrics = TestEngine::with_metrics(sglang_metrics(7, 0)).await;
    let info = json!({"metrics_server_port": metrics.address.port()});
    let engine = sglang(info, Answer::Text(String::new())).await;

    let pool = Pool::of(&[engine.address], quick());
    until("a load", || pool.load(&engine.address).is_some()).await;

    assert_eq!(pool.load(&engine.address).unwrap().load.running, 7);
}
