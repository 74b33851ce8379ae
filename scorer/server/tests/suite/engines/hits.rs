//! Predicted cache hits, compared with those that engines report.

use std::sync::atomic::Ordering;
use std::time::Duration;

use proto_api::v1::Trust;
use proto_api::{Input, ScoreQuery, v1};
use proto_model::{Change, Command, Medium};
use scorer_server::EngineSettings;

use super::described::{difference, until};
use super::{chat, model};
use crate::common::{World, publisher, space, stored, tokens};

const ENGINE: &str = "10.0.0.1:8000";

/// A world, and the key of a block that events have confirmed.
async fn world() -> (World, u64) {
    let world = World::with_engines(vec![model()], EngineSettings::default()).await;
    let (space, held) = (space("m", None, 16), tokens(1, 16));
    let blocks = stored(&space, &held, Medium::Gpu);
    let at = publisher(ENGINE, 0);
    world.publish(&at, &space, vec![blocks]).await;
    let query = ScoreQuery {
        include_route_keys: true,
        ..ScoreQuery::new("m", Input::Tokens(held))
    };
    let key = world.score(query).await.unwrap().route_keys[0].keys[0];
    (world, key)
}

pub(super) fn decision(predicted: u32, reported: u64, next_key: u64) -> v1::Decision {
    v1::Decision {
        model: "m".to_owned(),
        endpoints: vec![v1::ConsideredEndpoint {
            address: ENGINE.to_owned(),
            ..Default::default()
        }],
        prediction: Some(v1::Prediction {
            api: "chat".to_owned(),
            confirmed_tokens: predicted,
            block_size: 16,
            next_key: Some(next_key),
            exact: true,
            several_ranks: false,
        }),
        result: Some(v1::DecisionResult {
            served_by: ENGINE.to_owned(),
            status: Some(200),
            cached_tokens: Some(reported),
            ..Default::default()
        }),
        ..Default::default()
    }
}

async fn trust(world: &World, query: ScoreQuery) -> Trust {
    let query = ScoreQuery {
        include_unmatched: true,
        ..query
    };
    world.score(query).await.unwrap().endpoints[0].trust()
}

