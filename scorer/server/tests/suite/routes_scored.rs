//! What recorded routes mean in answers.

use crate::common::routes::{Route, TURN_1, TURN_2, chat};
use crate::common::{World, name_of, publisher, reusable, space, stored, tokens};
use proto_api::v1::Trust;
use proto_api::{Estimation, FailureKind, Input, ScoreQuery, v1::ScoreResponse};
use proto_model::{Medium, Publisher, TextKeySpace, Timestamp};
use scorer_server::{ModelSettings, ModelsSettings, ScorerSettings};

fn with_keys(model: &str, prompt: Vec<u32>) -> ScoreQuery {
    ScoreQuery {
        include_route_keys: true,
        ..ScoreQuery::new(model, Input::Tokens(prompt))
    }
}

/// The prompt's keys, as the answer gives them for the only kind of blocks.
async fn route_keys(world: &World, query: ScoreQuery) -> Vec<u64> {
    let answer = world.score(query).await.expect("an answer");
    let [list] = &answer.route_keys[..] else {
        panic!("one list of keys, not {}", answer.route_keys.len());
    };
    list.keys.clone()
}

/// The endpoint's score.
fn scored(answer: &ScoreResponse, publisher: &Publisher) -> proto_api::v1::EndpointScore {
    let mut scored_endpoints = answer
        .endpoints
        .iter()
        .filter(|scored| name_of(scored) == *publisher);
    let scored = scored_endpoints.next().expect("it is listed").clone();
    assert_eq!(scored_endpoints.next(), None, "listed once");
    scored
}

#[tokio::test]
async fn speculative_blocks_extend_the_confirmed_match() {
    let (world, space) = (World::new().await, space("m", None, 4));
    let (prompt, engine) = (tokens(1, 17), publisher("10.0.0.1:8000", 0));
    let half = vec![stored(&space, &prompt[..8], Medium::Cpu)];
    world.publish(&engine, &space, half).await;
    let keys = route_keys(&world, with_keys("m", prompt.clone())).await;
    assert_eq!(keys.len(), 4);
    world.record(&engine, Route::speculative(keys)).await;

    let answer = world.score_tokens("m", prompt.clone()).await;
    let told = scored(&answer, &engine);
    assert_eq!((told.matched_blocks, told.reusable_tokens), (4, 16));
    assert_eq!(
        (told.speculative_tokens, crate::common::by_medium(&told)),
        (8, [8, 8, 0, 0])
    );
    assert_eq!((told.trust(), told.incarnation), (Trust::Exact, 1));
    let expected = (8.0 + 8.0 * 0.8) / 17.0;
    assert!((told.score - expected).abs() < 1e-9, "{}", told.score);

    // The engine confirms three blocks: only the last is still an expectation.
    let more = vec![stored(&space, &prompt[..12], Medium::Gpu)];
    world.publish(&engine, &space, more).await;
    let told = scored(&world.score_tokens("m", prompt).await, &engine);
    assert_eq!((told.reusable_tokens, told.speculative_tokens), (16, 4));
}

#[tokio::test]
async fn speculative_match_never_reuses_the_last_prompt_token() {
    let (world, space) = (World::new().await, space("m", None, 4));
    let (prompt, engine) = (tokens(1, 16), publisher("10.0.0.1:8000", 0));
    let other = vec![stored(&space, &tokens(2, 4), Medium::Gpu)];
    world.publish(&engine, &space, other).await;
    let keys = route_keys(&world, with_keys("m", prompt.clone())).await;
    world.record(&engine, Route::speculative(keys)).await;
    let told = scored(&world.score_tokens("m", prompt).await, &engine);
    assert_eq!((told.matched_blocks, told.reusable_tokens), (4, 12));
    assert_eq!(told.speculative_tokens, 12);
}

