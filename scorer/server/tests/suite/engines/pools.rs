//! Without a setting, the engines of a pool give the tokens that the scorer cannot make.

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use axum::http::StatusCode;
use futures::future::join_all;
use proto_api::v1::{ModelInfo, Trust};
use proto_api::{Input, ScoreQuery};
use proto_model::Medium;
use scorer_server::{EngineSettings, Rpc, index_listing};
use serde_json::json;
use tokio::time::{Instant, sleep, sleep_until};

use crate::common::fleet::{RenderingEngine, descriptions, start_fleet, world_with_tokenizer};
use crate::common::several::Several;
use crate::common::{World, publisher, space, stored, tokens};

/// Only clients' prompts have this text.
const SECRET: &str = "a secret";

/// One probe of each series has this text.
const PROBE: &str = "who are you?";

const FROZEN: Duration = Duration::from_secs(3600);

fn chat(number: usize) -> ScoreQuery {
    ScoreQuery {
        include_token_ids: true,
        include_unmatched: true,
        ..super::chat(format!("{SECRET} {number} ").repeat(10))
    }
}

fn at(engine: &RenderingEngine, query: ScoreQuery) -> ScoreQuery {
    ScoreQuery {
        candidates: vec![engine.address.to_string().parse().unwrap()],
        ..query
    }
}

fn of_picker(query: ScoreQuery) -> ScoreQuery {
    ScoreQuery {
        text_keys: Some(Vec::new()),
        ..query
    }
}

async fn world(has_tokenizer: bool, settings: EngineSettings) -> World {
    let world = if has_tokenizer {
        world_with_tokenizer(settings).await
    } else {
        World::with_engines(Vec::new(), settings).await
    };
    let scorer = Arc::clone(&world.scorer);
    let following = async move { scorer.follow_engines(None).await };
    tokio::spawn(world.stop.clone().run_until_cancelled_owned(following));
    world
}

/// Makes `engines` the pool, and gives the probes a second.
async fn deploy(world: &World, engines: &[Arc<RenderingEngine>]) {
    world.scorer.engines().describe(&descriptions(engines));
    sleep(Duration::from_secs(1)).await;
}

async fn publish(world: &World, name: impl ToString, tokens: &[u32]) {
    let space = space("m", None, 16);
    let blocks = stored(&space, tokens, Medium::Gpu);
    world
        .publish(&publisher(&name.to_string(), 0), &space, vec![blocks])
        .await;
}

fn model_info(world: &World) -> ModelInfo {
    let (_, mut stats) = index_listing(world.scorer.engines()).unwrap();
    stats.models.remove(0)
}

#[tokio::test(start_paused = true)]
async fn pool_engines_tokenize_before_any_event_unless_disabled() {
    for (prompts, is_asked) in [(None, true), (Some(true), true), (Some(false), false)] {
        let engines = start_fleet::<1>().await;
        let world = world(
            false,
            EngineSettings {
                prompts,
                ..EngineSettings::default()
            },
        )
        .await;
        deploy(&world, &engines).await;

        let expected = engines[0].tokens(chat(0).input).await;
        let ids = world
            .score(chat(0))
            .await
            .ok()
            .map(|answer| answer.token_ids);
        assert_eq!(ids, is_asked.then_some(expected));

        // Without events, a picker needs no tokens.
        world.score(of_picker(chat(1))).await.unwrap();
        assert_eq!(engines[0].requests_with(SECRET), usize::from(is_asked));
    }
}

