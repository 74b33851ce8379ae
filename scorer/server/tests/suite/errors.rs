//! Every failure that a query can meet, with its kind and what it tells.

use std::sync::Arc;
use std::time::Duration;

use crate::common::{World, publisher, recorded_model, space, stored, tokens};
use proto_api::{FailureKind, Input, KeyForm, KeyList, ScoreQuery};
use proto_model::{KeySpace, Medium, Profile};
use scorer_server::{ModelSettings, ModelsSettings, Rpc, ScorerSettings};

fn keys(form: KeyForm, block_size: Option<u32>) -> Input {
    Input::Keys(KeyList {
        values: vec![1, 2],
        form,
        block_size,
        prompt_tokens: None,
    })
}

async fn fails(world: &World, query: ScoreQuery, kind: FailureKind, says: &str) {
    let failure = world.score(query).await.expect_err(says);
    assert_eq!(failure.kind, kind, "{failure}");
    assert!(failure.message.contains(says), "{failure} lacks {says:?}");
}

#[tokio::test]
async fn scoring_is_unavailable_before_the_first_snapshot() {
    let world = World::unfollowed(ModelsSettings::default(), ScorerSettings::default());
    let query = ScoreQuery::new("m", Input::Tokens(vec![1]));
    fails(&world, query, FailureKind::Unavailable, "not loaded yet").await;
}

