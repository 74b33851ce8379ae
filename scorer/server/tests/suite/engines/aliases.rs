//! `Score` takes the names that `Pick` takes. Nothing follows these engines, so none is called.

use std::sync::Arc;

use common_engine::{BaseUrl, EngineDescription, EngineKind};
use proto_api::v1::ScoreResponse;
use proto_api::{Input, ScoreQuery};
use proto_model::Medium;
use serde_json::json;

use super::described::described;
use crate::common::{World, publisher, space, stored, tokens};

fn engine(name: &str, url: &str, address: &str) -> Arc<EngineDescription> {
    let plain = described(address.parse().unwrap(), EngineKind::Vllm, None, &json!([]));
    let mut engine = EngineDescription::clone(&plain[0]);
    engine.name = name.to_owned();
    engine.location.url = BaseUrl::of_uri(&url.parse().unwrap()).unwrap();
    Arc::new(engine)
}

async fn world() -> World {
    let world = World::new().await;
    let space = space("m", None, 4);
    for address in ["127.0.0.1:1", "127.0.0.2:1", "127.0.0.3:1", "own-name"] {
        let blocks = vec![stored(&space, &tokens(1, 8), Medium::Gpu)];
        world.publish(&publisher(address, 0), &space, blocks).await;
    }

    let trusted = vec![
        engine("ns/pod", "https://engine.test/one", "127.0.0.1:1"),
        engine("own-name", "http://set.test:1", "127.0.0.2:1"),
        engine("c", "http://set.test:1", "127.0.0.3:1"),
        engine("no-events", "http://set.test:1", "127.0.0.4:1"),
        engine("no-events", "http://set.test:1", "127.0.0.5:1"),
    ];
    let untrusted = vec![engine("stranger", "http://other.test", "127.0.0.1:1")];
    world.scorer.engines().describe_remote(trusted, untrusted);
    world
}

async fn score(world: &World, candidate: &str) -> ScoreResponse {
    let mut query = ScoreQuery::new("m", Input::Tokens(tokens(1, 9)));
    query.candidates = vec![candidate.parse().expect(candidate)];
    world.score(query).await.unwrap()
}

#[tokio::test]
async fn candidate_aliases_resolve_to_engines_and_are_echoed() {
    let world = world().await;

    for (name, addresses) in [
        ("http://127.0.0.1:1/v1", "127.0.0.1:1"),
        ("127.0.0.1:1/v1", "127.0.0.1:1"),
        ("localhost:1", "127.0.0.1:1"),
        ("http://localhost:1/v1/", "127.0.0.1:1"),
        ("ns/pod", "127.0.0.1:1"),
        ("ns/pod#0", "127.0.0.1:1"),
        ("https://engine.test/one/v1", "127.0.0.1:1"),
        ("set.test:1", "127.0.0.2:1 127.0.0.3:1"),
    ] {
        let answer = score(&world, name).await;

        let scored_endpoints = || answer.endpoints.iter();
        let found: Vec<_> = scored_endpoints()
            .map(|scored| scored.address.as_str())
            .collect();
        assert_eq!(found.join(" "), addresses, "{name}");
        assert!(
            scored_endpoints()
                .all(|scored| scored.candidate == name && scored.reusable_tokens == 8)
        );
        assert!(answer.unknown_candidates.is_empty(), "{name}");
    }
}

#[tokio::test]
async fn unmatched_aliases_are_unknown_and_index_names_take_precedence() {
    let world = world().await;
    for name in [
        "stranger",
        "no-events",
        "ns/pod#1",
        "localhost:2",
        "https://engine.test/two",
    ] {
        let answer = score(&world, name).await;
        assert!(answer.endpoints.is_empty(), "{name}");
        assert_eq!(answer.unknown_candidates, [name]);
    }

    let answer = score(&world, "own-name").await;
    assert_eq!(answer.endpoints[0].address, "own-name");
}
