//! The scorer's own HTTP routes, and its metrics.

use std::sync::Arc;

use crate::common::http::{get, local_hashes, post, send, two_instances};
use crate::common::routes::Route;
use crate::common::{World, publisher, recorded_model, space, stored, tokens};
use axum::body::Body;
use axum::http::{Request, StatusCode};
use proto_model::{Change, Medium};
use scorer_server::{InstanceNames, ModelSettings, ModelsSettings, ScorerSettings, http_routes};
use serde_json::json;

#[tokio::test]
async fn http_score_mirrors_the_grpc_call_in_json() {
    let (_world, routes) = two_instances().await;
    let body = json!({
        "request_id": "7", "model": "llama-3-8b", "tokens": tokens(1, 49),
        "candidates": ["10.0.0.1", "10.0.0.9"], "weights": {"cpu": 0.5}
    });

    let (status, reply) = post(&routes, "/v1/score", body).await;
    assert_eq!(status, StatusCode::OK, "{reply}");
    let endpoint = &reply["endpoints"][0];
    assert_eq!(
        endpoint["by_medium"],
        json!({"gpu": 32, "cpu": 16, "disk": 0, "remote": 0})
    );
    assert_eq!(
        (&endpoint["reusable_tokens"], &endpoint["trust"]),
        (&json!(48), &json!("exact"))
    );
    assert_eq!(endpoint["score"], json!(40.0 / 49.0));
    assert_eq!(
        (&reply["request_id"], &reply["state"]),
        (&json!("7"), &json!("live"))
    );
    assert_eq!(reply["unknown_candidates"], json!(["10.0.0.9"]));

    let hash = format!("{:#x}", local_hashes(&tokens(1, 16))[0]);
    let keys = json!({"values": [hash], "form": "local"});
    let (status, reply) = post(
        &routes,
        "/v1/score",
        json!({"model": "llama-3-8b", "keys": keys}),
    )
    .await;
    assert_eq!(
        (status, &reply["endpoints"][0]["matched_blocks"]),
        (StatusCode::OK, &json!(1))
    );
}

#[tokio::test]
async fn http_score_tokenizes_chat_responses_and_messages_bodies_alike() {
    let model = ModelSettings {
        name: "m".to_owned(),
        source: Some(recorded_model()),
        ..ModelSettings::default()
    };
    let world = World::with(
        ModelsSettings {
            models: vec![model],
        },
        ScorerSettings::default(),
    )
    .await;
    let routes = http_routes(Arc::clone(&world.scorer), InstanceNames::default());

    let turns = json!([{"role": "user", "content": "hi"}]);
    let mut prompts = Vec::new();
    for (input, body) in [
        ("chat", json!({"model": "m", "messages": turns})),
        (
            "responses",
            json!({"model": "m", "input": "hi", "store": false}),
        ),
        (
            "messages",
            json!({"model": "m", "messages": turns, "max_tokens": 9}),
        ),
    ] {
        let query = json!({input: body, "include_token_ids": true});
        let (status, reply) = post(&routes, "/v1/score", query).await;
        assert_eq!(status, StatusCode::OK, "{reply}");
        prompts.push(reply["token_ids"].clone());
    }

    assert!(prompts[0].as_array().is_some_and(|ids| ids.len() > 3));
    assert!(prompts.iter().all(|prompt| *prompt == prompts[0]));
}

