//! Where KV events cannot tell, an answer has estimates.

use proto_api::v1::{EndpointScore, Profile, ScoreResponse, Trust};
use proto_api::{Document, Estimation, Failure, FailureKind, Input, ScoreQuery};
use proto_model::{BlockKey, Medium};
use scorer_server::{ModelSettings, ModelsSettings, ScorerSettings};
use serde_json::{Value, json};

use crate::common::routes::Route;
use crate::common::{World, publisher, recorded_model, space, stored, tokens};

pub(crate) async fn world() -> World {
    let model = |name: &str, source| ModelSettings {
        name: name.to_owned(),
        source,
        ..ModelSettings::default()
    };
    let models = vec![model("m", Some(recorded_model())), model("bare", None)];
    World::with(ModelsSettings { models }, ScorerSettings::default()).await
}

pub(crate) fn chat(content: &Value) -> Value {
    let first = json!({"role": "system", "content": "Be brief. ".repeat(100)});
    json!({"messages": [first, {"role": "user", "content": content}]})
}

pub(crate) fn picture(url: &str) -> Value {
    json!([{"type": "image_url", "image_url": {"url": url}}])
}

/// The engine announces the first `share` of the chat's tokens.
pub(crate) async fn cache(world: &World, address: &str, body: &Value, share: f64) {
    let with_ids = ScoreQuery {
        include_token_ids: true,
        ..ScoreQuery::new("m", Input::Chat(body.to_string().into()))
    };
    let mut ids = answer(world, with_ids).await.token_ids;
    ids.truncate((ids.len() as f64 * share) as usize);

    let space = space("m", None, 4);
    let blocks = vec![stored(&space, &ids, Medium::Gpu)];
    world.publish(&publisher(address, 0), &space, blocks).await;
}

/// With three keys of the caller's.
fn query(model: &str, body: &Value) -> ScoreQuery {
    ScoreQuery {
        text_keys: Some([1, 2, 9].map(BlockKey).into()),
        ..ScoreQuery::new(model, Input::Chat(body.to_string().into()))
    }
}

/// The engine was sent a prompt with the first two of them.
async fn route(world: &World, address: &str) {
    let route = Route::estimated(vec![1, 2, 3]);
    world.record(&publisher(address, 0), route).await;
}

async fn answer(world: &World, query: ScoreQuery) -> ScoreResponse {
    world.score(query).await.expect("an answer")
}

fn estimated_blocks(answer: &ScoreResponse) -> Vec<(&str, u32)> {
    fn of(score: &EndpointScore) -> (&str, u32) {
        (&score.address, score.estimated_blocks)
    }
    answer.endpoints.iter().map(of).collect()
}

#[tokio::test]
async fn estimates_answer_a_prompt_without_tokens_and_name_the_cause() {
    let world = world().await;
    route(&world, "10.0.0.1").await;

    for (model, content, cause) in [
        ("nobody", json!("hi"), FailureKind::NotFound),
        ("bare", json!("hi"), FailureKind::FailedPrecondition),
        ("m", json!([{"type": "new"}]), FailureKind::InvalidArgument),
    ] {
        let mut answer = answer(&world, query(model, &chat(&content))).await;

        let seen = answer.no_tokens.take().map(Failure::from);
        assert_eq!(seen.map(|failure| failure.kind), Some(cause), "{content}");
        assert_eq!(estimated_blocks(&answer), [("10.0.0.1", 2)]);
    }
}

#[tokio::test]
async fn estimates_leave_a_body_that_is_no_json_an_error() {
    let query = ScoreQuery {
        estimates: true,
        ..ScoreQuery::new("m", Input::Chat("{".into()))
    };

    let refused = world().await.score(query).await.expect_err("no JSON");

    assert_eq!(refused.kind, FailureKind::InvalidArgument);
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
            (seen.prompt_tokens, seen.no_tokens),
            (expected.prompt_tokens, expected.no_tokens)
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
async fn estimates_by_the_callers_keys_work_with_any_input_and_prove_no_token() {
    let world = world().await;
    route(&world, "10.0.0.1").await;
    let body = chat(&json!("hi"));
    let ids = ScoreQuery {
        input: Input::Tokens(tokens(1, 300)),
        ..query("m", &body)
    };
    let estimation = ScoreQuery {
        estimation: Some(Estimation::default()),
        ..query("m", &body)
    };

    for mut query in [query("m", &body), ids, query("bare", &body), estimation] {
        query.candidates = vec!["10.0.0.1".parse().unwrap()];

        let answer = answer(&world, query).await;

        let score = &answer.endpoints[0];
        let two_thirds = answer.estimated_prompt_tokens * 2 / 3;
        assert!(two_thirds >= 100 && answer.ticket.is_empty());
        assert_eq!(
            (score.estimated_tokens, score.weighted_tokens()),
            (two_thirds, two_thirds)
        );
        assert_eq!((score.reusable_tokens, score.matched_tokens), (0, 0));
        assert_eq!(
            (score.trust(), score.profile()),
            (Trust::Estimated, Profile::Text)
        );
    }
}

#[tokio::test]
async fn complete_events_overrule_estimates_however_the_endpoints_are_chosen() {
    let (world, body) = (world().await, chat(&json!("hi")));
    // The first engine has evicted the prompt, the second has no events, and the third has a little of it.
    let space = space("m", None, 4);
    let other = vec![stored(&space, &tokens(1, 4), Medium::Gpu)];
    world
        .publish(&publisher("10.0.0.1", 0), &space, other)
        .await;
    route(&world, "10.0.0.1").await;
    route(&world, "10.0.0.2").await;
    cache(&world, "10.0.0.3", &body, 0.25).await;

    let [evicted, silent, short] = [("10.0.0.1", 0), ("10.0.0.2", 2), ("10.0.0.3", 0)];
    for (candidates, best_holders, limit, expected) in [
        ("", 0, None, &[silent, short][..]),
        ("", 0, Some(1), &[silent]),
        ("10.0.0.1", 0, None, &[evicted]),
        ("10.0.0.1 10.0.0.2", 0, None, &[silent, evicted]),
        ("", 2, None, &[silent, short, evicted]),
    ] {
        let names = candidates.split_whitespace();
        let query = ScoreQuery {
            candidates: names.map(|name| name.parse().unwrap()).collect(),
            best_holders,
            limit,
            ..query("m", &body)
        };

        let answer = answer(&world, query).await;

        let case = format!("{candidates}, {best_holders}, {limit:?}");
        assert_eq!(estimated_blocks(&answer), expected, "{case}");
        assert_eq!(
            answer.estimated_prompt_tokens > 0,
            expected.contains(&silent),
            "{case}"
        );
    }
}

#[tokio::test]
async fn estimate_after_a_picture_counts_only_if_the_text_before_it_is_cached() {
    let (world, body) = (world().await, chat(&picture("http://a/b")));
    for (address, share) in [("10.0.0.1", 1.0), ("10.0.0.2", 0.5)] {
        cache(&world, address, &body, share).await;
        route(&world, address).await;
    }

    let answer = answer(&world, query("m", &body)).await;

    assert_eq!(
        estimated_blocks(&answer),
        [("10.0.0.1", 2), ("10.0.0.2", 0)]
    );
    assert_eq!(answer.endpoints[0].trust(), Trust::Exact);
}
