//! A query whose answer does not grow with the fleet.

use std::collections::BTreeSet;

use prost::Message;
use proto_api::v1::ScoreResponse;
use proto_api::{Input, ScoreQuery};
use proto_model::Medium;

use crate::common::{World, publisher, reusable, space, stored, tokens};

async fn holds(world: &World, address: &str, rank: u32, blocks: u32, medium: Medium) {
    let space = space("m", None, 4);
    let changes = vec![stored(&space, &tokens(1, 4 * blocks), medium)];
    world
        .publish(&publisher(address, rank), &space, changes)
        .await;
}

async fn best(world: &World, count: usize, seed: u64, candidates: &[String]) -> ScoreResponse {
    let query = ScoreQuery {
        best_holders: count,
        seed,
        candidates: candidates.iter().map(|it| it.parse().unwrap()).collect(),
        ..ScoreQuery::new("m", Input::Tokens(tokens(1, 41)))
    };
    world.score(query).await.expect("an answer")
}

#[tokio::test]
async fn best_holders_are_listed_with_all_ranks_beside_the_candidates() {
    let world = World::new().await;
    holds(&world, "a", 0, 9, Medium::Gpu).await;
    holds(&world, "a", 1, 1, Medium::Gpu).await;
    holds(&world, "on-disk", 0, 10, Medium::Disk).await;
    holds(&world, "b", 0, 6, Medium::Gpu).await;
    holds(&world, "named", 0, 2, Medium::Gpu).await;
    let answer = best(&world, 2, 0, &["named".into(), "unknown".into()]).await;
    let expected = [("a#0", 36), ("b#0", 24), ("named#0", 8), ("a#1", 4)];
    assert_eq!(reusable(&answer), expected.map(|(at, n)| (at.into(), n)));
    assert_eq!(answer.unknown_candidates, ["unknown"]);
    assert_eq!(answer.unlisted_blocks, Some(10));

    for name in ["a", "a#0"] {
        let answer = best(&world, 1, 0, &[name.into()]).await;
        let both_ranks = [("a#0".into(), 36), ("a#1".into(), 4)];
        assert_eq!(reusable(&answer), both_ranks, "{name}");
    }

    let all = best(&world, 4, 0, &[]).await;
    assert_eq!((all.endpoints.len(), all.unlisted_blocks), (5, Some(0)));
    assert_eq!(best(&world, 0, 0, &[]).await.unlisted_blocks, None);
    let unheld = ScoreQuery {
        best_holders: 2,
        include_unmatched: true,
        ..ScoreQuery::new("m", Input::Tokens(tokens(2, 41)))
    };
    assert_eq!(world.score(unheld).await.expect("an answer").endpoints, []);
}

#[tokio::test]
async fn best_holders_break_ties_by_seed_and_keep_the_response_small() {
    let world = World::new().await;
    let address = |number: u32| format!("10.200.200.{number}:8000");
    for number in 0..200 {
        let blocks = if number == 150 { 8 } else { 5 };
        holds(&world, &address(number), 0, blocks, Medium::Gpu).await;
    }
    let named: Vec<_> = (100..124).map(address).collect();
    // Candidates that hold as much as others leave room only for a better holder.
    assert_eq!(best(&world, 16, 0, &named).await.endpoints.len(), 25);
    let largest = best(&world, 40, 0, &named).await.encoded_len();
    assert!(largest < 4000, "{largest}");
    let mut seen = BTreeSet::new();
    for seed in 1..=250 {
        let answer = best(&world, 16, seed, &named[..4]).await;
        assert_eq!(answer.endpoints[0].address, address(150));
        assert_eq!(answer.endpoints.len(), 16);
        seen.extend(answer.endpoints.into_iter().map(|scored| scored.address));
    }
    assert_eq!(seen.len(), 200);
    let (one, same) = (
        best(&world, 16, 7, &[]).await,
        best(&world, 16, 7, &[]).await,
    );
    assert_eq!(one.endpoints, same.endpoints);

    let unseeded = best(&world, 16, 0, &[]).await;
    let again = best(&world, 16, 0, &[]).await;
    assert_ne!(reusable(&unseeded), reusable(&again));
}
