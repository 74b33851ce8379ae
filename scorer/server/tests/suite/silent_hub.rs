//! Queries for a model whose hub never answers, beside queries that need no hub.

use std::net::TcpListener;
use std::time::Duration;

use futures::{StreamExt, stream};
use proto_api::v1::score_request::Input;
use proto_api::v1::scorer_client::ScorerClient;
use proto_api::v1::{ScoreRequest, TokenIds};
use proto_api::{ScoreQuery, limits};
use proto_model::Medium;
use scorer_prompt::{HubSettings, LibrarySettings, UnlistedModelPolicy};
use scorer_server::{Rpc, ScorerSettings};
use tempfile::TempDir;
use tonic::{Code, Request};

use crate::common::grpc::serve;
use crate::common::{World, publisher, space, stored, tokens};

const MODEL: &str = "org/model";

async fn world() -> (World, TcpListener, TempDir) {
    let hub = TcpListener::bind("127.0.0.1:0").expect("a free port");
    let cache = tempfile::tempdir().expect("a folder");
    let library = LibrarySettings {
        unlisted: UnlistedModelPolicy::Download,
        hub: HubSettings {
            endpoint: format!("http://{}", hub.local_addr().expect("bound")),
            cache: cache.path().to_owned(),
            offline: false,
            ..Default::default()
        },
        ..Default::default()
    };
    let settings = ScorerSettings {
        deadline: Duration::from_secs(30),
        ..Default::default()
    };
    let world = World::with_library(
        Default::default(),
        settings,
        Default::default(),
        Default::default(),
        library,
    );
    world.follow();

    let space = space(MODEL, None, 4);
    let changes = vec![stored(&space, &tokens(1, 4), Medium::Gpu)];
    world
        .publish(&publisher("east/10.0.0.1:8000", 0), &space, changes)
        .await;
    (world, hub, cache)
}

fn text(bytes: usize) -> ScoreRequest {
    ScoreRequest {
        request_id: "text".to_owned(),
        model: MODEL.to_owned(),
        input: Some(Input::Text("a".repeat(bytes))),
        ..Default::default()
    }
}

fn token_ids() -> ScoreRequest {
    ScoreRequest {
        request_id: "ids".to_owned(),
        input: Some(Input::Tokens(TokenIds { ids: tokens(1, 4) })),
        ..text(0)
    }
}

#[tokio::test]
async fn unresponsive_hub_does_not_exhaust_query_permits() {
    let (world, _hub, _cache) = world().await;
    let score = |request| {
        let query = ScoreQuery::try_from(request).map_err(Into::into);
        world.scorer.score(Rpc::Score, query, None)
    };

    let mut waiting = Vec::new();
    for _ in 0..world.scorer.settings().in_flight {
        let mut query = score(text(1));
        if futures::poll!(&mut query).is_pending() {
            waiting.push(query);
        }
    }

    assert!(!waiting.is_empty());
    assert_eq!(score(token_ids()).await.err(), None);
}

#[tokio::test]
async fn silent_hub_does_not_hold_up_a_stream() {
    let (world, _hub, _cache) = world().await;
    let mut requests = vec![text(1); 100];
    requests.push(token_ids());

    let mut client = ScorerClient::new(serve(&world).await);
    let answers = client.score_stream(stream::iter(requests)).await;
    let mut answers = answers.expect("opens").into_inner();

    // Only the last request succeeds.
    while let Some(error) = answers.next().await.expect("more").expect("open").error {
        assert!(error.loading, "{error:?}");
    }
}

#[tokio::test]
async fn failed_grpc_call_is_counted_once_in_whichever_layer_it_fails() {
    let (world, _hub, _cache) = world().await;
    let mut client = ScorerClient::new(serve(&world).await);
    let totals = || world.scorer.metrics().totals();

    let mut late = Request::new(text(1));
    late.set_timeout(Duration::from_secs(2));
    client.score(late).await.expect_err("late");
    while totals().calls == 0 {
        tokio::task::yield_now().await;
    }
    client
        .score(ScoreRequest::default())
        .await
        .expect_err("no prompt");
    let too_large = client.score(text(2 * limits::MESSAGE_BYTES)).await;

    assert_eq!(
        too_large.expect_err("large").code(),
        Code::ResourceExhausted
    );
    assert_eq!((totals().calls, totals().rejected), (3, 2));
}