#[tokio::test(start_paused = true)]
async fn prompts_are_sent_for_tokenization_only_to_candidates_in_a_pool() {
    let engines = start_fleet::<3>().await;
    let [own, of_other_pool, only_in_events] = &engines;
    let world = world(false, EngineSettings::default()).await;
    for engine in &engines {
        publish(&world, engine.address, &tokens(1, 16)).await;
    }
    deploy(&world, &engines[..2]).await;
    assert!(model_info(&world).tokens_from_engines);

    for number in 0..4 {
        world.score(at(own, chat(number))).await.unwrap();
    }
    assert!(world.score(at(only_in_events, chat(4))).await.is_err());

    publish(&world, "ohio/127.0.2.1:8000", &tokens(1, 16)).await;
    assert!(world.score(chat(5)).await.is_err());
    publish(
        &world,
        format!("ohio/{}", of_other_pool.address),
        &tokens(1, 16),
    )
    .await;
    assert!(world.score(at(of_other_pool, chat(5))).await.is_err());
    world.score(at(own, chat(5))).await.unwrap();

    assert_eq!(own.requests_with(SECRET), 5);
    assert_eq!(of_other_pool.requests_with(SECRET), 0);
    assert_eq!(only_in_events.state().requests, []);
}

#[tokio::test(start_paused = true)]
async fn untrusted_engine_gets_no_api_key_and_only_its_own_prompts() {
    let key_file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(key_file.path(), "key").unwrap();
    let key_file = Some(key_file.path().to_owned());
    let world = world(
        false,
        EngineSettings {
            key_file,
            ..EngineSettings::default()
        },
    )
    .await;

    let engines = start_fleet::<2>().await;
    let [trusted, untrusted] = &engines;
    untrusted.state().needs_key = true;
    world
        .scorer
        .engines()
        .describe_remote(descriptions(&engines[..1]), descriptions(&engines));

    for number in 0..4 {
        world.score(chat(number)).await.unwrap();
    }
    assert_eq!(untrusted.requests_with(SECRET), 0);
    world.score(at(untrusted, chat(4))).await.unwrap();

    sleep(Duration::from_secs(1)).await;
    assert!(trusted.state().requests.iter().all(|(_, has_key)| *has_key));
    assert!(
        untrusted
            .state()
            .requests
            .iter()
            .all(|(_, has_key)| !has_key)
    );
}

#[tokio::test(start_paused = true)]
async fn each_template_of_a_rollout_is_matched_with_its_own_tokens() {
    for has_tokenizer in [true, false] {
        let engines = start_fleet::<3>().await;
        let world = world(has_tokenizer, EngineSettings::default()).await;
        for (engine, extra) in engines.iter().zip([None, Some(7), Some(8)]) {
            engine.state().extra_token = extra.map(|token| ("messages", token));
            let own = [extra.as_slice(), &engine.tokens(chat(0).input).await].concat();
            publish(&world, engine.address, &own[..32]).await;
        }
        deploy(&world, &engines[..1]).await;
        deploy(&world, &engines).await;

        let answer = world.score(chat(0)).await.unwrap();
        let scored_endpoints = answer
            .endpoints
            .iter()
            .map(|scored| (scored.reusable_tokens, scored.trust()));
        assert_eq!(
            scored_endpoints.collect::<Vec<_>>(),
            [(32, Trust::Exact); 3]
        );
        assert_eq!(
            engines[0].requests_with(SECRET),
            usize::from(!has_tokenizer)
        );

        let info = model_info(&world);
        assert!(info.tokens_from_engines);
        assert_eq!(info.token_difference.contains("template"), has_tokenizer);

        // The other two have left the pool, and the index still lists them.
        let requests = engines[1].requests_with("");
        deploy(&world, &engines[..1]).await;
        world.score(chat(1)).await.unwrap();
        assert_eq!(engines[1].requests_with(""), requests);

        for engine in &engines[1..] {
            world.forget(engine.address).await;
        }
        deploy(&world, &engines[..1]).await;
        assert_eq!(model_info(&world).token_difference, "");
    }
}