#[tokio::test]
async fn hit_mismatches_lower_trust_for_their_api_until_hits_agree() {
    let (world, _) = world().await;
    let completion = ScoreQuery::new("m", Input::Completion(r#"{"prompt": "hi"}"#.into()));

    for (predicted, reported) in [(0, 816), (816, 0)] {
        world
            .scorer
            .report(vec![decision(predicted, reported, 7); 5]);
        until(|| !difference(&world).is_empty()).await;
        let found = difference(&world);
        assert!(
            found.contains(&format!("{ENGINE} reported {reported}")),
            "{found}"
        );
        assert_eq!(trust(&world, chat("hi")).await, Trust::Suspect);
        assert_eq!(trust(&world, completion.clone()).await, Trust::Exact);

        // Requests without a hit prove nothing.
        world.scorer.report(vec![decision(0, 0, 7); 16]);
        assert_eq!(trust(&world, chat("hi")).await, Trust::Suspect);

        world.scorer.report(vec![decision(816, 816, 7); 16]);
        assert_eq!(difference(&world), "");
        assert_eq!(trust(&world, chat("hi")).await, Trust::Exact);
    }
}

#[tokio::test(start_paused = true)]
async fn races_evictions_and_missed_events_are_not_token_differences() {
    let (world, confirmed) = world().await;

    let raced = decision(0, 816, confirmed);
    let mut evicted = decision(816, 0, 7);
    evicted.endpoints[0].running = Some(3);
    let mut unheard = decision(0, 816, 7);
    unheard.prediction.as_mut().unwrap().exact = false;
    let mut elsewhere = decision(0, 816, 7);
    elsewhere.result.as_mut().unwrap().served_by = "10.0.0.2:8000".to_owned();
    let mut of_token_ids = decision(0, 816, 7);
    of_token_ids.prediction.as_mut().unwrap().api.clear();
    let control = decision(0, 816, 7);

    let harmless =
        [raced, evicted, unheard, elsewhere, of_token_ids].map(|decision| (decision, false));
    for (decision, differs) in harmless.into_iter().chain([(control, true)]) {
        world.scorer.report(vec![decision.clone(); 20]);
        tokio::time::sleep(Duration::from_millis(1500)).await;
        assert_eq!(!difference(&world).is_empty(), differs, "{decision:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn block_evicted_during_the_request_is_not_a_token_difference() {
    let (world, evicted) = world().await;
    let space = space("m", None, 16);
    let Change::Stored { blocks, .. } = stored(&space, &tokens(1, 16), Medium::Gpu) else {
        panic!("no store");
    };
    let eviction = Change::Removed {
        medium: Medium::Gpu,
        group: 0,
        hashes: vec![blocks[0].hash],
    };
    world
        .publish(&publisher(ENGINE, 0), &space, vec![eviction])
        .await;

    for (predicted, reported) in [(0, 816), (816, 0)] {
        for (key, differs) in [(evicted, false), (7, true)] {
            let mut decision = decision(predicted, reported, key);
            decision.result.as_mut().unwrap().duration_us = Some(3_600_000_000);
            let trace = v1::PrefixTrace {
                last_held_key: Some(key),
                ..Default::default()
            };
            decision.trace = trace.encoded();

            world.scorer.report(vec![decision; 20]);
            tokio::time::sleep(Duration::from_millis(1500)).await;
            assert_eq!(!difference(&world).is_empty(), differs, "{reported} {key}");
        }
        world.scorer.report(vec![decision(816, 816, 7); 16]);
    }
}

#[tokio::test(start_paused = true)]
async fn replaced_adapter_is_not_a_token_difference() {
    let (world, _) = world().await;
    let space = space("m", Some("sql"), 16);
    let blocks = stored(&space, &tokens(1, 16), Medium::Gpu);
    world
        .publish(&publisher(ENGINE, 0), &space, vec![blocks])
        .await;

    // Stale blocks explain a shorter hit, and no longer one.
    for (predicted, reported, differs) in [(816, 0, false), (0, 816, true)] {
        let of_adapter = v1::Decision {
            model: "sql".to_owned(),
            ..decision(predicted, reported, 7)
        };

        world.scorer.report(vec![of_adapter; 20]);
        tokio::time::sleep(Duration::from_millis(1500)).await;
        assert_eq!(!difference(&world).is_empty(), differs, "{reported}");
    }
}

#[tokio::test(start_paused = true)]
async fn hit_on_an_unlinkable_prompt_is_not_a_token_difference() {
    let (world, _) = world().await;
    let late_start = Command::Gap {
        publisher: publisher(ENGINE, 1),
        incarnation: None,
        next: 5,
    };
    world.append(late_start).await;

    for (prompt_tokens, differs) in [(821, false), (840, true)] {
        let mut longer = decision(0, 816, 7);
        longer.result.as_mut().unwrap().prompt_tokens = Some(prompt_tokens);

        world.scorer.report(vec![longer; 20]);
        tokio::time::sleep(Duration::from_millis(1500)).await;
        assert_eq!(!difference(&world).is_empty(), differs);
    }
}

#[tokio::test(start_paused = true)]
async fn store_lag_is_not_a_token_difference() {
    let (world, _) = world().await;
    let (at, space) = (publisher(ENGINE, 0), space("m", None, 16));
    // The index's newest event is older than these requests.
    let later = |predicted, reported| v1::Decision {
        decided_at_ms: 1,
        ..decision(predicted, reported, 7)
    };

    for lagging in [later(0, 816), later(816, 0)] {
        world.scorer.report(vec![lagging; 20]);
        tokio::time::sleep(Duration::from_secs(20)).await;
        assert_eq!(difference(&world), "");
    }

    // The events come late, and lack the block too.
    world.scorer.report(vec![later(0, 816); 20]);
    tokio::time::sleep(Duration::from_millis(2500)).await;
    world.clock.store(1000, Ordering::Relaxed);
    let other = stored(&space, &tokens(2, 16), Medium::Gpu);
    world.publish(&at, &space, vec![other]).await;
    tokio::time::sleep(Duration::from_secs(2)).await;
    assert!(difference(&world).contains("reported 816"));
}
