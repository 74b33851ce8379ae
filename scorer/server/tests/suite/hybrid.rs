//! Engines of a hybrid model: attention blocks without a state or a window, and pools whose engines have
//! different cache groups.

use std::collections::{BTreeMap, BTreeSet};

use proto_api::v1::{EndpointScore, ScoreResponse, Trust, TrustReason};
use proto_api::{Input, ScoreQuery};
use proto_model::{ATTENTION_ONLY_WEIGHT, Change, GroupNeeds, KeySpace, Medium};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use scorer_server::{ModelSettings, ModelsSettings, ScorerSettings, SharedTierSettings};
use serde_json::json;

use crate::common::groups::{group, publish_groups};
use crate::common::routes::Route;
use crate::common::{World, publisher, space, stored, tokens};

/// Of 4 tokens each.
const PROMPT_BLOCKS: usize = 12;

fn prompt() -> Vec<u32> {
    tokens(1, 4 * PROMPT_BLOCKS as u32 + 1)
}

fn query() -> ScoreQuery {
    ScoreQuery::new("m", Input::Tokens(prompt()))
}

fn best_holders(best_holders: usize, seed: u64) -> ScoreQuery {
    ScoreQuery {
        best_holders,
        seed,
        ..query()
    }
}

/// The engine has so many attention blocks of the prompt, and a state after each of `states`.
async fn holds(world: &World, address: &str, blocks: usize, states: &[usize]) {
    let groups = [(group(1, GroupNeeds::State), states)];
    let engine = publisher(address, 0);
    publish_groups(world, &engine, &prompt()[..4 * blocks], &groups).await;
}

/// `(address, reusable tokens, matched tokens)`
fn matches(answer: &ScoreResponse) -> Vec<(&str, u32, u32)> {
    let rows = answer.endpoints.iter();
    rows.map(|row| {
        (
            row.address.as_str(),
            row.reusable_tokens,
            row.matched_tokens,
        )
    })
    .collect()
}

#[tokio::test]
async fn attention_blocks_without_a_state_are_listed_after_all_hits() {
    let world = World::new().await;
    holds(&world, "a", 6, &[]).await;
    holds(&world, "b", 10, &[]).await;
    holds(&world, "c", 1, &[1]).await;
    holds(&world, "d", 8, &[1]).await;

    let answer = world.score(query()).await.unwrap();

    let expected = [("d", 4, 32), ("c", 4, 4), ("b", 0, 40), ("a", 0, 24)];
    assert_eq!(matches(&answer), expected);
    let rows = || answer.endpoints.iter();
    let attention_only = rows().map(EndpointScore::attention_only_tokens);
    assert_eq!(Vec::from_iter(attention_only), [28, 0, 40, 24]);
    let weighted = rows().map(EndpointScore::weighted_tokens);
    assert_eq!(Vec::from_iter(weighted), [29, 4, 36, 22]);

    // These two describe the hit, without the attention-only tokens.
    let hits = rows().map(|row| (row.matched_blocks, row.score > 0.0));
    let expected = [(1, true), (1, true), (0, false), (0, false)];
    assert_eq!(Vec::from_iter(hits), expected);
}

#[tokio::test]
async fn attention_blocks_do_not_count_for_a_request_that_bypasses_the_cache() {
    let world = World::new().await;
    holds(&world, "a", 8, &[2]).await;

    let body = json!({"prompt": prompt(), "prompt_logprobs": 0});
    let query = ScoreQuery::new("m", Input::Completion(body.to_string().into()));

    assert_eq!(world.score(query).await.unwrap().endpoints, []);
}

#[tokio::test]
async fn best_holders_include_the_best_hit_beside_longer_attention_matches() {
    let world = World::new().await;
    for number in 0..30 {
        holds(&world, &format!("long-{number}"), 10, &[]).await;
    }
    holds(&world, "best", 4, &[4]).await;
    holds(&world, "second", 3, &[3]).await;

    let mut seen = BTreeSet::new();
    for seed in 1..=200 {
        let answer = world.score(best_holders(3, seed)).await.unwrap();
        let listed = matches(&answer);

        assert_eq!(listed[0], ("best", 16, 16));
        assert_eq!(listed.len(), 3);
        assert!(listed[1..].iter().all(|(_, _, matched)| *matched == 40));
        assert_eq!(answer.unlisted_blocks, Some(3));
        let again = world.score(best_holders(3, seed)).await.unwrap();
        assert_eq!(matches(&again), listed, "a seed repeats its draw");
        seen.extend(listed.iter().map(|(address, ..)| (*address).to_owned()));
    }
    assert_eq!(seen.len(), 31, "equal holders are drawn at random");
}