#[tokio::test]
async fn endpoint_known_only_by_routes_is_scored_with_estimated_trust() {
    let (world, space) = (World::new().await, space("m", None, 4));
    let known = publisher("10.0.0.1:8000", 0);
    let first = vec![stored(&space, &tokens(9, 4), Medium::Gpu)];
    world.publish(&known, &space, first).await;
    let (prompt, new) = (tokens(1, 13), publisher("10.0.0.2:8000", 0));
    let keys = route_keys(&world, with_keys("m", prompt.clone())).await;
    world.record(&new, Route::speculative(keys)).await;

    let mut query = ScoreQuery::new("m", Input::Tokens(prompt));
    let names = ["10.0.0.1", "10.0.0.2:8000", "10.0.0.3"];
    query.candidates = names
        .iter()
        .map(|name| name.parse().expect("a name"))
        .collect();
    let answer = world.score(query).await.expect("an answer");
    assert_eq!(
        reusable(&answer),
        [
            ("10.0.0.2:8000#0".to_owned(), 12),
            ("10.0.0.1:8000#0".to_owned(), 0)
        ]
    );
    let told = scored(&answer, &new);
    assert_eq!((told.trust(), told.incarnation), (Trust::Estimated, 0));
    assert_eq!((told.speculative_tokens, told.block_size), (12, 4));
    assert_eq!(answer.unknown_candidates, ["10.0.0.3"]);
}

#[tokio::test]
async fn estimated_routes_do_not_count_in_token_queries() {
    let (world, space) = (World::new().await, space("m", None, 4));
    let (prompt, engine) = (tokens(1, 13), publisher("10.0.0.1:8000", 0));
    let first = vec![stored(&space, &prompt[..4], Medium::Gpu)];
    world.publish(&engine, &space, first).await;

    let keys = route_keys(&world, with_keys("m", prompt.clone())).await;
    world.record(&engine, Route::estimated(keys.clone())).await;
    let other = publisher("10.0.0.2:8000", 0);
    world.record(&other, Route::estimated(keys)).await;

    let answer = world.score_tokens("m", prompt).await;
    assert_eq!(reusable(&answer), [("10.0.0.1:8000#0".to_owned(), 4)]);
    assert_eq!(answer.endpoints[0].speculative_tokens, 0);
}

#[tokio::test]
async fn expired_speculative_route_is_not_scored() {
    let (world, space) = (World::new().await, space("m", None, 4));
    let (prompt, engine) = (tokens(1, 13), publisher("10.0.0.1:8000", 0));
    let first = vec![stored(&space, &prompt[..4], Medium::Gpu)];
    world.publish(&engine, &space, first).await;
    let keys = route_keys(&world, with_keys("m", prompt.clone())).await;
    world.record(&engine, Route::speculative(keys)).await;
    assert_eq!(
        world.score_tokens("m", prompt.clone()).await.endpoints[0].reusable_tokens,
        12
    );

    let until = Timestamp(Route::EXPIRES_US);
    world.append(proto_model::Command::Expire { until }).await;

    let answer = world.score_tokens("m", prompt).await;
    assert_eq!(reusable(&answer), [("10.0.0.1:8000#0".to_owned(), 4)]);
}

#[tokio::test]
async fn configured_block_size_gives_route_keys_before_any_event() {
    let model = ModelSettings {
        name: "m".to_owned(),
        aliases: vec!["alias".to_owned()],
        block_size: Some(4),
        ..Default::default()
    };
    let bare = ModelSettings {
        name: "bare".to_owned(),
        ..Default::default()
    };
    let models = vec![model, bare];
    let world = World::with(ModelsSettings { models }, ScorerSettings::default()).await;
    let (prompt, engine) = (tokens(1, 13), publisher("10.0.0.1:8000", 0));
    let keys = route_keys(&world, with_keys("alias", prompt.clone())).await;
    assert_eq!(keys.len(), 3);
    world
        .record(&engine, Route::speculative(keys.clone()))
        .await;
    let told = scored(&world.score_tokens("m", prompt.clone()).await, &engine);
    assert_eq!((told.reusable_tokens, told.speculative_tokens), (12, 12));

    // What the engine says later has the same keys.
    let space = space("m", None, 4);
    let events = vec![stored(&space, &prompt, Medium::Gpu)];
    world.publish(&engine, &space, events).await;
    assert_eq!(
        route_keys(&world, with_keys("m", prompt.clone())).await,
        keys
    );
    let told = scored(&world.score_tokens("m", prompt.clone()).await, &engine);
    assert_eq!((told.reusable_tokens, told.speculative_tokens), (12, 0));

    let answer = world
        .score(with_keys("bare", prompt.clone()))
        .await
        .expect("an answer");
    assert_eq!(answer.route_keys, []);
    let unknown = world
        .score(with_keys("nobody", prompt))
        .await
        .expect_err("unknown");
    assert_eq!(unknown.kind, FailureKind::NotFound);
}

