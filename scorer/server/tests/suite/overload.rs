//! More callers than one thread can answer, through each front end.

use std::sync::Arc;
use std::time::Duration;

use axum::body::Body;
use axum::http::Request;
use futures::{SinkExt, StreamExt, stream};
use proto_api::llmd::GetPodScoresRequest;
use proto_api::llmd::indexer_service_client::IndexerServiceClient;
use proto_api::v1::ScoreRequest;
use proto_api::v1::score_request::Input;
use proto_api::v1::scorer_client::ScorerClient;
use proto_api::{FailureKind, ScoreQuery};
use scorer_server::{
    InstanceNames, ModelSettings, ModelsSettings, Rpc, ScorerSettings, http_routes,
};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::timeout;
use tonic::Code;

use crate::common::grpc::serve;
use crate::common::http::send;
use crate::common::{World, recorded_model};

/// Each waits for its answer. Their queries together take far longer than a scorer lets any wait.
const CALLERS: usize = 300;

/// After this a test is taken to hang.
const PATIENCE: Duration = Duration::from_secs(120);

const SHORT_OF_CPU: &str = "short of CPU time";

async fn world_with(cores: usize) -> World {
    let model = ModelSettings {
        name: "m".to_owned(),
        source: Some(recorded_model()),
        ..ModelSettings::default()
    };
    let models = vec![model];
    let settings = ScorerSettings {
        cores,
        ..ScorerSettings::default()
    };
    let world = World::with(ModelsSettings { models }, settings).await;

    world.score(small_query()).await.expect("the model loads");
    world
}

fn small_query() -> ScoreQuery {
    ScoreQuery::new("m", proto_api::Input::Text("hello there".to_owned()))
}

/// The number keeps the text out of the token cache.
fn new_text(number: usize) -> String {
    format!("{number} hello there ").repeat(2000)
}

fn request(number: usize, text: String) -> ScoreRequest {
    ScoreRequest {
        request_id: number.to_string(),
        model: "m".to_owned(),
        input: Some(Input::Text(text)),
        ..ScoreRequest::default()
    }
}

/// Keeps all callers busy until one of them fails.
async fn first_failure<F, E: Send + 'static>(call: impl Fn(usize) -> F) -> E
where
    F: Future<Output = Result<(), E>> + Send + 'static,
{
    let mut calls: JoinSet<_> = (0..CALLERS).map(&call).collect();
    let calling = async {
        let mut number = CALLERS;
        loop {
            let ended = calls.join_next().await.expect("callers");
            if let Err(failure) = ended.expect("no panic") {
                return failure;
            }
            calls.spawn(call(number));
            number += 1;
        }
    };
    timeout(PATIENCE, calling).await.expect("a refusal")
}

#[tokio::test]
async fn overloaded_scorer_refuses_unary_calls() {
    let world = world_with(1).await;
    let client = ScorerClient::new(serve(&world).await);

    let refusal = first_failure(|number| {
        let mut client = client.clone();
        async move {
            client
                .score(request(number, new_text(number)))
                .await
                .map(drop)
        }
    });
    let status = refusal.await;

    assert_eq!(status.code(), Code::ResourceExhausted, "{status}");
    assert!(status.message().contains(SHORT_OF_CPU), "{status}");
}

#[tokio::test]
async fn overloaded_scorer_refuses_queries_of_a_stream_and_answers_later_ones() {
    let world = world_with(1).await;
    let mut client = ScorerClient::new(serve(&world).await);
    let (mut queries, requests) = futures::channel::mpsc::channel(CALLERS);
    let answers = client.score_stream(requests).await;
    let mut answers = answers.expect("open").into_inner();

    let asking = async {
        let mut was_refused = false;
        for number in 0..usize::MAX {
            let query = request(number, new_text(number));
            queries.feed(query).await.expect("open");
            if number < CALLERS {
                continue;
            }

            let answer = answers.message().await.expect("open").expect("an answer");
            assert!(!answer.request_id.is_empty());
            match answer.error {
                Some(error) => {
                    assert!(error.message.contains(SHORT_OF_CPU), "{error:?}");
                    was_refused = true;
                }
                None if was_refused => return,
                None => {}
            }
        }
    };

    timeout(PATIENCE, asking).await.expect("a refusal");
}

#[tokio::test]
async fn overloaded_scorer_refuses_http_queries() {
    let world = world_with(1).await;
    let routes = http_routes(Arc::clone(&world.scorer), InstanceNames::new([].into()));

    let refusal = first_failure(|number| {
        let routes = routes.clone();
        let body = json!({"model": "m", "text": new_text(number)}).to_string();
        let request = Request::post("/v1/score").body(Body::from(body));
        async move {
            match send(&routes, request.expect("valid")).await {
                (status, _) if status == 200 => Ok(()),
                failure => Err(failure),
            }
        }
    });
    let (status, body) = refusal.await;

    assert_eq!(status, 429, "{body}");
    assert!(body.to_string().contains(SHORT_OF_CPU), "{body}");
}

#[tokio::test]
async fn other_dialects_wait_in_the_queue_and_are_refused_unparsed() {
    let world = world_with(0).await;
    let routes = http_routes(Arc::clone(&world.scorer), InstanceNames::new([].into()));
    let mut client = IndexerServiceClient::new(serve(&world).await);
    let post = async |path: &str| {
        let request = Request::post(path).body(Body::from("no JSON"));
        send(&routes, request.expect("valid")).await.0
    };

    // Without a thread, only further arrivals make the scorer look at its queue.
    let arrivals = stream::repeat(()).for_each(|()| async {
        let _ = timeout(Duration::from_millis(100), post("/v1/score")).await;
        tokio::task::yield_now().await;
    });
    let calls = async {
        tokio::join!(
            client.get_pod_scores(GetPodScoresRequest::default()),
            post("/query"),
            post("/query_by_hash")
        )
    };
    let (pods, query, by_hash) = tokio::select! {
        ended = calls => ended,
        () = arrivals => unreachable!("endless"),
    };

    assert_eq!(pods.expect_err("refused").code(), Code::ResourceExhausted);
    assert_eq!(query, 429);
    assert_eq!(by_hash, 429);
}

#[tokio::test]
async fn waiting_large_prompts_do_not_hold_up_a_small_one() {
    let world = world_with(0).await;
    let large = || {
        Ok(ScoreQuery::new(
            "m",
            proto_api::Input::Tokens(vec![1; 20_000]),
        ))
    };
    let mut waiting = Vec::new();
    let refusal = loop {
        let mut call = world.scorer.score(Rpc::Score, large(), None);
        match futures::poll!(&mut call) {
            std::task::Poll::Ready(result) => break result.expect_err("no thread"),
            std::task::Poll::Pending => waiting.push(call),
        }
    };

    let answer = world
        .score(small_query())
        .await
        .expect("scored on the spot");

    assert_eq!(answer.prompt_tokens, 4);
    assert_eq!(refusal.kind, FailureKind::Busy);
    assert_eq!(waiting.len(), 224);
}
