//! Blocks that an engine can serve to others, and blocks in a tier that several engines read.

use std::ops::Range;

use proto_api::{Input, ScoreQuery};
use proto_model::{CacheSalt, Change, EngineHash, Extras, KeySpace, Lora, Medium};
use scorer_server::{ModelsSettings, ScorerSettings, SharedTierSettings};

use crate::common::trust::agreed_trust;
use crate::common::{World, by_medium, publisher, reusable, space, stored, tokens};

/// Announces some of the prompt's ten blocks of 4 tokens.
async fn holds(world: &World, address: &str, held: Range<usize>, medium: Medium) {
    let space = space("m", None, 4);
    let change = part_of_prompt(&space, held, medium);
    let engine = publisher(address, 0);
    world.publish(&engine, &space, vec![change]).await;
}

fn part_of_prompt(space: &KeySpace, held: Range<usize>, medium: Medium) -> Change {
    let mut change = stored(space, &tokens(1, 40), medium);
    if let Change::Stored { parent, blocks, .. } = &mut change {
        *parent = held.start.checked_sub(1).map(|last| blocks[last].hash);
        *blocks = blocks[held].to_vec();
    }
    change
}

fn query(prompt_tokens: u32, candidates: &[&str]) -> ScoreQuery {
    ScoreQuery {
        candidates: candidates.iter().map(|it| it.parse().unwrap()).collect(),
        ..ScoreQuery::new("m", Input::Tokens(tokens(1, prompt_tokens)))
    }
}

async fn sharing(endpoints: &[&str]) -> World {
    sharing_on("disk", endpoints).await
}

async fn sharing_on(medium: &str, endpoints: &[&str]) -> World {
    let settings = ScorerSettings {
        shared_tiers: vec![SharedTierSettings {
            medium: medium.to_owned(),
            endpoints: endpoints.iter().map(|it| (*it).to_owned()).collect(),
        }],
        ..ScorerSettings::default()
    };
    World::with(ModelsSettings::default(), settings).await
}

async fn predicted(world: &World, query: ScoreQuery) -> String {
    let mut scored_endpoints = reusable(&world.score(query).await.expect("an answer"));
    scored_endpoints.sort();
    let scored_endpoints = scored_endpoints
        .iter()
        .map(|(name, tokens)| format!("{name}={tokens}"));
    Vec::from_iter(scored_endpoints).join(" ").replace("#0", "")
}

#[tokio::test]
async fn servable_tokens_are_the_unbroken_prefix_in_host_memory() {
    let world = World::new().await;
    for address in ["both", "gap", "gpu"] {
        holds(&world, address, 0..9, Medium::Gpu).await;
    }
    holds(&world, "both", 0..7, Medium::Cpu).await;
    holds(&world, "gap", 0..2, Medium::Cpu).await;
    holds(&world, "gap", 3..9, Medium::Cpu).await;
    holds(&world, "host", 0..10, Medium::Cpu).await;

    for (include_servable, expected) in [(true, [28, 8, 0, 40]), (false, [0; 4])] {
        let query = ScoreQuery {
            include_servable,
            ..query(41, &[])
        };
        let mut scored_endpoints = world.score(query).await.expect("an answer").endpoints;
        scored_endpoints.sort_by(|a, b| a.address.cmp(&b.address));
        let servable = scored_endpoints.iter().map(|scored| scored.servable_tokens);
        assert_eq!(Vec::from_iter(servable), expected);
    }
}

#[tokio::test]
async fn weighted_tokens_count_each_tier_by_its_weight() {
    let world = sharing(&["reader", "writer"]).await;
    holds(&world, "writer", 0..10, Medium::Disk).await;
    holds(&world, "reader", 0..5, Medium::Gpu).await;
    holds(&world, "host", 0..10, Medium::Cpu).await;
    holds(&world, "idle", 0..0, Medium::Gpu).await;

    let query = query(41, &["host", "idle", "reader", "writer"]);
    let mut scored_endpoints = world.score(query).await.expect("an answer").endpoints;

    scored_endpoints.sort_by(|a, b| a.address.cmp(&b.address));
    let weighted = scored_endpoints.iter().map(|scored| scored.weighted_tokens);
    assert_eq!(Vec::from_iter(weighted), [32, 0, 30, 20].map(Some));
}