/// Whoever records where a prompt goes needs to know which list is the endpoint's.
#[tokio::test]
async fn endpoint_without_blocks_assumes_the_fleets_block_size() {
    let (world, space) = (World::new().await, space("m", None, 4));
    world
        .publish(&publisher("10.0.0.1", 0), &space, Vec::new())
        .await;
    let asked = || ScoreQuery {
        include_unmatched: true,
        ..with_keys("m", tokens(1, 17))
    };

    let answer = world.score(asked()).await.expect("an answer");
    assert_eq!(
        (answer.endpoints[0].block_size, answer.route_keys.len()),
        (0, 0)
    );

    let changes = vec![stored(&space, &tokens(2, 8), Medium::Gpu)];
    world
        .publish(&publisher("10.0.0.2", 0), &space, changes)
        .await;
    let answer = world.score(asked()).await.expect("an answer");
    let sizes: Vec<_> = answer
        .endpoints
        .iter()
        .map(|scored| scored.block_size)
        .collect();
    assert_eq!((sizes, answer.route_keys[0].block_size), (vec![4, 4], 4));
}

#[tokio::test]
async fn route_keys_are_listed_once_per_block_size_and_only_on_request() {
    let world = World::new().await;
    for (number, size) in [(1, 4), (2, 8), (3, 4)] {
        let space = space("m", None, size);
        let changes = vec![stored(&space, &tokens(1, 8), Medium::Gpu)];
        let engine = publisher(&format!("10.0.0.{number}"), 0);
        world.publish(&engine, &space, changes).await;
    }

    let answer = world
        .score(with_keys("m", tokens(1, 17)))
        .await
        .expect("an answer");
    let lists: Vec<_> = answer
        .route_keys
        .iter()
        .map(|list| (list.profile(), list.block_size, list.keys.len()))
        .collect();
    assert_eq!(
        lists,
        [
            (proto_api::v1::Profile::Content, 4, 4),
            (proto_api::v1::Profile::Content, 8, 2)
        ]
    );

    assert_eq!(world.score_tokens("m", tokens(1, 17)).await.route_keys, []);

    // An expectation recorded under one of them is found.
    let engine = publisher("10.0.0.2", 0);
    let keys = answer.route_keys[1].keys.clone();
    world.record(&engine, Route::speculative(keys)).await;
    let told = scored(&world.score_tokens("m", tokens(1, 17)).await, &engine);
    assert_eq!((told.reusable_tokens, told.speculative_tokens), (16, 8));
    assert_eq!(
        (told.block_size, crate::common::by_medium(&told)),
        (8, [16, 0, 0, 0])
    );
}

fn estimating(body: &str) -> ScoreQuery {
    ScoreQuery {
        estimation: Some(Estimation::default()),
        include_route_keys: true,
        ..ScoreQuery::new("", Input::Chat(body.to_owned().into()))
    }
}

/// The documented check: the second request's messages begin with the first's.
#[tokio::test]
async fn estimation_scores_a_second_turn_above_the_threshold_on_the_same_endpoint() {
    let world = World::new().await;
    let first = world
        .score(estimating(&chat(TURN_1)))
        .await
        .expect("an answer");
    assert_eq!((first.endpoints.len(), first.prompt_tokens), (0, 0));
    assert_eq!(first.model, "Qwen3-32B");
    let [list] = &first.route_keys[..] else {
        panic!("one list of keys");
    };
    assert_eq!(
        (list.profile(), list.block_size),
        (proto_api::v1::Profile::Text, 64)
    );
    assert_eq!(list.keys.len(), first.prompt_blocks as usize);
    let (one, other) = (publisher("10.0.0.1:8000", 0), publisher("10.0.0.2:8000", 0));
    world
        .record(&one, Route::estimated(list.keys.clone()))
        .await;
    world.record(&other, Route::estimated(vec![1])).await;

    let mut query = estimating(&chat(TURN_2));
    let names = ["10.0.0.1:8000", "10.0.0.2:8000", "10.0.0.3:8000"];
    query.candidates = names
        .iter()
        .map(|name| name.parse().expect("a name"))
        .collect();
    let second = world.score(query).await.expect("an answer");
    let told = scored(&second, &one);
    assert_eq!(told.matched_blocks, first.prompt_blocks);
    let ratio = f64::from(first.prompt_blocks) / f64::from(second.prompt_blocks);
    assert!((told.score - ratio).abs() < 1e-9);
    assert!(ratio > 0.5, "the documented threshold; {ratio}");
    assert_eq!((told.reusable_tokens, told.matched_tokens), (0, 0));
    assert_eq!(
        (told.trust(), told.profile()),
        (Trust::Estimated, proto_api::v1::Profile::Text)
    );
    assert_eq!(scored(&second, &other).score, 0.0);
    assert_eq!(name_of(&second.endpoints[0]), one, "best first");
    assert_eq!(second.unknown_candidates, ["10.0.0.3:8000"]);
}