#[tokio::test]
async fn http_score_accepts_the_numbers_that_python_writes_in_a_body() {
    let (_world, routes) = two_instances().await;
    let prompt = tokens(1, 49);

    for number in ["NaN", "-Infinity", "1e400", "25000000000000000000"] {
        let completion =
            format!(r#"{{"model": "llama-3-8b", "prompt": {prompt:?}, "x": {number}}}"#);
        let body = Body::from(format!(r#"{{"completion": {completion}}}"#));

        let (_, reply) = send(&routes, Request::post("/v1/score").body(body).unwrap()).await;

        assert_eq!(reply["endpoints"][0]["reusable_tokens"], 48, "{reply}");
    }
}

#[tokio::test]
async fn completion_with_only_prompt_embeddings_matches_nothing() {
    let (_world, routes) = two_instances().await;
    let query = json!({"model": "llama-3-8b", "completion": {"prompt_embeds": "AAAA"}});

    let (status, reply) = post(&routes, "/v1/score", query).await;

    assert_eq!(status, StatusCode::OK, "{reply}");
    assert_eq!(reply["endpoints"], json!([]));
    assert_eq!(reply["prompt_extent"], "until_media", "{reply}");
}

#[tokio::test]
async fn http_errors_have_the_documented_status_and_code() {
    let (_world, routes) = two_instances().await;
    let cases = [
        (json!({"model": "nobody", "tokens": [1]}), 404, "not_found"),
        (json!({"model": "llama-3-8b"}), 400, "invalid_argument"),
        (
            json!({"model": "llama-3-8b", "tokens": [1], "text": "a"}),
            400,
            "invalid_argument",
        ),
        (
            json!({"model": "llama-3-8b", "tokens": [1], "surprise": 1}),
            400,
            "invalid_argument",
        ),
        (
            json!({"model": "llama-3-8b", "text": "a"}),
            409,
            "failed_precondition",
        ),
    ];
    for (body, status, code) in cases {
        let (seen, reply) = post(&routes, "/v1/score", body.clone()).await;
        assert_eq!(
            (seen.as_u16(), &reply["code"]),
            (status, &json!(code)),
            "{body}: {reply}"
        );
    }

    let text = "x".repeat((1 << 20) + 1);
    let mut settings = ScorerSettings::default();
    settings.request_bytes.0 = 1 << 20;
    let small = World::with(ModelsSettings::default(), settings).await;
    let (status, reply) = post(
        &http_routes(Arc::clone(&small.scorer), InstanceNames::default()),
        "/v1/score",
        json!({"model": "llama-3-8b", "text": text}),
    )
    .await;
    assert_eq!((status.as_u16(), &reply["field"]), (413, &json!("text")));

    for path in ["/v1/score", "/query", "/query_by_hash"] {
        let huge = Body::from(vec![b' '; proto_api::limits::MESSAGE_BYTES + 1]);
        let (status, reply) = send(&routes, Request::post(path).body(huge).expect("valid")).await;
        assert_eq!(
            (status.as_u16(), &reply["code"]),
            (413, &json!("too_large")),
            "{path}"
        );
    }

    let starting = World::unfollowed(ModelsSettings::default(), ScorerSettings::default());
    let not_ready = http_routes(Arc::clone(&starting.scorer), InstanceNames::default());
    let (status, reply) = post(
        &not_ready,
        "/v1/score",
        json!({"model": "m", "tokens": [1]}),
    )
    .await;
    assert_eq!(
        (status.as_u16(), &reply["code"]),
        (503, &json!("unavailable"))
    );

    let (status, reply) = post(&routes, "/v2/score", json!({})).await;
    assert_eq!(status, StatusCode::NOT_FOUND);
    assert!(
        reply["error"]
            .as_str()
            .is_some_and(|text| text.contains("/v1/score")),
        "{reply}"
    );

    let (status, reply) = get(&routes, "/query").await;
    assert_eq!(status, StatusCode::METHOD_NOT_ALLOWED);
    let told = json!({"error": "/query takes POST, not GET", "code": "method_not_allowed"});
    assert_eq!(reply, told);
    let (status, reply) = post(&routes, "/v1/stats", json!({})).await;
    assert_eq!(status, StatusCode::METHOD_NOT_ALLOWED);
    assert_eq!(reply["error"], "/v1/stats takes GET, not POST");
}

#[tokio::test]
async fn endpoints_and_stats_are_listed() {
    let (world, routes) = two_instances().await;

    let (status, page) = get(&routes, "/v1/endpoints?page_size=1").await;
    assert_eq!(
        (status, page["endpoints"].as_array().map(Vec::len)),
        (StatusCode::OK, Some(1))
    );
    assert_eq!(
        page["endpoints"][0]["blocks"],
        json!({"gpu": 2, "cpu": 3, "disk": 0, "remote": 0})
    );

    let token = page["next_page_token"]
        .as_str()
        .expect("a second page")
        .replace('#', "%23");
    let (_, page) = get(&routes, &format!("/v1/endpoints?page_token={token}")).await;
    assert_eq!(page["endpoints"][0]["address"], "10.0.0.2:8000");
    assert_eq!(page["next_page_token"], "");

    assert_eq!(
        get(&routes, "/v1/endpoints?page=1").await.0,
        StatusCode::BAD_REQUEST
    );

    let (_, stats) = get(&routes, "/v1/stats").await;
    assert_eq!(
        (&stats["publishers"], &stats["memberships"]),
        (&json!(2), &json!(6))
    );
    assert_eq!(stats["revision"], json!(world.store.revision().0));
    assert_eq!(stats["models"][0]["name"], "llama-3-8b");
}

#[tokio::test]
async fn sharing_report_separates_unique_from_shared_blocks() {
    let (world, routes) = two_instances().await;
    let space = space("llama-3-8b", None, 16);
    // The first of the other endpoint's three blocks.
    let stored = stored(&space, &tokens(1, 16), Medium::Gpu);
    let two = publisher("west/10.0.0.2:8000", 1);
    world.publish(&two, &space, vec![stored]).await;

    // A request that went there is no copy.
    let query = proto_api::ScoreQuery {
        include_route_keys: true,
        ..proto_api::ScoreQuery::new("llama-3-8b", proto_api::Input::Tokens(tokens(1, 48)))
    };
    let keys = world.score(query).await.unwrap().route_keys.remove(0).keys;
    world.record(&two, Route::speculative(keys)).await;

    let (status, sharing) = get(&routes, "/v1/sharing").await;
    assert_eq!(status, StatusCode::OK, "{sharing}");
    let endpoints = sharing["endpoints"].as_array().expect("a list").iter();
    let endpoints: Vec<_> = endpoints
        .map(|endpoint| (endpoint["blocks"].clone(), endpoint["only_here"].clone()))
        .collect();
    // One has it on the GPU and on the CPU.
    assert_eq!(endpoints, [(json!(5), json!(3)), (json!(2), json!(1))]);
    let named = json!(["east/10.0.0.1:8000#0", "west/10.0.0.2:8000#1"]);
    let group = json!({"blocks": 1, "endpoints": 2, "named": named});
    assert_eq!(sharing["groups"], json!([group]));
}

#[tokio::test]
async fn savings_do_not_count_fetched_blocks_as_computed() {
    use common_server::metrics::Registry;
    let (world, space) = (World::new().await, space("m", None, 16));
    let on_gpu = stored(&space, &tokens(1, 48), Medium::Gpu);
    let Change::Stored { blocks, .. } = &on_gpu else {
        unreachable!()
    };
    let on_cpu = Change::StoredByHash {
        medium: Medium::Cpu,
        group: 0,
        space: 0,
        hashes: blocks.iter().map(|block| block.hash).collect(),
    };

    // The third engine fetches the blocks.
    for (engine, changes) in [
        ("10.0.0.1", [&on_gpu, &on_cpu]),
        ("10.0.0.2", [&on_gpu, &on_cpu]),
        ("10.0.0.3", [&on_cpu, &on_gpu]),
    ] {
        // A message without a time is of the present.
        world.clock.store(0, std::sync::atomic::Ordering::Relaxed);
        let changes = changes.map(Change::clone).into();
        world.publish(&publisher(engine, 0), &space, changes).await;
    }

    let routes = http_routes(Arc::clone(&world.scorer), InstanceNames::default());
    let (_, savings) = get(&routes, "/v1/savings?minutes=60").await;
    let events = &savings["models"][0]["events"];
    assert_eq!(
        [&events["computed_tokens"], &events["held_elsewhere_tokens"]],
        [96, 48]
    );
    assert!(events["remedy"].is_string(), "{savings}");

    let (status, _) = get(&routes, "/v1/savings?minutes=0").await;
    assert_eq!(status, StatusCode::BAD_REQUEST);

    let mut registry = Registry::default();
    world.scorer.register(&mut registry);
    let text = registry.encode().expect("encodes");
    let line = "kvatlas_scorer_stored_tokens_total{held=\"elsewhere\"} 48\n";
    assert!(text.contains(line), "{text}");
}

#[tokio::test]
async fn metrics_count_requests_by_rpc_and_result() {
    use common_server::metrics::Registry;
    let (world, routes) = two_instances().await;
    let mut registry = Registry::default();
    world.scorer.register(&mut registry);

    post(
        &routes,
        "/v1/score",
        json!({"model": "llama-3-8b", "tokens": tokens(1, 49)}),
    )
    .await;
    post(
        &routes,
        "/v1/score",
        json!({"model": "nobody", "tokens": [1]}),
    )
    .await;
    post(
        &routes,
        "/query",
        json!({"model_name": "llama-3-8b", "token_ids": [1]}),
    )
    .await;

    let text = registry.encode().expect("encodes");
    let revision = format!("kvatlas_scorer_revision {}", world.store.revision().0);
    for line in [
        r#"kvatlas_scorer_requests_total{rpc="http_score",result="ok"} 1"#,
        r#"kvatlas_scorer_requests_total{rpc="http_score",result="not_found"} 1"#,
        r#"kvatlas_scorer_requests_total{rpc="http_query",result="ok"} 1"#,
        r#"kvatlas_scorer_request_seconds_count{rpc="http_score"} 2"#,
        "kvatlas_scorer_prompt_tokens_count 2",
        "kvatlas_scorer_in_flight 0",
        "kvatlas_scorer_token_cache_bytes 0",
        "kvatlas_scorer_token_cache_capacity_bytes 67108864",
        "kvatlas_scorer_token_cache_hits_total 0",
        "kvatlas_scorer_memberships 6",
        "kvatlas_scorer_replica_resets_total 1",
        "kvatlas_scorer_live 1",
        &revision,
    ] {
        assert!(
            text.lines().any(|seen| seen == line),
            "{line} not in\n{text}"
        );
    }
}