/// vLLM announces a Mooncake store as the medium `cpu`.
#[tokio::test]
async fn shared_tier_may_be_cpu_but_not_gpu() {
    let world = sharing_on("cpu", &[]).await;
    holds(&world, "writer", 0..4, Medium::Cpu).await;
    holds(&world, "reader", 0..1, Medium::Gpu).await;
    assert_eq!(
        predicted(&world, query(41, &[])).await,
        "reader=16 writer=16"
    );

    let settings = |medium: &str| ScorerSettings {
        shared_tiers: vec![SharedTierSettings {
            medium: medium.to_owned(),
            endpoints: Vec::new(),
        }],
        ..ScorerSettings::default()
    };
    let is_valid = |medium| {
        let mut errors = common_server::config::ValidationErrors::default();
        settings(medium).validate(&mut errors);
        errors.is_empty()
    };
    assert!(is_valid("cpu") && !is_valid("gpu"));
}

#[tokio::test]
async fn shared_tier_blocks_of_several_writers_count_for_every_reader() {
    let world = sharing(&[]).await;
    holds(&world, "a", 0..4, Medium::Gpu).await;
    holds(&world, "a", 0..4, Medium::Disk).await;
    // It has read the first blocks, and written only its own.
    holds(&world, "b", 0..10, Medium::Gpu).await;
    holds(&world, "b", 4..8, Medium::Disk).await;
    holds(&world, "idle", 0..0, Medium::Gpu).await;

    let all = predicted(&world, query(41, &[])).await;
    assert_eq!(all, "a=32 b=40 idle=32");
    let answer = world.score(query(41, &["a"])).await.expect("an answer");
    assert_eq!(by_medium(&answer.endpoints[0]), [16, 0, 16, 0]);
    assert_eq!(answer.endpoints[0].score, 24.0 / 41.0);

    let unheard = predicted(&world, query(30, &["a", "new:8000", "new:8000"])).await;
    assert_eq!(unheard, "a=28 new:8000=28");

    let best = ScoreQuery {
        best_holders: 1,
        ..query(41, &["idle"])
    };
    assert_eq!(predicted(&world, best).await, "b=40 idle=32");

    let mut salted = query(41, &["idle"]);
    salted.extras.salt = Some(CacheSalt::new("another tenant".to_owned()));
    assert_eq!(predicted(&world, salted).await, "idle=0");
}

#[tokio::test]
async fn shared_tier_counts_only_among_its_engines_and_up_to_a_gap() {
    let world = sharing(&["a", "b", "c"]).await;
    holds(&world, "a", 0..10, Medium::Gpu).await;
    holds(&world, "a", 0..2, Medium::Disk).await;
    holds(&world, "a", 5..9, Medium::Disk).await;
    holds(&world, "b", 0..6, Medium::Gpu).await;
    holds(&world, "other", 0..4, Medium::Disk).await;
    let named = query(41, &["b", "c", "other", "stranger"]);
    assert_eq!(predicted(&world, named).await, "b=36 c=8 other=16");
}

async fn trust_of_engine(world: &World) -> Vec<String> {
    let answer = world.score(query(41, &[])).await.expect("an answer");
    agreed_trust(&world.scorer, &answer)
}

#[tokio::test]
async fn engine_is_partial_while_chunks_wait_for_their_parent() {
    let world = World::new().await;
    let engine = publisher("a", 0);
    let chunks = KeySpace {
        extras: Extras::Hidden,
        ..space("m", None, 8)
    };
    let [first, rest] = [0..1, 1..5].map(|held| part_of_prompt(&chunks, held, Medium::Cpu));
    holds(&world, "a", 0..2, Medium::Gpu).await;

    world.publish(&engine, &chunks, vec![rest]).await;
    assert_eq!(trust_of_engine(&world).await, ["partial waiting_chunks"]);

    world.publish(&engine, &chunks, vec![first]).await;
    assert_eq!(trust_of_engine(&world).await, ["exact none"]);
}

