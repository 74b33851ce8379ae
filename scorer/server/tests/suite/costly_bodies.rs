//! Bodies that cost far more than their size suggests.

use std::sync::Arc;

use axum::Router;
use axum::body::Body;
use axum::http::{Request, StatusCode};
use futures::future::join_all;
use futures::{StreamExt, stream};
use proto_api::v1::ScoreRequest;
use proto_api::v1::score_request::Input as WireInput;
use proto_api::v1::scorer_client::ScorerClient;
use proto_api::{Input, ScoreQuery, limits};
use scorer_server::{InstanceNames, ModelSettings, ModelsSettings, ScorerSettings, http_routes};
use serde_json::{Value, json};

use crate::common::grpc::serve;
use crate::common::http::{post, send};
use crate::common::{World, recorded_model};

/// Has three nested loops, each as long as the first message says.
const LOOPING: &str = "{% set turns = range(messages[0].content | int) %}\
    {% for _ in turns %}{% for _ in turns %}{% for _ in turns %}{% endfor %}.{% endfor %}{% endfor %}";

const IN_FLIGHT: usize = 4;

/// One prompt at a time gets a blocking thread, and a template's fuel has no limit.
async fn world() -> World {
    let mut source = recorded_model();
    source.options.chat_template = Some(LOOPING.to_owned());
    source.options.render.fuel = u64::MAX / 1024;
    let model = ModelSettings {
        name: "m".to_owned(),
        source: Some(source),
        ..ModelSettings::default()
    };
    let settings = ScorerSettings {
        tokenizing: 1,
        in_flight: IN_FLIGHT,
        deadline: std::time::Duration::from_secs(120),
        ..ScorerSettings::default()
    };

    let models = vec![model];
    let world = World::with(ModelsSettings { models }, settings).await;
    world.score(looping(1)).await.expect("the model loads");
    world
}

fn looping(turns: usize) -> ScoreQuery {
    let body = json!({"messages": [{"role": "user", "content": turns.to_string()}]});
    ScoreQuery::new("m", Input::Chat(body.to_string().into()))
}

fn routes_of(world: &World) -> Router {
    http_routes(Arc::clone(&world.scorer), InstanceNames::new([].into()))
}

/// The test has one thread, and the costly chat would take hours.
#[tokio::test]
async fn small_costly_chat_leaves_the_sockets_thread_and_ends_when_its_caller_leaves() {
    let world = world().await;

    let mut costly = Box::pin(world.score(looping(5_000)));
    for _ in 0..10 {
        assert!(futures::poll!(&mut costly).is_pending());
        tokio::task::yield_now().await;
    }
    assert!(world.score(looping(1)).await.is_ok());

    drop(costly);
    let next = world.score(looping(60)).await.expect("the slot is free");
    assert!(next.prompt_tokens > 0);
}

#[tokio::test]
async fn costly_chats_of_a_batch_job_leave_room_for_other_queries() {
    let world = world().await;
    let routes = routes_of(&world);
    let of_job = || {
        let body =
            json!({"model": "m", "chat": {"messages": [{"role": "user", "content": "5000"}]}});
        let request = Request::post("/v1/score").header("x-kvatlas-timeout-ms", "100000");
        send(&routes, request.body(Body::from(body.to_string())).unwrap())
    };

    let mut job = Box::pin(join_all((0..IN_FLIGHT).map(|_| of_job())));
    for _ in 0..10 * IN_FLIGHT {
        assert!(futures::poll!(&mut job).is_pending());
        tokio::task::yield_now().await;
    }

    assert_eq!(world.score(looping(1)).await.err(), None);
}

#[tokio::test]
async fn body_of_nested_lists_is_refused_with_the_limit() {
    let world = world().await;
    let nested = (0..20).fold(json!([]), |inner, _| json!([inner]));
    let chat = json!({"messages": [], "documents": vec![nested; 2000]});

    let body = json!({"model": "m", "chat": chat});
    let (status, answer) = post(&routes_of(&world), "/v1/score", body).await;

    assert_eq!(status, StatusCode::PAYLOAD_TOO_LARGE);
    assert!(answer.to_string().contains("36 times"), "{answer}");
}

#[tokio::test]
async fn completion_keeps_its_token_ids_however_short_they_are() {
    let routes = routes_of(&world().await);
    let ids = vec![7; 100_000];
    let list = json!(ids);

    for (completion, expected) in [
        (format!(r#"{{"model":"m","prompt":{list}}}"#), json!(ids)),
        (
            r#"{"model":"m","prompt":[1,2],"prompt":[3]}"#.to_owned(),
            json!([3]),
        ),
        (
            r#"{"model":"m","prompt":[1,2],"truncate_prompt_tokens":1}"#.to_owned(),
            json!([2]),
        ),
    ] {
        let body = format!(r#"{{"include_token_ids":true,"completion":{completion}}}"#);
        let request = Request::post("/v1/score").body(Body::from(body)).unwrap();
        let (status, answer) = send(&routes, request).await;

        assert_eq!(status, StatusCode::OK, "{answer}");
        assert!(answer["token_ids"] == expected);
    }
}

#[tokio::test]
async fn json_list_is_refused_at_its_first_element_beyond_the_limit() {
    let routes = routes_of(&world().await);
    let mut candidates = vec![Value::from("10.0.0.1:8000"); limits::CANDIDATES + 1];
    candidates.push(json!({"never": "read"}));

    let body = json!({"model": "m", "tokens": [1], "candidates": candidates});
    let (status, answer) = post(&routes, "/v1/score", body).await;

    assert_eq!(status, StatusCode::PAYLOAD_TOO_LARGE);
    assert_eq!(answer["field"], "candidates");
    assert!(answer.to_string().contains("at most 16384"), "{answer}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn stream_goes_on_after_a_query_with_too_many_candidates() {
    let world = world().await;
    let request = |id: &str, candidates| ScoreRequest {
        request_id: id.to_owned(),
        model: "m".to_owned(),
        input: Some(WireInput::Text("a".to_owned())),
        candidates: vec![String::new(); candidates],
        ..ScoreRequest::default()
    };
    let requests = stream::iter([request("many", 500_000), request("none", 0)]);

    let mut client = ScorerClient::new(serve(&world).await);
    let answers = client.score_stream(requests).await.unwrap().into_inner();
    let mut answers: Vec<_> = answers.map(Result::unwrap).collect().await;
    answers.sort_by(|one, other| one.request_id.cmp(&other.request_id));

    let refusal = &answers[0].error.as_ref().unwrap().message;
    assert!(refusal.contains("more than 16384"), "{refusal}");
    assert_eq!(answers[1].error, None);
}
