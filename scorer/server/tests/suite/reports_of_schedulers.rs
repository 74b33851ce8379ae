//! Other schedulers report their choices by the tickets of `Score`.

use std::sync::Arc;
use std::time::Duration;

use axum::Router;
use axum::http::StatusCode;
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use common_engine::{CacheSize, EngineDescription, EngineKind};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use proto_api::PromptCheckpoint;
use proto_api::v1::{PrefixTrace, ScoreTicket, TicketEndpoint};
use proto_model::Medium;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use scorer_server::{InstanceNames, Reports, Routes, http_routes, record_route};
use serde_json::{Value, json};

use crate::common::http::{get, post};
use crate::common::{World, publisher, space, stored, tokens as token_ids};
use crate::engines::described::described;
use crate::estimates::{cache, chat, picture, world};

const A: &str = "http://10.0.0.1:8000";
const B: &str = "http://10.0.0.2:8000";

struct Service {
    world: World,
    routes: Router,
}

impl Service {
    async fn start() -> Self {
        let world = world().await;
        let writers = vec![Arc::clone(&world.store) as _];
        let (routes, writing) = Routes::new(&world.scorer, "default".to_owned(), writers);
        tokio::spawn(writing.run(world.stop.clone()));
        Self::with(world, routes)
    }

    fn with(world: World, routes: Arc<Routes>) -> Self {
        let reports = Reports::new(Arc::clone(&world.scorer), routes);
        let routes = http_routes(Arc::clone(&world.scorer), InstanceNames::default());
        let routes = routes.merge(record_route(reports));
        Self { world, routes }
    }

    /// `query` has the model and the prompt.
    async fn score(&self, mut query: Value) -> Value {
        query["candidates"] = json!([A, B]);
        let (status, answer) = post(&self.routes, "/v1/score?estimates=true", query).await;
        assert_eq!(status, StatusCode::OK, "{answer}");
        answer
    }

    /// Returns the warnings.
    async fn report(&self, reports: Value) -> Value {
        let body = json!({"scheduler": "mine", "reports": reports});
        let (status, answer) = post(&self.routes, "/v1/routes/report", body).await;
        assert_eq!(status, StatusCode::OK, "{answer}");
        answer["warnings"].clone()
    }