#[tokio::test]
async fn unknown_model_error_lists_the_known_models() {
    let world = World::new().await;
    let query = ScoreQuery::new("x", Input::Tokens(vec![1]));
    fails(
        &world,
        query.clone(),
        FailureKind::NotFound,
        "known are: none yet",
    )
    .await;

    for model in ["m1", "m2"] {
        let space = space(model, None, 4);
        let changes = vec![stored(&space, &tokens(1, 4), Medium::Gpu)];
        world.publish(&publisher(model, 0), &space, changes).await;
    }
    fails(&world, query, FailureKind::NotFound, "known are: m1, m2").await;

    let chat = Input::Chat(r#"{"messages":[{"role":"user","content":"hi"}]}"#.into());
    fails(
        &world,
        ScoreQuery::new("", chat),
        FailureKind::InvalidArgument,
        "names a model",
    )
    .await;
}

#[tokio::test]
async fn key_queries_must_match_the_models_block_size_and_profile() {
    use FailureKind::{FailedPrecondition, InvalidArgument};

    let world = World::new().await;
    let mixed = [space("m", None, 4), space("m", None, 16)];
    for space in &mixed {
        let changes = vec![stored(space, &tokens(1, 16), Medium::Gpu)];
        world
            .publish(&publisher("a", space.block_size), space, changes)
            .await;
    }

    let engine = KeySpace {
        profile: Profile::Engine,
        ..space("e", None, 4)
    };
    let changes = vec![stored(&engine, &tokens(1, 4), Medium::Gpu)];
    world.publish(&publisher("e", 0), &engine, changes).await;

    let query = |model: &str, input| ScoreQuery::new(model, input);
    let rolling = |size| keys(KeyForm::Rolling, size);
    fails(
        &world,
        query("m", rolling(None)),
        InvalidArgument,
        "[4, 16]",
    )
    .await;
    fails(
        &world,
        query("m", rolling(Some(8))),
        InvalidArgument,
        "known are [4, 16]",
    )
    .await;
    fails(
        &world,
        query("m", keys(KeyForm::Key, Some(8))),
        InvalidArgument,
        "blocks of 8",
    )
    .await;
    fails(
        &world,
        query("e", rolling(Some(4))),
        FailedPrecondition,
        "profile engine",
    )
    .await;

    assert!(world.score(query("m", rolling(Some(16)))).await.is_ok());
    assert!(
        world
            .score(query("e", keys(KeyForm::Key, Some(4))))
            .await
            .is_ok()
    );
}

#[tokio::test]
async fn text_without_a_tokenizer_says_what_to_configure() {
    let world = World::new().await;
    let space = space("m", None, 4);
    let changes = vec![stored(&space, &tokens(1, 4), Medium::Gpu)];
    world.publish(&publisher("a", 0), &space, changes).await;

    let query = ScoreQuery::new("m", Input::Text("hello".to_owned()));
    fails(
        &world,
        query,
        FailureKind::FailedPrecondition,
        "models[].source",
    )
    .await;

    let tokens = Input::Completion(r#"{"model":"m","prompt":[1,2,3]}"#.into());
    assert!(
        world.score(ScoreQuery::new("", tokens)).await.is_ok(),
        "tokens need no tokenizer"
    );
}

fn with_tokenizer() -> ModelsSettings {
    let model = ModelSettings {
        name: "m".to_owned(),
        source: Some(recorded_model()),
        ..ModelSettings::default()
    };
    ModelsSettings {
        models: vec![model],
    }
}

#[tokio::test]
async fn invalid_chat_bodies_fail_with_invalid_argument() {
    let world = World::with(with_tokenizer(), ScorerSettings::default()).await;
    let cases = [
        (
            Input::Chat("{".into()),
            FailureKind::InvalidArgument,
            "chat body rejected: ",
        ),
        (
            Input::Chat("{}".into()),
            FailureKind::InvalidArgument,
            "messages",
        ),
    ];

    for (input, kind, says) in cases {
        fails(&world, ScoreQuery::new("m", input), kind, says).await;
    }
}

#[tokio::test]
async fn text_and_bodies_are_tokenised_as_the_engine_does() {
    let world = World::with(with_tokenizer(), ScorerSettings::default()).await;
    let chat = r#"{"model":"m","messages":[{"role":"user","content":"hello there"}]}"#;

    for (input, tokens) in [
        (Input::Text("hello there".to_owned()), 4),
        (Input::Completion(r#"{"prompt":"hello there"}"#.into()), 4),
        (Input::Chat(chat.into()), 14),
    ] {
        let answer = world
            .score(ScoreQuery::new("m", input))
            .await
            .expect("tokens");
        assert_eq!(answer.prompt_tokens, tokens);
        assert!(answer.warnings[0].contains("no endpoint has stored blocks"));
    }

    let named = ScoreQuery::new("", Input::Chat(chat.into()));
    assert_eq!(
        world.score(named).await.expect("the body names it").model,
        "m"
    );
}

fn large_query() -> ScoreQuery {
    ScoreQuery::new("m", Input::Text("hello ".repeat(50_000)))
}

#[tokio::test]
async fn queries_beyond_the_in_flight_limit_are_refused_at_once() {
    let limits = ScorerSettings {
        in_flight: 1,
        cores: 0,
        ..ScorerSettings::default()
    };
    let world = World::with(with_tokenizer(), limits).await;

    // A large prompt never gets a thread, so the first query keeps its permit.
    let scorer = Arc::clone(&world.scorer);
    let mut first = Box::pin(scorer.score(Rpc::Score, Ok(large_query()), None));
    assert!(futures::poll!(first.as_mut()).is_pending());

    let tokens = || ScoreQuery::new("m", Input::Tokens(vec![1]));
    fails(
        &world,
        tokens(),
        FailureKind::Busy,
        "1 queries are in flight",
    )
    .await;

    drop(first);
    assert!(
        world.score(tokens()).await.is_ok(),
        "the place is free again"
    );
}

#[tokio::test(start_paused = true)]
async fn query_without_a_thread_fails_naming_the_limit_that_it_would_miss() {
    let limits = ScorerSettings {
        cores: 0,
        ..ScorerSettings::default()
    };
    let world = World::with(with_tokenizer(), limits).await;

    let cases = [
        (
            Some(Duration::from_millis(20)),
            FailureKind::Busy,
            "beyond its deadline",
        ),
        (
            Some(Duration::from_secs(60)),
            FailureKind::DeadlineExceeded,
            "within 10000 ms",
        ),
        (
            None,
            FailureKind::DeadlineExceeded,
            "the scorer's own limit",
        ),
    ];

    for (timeout, kind, says) in cases {
        let failure = world
            .scorer
            .score(Rpc::Score, Ok(large_query()), timeout)
            .await
            .expect_err("late");
        assert_eq!(failure.kind, kind);
        assert!(failure.message.contains(says), "{failure} lacks {says:?}");
    }
}
