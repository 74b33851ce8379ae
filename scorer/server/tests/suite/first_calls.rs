//! What a new caller sends first: a very short prompt, or a prompt in the wrong field.

use std::sync::Arc;

use axum::http::StatusCode;
use proto_api::llmd::GetPodScoresRequest;
use proto_api::llmd::indexer_service_client::IndexerServiceClient;
use proto_api::v1::block_keys::Form;
use proto_api::v1::score_request::Input;
use proto_api::v1::scorer_client::ScorerClient;
use proto_api::v1::{BlockKeys, ScoreRequest, TokenIds};
use proto_model::Medium;
use scorer_server::{InstanceNames, ModelSettings, ModelsSettings, ScorerSettings, http_routes};
use serde_json::json;
use tonic::Code;

use crate::common::grpc::serve;
use crate::common::http::{post, two_instances};
use crate::common::{World, publisher, recorded_model, space, stored, tokens};

const BLOCK_SIZE: u32 = 64;
const ENGINE: &str = "10.0.0.1:8000";

async fn one_engine() -> World {
    let models = vec![ModelSettings {
        name: "m".to_owned(),
        source: Some(recorded_model()),
        ..ModelSettings::default()
    }];
    let world = World::with(ModelsSettings { models }, ScorerSettings::default()).await;

    let space = space("m", None, BLOCK_SIZE);
    let blocks = vec![stored(&space, &tokens(1, 128), Medium::Gpu)];
    world.publish(&publisher(ENGINE, 0), &space, blocks).await;
    world
}

fn request(input: Input) -> ScoreRequest {
    ScoreRequest {
        request_id: "1".to_owned(),
        model: "m".to_owned(),
        input: Some(input),
        ..ScoreRequest::default()
    }
}