#[tokio::test]
async fn best_holders_include_a_hit_that_ends_with_the_prompt_in_an_offload_tier() {
    let world = World::new().await;
    for number in 0..30 {
        holds(&world, &format!("other-{number}"), PROMPT_BLOCKS, &[]).await;
    }
    holds(&world, "best", PROMPT_BLOCKS, &[PROMPT_BLOCKS]).await;
    let full = space("m", None, 4);
    let copy = vec![stored(&full, &prompt(), Medium::Cpu)];
    world
        .publish_at(&publisher("best", 0), &full, 1, copy)
        .await;

    for seed in 1..=10 {
        let query = ScoreQuery {
            input: Input::Tokens(prompt()[..4 * PROMPT_BLOCKS].to_vec()),
            ..best_holders(2, seed)
        };
        let answer = world.score(query).await.unwrap();

        assert_eq!(matches(&answer)[0], ("best", 48, 48));
    }
}

/// A drawn pool, and a query about it.
struct DrawnFleet {
    world: World,
    query: ScoreQuery,
}

/// Engines with states, with windows and with one group. Most fleets have only a few kinds of cache, so that
/// many holders are equal.
async fn drawn_fleet(random: &mut SmallRng) -> DrawnFleet {
    let model = ModelSettings {
        name: "m".to_owned(),
        eagle: random.random_bool(0.2),
        ..ModelSettings::default()
    };
    let models = vec![model];
    let world = World::with(ModelsSettings { models }, ScorerSettings::default()).await;

    // Half of the prompts end with a block.
    let mut asked = prompt();
    asked.truncate(4 * PROMPT_BLOCKS + random.random_range(0..2));
    let query = ScoreQuery::new("m", Input::Tokens(asked));

    let state = group(1, GroupNeeds::State);
    let large_state = KeySpace {
        block_size: 8,
        ..state.clone()
    };
    let window = group(2, GroupNeeds::Window(6));
    let usual = [&state, &large_state, &window][random.random_range(0..3)];
    let is_mixed = random.random_bool(0.3);
    let shared_blocks = random.random_range(1..2 * PROMPT_BLOCKS).min(PROMPT_BLOCKS);
    let marker_chance = [0.0, 0.02, 0.1, 0.5, 1.0][random.random_range(0..5)];

    for number in 0..random.random_range(1..40) {
        let blocks = if random.random_bool(0.7) {
            shared_blocks
        } else {
            random.random_range(1..=PROMPT_BLOCKS)
        };
        let held = &prompt()[..4 * blocks];
        let markers =
            |_| Vec::from_iter((1..=blocks).filter(|_| random.random_bool(marker_chance)));
        let [first, second] = [1, 2].map(markers);

        let groups = match random.random_range(0..8) {
            0 if is_mixed => Vec::new(),
            1 if is_mixed => vec![(state.clone(), &first[..]), (window.clone(), &second)],
            _ => vec![(usual.clone(), &first[..])],
        };
        let engine = publisher(&format!("10.0.0.{}", number / 2), number % 2);
        publish_groups(&world, &engine, held, &groups).await;

        if random.random_bool(0.2) {
            let full = space("m", None, 4);
            let copy = vec![stored(&full, held, Medium::Cpu)];
            world.publish_at(&engine, &full, 1, copy).await;
        }
        if random.random_bool(0.2) {
            let with_keys = ScoreQuery {
                include_route_keys: true,
                ..query.clone()
            };
            let keys = world.score(with_keys).await.unwrap().route_keys.remove(0);
            world.record(&engine, Route::speculative(keys.keys)).await;
        }
    }
    DrawnFleet { world, query }
}

/// By endpoint: the best hit of its ranks, and the best worth. Hits are in matched blocks, as for dense models.
fn ratings(answer: &ScoreResponse) -> BTreeMap<&str, (u32, f64)> {
    let mut ratings = BTreeMap::<_, (u32, f64)>::new();
    for row in &answer.endpoints {
        let hit_tokens = 4 * row.matched_blocks;
        let attention = ATTENTION_ONLY_WEIGHT * f64::from(row.attention_only_tokens());
        let (hit, worth) = ratings.entry(row.address.as_str()).or_default();
        *hit = hit_tokens.max(*hit);
        *worth = worth.max(f64::from(hit_tokens) + attention);
    }
    ratings
}

