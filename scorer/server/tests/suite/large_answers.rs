//! Large answers, in which the fields that consecutive endpoints share are encoded once.

use std::sync::Arc;

use proto_api::v1::score_request::Input;
use proto_api::v1::scorer_client::ScorerClient;
use proto_api::v1::{ScoreRequest, TokenIds, Trust};
use proto_model::{Command, Incarnation, Medium};
use scorer_server::{InstanceNames, http_routes};
use serde_json::json;

use crate::common::grpc::serve;
use crate::common::http::post;
use crate::common::{World, publisher, space, stored, tokens};

async fn holds(world: &World, name: &str, rank: u32, blocks: u32) {
    let space = space("m", None, 4);
    let changes = vec![stored(&space, &tokens(1, 4 * blocks), Medium::Gpu)];
    world.publish(&publisher(name, rank), &space, changes).await;
}

#[tokio::test]
async fn endpoint_scores_are_equal_over_grpc_http_and_in_process() {
    let world = World::new().await;
    let long_name = format!("east/{}", "x".repeat(200));
    for name in ["west/[fd00::1]:80", "east/b", &long_name, "east/a"] {
        holds(&world, name, 0, 2).await;
        holds(&world, name, 300, 2).await;
    }
    holds(&world, "east/longest", 0, 3).await;

    let prompt = tokens(1, 17);
    let request_id = r#""endpoints":["#;
    let expected = world.score_tokens("m", prompt.clone()).await.endpoints;
    let routes = http_routes(Arc::clone(&world.scorer), InstanceNames::default());
    let body = json!({"model": "m", "tokens": prompt, "request_id": request_id});
    let (_, over_http) = post(&routes, "/v1/score", body).await;
    let request = ScoreRequest {
        model: "m".to_owned(),
        input: Some(Input::Tokens(TokenIds { ids: prompt })),
        ..ScoreRequest::default()
    };
    let over_grpc = ScorerClient::new(serve(&world).await).score(request).await;

    assert_eq!(expected.len(), 9);
    assert_eq!(over_grpc.unwrap().into_inner().endpoints, expected);
    let as_text = serde_json::to_string(&expected).unwrap();
    assert_eq!(
        over_http["endpoints"],
        as_text.parse::<serde_json::Value>().unwrap()
    );
    assert_eq!(over_http["request_id"], request_id);
}

#[tokio::test]
async fn endpoints_with_the_same_match_are_ordered_by_name_and_keep_their_own_trust() {
    let world = World::new().await;
    for name in ["c", "a", "b"] {
        holds(&world, name, 0, 2).await;
        world.score_tokens("m", tokens(1, 17)).await;
    }
    let gap = Command::Gap {
        publisher: publisher("b", 0),
        incarnation: Some(Incarnation(1)),
        next: 5,
    };
    world.append(gap).await;

    let scored_endpoints = world.score_tokens("m", tokens(1, 17)).await.endpoints;

    let listed = Vec::from_iter(
        scored_endpoints
            .iter()
            .map(|scored| (scored.address.as_str(), scored.trust())),
    );
    assert_eq!(
        listed,
        [
            ("a", Trust::Exact),
            ("b", Trust::Suspect),
            ("c", Trust::Exact)
        ]
    );
}