#[tokio::test]
async fn engine_stays_exact_while_the_copy_of_an_evicted_block_waits() {
    let world = World::new().await;
    let late_copy = Change::StoredByHash {
        medium: Medium::Cpu,
        group: 0,
        space: 0,
        hashes: vec![EngineHash(7)],
    };
    // An ingestor that has yet to see a GPU block stores a copy in such a space.
    let copies = KeySpace {
        extras: Extras::Hidden,
        ..space("m", None, 4)
    };
    holds(&world, "a", 0..2, Medium::Gpu).await;

    world
        .publish(&publisher("a", 0), &copies, vec![late_copy])
        .await;

    assert_eq!(trust_of_engine(&world).await, ["exact none"]);
}

async fn trust_of_matches(world: &World, query: ScoreQuery) -> Vec<String> {
    let answer = world.score(query).await.expect("an answer");
    let mut described = Vec::from_iter(answer.endpoints.iter().map(|scored| {
        let (trust, reason) = (scored.trust().as_str(), scored.trust_reason().as_str());
        format!("{} {trust} {reason}", scored.address)
    }));
    described.sort();
    described
}

#[tokio::test]
async fn match_in_a_tier_without_removals_is_partial() {
    let world = sharing_on("cpu", &["store"]).await;
    holds(&world, "files", 0..4, Medium::Disk).await;
    holds(&world, "gpu", 0..4, Medium::Gpu).await;
    holds(&world, "gpu", 0..4, Medium::Disk).await;
    holds(&world, "host", 0..4, Medium::Cpu).await;
    holds(&world, "store", 0..4, Medium::Cpu).await;

    let expected = [
        "files partial unreported_removals",
        "gpu exact unknown",
        "host exact unknown",
        "store partial unreported_removals",
    ];
    assert_eq!(trust_of_matches(&world, query(41, &[])).await, expected);
}

#[tokio::test]
async fn replaced_adapter_is_suspect_until_its_old_blocks_are_gone() {
    let world = World::new().await;
    let (engine, adapter) = (publisher("a", 0), space("m", Some("sql"), 4));
    let list_paths = |paths: &[&str]| {
        let paths = paths
            .iter()
            .map(|path| ("sql".to_owned(), [(*path).to_owned()].into()));
        world
            .scorer
            .engines()
            .describe_remote_adapters(paths.collect());
    };
    let trust = async || {
        let mut query = query(41, &[]);
        query.extras.lora = Some(Lora::named("sql"));
        trust_of_matches(&world, query).await
    };
    let computed = || part_of_prompt(&adapter, 0..4, Medium::Gpu);
    list_paths(&["/v1"]);
    world.publish(&engine, &adapter, vec![computed()]).await;
    holds(&world, "a", 0..4, Medium::Gpu).await;

    list_paths(&[]);
    list_paths(&["/v1"]);
    assert_eq!(trust().await, ["a exact unknown"]);

    list_paths(&[]);
    list_paths(&["/v2"]);
    assert_eq!(trust().await, ["a suspect replaced_adapter"]);
    assert_eq!(trust_of_engine(&world).await, ["exact none"]);

    // Only half of the blocks that the engine held are gone, so the others may be old ones.
    let again = vec![eviction_of(&computed()), computed()];
    world.publish(&engine, &adapter, again).await;
    assert_eq!(trust().await, ["a suspect replaced_adapter"]);

    let base = space("m", None, 4);
    let rest = eviction_of(&part_of_prompt(&base, 0..4, Medium::Gpu));
    world.publish(&engine, &base, vec![rest]).await;
    assert_eq!(trust().await, ["a exact unknown"]);
}

fn eviction_of(stored: &Change) -> Change {
    let Change::Stored { blocks, .. } = stored else {
        panic!("{stored:?} stores nothing");
    };
    Change::Removed {
        medium: Medium::Gpu,
        group: 0,
        hashes: blocks.iter().map(|block| block.hash).collect(),
    }
}