#[tokio::test]
async fn best_holders_of_drawn_hybrid_fleets_agree_with_the_whole_answer() {
    for seed in 1..=300 {
        let random = &mut SmallRng::seed_from_u64(seed);
        let DrawnFleet { world, mut query } = drawn_fleet(random).await;
        let count = random.random_range(1..6);

        let whole = world.score(query.clone()).await.unwrap();
        query.best_holders = count;
        query.seed = seed;
        let best = world.score(query).await.unwrap();

        let listed = ratings(&best);
        let mut unlisted = ratings(&whole);
        assert_eq!(listed.len(), count.min(unlisted.len()), "seed {seed}");
        unlisted.retain(|address, _| !listed.contains_key(address));

        let unlisted_hit = unlisted.values().map(|(hit, _)| *hit).max().unwrap_or(0);
        let best_hit = listed.values().map(|(hit, _)| *hit).max().unwrap();
        assert!(best_hit >= unlisted_hit, "seed {seed}");
        assert_eq!(best.unlisted_blocks, Some(unlisted_hit / 4), "seed {seed}");

        let unlisted_worth = unlisted
            .values()
            .map(|(_, worth)| *worth)
            .fold(0.0, f64::max);
        let outranked = listed.values().filter(|(_, worth)| *worth < unlisted_worth);
        let outranked_hits = Vec::from_iter(outranked.map(|(hit, _)| *hit));
        assert!(
            outranked_hits.is_empty() || outranked_hits == [best_hit],
            "seed {seed}: {listed:?}, {unlisted:?}"
        );
    }
}

#[tokio::test]
async fn missing_cache_group_lowers_trust_only_after_missed_events() {
    let world = World::new().await;
    let full = space("m", None, 4);
    let blocks = || vec![stored(&full, &prompt(), Medium::Gpu)];
    world.publish(&publisher("cold", 0), &full, blocks()).await;
    world
        .join_late(&publisher("warm", 0), &full, blocks())
        .await;

    holds(&world, "other-groups", 2, &[2]).await;

    let answer = world.score(query()).await.unwrap();
    let rows = answer.endpoints.iter();
    let trust = rows.map(|row| (row.address.as_str(), row.trust(), row.trust_reason()));
    let expected = [
        ("cold", Trust::Exact, TrustReason::Unspecified),
        ("warm", Trust::Suspect, TrustReason::MissingGroup),
        ("other-groups", Trust::Exact, TrustReason::Unspecified),
    ];
    assert_eq!(Vec::from_iter(trust), expected);
    let [cold, warm] = [0, 1].map(|row| answer.endpoints[row].weighted_tokens());
    assert_eq!((cold, warm), (48, 24));
}

#[tokio::test]
async fn group_that_is_kept_only_in_cpu_memory_makes_the_engine_suspect() {
    let world = World::new().await;
    let full = space("m", None, 4);
    let in_group = |number, medium| {
        let mut change = stored(&full, &prompt(), medium);
        if let Change::Stored { group, .. } = &mut change {
            *group = number;
        }
        change
    };

    let split = vec![in_group(0, Medium::Cpu), in_group(1, Medium::Gpu)];
    let offloaded = [split.clone(), vec![in_group(0, Medium::Gpu)]].concat();
    world.publish(&publisher("split", 0), &full, split).await;
    world
        .publish(&publisher("offloaded", 0), &full, offloaded)
        .await;

    let answer = world.score(query()).await.unwrap();
    let rows = answer.endpoints.iter();
    let trust = rows.map(|row| (row.address.as_str(), row.trust(), row.trust_reason()));
    let expected = [
        ("offloaded", Trust::Exact, TrustReason::Unspecified),
        ("split", Trust::Suspect, TrustReason::UnknownGroup),
    ];
    assert_eq!(Vec::from_iter(trust), expected);
}

#[tokio::test]
async fn shared_tier_serves_engines_with_one_group_beside_a_hybrid_engine() {
    let settings = ScorerSettings {
        shared_tiers: vec![SharedTierSettings {
            medium: "disk".to_owned(),
            endpoints: Vec::new(),
        }],
        ..ScorerSettings::default()
    };
    let world = World::with(ModelsSettings::default(), settings).await;
    let full = space("m", None, 4);
    for (address, length, medium) in [("writer", 40, Medium::Disk), ("reader", 4, Medium::Gpu)] {
        let blocks = vec![stored(&full, &prompt()[..length], medium)];
        world.publish(&publisher(address, 0), &full, blocks).await;
    }

    holds(&world, "hybrid", 2, &[2]).await;

    let answer = world.score(query()).await.unwrap();
    let expected = [("reader", 40, 40), ("writer", 40, 40), ("hybrid", 8, 8)];
    assert_eq!(matches(&answer), expected);
}