#[tokio::test(start_paused = true)]
async fn engines_own_template_applies_as_soon_as_the_first_probes_have_ended() {
    let engines = start_fleet::<1>().await;
    engines[0].state().extra_token = Some(("messages", 7));
    let world = world(true, EngineSettings::default()).await;
    world.score(chat(0)).await.unwrap();

    world.scorer.engines().describe(&descriptions(&engines));
    world.scorer.engines().first_probes().await;

    assert!(model_info(&world).tokens_from_engines);
}

#[tokio::test(start_paused = true)]
async fn engine_tokenizes_only_the_api_whose_tokens_changed_after_a_restart() {
    let engines = start_fleet::<1>().await;
    let [engine] = &engines;
    let world = world(true, EngineSettings::default()).await;
    deploy(&world, &engines).await;

    let responses = json!({"input": SECRET, "tools": [{"type": "custom", "name": "patch"}]});
    let messages = json!({"messages": [{"role": "user", "content": SECRET}], "max_tokens": 9});
    let completion = json!({ "prompt": SECRET });
    let inputs = [
        ("\"custom\"", Input::Responses(responses.to_string().into())),
        (
            "\"max_tokens\"",
            Input::Messages(messages.to_string().into()),
        ),
        (
            "\"prompt\"",
            Input::Completion(completion.to_string().into()),
        ),
    ];

    for (changed, _) in &inputs {
        engine.state().extra_token = Some((changed, 7));
        engine.state().run += 1;
        deploy(&world, &engines).await;

        for (part, input) in inputs.clone() {
            let answer = world.score(ScoreQuery { input, ..chat(0) }).await.unwrap();
            assert_eq!(
                answer.token_ids[0] == 7,
                part == *changed,
                "{part}, {changed}"
            );
        }
    }
    assert_eq!(engine.requests_with(SECRET), inputs.len());
}

#[tokio::test(start_paused = true)]
async fn each_engine_is_probed_once_within_the_budget_and_the_newest_first() {
    let engines = start_fleet::<24>().await;
    let world = world(true, EngineSettings::default()).await;
    let rounds = || engines.each_ref().map(|engine| engine.requests_with(PROBE));

    deploy(&world, &engines[..23]).await;
    assert!(rounds().iter().sum::<usize>() <= 10);

    deploy(&world, &engines).await;
    assert_eq!(rounds()[22..], [0, 1]);

    sleep(Duration::from_secs(60)).await;
    assert_eq!(rounds(), [1; 24]);
}

#[tokio::test(start_paused = true)]
async fn hung_engine_tokenization_fails_no_query_and_gets_bounded_prompts() {
    for has_tokenizer in [true, false] {
        let engines = start_fleet::<1>().await;
        let [engine] = &engines;
        engine.state().extra_token = Some(("messages", 7));
        let world = world(has_tokenizer, EngineSettings::default()).await;
        publish(&world, engine.address, &tokens(1, 16)).await;
        deploy(&world, &engines).await;

        engine.state().delay = FROZEN;
        let timeout = Duration::from_millis(200);
        let score = |number| {
            world
                .scorer
                .score(Rpc::Score, Ok(of_picker(chat(number))), Some(timeout))
        };
        for outcome in join_all((0..50).map(score)).await {
            let answer = outcome.unwrap().into_response(String::new());
            assert!(answer.no_tokens.is_some() || answer.endpoints[0].trust() == Trust::Suspect);
        }
        assert_eq!(engine.requests_with(SECRET), 32);

        sleep(Duration::from_secs(6)).await;
        let began = Instant::now();
        score(50).await.unwrap();
        assert_eq!(began.elapsed(), Duration::ZERO);
        assert!(
            model_info(&world)
                .engine_error
                .contains("no complete response")
        );

        engine.state().delay = Duration::ZERO;
        sleep(Duration::from_secs(10)).await;
        assert_eq!(world.score(chat(51)).await.unwrap().token_ids[0], 7);
        assert_eq!(model_info(&world).engine_error, "");
    }
}

