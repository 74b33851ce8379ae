//! sgl-router's call at engines whose KV events were missed.

use std::ops::Range;
use std::sync::Arc;

use proto_api::{Input, KeyForm, KeyList, ScoreQuery};
use proto_model::{
    CacheGroup, Change, Command, EngineHash, Extras, GroupNeeds, Incarnation, KeySpace, Medium,
    Publisher, Revision, Sweep,
};
use scorer_server::{ModelsSettings, ScorerSettings};

use super::{matches_of, pages, sglang_model, sglang_world, stored_below};
use crate::common::grpc::serve;
use crate::common::{World, publisher};

/// All chats begin with the same pages.
const SYSTEM_PAGES: usize = 3;

/// The hashes of a chat's first 1,000 pages.
fn chat(number: i64) -> Vec<i64> {
    let system = 1..=SYSTEM_PAGES as i64;
    system.chain(number * 10_000..).take(1000).collect()
}

struct Engine<'a> {
    world: &'a World,
    name: Publisher,
    space: KeySpace,
    next: u64,
    incarnation: Option<Incarnation>,
}

impl<'a> Engine<'a> {
    fn new(world: &'a World, address: &str) -> Self {
        Self {
            world,
            name: publisher(address, 0),
            space: pages("m", None, 16),
            next: 0,
            incarnation: None,
        }
    }

    /// An engine that has cached the system prompt before the index began.
    async fn warm(world: &'a World, address: &str) -> Self {
        let mut engine = Self::new(world, address);
        engine.lose_message().await;
        engine
    }

    async fn lose_message(&mut self) {
        self.next += 1;
        let gap = Command::Gap {
            publisher: self.name.clone(),
            incarnation: self.incarnation,
            next: self.next,
        };
        self.world.append(gap).await;
    }

    async fn publish(&mut self, change: Change) {
        let outcome = self
            .world
            .publish_at(&self.name, &self.space, self.next, vec![change])
            .await;
        assert_eq!(outcome.applied, 1);
        self.incarnation = outcome.cursor.map(|cursor| cursor.incarnation);
        self.next += 1;
    }

    async fn compute(&mut self, number: i64, pages: Range<usize>) {
        self.store(Medium::Gpu, number, pages).await;
    }

    async fn store(&mut self, medium: Medium, number: i64, pages: Range<usize>) {
        let hashes = chat(number);
        let parent = hashes[..pages.start].last().copied();
        self.publish(stored_below(parent, medium, &hashes[pages]))
            .await;
    }

    async fn evict(&mut self, medium: Medium, number: i64, pages: Range<usize>) {
        let hashes = chat(number);
        let hashes = hashes[pages].iter().map(|hash| EngineHash(*hash as u64));
        let removed = Change::Removed {
            medium,
            group: 0,
            hashes: hashes.collect(),
        };
        self.publish(removed).await;
    }
}

/// Each match of a chat as `URL pages`.
async fn found(world: &World, number: i64) -> Vec<String> {
    let channel = serve(world).await;
    matches_of(&channel, &chat(number), 0).await.unwrap()
}

/// Another scorer of the same store, which begins with a snapshot.
async fn later_scorer(first: &World) -> World {
    let models = vec![sglang_model("m")];
    let mut later = World::unfollowed(ModelsSettings { models }, ScorerSettings::default());
    later.store = Arc::clone(&first.store);
    later.follow();

    let replicas = later.scorer.scoring().replicas();
    replicas.first().reached(Revision(0)).await;
    later
}

#[tokio::test]
async fn sgl_router_finds_chats_behind_a_system_prompt_that_was_never_announced() {
    let world = sglang_world().await;
    let mut a = Engine::warm(&world, "a:1").await;
    let mut b = Engine::warm(&world, "b:1").await;
    a.compute(1, 3..8).await;
    b.compute(2, 3..6).await;

    for scorer in [&world, &later_scorer(&world).await] {
        assert_eq!(found(scorer, 1).await, ["http://a:1 8", "http://b:1 3"]);
        assert_eq!(found(scorer, 2).await, ["http://b:1 6", "http://a:1 3"]);
        assert_eq!(found(scorer, 3).await, ["http://a:1 3", "http://b:1 3"]);
    }
}

#[tokio::test]
async fn sgl_router_finds_a_chat_across_several_gaps() {
    let world = sglang_world().await;
    let mut engine = Engine::new(&world, "a:1");
    engine.compute(1, 0..4).await;
    for pages in [6..8, 10..12] {
        engine.lose_message().await;
        engine.compute(1, pages).await;
    }

    assert_eq!(found(&world, 1).await, ["http://a:1 12"]);
    // This scorer cannot know when the last two pages were announced.
    assert_eq!(
        found(&later_scorer(&world).await, 1).await,
        ["http://a:1 10"]
    );
}

#[tokio::test]
async fn sgl_router_finds_a_chat_after_the_question_about_its_system_prompt_has_closed() {
    let world = sglang_world().await;
    let mut engine = Engine::warm(&world, "a:1").await;
    engine.compute(1, 3..8).await;
    engine.compute(2, 3..6).await;
    engine.evict(Medium::Gpu, 2, 3..6).await;

    assert_eq!(found(&world, 1).await, ["http://a:1 8"]);
    assert!(found(&world, 2).await.is_empty());
}