#[tokio::test]
async fn estimation_separates_models_adapters_and_tenants_and_follows_aliases() {
    let model = ModelSettings {
        name: "m".to_owned(),
        aliases: vec!["alias".to_owned()],
        ..Default::default()
    };
    let models = vec![model];
    let world = World::with(ModelsSettings { models }, ScorerSettings::default()).await;
    let text = "a prompt of some length ".repeat(20);
    let ask = |model: &str, lora: Option<&str>, salt: Option<&str>| ScoreQuery {
        estimation: Some(Estimation::default()),
        include_route_keys: true,
        extras: proto_model::PromptExtras {
            lora: lora.map(proto_model::Lora::named),
            salt: salt.map(|salt| proto_model::CacheSalt::new(salt.to_owned())),
            items: Vec::new(),
        },
        ..ScoreQuery::new(model, Input::Text(text.clone()))
    };

    let keys = route_keys(&world, ask("alias", None, None)).await;
    let space = TextKeySpace {
        model: "m",
        lora: None,
        salt: None,
        block_bytes: 64,
    };
    let mut expected = Vec::new();
    space.keys(text.as_bytes(), 4096, &mut expected);
    assert!(expected.iter().map(|key| &key.0).eq(&keys));

    let engine = publisher("10.0.0.1:8000", 0);
    world.record(&engine, Route::estimated(keys)).await;
    for (model, lora, salt, found) in [
        ("m", None, None, 1),
        ("alias", None, None, 1),
        ("other", None, None, 0),
        ("m", Some("a"), None, 0),
        ("m", None, Some("s"), 0),
    ] {
        let answer = world
            .score(ask(model, lora, salt))
            .await
            .expect("an answer");
        assert_eq!(answer.endpoints.len(), found, "{model} {lora:?} {salt:?}");
    }
}

#[tokio::test]
async fn estimation_of_a_prompt_shorter_than_a_block_matches_nothing() {
    let world = World::new().await;
    let engine = publisher("10.0.0.1:8000", 0);
    world.record(&engine, Route::estimated(vec![1])).await;
    let mut query =
        estimating(r#"{"model": "m", "messages": [{"role": "user", "content": "Hi"}]}"#);
    query.candidates = vec!["10.0.0.1:8000".parse().expect("a name")];

    let answer = world.score(query).await.expect("an answer");

    assert_eq!((answer.prompt_blocks, answer.endpoints.len()), (0, 0));
    assert_eq!(
        (answer.route_keys, answer.unknown_candidates),
        (vec![], vec![])
    );
}

#[tokio::test]
async fn estimation_refuses_invalid_bodies() {
    let world = World::new().await;
    let deep = format!("{{\"messages\":{}", "[".repeat(100_000));

    for (body, field) in [
        ("", "chat"),
        ("{", "chat"),
        ("[]", "chat"),
        ("{\"model\":\"m\"}", "chat"),
        ("{\"model\":\"m\",\"messages\":[1]}", "chat"),
        (&deep[..], "chat"),
    ] {
        let failure = world.score(estimating(body)).await.expect_err("refused");
        assert_eq!(failure.kind, FailureKind::InvalidArgument, "{failure}");
        assert_eq!(failure.field.as_deref(), Some(field), "{failure}");
    }

    let long = format!("{{\"model\":\"{}\",\"messages\":[]}}", "m".repeat(600));
    let failure = world
        .score(estimating(&long))
        .await
        .expect_err("a long name");
    assert_eq!(failure.field.as_deref(), Some("model"));
}