/// Asks for a prompt that only a render route can tokenize, until its failure is reported.
async fn ask_without_render_routes(world: &World, engine: &RenderingEngine) {
    let body =
        json!({"messages": [{"role": "user", "content": "hi"}], "truncate_prompt_tokens": 9});
    let query = ScoreQuery::new("m", Input::Chat(body.to_string().into()));
    engine.state().refusal = Some(("/render", StatusCode::NOT_FOUND));
    for _ in 0..3 {
        assert!(world.score(query.clone()).await.is_err());
    }

    sleep(Duration::from_secs(2)).await;
    let error = model_info(world).engine_error;
    assert!(error.contains("--enable-scale-out"), "{error}");
}

#[tokio::test(start_paused = true)]
async fn engine_error_ends_when_the_pools_engine_restarts_with_render_routes() {
    let engines = start_fleet::<1>().await;
    let world = left_to(&engines).await;
    ask_without_render_routes(&world, &engines[0]).await;

    engines[0].state().refusal = None;
    engines[0].state().run += 1;
    deploy(&world, &engines).await;

    assert_eq!(model_info(&world).engine_error, "");
}

#[tokio::test(start_paused = true)]
async fn engine_error_ends_when_events_show_a_restart_outside_any_pool() {
    let [engine] = start_fleet().await;
    let world = world(false, super::settings()).await;
    for seed in 0..2 {
        publish(&world, engine.address, &tokens(seed, 16)).await;
    }
    ask_without_render_routes(&world, &engine).await;

    engine.state().refusal = None;
    let (at, space) = (
        publisher(&engine.address.to_string(), 0),
        space("m", None, 16),
    );
    world.publish_at(&at, &space, 0, Vec::new()).await;
    sleep(Duration::from_secs(2)).await;

    assert_eq!(model_info(&world).engine_error, "");
}

#[tokio::test(start_paused = true)]
async fn hung_engine_is_avoided_after_one_prompt() {
    let engines = start_fleet::<2>().await;
    let world = world(false, EngineSettings::default()).await;
    publish(&world, engines[0].address, &tokens(1, 16)).await;
    deploy(&world, &engines).await;

    engines[0].state().delay = FROZEN;
    for number in 0..10 {
        world.score(of_picker(chat(number))).await.unwrap();
    }
    assert_eq!(engines.map(|engine| engine.requests_with(SECRET)), [1, 9]);

    sleep(Duration::from_secs(10)).await;
    assert_eq!(model_info(&world).engine_error, "");
}

/// A world without a tokenizer, whose engines have events and are probed.
async fn left_to(engines: &[Arc<RenderingEngine>]) -> World {
    let world = world(false, EngineSettings::default()).await;
    publish(&world, engines[0].address, &tokens(1, 16)).await;
    deploy(&world, engines).await;
    world
}

#[tokio::test(start_paused = true)]
async fn queries_waiting_for_hung_engines_do_not_block_other_queries() {
    let engines = start_fleet::<1>().await;
    let world = left_to(&engines).await;
    engines[0].state().delay = FROZEN;

    let world = Arc::new(world);
    for number in 0..300 {
        let world = Arc::clone(&world);
        tokio::spawn(async move { world.score(chat(number)).await });
        sleep(Duration::from_millis(1)).await;
    }
    world
        .score(ScoreQuery::new("m", Input::Tokens(tokens(1, 17))))
        .await
        .unwrap();
}

#[tokio::test(start_paused = true)]
async fn minority_engine_with_its_own_template_tokenizes_its_prompts() {
    let engines = start_fleet::<3>().await;
    engines[2].state().extra_token = Some(("messages", 7));
    let world = left_to(&engines).await;

    let query = ScoreQuery {
        include_trace: true,
        ..of_picker(at(&engines[2], chat(0)))
    };
    assert_eq!(world.score(query).await.unwrap().token_ids[0], 7);
}

