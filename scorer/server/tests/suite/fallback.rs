//! One call answers by text where a prompt has no tokens.

use proto_api::v1::{Profile, ScoreResponse};
use proto_api::{Document, Estimation, Failure, FailureKind, Input, PromptExtent, ScoreQuery};
use proto_model::{BlockKey, Medium};
use scorer_server::{ModelSettings, ModelsSettings, ScorerSettings};
use serde_json::{Value, json};

use crate::common::routes::Route;
use crate::common::{World, publisher, recorded_model, space, stored, tokens};

async fn world() -> World {
    let model = |name: &str, source| ModelSettings {
        name: name.to_owned(),
        source,
        ..ModelSettings::default()
    };
    let models = vec![model("m", Some(recorded_model())), model("bare", None)];
    World::with(ModelsSettings { models }, ScorerSettings::default()).await
}

fn chat(content: &Value) -> Value {
    let first = json!({"role": "system", "content": "Be brief. ".repeat(20)});
    json!({"messages": [first, {"role": "user", "content": content}]})
}

fn query(model: &str, body: &Value) -> ScoreQuery {
    ScoreQuery {
        fallback: Some(Estimation::default()),
        include_route_keys: true,
        ..ScoreQuery::new(model, Input::Chat(body.to_string().into()))
    }
}

async fn answer(world: &World, query: ScoreQuery) -> ScoreResponse {
    world.score(query).await.expect("an answer")
}

#[tokio::test]
async fn text_fallback_returns_estimation_keys_and_names_the_cause() {
    let world = world().await;
    let picture = json!([{"type": "image_url", "image_url": {"url": "http://a/b"}}]);

    for (model, content, cause) in [
        ("nobody", json!("hi"), Some(FailureKind::NotFound)),
        ("bare", json!("hi"), Some(FailureKind::FailedPrecondition)),
        (
            "m",
            json!([{"type": "new"}]),
            Some(FailureKind::InvalidArgument),
        ),
        ("m", picture, None),
    ] {
        let mut query = query(model, &chat(&content));
        let mut both = answer(&world, query.clone()).await;
        query.estimation = query.fallback.take();
        let expected = answer(&world, query).await.route_keys;

        assert_eq!(expected[0].profile(), Profile::Text);
        let seen = both.no_tokens.take().map(Failure::from);
        assert_eq!(seen.map(|failure| failure.kind), cause, "{content}");
        if cause.is_none() {
            assert_eq!(both.prompt_extent(), PromptExtent::UntilMedia);
            both = *both.by_text.expect("the rest by its text");
        }
        assert_eq!(both.route_keys, expected, "{content}");
    }

    let whole = answer(&world, query("m", &chat(&json!("hi")))).await;
    assert!(whole.prompt_tokens > 0 && whole.no_tokens.is_none() && whole.by_text.is_none());

    let refused = world.score(query("m", &json!({}))).await;
    assert_eq!(
        refused.expect_err("no messages").kind,
        FailureKind::InvalidArgument
    );
}

#[tokio::test]
async fn preparsed_body_scores_like_its_bytes_with_and_without_a_tokenizer() {
    let (world, body) = (world().await, chat(&json!("hi")));
    for model in ["m", "bare", "nobody"] {
        let expected = answer(&world, query(model, &body)).await;
        // Parsing these bytes would fail.
        let parsed = ScoreQuery {
            document: Document::new(body.as_object().cloned()),
            input: Input::Chat("{".into()),
            ..query(model, &body)
        };

        let seen = answer(&world, parsed).await;
        assert_eq!(
            (seen.prompt_tokens, seen.route_keys),
            (expected.prompt_tokens, expected.route_keys)
        );
    }
}

#[tokio::test]
async fn model_is_routes_only_until_any_engine_sends_an_event() {
    let world = world().await;
    answer(&world, query("m", &chat(&json!("hi")))).await;
    let scoring = world.scorer.scoring();
    assert!(scoring.has_only_routes("m"));
    assert!(!scoring.has_only_routes("bare"), "estimated routes last");

    let space = space("another", None, 4);
    let blocks = vec![stored(&space, &tokens(1, 4), Medium::Gpu)];
    world
        .publish(&publisher("10.0.0.1", 0), &space, blocks)
        .await;
    assert!(!scoring.has_only_routes("m"));
}

#[tokio::test]
async fn candidates_without_events_get_their_estimate_in_the_same_call() {
    let world = world().await;
    let mut query = query("m", &chat(&json!("hi")));
    query.candidates = vec!["10.0.0.1".parse().unwrap()];
    assert!(answer(&world, query.clone()).await.by_text.is_some());

    let space = space("m", None, 4);
    let blocks = vec![stored(&space, &tokens(1, 4), Medium::Gpu)];
    world
        .publish(&publisher("10.0.0.1", 0), &space, blocks)
        .await;
    assert!(answer(&world, query).await.by_text.is_none());
}

#[tokio::test]
async fn text_keys_find_their_routes_in_one_call_with_any_input() {
    let world = world().await;
    world
        .record(&publisher("10.0.0.1", 0), Route::estimated(vec![1, 2, 3]))
        .await;
    let body = chat(&json!("hi"));
    let estimation = ScoreQuery {
        estimation: Some(Estimation::default()),
        ..query("m", &body)
    };

    for (case, mut query, has_tokens) in [
        ("a chat", query("m", &body), true),
        (
            "token ids",
            ScoreQuery::new("m", Input::Tokens(tokens(1, 8))),
            true,
        ),
        ("no tokenizer", query("bare", &body), false),
        ("estimation", estimation, false),
    ] {
        query.candidates = vec!["10.0.0.1".parse().unwrap()];
        query.text_keys = Some([1, 2, 9].map(BlockKey).into());

        let mut by_text = answer(&world, query).await;
        if has_tokens {
            by_text = *by_text.by_text.expect(case);
        }

        let scored = &by_text.endpoints[0];
        assert_eq!((scored.matched_blocks, scored.block_size), (2, 0), "{case}");
    }
}

#[tokio::test]
async fn text_keys_are_looked_up_only_if_an_endpoint_may_lack_events() {
    let world = world().await;
    let space = space("m", None, 4);
    let blocks = vec![stored(&space, &tokens(1, 4), Medium::Gpu)];
    world
        .publish(&publisher("10.0.0.1", 0), &space, blocks)
        .await;
    world
        .record(&publisher("10.0.0.2", 0), Route::estimated(vec![1]))
        .await;

    for (candidates, best_holders, key, is_looked_up) in [
        ("10.0.0.1", 0, 1, false),
        ("10.0.0.1 10.0.0.2", 0, 1, true),
        ("10.0.0.1 10.0.0.3", 0, 1, true),
        ("10.0.0.1", 4, 1, true),
        ("10.0.0.1", 4, 2, false),
    ] {
        let query = ScoreQuery {
            candidates: candidates
                .split(' ')
                .map(|name| name.parse().unwrap())
                .collect(),
            best_holders,
            text_keys: Some(vec![BlockKey(key)]),
            ..query("m", &chat(&json!("hi")))
        };

        let by_text = answer(&world, query).await.by_text;

        assert_eq!(
            by_text.is_some(),
            is_looked_up,
            "{candidates}, {best_holders}, {key}"
        );
    }
}