    /// Scores the prompt, reports that it went to `endpoint`, and waits for the route. Returns the ticket.
    async fn send(&self, query: &Value, endpoint: &str) -> Value {
        let ticket = self.score(query.clone()).await["ticket"].take();
        let sent = json!([{"ticket": ticket, "event": "sent", "endpoint": endpoint}]);
        assert_eq!(self.report(sent).await, json!([]));

        let has_route = async {
            while !is_estimated_in_full(&self.score(query.clone()).await, endpoint) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        let waited = tokio::time::timeout(Duration::from_secs(30), has_route).await;
        waited.expect("a route");
        ticket
    }

    /// The engine `B` serves the model `bare`, with a cache of this size on the GPU and the CPU of each rank.
    fn describe_b(&self, tokens: u32, ranks: u32) {
        let address = "10.0.0.2:8000".parse().unwrap();
        let engines = described(address, EngineKind::Vllm, None, &json!([{"id": "bare"}]));
        let engine = EngineDescription {
            ranks: (0..ranks).collect(),
            cache_size: CacheSize {
                gpu_tokens: tokens,
                cpu_tokens: tokens,
                ..CacheSize::default()
            },
            ..EngineDescription::clone(&engines[0])
        };
        self.world.scorer.engines().describe(&[Arc::new(engine)]);
    }

    async fn decisions(&self) -> Vec<Value> {
        let (_, mut listed) = get(&self.routes, "/v1/decisions").await;
        serde_json::from_value(listed["decisions"].take()).unwrap()
    }
}

/// 0 if the endpoint has no such field, or no result.
fn tokens(answer: &Value, endpoint: &str, field: &str) -> u64 {
    let mut results = answer["endpoints"].as_array().unwrap().iter();
    let result = results.find(|result| result["candidate"] == endpoint);
    result
        .and_then(|result| result[field].as_u64())
        .unwrap_or(0)
}

fn is_estimated_in_full(answer: &Value, endpoint: &str) -> bool {
    answer["estimated_prompt_tokens"] == tokens(answer, endpoint, "estimated_tokens") + 1
}

fn next_turn(body: &Value) -> Value {
    let mut body = body.clone();
    body["messages"].as_array_mut().unwrap().extend([
        json!({"role": "assistant", "content": "A cat."}),
        json!({"role": "user", "content": "Whose?"}),
    ]);
    body
}

fn data_url(seed: char, bytes: usize) -> String {
    let data = format!("iVBORw0{seed}").repeat(bytes / 8);
    format!("data:image/png;base64,{data}")
}

#[tokio::test]
async fn reported_prompt_of_any_form_draws_its_next_turn_without_events() {
    let service = Service::start().await;
    let text = "Once upon a time. ".repeat(500);
    let more = format!("{text} The end.");
    let ids = Vec::from_iter(0..2_100);
    let body = chat(&json!(text));
    let with_system =
        |text| json!({"system": text, "messages": [{"role": "user", "content": "Hi"}]});

    for (form, first, next) in [
        ("chat", body.clone(), next_turn(&body)),
        ("text", json!(text), json!(more)),
        ("tokens", json!(ids[..2_000]), json!(ids)),
        (
            "completion",
            json!({"prompt": text}),
            json!({"prompt": more}),
        ),
        (
            "responses",
            json!({"input": text.to_uppercase()}),
            json!({"input": more.to_uppercase()}),
        ),
        (
            "messages",
            with_system(&more),
            next_turn(&with_system(&more)),
        ),
    ] {
        for model in ["m", "bare", "nobody"] {
            service.send(&json!({"model": model, form: first}), B).await;

            let answer = service.score(json!({"model": model, form: next})).await;

            let whole = answer["estimated_prompt_tokens"].as_u64().unwrap();
            let at_b = tokens(&answer, B, "weighted_tokens");
            assert!(
                at_b * 10 > whole * 8 && at_b < whole,
                "{form} {model}: {at_b} of {whole}"
            );
            assert_eq!(tokens(&answer, B, "reusable_tokens"), 0);
            assert_eq!(tokens(&answer, A, "weighted_tokens"), 0);
        }
    }
}

#[tokio::test]
async fn reported_prompt_draws_none_of_another_salt_adapter_or_model() {
    let service = Service::start().await;
    let body = chat(&json!("hi"));
    service.send(&json!({"model": "m", "chat": body}), B).await;
    let mut salted = body.clone();
    salted["cache_salt"] = json!("s");

    for other in [
        json!({"model": "bare", "chat": body}),
        json!({"model": "m", "chat": body, "cache_salt": "s"}),
        json!({"model": "m", "chat": body, "lora": "a"}),
        json!({"model": "m", "chat": salted}),
    ] {
        assert_eq!(service.score(other).await["endpoints"], json!([]));
    }
}

#[tokio::test]
async fn reported_prompts_leave_the_estimates_as_they_leave_the_engines_cache() {
    let with_reply = json!({"prompt_tokens": 900, "cached_tokens": 400, "completion_tokens": 500});
    for (usage, ranks, expected) in [
        (json!({"prompt_tokens": 2_000, "cached_tokens": 0}), 1, 10),
        (json!({"prompt_tokens": 2_000}), 1, 10),
        (json!({"prompt_tokens": 2_000}), 2, 20),
        (with_reply, 1, 20),
        // By the scorer's own estimate, a prompt has 1,500 tokens.
        (json!({}), 1, 13),
    ] {
        let service = Service::start().await;
        service.describe_b(20_000, ranks);
        let queries = Vec::from_iter(
            (10..40).map(|n| json!({"model": "bare", "text": format!("{n} ").repeat(2_000)})),
        );

        for query in &queries {
            let mut done = usage.clone();
            done["ticket"] = service.send(query, B).await;
            done["event"] = json!("done");
            done["endpoint"] = json!(B);
            service.report(json!([done])).await;
        }

        let mut newest_kept = 0;
        for query in queries.iter().rev() {
            if !is_estimated_in_full(&service.score(query.clone()).await, B) {
                break;
            }
            newest_kept += 1;
        }
        assert_eq!(newest_kept, expected, "{usage} at {ranks} ranks");
    }
}

#[tokio::test]
async fn reported_retry_at_another_rank_records_a_route_there() {
    let service = Service::start().await;
    let query = json!({"model": "bare", "text": "Hi. ".repeat(100)});
    let ticket = service.send(&query, B).await;

    let retry = json!([{"ticket": ticket, "event": "sent", "endpoint": format!("{B}#1")}]);
    service.report(retry).await;
    // Routes reach the store in their order.
    let later = json!({"model": "bare", "text": "Ho. ".repeat(100)});
    service.send(&later, A).await;

    let answer = service.score(query).await;
    assert_eq!(answer["endpoints"].as_array().unwrap().len(), 2, "{answer}");
}

#[tokio::test]
async fn reported_retry_counts_once_after_its_failed_attempt() {
    let service = Service::start().await;
    let query = json!({"model": "m", "chat": chat(&json!("hi"))});
    let ticket = service.score(query).await["ticket"].take();
    let failed = json!({"ticket": ticket, "event": "failed", "endpoint": A, "status": 503});
    let done = json!({"ticket": ticket, "event": "done", "endpoint": B, "prompt_tokens": 300, "cached_tokens": 0});

    service.report(json!([failed, done, done])).await;

    let (_, savings) = get(&service.routes, "/v1/savings").await;
    assert_eq!(savings["fleet"]["prompt_tokens"], 300, "{savings}");
}

#[tokio::test]
async fn reported_prompt_draws_no_request_for_its_log_probabilities() {
    for content in [json!("hi"), picture(&data_url('A', 40_000))] {
        let service = Service::start().await;
        let mut body = chat(&content);
        service.send(&json!({"model": "m", "chat": body}), B).await;

        body["prompt_logprobs"] = json!(1);
        let answer = service.score(json!({"model": "m", "chat": body})).await;

        assert_eq!(tokens(&answer, B, "weighted_tokens"), 0, "{answer}");
    }
}

#[tokio::test]
async fn reported_picture_outweighs_a_system_prompt_that_all_engines_hold() {
    let service = Service::start().await;
    let query = |body: &Value| json!({"model": "m", "chat": body});

    for [own, other] in [
        [data_url('A', 40_000), data_url('B', 40_000)],
        ["http://a/cat.png", "http://a/dog.png"].map(String::from),
    ] {
        let [own, other] = [own, other].map(|url| chat(&picture(&url)));
        for address in ["10.0.0.1:8000", "10.0.0.2:8000"] {
            cache(&service.world, address, &own, 1.0).await;
        }
        service.send(&query(&other), A).await;
        service.send(&query(&own), B).await;

        let answer = service.score(query(&next_turn(&own))).await;

        let [at_a, at_b] = [A, B].map(|engine| tokens(&answer, engine, "weighted_tokens"));
        assert_eq!(answer["endpoints"][0]["candidate"], B);
        assert!(at_b > at_a + 900, "{at_a} and {at_b}");
        assert_eq!(
            tokens(&answer, A, "reusable_tokens"),
            tokens(&answer, B, "reusable_tokens")
        );
    }
}

#[tokio::test]
async fn picture_cut_to_its_last_4096_bytes_has_the_same_estimate() {
    let service = Service::start().await;
    let whole = data_url('A', 100_000);
    let query = |url: &str| json!({"model": "m", "chat": chat(&picture(url))});
    service.send(&query(&whole), B).await;

    let answer = service.score(query(&whole[whole.len() - 4096..])).await;

    assert!(is_estimated_in_full(&answer, B), "{answer}");
}

#[tokio::test]
async fn report_shows_the_choice_with_predicted_and_reported_tokens_and_the_cause_of_a_miss() {
    let service = Service::start().await;
    let body = chat(&json!("hi"));
    cache(&service.world, "10.0.0.1", &body, 1.0).await;
    cache(&service.world, "10.0.0.2", &body, 0.25).await;
    let revision = service.score(json!({"model": "m", "chat": body})).await["revision"].take();

    let answer = service
        .score(json!({"model": "m", "chat": body, "request_id": "r"}))
        .await;
    let (prompt, cached) = (
        &answer["prompt_tokens"],
        tokens(&answer, B, "reusable_tokens"),
    );
    let sent = json!({"ticket": answer["ticket"], "event": "sent", "endpoint": B});
    let done = json!({"ticket": answer["ticket"], "event": "done", "endpoint": B,
        "prompt_tokens": prompt, "cached_tokens": cached, "first_token_ms": 7});
    // The first report also comes last, as it may through another scorer.
    service.report(json!([sent, done, sent])).await;

    let [decision] = &service.decisions().await[..] else {
        panic!("not one decision");
    };
    let named = ["request_id", "picker", "reason", "exact"].map(|name| &decision[name]);
    assert_eq!(json!(named), json!(["r", "mine", "spill", true]));
    let addresses = decision["endpoints"]
        .as_array()
        .unwrap()
        .iter()
        .map(|one| &one["address"]);
    assert_eq!(
        json!(Vec::from_iter(addresses)),
        json!(["10.0.0.2:8000", "10.0.0.1"])
    );
    let result = ["predicted_tokens", "cached_tokens", "first_token_us"]
        .map(|name| &decision["result"][name]);
    assert_eq!(json!(result), json!([cached, cached, 7_000]));
    let elsewhere = tokens(&answer, A, "reusable_tokens") - cached;
    assert_eq!(decision["causes"]["held_elsewhere"], elsewhere);

    // Events tell all here, so only the next report writes to the store.
    service
        .send(&json!({"model": "bare", "chat": body}), A)
        .await;
    let after = service.score(json!({"model": "m", "chat": body})).await;
    assert_eq!(after["revision"], revision.as_u64().unwrap() + 1);
}

#[tokio::test]
async fn report_finds_the_result_of_any_engine_in_a_large_pool() {
    let service = Service::start().await;
    let body = chat(&json!("hi"));
    let addresses = Vec::from_iter((100..160).map(|host| format!("10.0.1.{host}:8000")));
    for address in &addresses {
        cache(&service.world, address, &body, 0.5).await;
    }

    let query = json!({"model": "m", "chat": body, "candidates": addresses, "estimates": true});
    let (_, answer) = post(&service.routes, "/v1/score", query).await;
    let done = json!([{"ticket": answer["ticket"], "event": "done", "endpoint": addresses[59]}]);
    service.report(done).await;

    let decision = &service.decisions().await[0];
    assert_eq!(decision["result"]["served_by"], addresses[59]);
    assert_eq!(
        decision["result"]["predicted_tokens"],
        answer["endpoints"][59]["reusable_tokens"]
    );
    assert_eq!(
        (&decision["reason"], &decision["eligible"]),
        (&json!("load"), &json!(60))
    );
}

#[tokio::test]
async fn report_without_a_rank_is_not_exact_among_several_and_names_an_only_one() {
    let service = Service::start().await;
    let (space, prompt) = (space("m", None, 4), token_ids(1, 400));
    for (address, rank, held) in [
        ("10.0.0.1:8000", 0, token_ids(2, 4)),
        ("10.0.0.1:8000", 1, prompt.clone()),
        ("10.0.0.2:8000", 3, token_ids(2, 4)),
    ] {
        let blocks = vec![stored(&space, &held, Medium::Gpu)];
        service
            .world
            .publish(&publisher(address, rank), &space, blocks)
            .await;
    }
    let query = json!({"model": "m", "tokens": prompt, "estimates": true});

    for (endpoint, is_exact) in [(A.to_owned(), false), (format!("{A}#1"), true)] {
        let ticket = post(&service.routes, "/v1/score", query.clone()).await.1["ticket"].take();
        service
            .report(json!([{"ticket": ticket, "event": "done", "endpoint": endpoint}]))
            .await;

        let decisions = service.decisions().await;
        assert_eq!(decisions.iter().any(|one| one["exact"] == true), is_exact);
        assert!(decisions.iter().all(|one| one["reason"] == "prefix"));
    }

    service
        .send(&json!({"model": "bare", "text": "Hi. ".repeat(100)}), B)
        .await;
    let answer = service
        .score(json!({"model": "bare", "text": "Hi. ".repeat(100)}))
        .await;
    assert_eq!(answer["endpoints"][0]["rank"], 3);
}

#[tokio::test]
async fn forged_tickets_with_extreme_numbers_break_no_listing() {
    let service = Service::start().await;
    let mut random = SmallRng::seed_from_u64(1);
    let mut number = || [0, 1, 16, 1_000, 70_000, u32::MAX][random.random_range(0..6)];

    for request in 0..2_000 {
        let mut ends = [(); 3].map(|()| number());
        ends.sort_unstable();
        let checkpoints = ends.map(|end| PromptCheckpoint {
            prefix: number().into(),
            text: number(),
            end,
            ends_part: number() > 1,
            ..Default::default()
        });
        let ticket = ScoreTicket {
            number: request,
            decided_at_ms: u64::MAX >> (number() % 64),
            model: "m".to_owned(),
            prompt_tokens: number(),
            scoring_us: u64::MAX,
            marks: PromptCheckpoint::pack(checkpoints.into_iter()),
            has_tokens: number() > 1,
            trace: Some(PrefixTrace {
                block_size: number(),
                held_tokens: number(),
                last_held_key: Some(1),
                past_tokens: number(),
                unseen_tokens: number(),
                intact_ms: number(),
                window_ages_ms: vec![number(); 40],
                obstacle: (number() % 4) as i32,
                attention_tokens: number(),
                ..Default::default()
            }),
            others: Some(TicketEndpoint {
                reusable_tokens: number(),
                estimated_tokens: number(),
                coverage: (number() % 4) as i32,
                ..Default::default()
            }),
            ..Default::default()
        };
        let done = json!({"ticket": STANDARD.encode(ticket.encoded()), "event": "done", "endpoint": A,
            "prompt_tokens": number(), "cached_tokens": number(), "completion_tokens": number(), "duration_ms": number()});

        assert_eq!(service.report(json!([done])).await, json!([]));
    }

    for path in ["/v1/savings", "/v1/decisions"] {
        assert_eq!(get(&service.routes, path).await.0, StatusCode::OK);
    }
    assert_eq!(service.decisions().await[0]["picker"], "mine");
}

#[tokio::test]
async fn false_usage_in_reports_changes_no_trust() {
    let service = Service::start().await;
    let body = chat(&json!("hi"));
    cache(&service.world, "10.0.0.1:8000", &body, 1.0).await;
    let query = json!({"model": "m", "chat": body});
    tokio::time::pause();

    for _ in 0..50 {
        let ticket = service.score(query.clone()).await["ticket"].take();
        let done = json!([{"ticket": ticket, "event": "done", "endpoint": A, "cached_tokens": 0}]);
        service.report(done).await;
    }
    // An event from after the requests lets the scorer judge their hits.
    service
        .world
        .clock
        .store(u64::MAX / 4, std::sync::atomic::Ordering::Relaxed);
    cache(&service.world, "10.0.0.1:8000", &body, 1.0).await;
    tokio::time::sleep(Duration::from_secs(2)).await;

    let result = &service.decisions().await[0]["result"];
    assert_eq!(result["cached_tokens"], 0);
    assert!(result["predicted_tokens"].as_u64() > Some(0), "{result}");
    assert_eq!(service.score(query).await["endpoints"][0]["trust"], "exact");
}

#[tokio::test]
async fn invalid_report_is_named_and_spares_the_others() {
    let service = Service::start().await;
    let ticket = service.score(json!({"model": "m", "text": "hi"})).await["ticket"].take();

    let warnings = service
        .report(json!([
            {"ticket": "", "event": "sent", "endpoint": A},
            {"ticket": ticket, "event": "sent", "endpoint": "ftp://x/y"},
            {"ticket": ticket, "event": "failed", "endpoint": A, "status": 200},
            {"ticket": ticket, "event": "failed", "endpoint": A, "status": 503},
        ]))
        .await;

    let warnings: Vec<String> = serde_json::from_value(warnings).unwrap();
    assert_eq!(warnings.len(), 3, "{warnings:?}");
    for (index, cause) in ["the ticket", "endpoint", "status is 200"]
        .iter()
        .enumerate()
    {
        let expected = format!("reports[{index}] is left out: {cause}");
        assert!(
            warnings[index].starts_with(&expected),
            "{}",
            warnings[index]
        );
    }
    assert_eq!(service.decisions().await[0]["result"]["status"], 503);
}

#[tokio::test]
async fn scorer_that_takes_no_routes_keeps_the_decision_and_says_so() {
    let world = world().await;
    let routes = Routes::refusing(&world.scorer, String::new());
    let service = Service::with(world, routes);
    let query = json!({"model": "m", "chat": chat(&json!("hi"))});
    let ticket = service.score(query).await["ticket"].take();

    let sent = json!([{"ticket": ticket, "event": "sent", "endpoint": A}]);
    let warnings = service.report(sent).await;

    assert!(
        warnings[0]
            .as_str()
            .unwrap()
            .contains("scorer.accept_routes")
    );
    assert_eq!(service.decisions().await.len(), 1);
}

#[tokio::test]
async fn flood_of_reports_is_refused_while_score_is_answered() {
    let service = Service::start().await;
    let query = json!({"model": "m", "text": "hi"});
    let ticket = service.score(query.clone()).await["ticket"].take();
    let report = json!({"ticket": ticket, "event": "sent", "endpoint": A});
    let call = async |reports| {
        let body = json!({"reports": vec![&report; reports]});
        post(&service.routes, "/v1/routes/report", body)
            .await
            .0
            .as_u16()
    };

    tokio::time::pause();
    assert_eq!(call(1_025).await, 413);
    let mut statuses = Vec::new();
    for _ in 0..30 {
        statuses.push(call(250).await);
    }

    assert_eq!(statuses, [vec![200; 21], vec![429; 9]].concat());
    service.score(query).await;
    tokio::time::advance(Duration::from_secs(1)).await;
    assert_eq!(call(250).await, 200);
}

#[test]
fn large_calls_of_reports_wait_in_a_bounded_queue() {
    let mut runtime = tokio::runtime::Builder::new_current_thread();
    let runtime = runtime
        .enable_all()
        .max_blocking_threads(1)
        .build()
        .unwrap();

    runtime.block_on(async {
        let service = Service::start().await;
        let body =
            json!({"reports": [{"ticket": "A".repeat(70_000), "event": "sent", "endpoint": A}]});
        // No call is read while the only thread is taken.
        let (release, released) = std::sync::mpsc::sync_channel::<()>(1);
        tokio::task::spawn_blocking(move || released.recv());

        let mut calls: FuturesUnordered<_> = (0..65)
            .map(|_| post(&service.routes, "/v1/routes/report", body.clone()))
            .collect();
        let first = tokio::time::timeout(Duration::from_secs(30), calls.next()).await;
        drop(release);
        let others: Vec<_> = calls.map(|(status, _)| status).collect().await;

        let (status, _) = first.expect("a refusal").unwrap();
        assert_eq!(status, StatusCode::TOO_MANY_REQUESTS);
        assert_eq!(others, [StatusCode::OK; 64]);
    });
}