#[tokio::test(start_paused = true)]
async fn engine_error_ignores_refusals_and_reports_late_tokens_for_a_minute() {
    let engines = start_fleet::<1>().await;
    let world = left_to(&engines).await;

    engines[0].state().refusal = Some((SECRET, StatusCode::BAD_REQUEST));
    join_all((0..5).map(|number| world.score(chat(number)))).await;
    assert_eq!(model_info(&world).engine_error, "");

    engines[0].state().refusal = None;
    engines[0].state().delay = Duration::from_millis(4500);
    join_all((0..5).map(|number| world.score(chat(number)))).await;
    sleep(Duration::from_secs(1)).await;
    assert!(model_info(&world).engine_error.contains("too late"));

    sleep(Duration::from_secs(60)).await;
    assert_eq!(model_info(&world).engine_error, "");
}

#[tokio::test(start_paused = true)]
async fn missing_tokenization_route_does_not_disable_other_apis() {
    let engines = start_fleet::<1>().await;
    engines[0].state().refusal = Some(("/v1/responses", StatusCode::METHOD_NOT_ALLOWED));
    let world = left_to(&engines).await;

    let input = Input::Responses(json!({"input": "hi"}).to_string().into());
    world.score(ScoreQuery::new("m", input)).await.unwrap();

    engines[0].state().refusal = Some(("/tokenize", StatusCode::NOT_FOUND));
    world.score(chat(0)).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_chat_with_an_unknown_part_counts_as_multimodal() {
    let engines = start_fleet::<1>().await;
    let world = left_to(&engines).await;

    let parts = json!([{"type": "hologram", "url": SECRET}]);
    assert!(world.score(super::chat(parts)).await.is_err());
    assert_eq!(engines[0].requests_with(SECRET), 0);
}

#[tokio::test(start_paused = true)]
async fn engine_gets_no_media_in_parts_of_other_types_and_no_embeddings() {
    let engines = start_fleet::<1>().await;
    let world = left_to(&engines).await;
    let parts = [
        json!({"tool_reference": "x", "image_url": SECRET}),
        json!({"type": "text", "text": "hi", "uuid": "u", "image_url": SECRET}),
        json!({"type": "tool_result", "uuid": "u", "image_url": SECRET}),
        json!({"type": "search_result", "uuid": "u", "image_url": SECRET}),
    ];
    let chats = parts.map(|part| {
        let body = json!({"messages": [{"role": "user", "content": [part]}]});
        Input::Chat(body.to_string().into())
    });
    let with_embeddings = json!({"prompt": "hi", "prompt_embeds": SECRET});
    let completion = Input::Completion(with_embeddings.to_string().into());

    for input in chats.into_iter().chain([completion]) {
        let answer = world.score(ScoreQuery::new("m", input)).await;

        assert_eq!(engines[0].requests_with(SECRET), 0, "{answer:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn engine_gets_wide_integers_and_nan_as_the_client_wrote_them() {
    let engines = start_fleet::<1>().await;
    let world = left_to(&engines).await;
    let numbers = "[25000000000000000001,NaN]";
    let body = format!(
        r#"{{"model":"m","messages":[{{"role":"user","content":"hi"}}],"input":"hi","x":{numbers}}}"#
    );

    for input in [Input::Chat, Input::Responses] {
        let query = ScoreQuery::new("", input(body.clone().into()));
        world.score(query).await.unwrap();
    }

    assert_eq!(engines[0].requests_with(numbers), 2);
}

#[tokio::test(start_paused = true)]
async fn template_change_without_a_restart_reprobes_all_its_engines() {
    let engines = start_fleet::<6>().await;
    let world = left_to(&engines).await;
    for engine in &engines {
        engine.state().extra_token = Some(("messages", 7));
    }

    sleep(Duration::from_secs(601)).await;
    assert_eq!(engines.map(|engine| engine.requests_with(PROBE)), [2; 6]);
    assert_eq!(model_info(&world).renderings, []);
}

#[tokio::test(start_paused = true)]
async fn probes_find_a_tokenizer_that_differs_only_on_some_text() {
    let engines = start_fleet::<1>().await;
    let [engine] = &engines;
    let world = world(true, EngineSettings::default()).await;

    // As written in JSON: blanks before a digit, a leading blank, an accent, a ligature, a line end.
    for text in [r"\n 2", "\" It", "e\u{301}", "\u{fb01}", r"\r\n"] {
        engine.state().extra_token = Some((text, 7));
        engine.state().run += 1;
        deploy(&world, &engines).await;

        let prompt = " It is\n 2 e\u{301} \u{fb01}\r\n";
        for input in [super::chat(prompt).input, Input::Text(prompt.to_owned())] {
            let answer = world.score(ScoreQuery { input, ..chat(0) }).await.unwrap();
            assert_eq!(answer.token_ids[0], 7, "{text}");
        }
    }
}

/// Scores long chats as a picker does, two a second. Returns how many got tokens.
async fn score_long_chats(world: &World, numbers: Range<usize>, timeout_ms: u64) -> usize {
    let timeout = Some(Duration::from_millis(timeout_ms));
    let mut with_tokens = 0;

    for number in numbers {
        let next_at = Instant::now() + Duration::from_millis(500);
        let query = of_picker(super::chat(format!("{SECRET} {number:03} ").repeat(700)));
        let outcome = world.scorer.score(Rpc::Score, Ok(query), timeout).await;

        let answer = outcome.unwrap().into_response(String::new());
        with_tokens += usize::from(answer.no_tokens.is_none());
        sleep_until(next_at).await;
    }
    with_tokens
}

#[tokio::test(start_paused = true)]
async fn slow_engine_tokenization_is_retried_only_periodically() {
    let engines = start_fleet::<1>().await;
    let [engine] = &engines;
    let world = left_to(&engines).await;
    engine.state().delay = Duration::from_millis(400);

    // Three late answers, and a trial in each 10 s.
    assert_eq!(score_long_chats(&world, 0..30, 200).await, 0);
    assert_eq!(engine.requests_with(SECRET), 3 + 2);
    assert!(model_info(&world).engine_error.contains("too late"));

    // Late tokens are cached, and a patient caller gets its own.
    assert_eq!(score_long_chats(&world, 0..1, 200).await, 1);
    assert_eq!(score_long_chats(&world, 30..32, 2000).await, 2);

    engine.state().delay = Duration::ZERO;
    let timeout = Some(Duration::from_millis(200));
    let short = world.scorer.score(Rpc::Score, Ok(chat(0)), timeout).await;
    assert!(short.is_ok());
    assert_eq!(score_long_chats(&world, 32..33, 200).await, 0);

    sleep(Duration::from_secs(10)).await;
    assert_eq!(score_long_chats(&world, 40..45, 200).await, 5);
    assert_eq!(model_info(&world).engine_error, "");
}

#[tokio::test(start_paused = true)]
async fn engines_of_several_stores_tokenize_unless_two_stores_have_their_address() {
    let engines = start_fleet::<2>().await;
    let [unique, shared] = &engines;
    let several = Several::new([Some("a"), Some("b")]).await;
    for (store, engine) in [(1, unique), (0, shared), (1, shared)] {
        let name = publisher(&engine.address.to_string(), 0);
        several.publish(store, &name, &tokens(1, 4)).await;
    }

    let scorer = Arc::clone(&several.scorer);
    scorer.engines().describe(&descriptions(&engines));
    tokio::spawn(async move { scorer.follow_engines(None).await });
    sleep(Duration::from_secs(1)).await;

    for query in [chat(0), chat(1), at(unique, chat(2))] {
        several.ask(query).await.unwrap();
    }
    several.ask(at(shared, chat(3))).await.unwrap_err();
    assert_eq!(shared.requests_with(SECRET), 0);
}