fn short_prompts() -> Vec<Input> {
    let chat = r#"{"messages": [{"role": "user", "content": "Hi"}], "max_tokens": 1}"#;
    let no_keys = |form: Form, prompt_tokens| {
        Input::Keys(BlockKeys {
            values: Vec::new(),
            block_size: BLOCK_SIZE,
            form: form.into(),
            prompt_tokens,
        })
    };

    vec![
        Input::Text(String::new()),
        Input::Text("Hi".to_owned()),
        Input::Tokens(TokenIds { ids: Vec::new() }),
        Input::dense(&[]),
        Input::dense(&tokens(1, 63)),
        Input::Chat(chat.into()),
        Input::Messages(chat.into()),
        Input::Completion(r#"{"prompt": "Hi"}"#.into()),
        Input::Responses(r#"{"input": "Hi"}"#.into()),
        no_keys(Form::Key, 0),
        no_keys(Form::Rolling, 5),
        no_keys(Form::Local, 0),
    ]
}

#[tokio::test]
async fn short_prompt_gets_an_empty_answer_over_grpc_and_on_a_stream() {
    let world = one_engine().await;
    let mut client = ScorerClient::new(serve(&world).await);

    for request in short_prompts().into_iter().map(request) {
        let name = format!("{request:?}");

        let unary = client.score(request.clone()).await.expect(&name);
        let stream = client.score_stream(futures::stream::iter([request])).await;
        let streamed = stream.expect(&name).into_inner().message().await;

        for answer in [unary.into_inner(), streamed.expect(&name).expect(&name)] {
            assert_eq!(answer.error, None, "{name}");
            assert_eq!(answer.endpoints, [], "{name}");
        }
    }
}

#[tokio::test]
async fn short_prompt_lists_its_candidates_with_a_score_of_zero() {
    let world = one_engine().await;
    let mut client = ScorerClient::new(serve(&world).await);

    for input in short_prompts() {
        let request = ScoreRequest {
            candidates: vec![ENGINE.to_owned()],
            best_holders: 2,
            held_prefix_only: true,
            include_route_keys: true,
            include_servable: true,
            include_trace: true,
            ..request(input)
        };
        let name = format!("{request:?}");

        let answer = client.score(request).await.expect(&name).into_inner();

        let scored_endpoints = answer.endpoints.iter();
        let scored_endpoints: Vec<_> = scored_endpoints
            .map(|scored| (scored.reusable_tokens, scored.score))
            .collect();
        assert_eq!(scored_endpoints, [(0, 0.0)], "{name}");
        assert_eq!(answer.route_keys, [], "{name}");
    }
}

#[tokio::test]
async fn short_prompt_gets_no_pod_scores() {
    let world = one_engine().await;
    let mut client = IndexerServiceClient::new(serve(&world).await);

    for prompt in ["", "Hi"] {
        let request = GetPodScoresRequest {
            prompt: prompt.to_owned(),
            model_name: "m".to_owned(),
            pod_identifiers: Vec::new(),
        };

        let answer = client.get_pod_scores(request).await.expect(prompt);

        assert_eq!(answer.into_inner().scores, []);
    }
}

#[tokio::test]
async fn empty_prompt_gets_an_empty_answer_over_http_without_a_tokenizer() {
    let (_world, routes) = two_instances().await;

    for mut body in [
        json!({"text": ""}),
        json!({"text": "", "estimation": {}}),
        json!({"tokens": []}),
        json!({"token_ids_le": ""}),
        json!({"keys": {"values": [], "form": "local"}}),
    ] {
        body["model"] = "llama-3-8b".into();

        let (_, reply) = post(&routes, "/v1/score", body.clone()).await;

        assert_eq!(reply["endpoints"], json!([]), "{body}: {reply}");
    }
}

#[tokio::test]
async fn empty_prompt_matches_nothing_in_the_dialects_of_dynamo_and_mooncake() {
    let world = one_engine().await;
    let routes = http_routes(Arc::clone(&world.scorer), InstanceNames::default());

    for path in ["/query", "/query_by_hash"] {
        let dynamo = json!({"model_name": "m", "token_ids": [], "block_hashes": []});
        let (_, reply) = post(&routes, path, dynamo).await;
        assert_eq!(reply["scores"], json!({}), "{reply}");

        let mooncake = json!({"model": "m", "block_size": 64, "token_ids": [], "seq_hashes": []});
        let (_, reply) = post(&routes, path, mooncake).await;
        assert_eq!(reply["default"][ENGINE]["longest_matched"], 0, "{reply}");
    }
}

#[tokio::test]
async fn misplaced_prompt_is_told_the_right_field_over_http() {
    let (_world, routes) = two_instances().await;
    let turns = json!([{"role": "user", "content": "secret"}]);

    for (mut body, advice) in [
        (json!({"messages": turns}), "in `chat`"),
        (json!({"messages": turns, "max_tokens": 5}), r#"{"chat": {"#),
        (json!({"chat": turns}), r#"as {"messages": [...]}"#),
        (json!({"chat": "secret"}), "in `text`"),
        (json!({"chat": {"prompt": "secret"}}), "in `completion`"),
        (json!({"chat": {"input": "secret"}}), "in `responses`"),
        (json!({"completion": {"messages": turns}}), "in `chat`"),
        (json!({"prompt": "secret"}), "in `text`"),
        (json!({"input": "secret"}), "in `responses`"),
        (json!({"token_ids": [1]}), "in `tokens`"),
        (json!({"text": [1]}), "in `tokens`"),
        (json!({"tokens": "secret"}), "in `text`"),
        (json!({"tokens": {"ids": [1]}}), "[1, 2, 3]"),
        (json!({"keys": [1]}), r#"{"values": "#),
        (json!({"model_name": "m"}), "in `model`"),
        (json!({"endpoints": [ENGINE]}), "in `candidates`"),
    ] {
        body["model"] = "llama-3-8b".into();

        let (status, reply) = post(&routes, "/v1/score", body.clone()).await;

        assert_eq!(status, StatusCode::BAD_REQUEST, "{body}: {reply}");
        let message = reply["error"].as_str().expect("a message");
        assert!(message.contains(advice), "{body}: {message}");
        assert!(!message.contains("secret"), "{message}");
    }
}

#[tokio::test]
async fn misplaced_prompt_is_told_the_right_field_over_grpc() {
    let world = one_engine().await;
    let mut client = ScorerClient::new(serve(&world).await);

    for (input, advice) in [
        (
            Input::Messages(r#" [{"role": "user"}]"#.into()),
            "in `chat`",
        ),
        (Input::Completion("Hi".into()), "in `text`"),
    ] {
        let status = client.score(request(input)).await.expect_err(advice);

        assert_eq!(status.code(), Code::InvalidArgument);
        assert!(status.message().contains(advice), "{status}");
    }
}