#[tokio::test]
async fn sgl_router_gets_no_page_behind_a_gap_whose_eviction_may_have_been_lost() {
    for is_unreadable in [false, true] {
        let world = sglang_world().await;
        let mut engine = Engine::warm(&world, "a:1").await;
        engine.compute(1, 3..8).await;
        if is_unreadable {
            engine.publish(Change::Unreadable).await;
        } else {
            engine.lose_message().await;
        }
        assert!(found(&world, 1).await.is_empty());

        // Another chat proves only the system prompt.
        engine.compute(2, 3..6).await;
        assert_eq!(found(&world, 1).await, ["http://a:1 3"]);
        assert_eq!(
            found(&later_scorer(&world).await, 1).await,
            ["http://a:1 3"]
        );

        engine.compute(1, 8..9).await;
        assert_eq!(found(&world, 1).await, ["http://a:1 9"]);
        engine.lose_message().await;
        assert!(found(&world, 1).await.is_empty());
    }
}

#[tokio::test]
async fn sgl_router_keeps_a_match_without_a_gap_after_a_loss() {
    let world = sglang_world().await;
    let mut engine = Engine::new(&world, "a:1");
    engine.compute(1, 0..8).await;
    engine.lose_message().await;
    engine.compute(2, 3..6).await;

    assert_eq!(found(&world, 1).await, ["http://a:1 8"]);
}

#[tokio::test]
async fn sgl_router_takes_a_host_page_as_proof_but_no_page_in_storage() {
    let world = sglang_world().await;
    let mut engine = Engine::warm(&world, "a:1").await;
    engine.store(Medium::Cpu, 1, 3..6).await;
    engine.store(Medium::Disk, 1, 3..9).await;
    assert_eq!(found(&world, 1).await, ["http://a:1 6"]);

    engine.evict(Medium::Cpu, 1, 3..6).await;
    assert!(found(&world, 1).await.is_empty());
}

#[tokio::test]
async fn sgl_router_takes_no_older_host_copy_as_proof_once_the_gpu_has_evicted_the_page() {
    let world = sglang_world().await;
    let mut engine = Engine::warm(&world, "a:1").await;
    engine.store(Medium::Cpu, 1, 3..6).await;
    engine.lose_message().await;
    engine.compute(1, 3..6).await;
    assert_eq!(found(&world, 1).await, ["http://a:1 6"]);

    engine.evict(Medium::Gpu, 1, 3..6).await;
    assert!(found(&world, 1).await.is_empty());
}

#[tokio::test]
async fn sgl_router_bridges_no_gap_after_a_restart_or_a_cleared_cache() {
    for is_restart in [false, true] {
        let world = sglang_world().await;
        let mut engine = Engine::warm(&world, "a:1").await;
        engine.compute(1, 3..8).await;
        if is_restart {
            engine.next = 0;
        } else {
            engine.publish(Change::Cleared { medium: None }).await;
        }

        engine.compute(1, 0..2).await;
        engine.compute(1, 4..6).await;
        assert_eq!(found(&world, 1).await, ["http://a:1 2"]);
    }
}

#[tokio::test]
async fn sgl_router_keeps_its_matches_when_a_sweep_lowers_the_trust() {
    let world = sglang_world().await;
    let mut engine = Engine::warm(&world, "a:1").await;
    engine.compute(1, 3..8).await;
    let sweep = Sweep {
        publisher: engine.name.clone(),
        medium: Medium::Gpu,
        above: 0,
    };
    world.append(Command::Sweep(sweep)).await;

    assert_eq!(found(&world, 1).await, ["http://a:1 8"]);
}

#[tokio::test]
async fn sgl_router_gets_pages_of_one_token_exactly_unless_evictions_were_missed() {
    let world = sglang_world().await;
    let mut engine = Engine::warm(&world, "a:1").await;
    engine.space.block_size = 1;

    // The chats end at each position between two recorded pages.
    for number in 1..=16 {
        let pages = 100 + number as usize;
        engine.compute(number, 3..pages).await;
        assert_eq!(found(&world, number).await, [format!("http://a:1 {pages}")]);
    }

    engine.lose_message().await;
    engine.compute(17, 3..500).await;
    let matches = found(&world, 17).await;
    let is_near = |pages| matches == [format!("http://a:1 {pages}")];
    assert!((485..=500).any(is_near), "{matches:?}");
}

#[tokio::test]
async fn sgl_router_bridges_no_gap_at_an_engine_whose_hits_need_a_state() {
    let world = sglang_world().await;
    let mut engine = Engine::warm(&world, "a:1").await;
    engine.compute(1, 3..8).await;

    engine.space.extras = Extras::Group(CacheGroup {
        number: 1,
        needs: GroupNeeds::State,
    });
    let announcement = Change::StoredByHash {
        medium: Medium::Gpu,
        group: 1,
        space: 0,
        hashes: Vec::new(),
    };
    engine.publish(announcement).await;

    assert!(found(&world, 1).await.is_empty());
}

#[tokio::test]
async fn score_by_keys_bridges_no_gap() {
    let world = sglang_world().await;
    let mut engine = Engine::warm(&world, "a:1").await;
    engine.compute(1, 3..8).await;

    let scope = engine.space.scope();
    let key = |hash| scope.engine_key(EngineHash(hash as u64)).0;
    let keys = KeyList {
        values: chat(1).into_iter().map(key).collect(),
        form: KeyForm::Key,
        block_size: Some(16),
        prompt_tokens: None,
    };
    let answer = world.score(ScoreQuery::new("m", Input::Keys(keys))).await;
    assert!(answer.unwrap().endpoints.is_empty());
}
