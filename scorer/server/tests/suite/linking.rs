//! Engines that stored their system prompt before the index began.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_trait::async_trait;
use common_engine::EngineKind;
use indexer_store::{AppendError, Appended, IndexWriter};
use proto_api::v1::{LearningInfo, LearningPhase};
use proto_api::{Input, KeyForm, KeyList, ScoreQuery};
use proto_model::engine::HashAlgorithm;
use proto_model::linking::{HashScheme, PromptToLink};
use proto_model::{
    Batch, BlockKey, Change, Command, EngineHash, KeySpace, LocalHash, Lora, Medium, Publisher,
    StoredBlock, Sweep,
};
use scorer_server::{
    AdapterPaths, ModelSettings, ModelsSettings, Routes, Rpc, Scorer, ScorerSettings,
    index_listing, link_blocks,
};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::common::fleet::{descriptions, start_fleet};
use crate::common::routes::Route;
use crate::common::several::{Several, named};
use crate::common::{World, publisher, recorded_model, reusable, space, tokens};
use crate::engines::described::described;

/// Shorter than the linker's tick, so that it must have been woken.
const SOON: Duration = Duration::from_millis(20);

/// A system prompt of five blocks, two blocks of its own, and one more token.
fn chat(number: u32) -> Vec<u32> {
    [tokens(0, 20), tokens(number, 9)].concat()
}

fn seeded(seed: &str) -> HashScheme {
    HashScheme::Vllm {
        algorithm: HashAlgorithm::Sha256Cbor,
        seed: Some(seed.to_owned()),
        hashes_per_block: 1,
    }
}

fn link(scorer: &Arc<Scorer>, writers: Vec<Arc<dyn IndexWriter>>, stop: &CancellationToken) {
    let (routes, writing) = Routes::new(scorer, "default".to_owned(), writers);
    tokio::spawn(writing.run(stop.clone()));
    tokio::spawn(
        stop.clone()
            .run_until_cancelled_owned(link_blocks(scorer, routes)),
    );
}

fn linking(world: World) -> World {
    link(
        &world.scorer,
        vec![Arc::clone(&world.store) as _],
        &world.stop,
    );
    world
}

fn learning(world: &World) -> LearningInfo {
    let (endpoints, _) = index_listing(world.scorer.engines()).unwrap();
    endpoints[0].learning.unwrap()
}

fn findings() -> Vec<String> {
    let all = common_server::finding::current().into_iter();
    all.filter_map(|found| Some(found.subject.strip_prefix("unlinked blocks: ")?.to_owned()))
        .collect()
}

struct WarmEngine<'a> {
    world: &'a World,
    name: Publisher,
    space: KeySpace,
    scheme: HashScheme,
    next: u64,
}

impl<'a> WarmEngine<'a> {
    async fn join(world: &'a World, address: &str, scheme: HashScheme) -> Self {
        let name = publisher(address, 0);
        world
            .append(Command::Gap {
                publisher: name.clone(),
                incarnation: None,
                next: 50,
            })
            .await;
        Self {
            world,
            name,
            space: space("m", None, 4),
            scheme,
            next: 50,
        }
    }

    async fn begin_sweep_after_gap(&mut self) {
        let cursor = self
            .world
            .publish_at(&self.name, &self.space, self.next, Vec::new())
            .await
            .cursor;
        self.next += 2;
        let gap = Command::Gap {
            publisher: self.name.clone(),
            incarnation: cursor.map(|cursor| cursor.incarnation),
            next: self.next,
        };
        self.world.append(gap).await;

        let sweep = Sweep {
            publisher: self.name.clone(),
            medium: Medium::Gpu,
            above: 0,
        };
        self.world.append(Command::Sweep(sweep)).await;
    }

    /// Stores the prompt's blocks after the first `cached` ones.
    async fn compute(&mut self, tokens: &[u32], cached: usize) -> Vec<EngineHash> {
        let adapters = [Lora {
            path: Some("/a".to_owned()),
            ..Lora::named("a")
        }];
        let prompt = PromptToLink {
            space: &self.space,
            tokens,
            salt: None,
            items: &[],
            adapters: &adapters,
            configured: None,
        };
        let hashes = prompt.chains(&self.scheme).remove(0).hashes;

        let blocks = tokens.chunks(4).zip(&hashes).skip(cached);
        let stored = Change::Stored {
            space: 0,
            medium: Medium::Gpu,
            group: 0,
            parent: hashes[..cached].last().copied(),
            blocks: blocks
                .map(|(block, hash)| StoredBlock {
                    hash: *hash,
                    local: LocalHash::of(block, &[]),
                })
                .collect(),
        };
        self.publish(stored).await;
        hashes
    }

    async fn publish(&mut self, change: Change) {
        self.world
            .publish_at(&self.name, &self.space, self.next, vec![change])
            .await;
        self.next += 1;
        sleep(SOON).await;
    }

    /// Scores the prompt, and gives the linker time for it.
    async fn predicted(&self, tokens: &[u32]) -> u32 {
        let model = self.space.lora.as_ref().unwrap_or(&self.space.model);
        let answer = self.world.score_tokens(model, tokens.to_vec()).await;
        sleep(SOON).await;

        let mut scored_endpoints = answer.endpoints.iter();
        scored_endpoints
            .find(|scored| scored.address == self.name.endpoint.address())
            .map_or(0, |scored| scored.reusable_tokens)
    }
}

#[tokio::test(start_paused = true)]
async fn linking_uses_an_earlier_prompt_for_every_known_hash_scheme() {
    let world = linking(World::new().await);
    let unknown = world
        .score(ScoreQuery::new("m", Input::Tokens(chat(1))))
        .await;
    assert!(unknown.is_err());
    sleep(Duration::from_secs(5)).await;

    let schemes = [
        seeded("random"),
        HashScheme::VLLM_DEFAULT,
        HashScheme::Sglang,
        seeded("42"),
    ];
    for (number, scheme) in schemes.into_iter().enumerate() {
        let mut engine = WarmEngine::join(&world, &format!("10.0.0.{number}"), scheme).await;
        engine.compute(&chat(1), 5).await;
    }

    let answer = world.score_tokens("m", chat(1)).await;
    assert_eq!(
        reusable(&answer),
        [1, 2, 3].map(|number| (format!("10.0.0.{number}#0"), 28))
    );
    assert_eq!(answer.endpoints[0].learning(), LearningPhase::Linking);
}

#[tokio::test(start_paused = true)]
async fn linking_writes_to_the_engines_store_under_its_own_name() {
    let several = Several::new([Some("east"), Some("west")]).await;
    let writers = several
        .worlds
        .iter()
        .map(|world| Arc::clone(&world.store) as _);
    link(&several.scorer, writers.collect(), &several.stop);

    let mut engine = WarmEngine::join(&several.worlds[1], "own/10.0.0.1", HashScheme::Sglang).await;
    engine.compute(&chat(1), 5).await;
    assert_eq!(learning(engine.world).open_questions, 1);

    assert_eq!(named(&several.score(&chat(2), &[]).await), []);
    sleep(SOON).await;
    assert_eq!(
        named(&several.score(&chat(1), &[]).await),
        [("west/10.0.0.1#0".to_owned(), 28)]
    );
    assert_eq!(learning(engine.world).open_questions, 0);
}

#[tokio::test(start_paused = true)]
async fn linking_tokenizes_a_pickers_whole_prompt_and_keeps_the_text_estimate() {
    let models = vec![ModelSettings {
        name: "m".to_owned(),
        source: Some(recorded_model()),
        ..ModelSettings::default()
    }];
    let world = World::with(ModelsSettings { models }, ScorerSettings::default()).await;
    world.scorer.models().library().get("m").unwrap();

    // The salt keeps these tokens out of the picker's part of the token cache.
    let mut query = ScoreQuery::new("m", Input::Text("some words ".repeat(1000)));
    let mut for_ids = ScoreQuery {
        include_token_ids: true,
        ..query.clone()
    };
    for_ids.extras.salt = Some(proto_model::CacheSalt::new("s".to_owned()));
    let ids = world.score(for_ids).await.unwrap().token_ids;

    let world = linking(world);
    query.held_prefix_only = true;
    query.include_route_keys = true;
    query.text_keys = Some(vec![BlockKey(1), BlockKey(2)]);
    assert!(
        world
            .score(query.clone())
            .await
            .unwrap()
            .prompt_tokens_estimated
    );

    let mut engine = WarmEngine::join(&world, "10.0.0.1", HashScheme::VLLM_DEFAULT).await;
    engine.compute(&ids, ids.len() / 4 - 1).await;
    let answer = world.score(query.clone()).await.unwrap();
    assert_eq!(answer.endpoints[0].matched_blocks as usize, ids.len() / 4);

    world
        .record(&engine.name, Route::estimated(vec![1, 2]))
        .await;
    let answer = world.score(query).await.unwrap();
    assert_eq!(answer.endpoints[0].estimated_blocks, 2);
}

#[tokio::test(start_paused = true)]
async fn linking_tries_engine_hashes_before_confirming_a_parent_by_key() {
    for (seed, has_tokens, is_proven) in [
        ("42", true, true),
        ("random", true, false),
        ("42", false, false),
    ] {
        let world = linking(World::new().await);
        let mut engine = WarmEngine::join(&world, "10.0.0.1", seeded(seed)).await;
        engine.compute(&chat(1), 0).await;
        engine.begin_sweep_after_gap().await;
        engine.compute(&chat(2), 5).await;
        assert_eq!(learning(&world).open_questions, 1);

        let input = if has_tokens {
            Input::Tokens(chat(3))
        } else {
            as_keys(&chat(3))
        };
        world.score(ScoreQuery::new("m", input)).await.unwrap();
        sleep(SOON).await;
        assert_eq!(learning(&world).open_questions, 0);
        assert_eq!(learning(&world).hashes_proven, is_proven);
    }
}

#[tokio::test(start_paused = true)]
async fn linking_ignores_keys_chained_by_the_caller() {
    let world = linking(World::new().await);
    let mut engine = WarmEngine::join(&world, "10.0.0.1", seeded("random")).await;
    engine.compute(&chat(1), 0).await;
    engine.begin_sweep_after_gap().await;
    engine.compute(&chat(2), 5).await;

    let mut chain = proto_model::ContentChainHasher::root();
    let prompt = chat(3);
    let values = Vec::from_iter(
        prompt
            .as_chunks::<4>()
            .0
            .iter()
            .map(|block| chain.push(LocalHash::of(block, &[]))),
    );
    let keys = values
        .iter()
        .map(|value| engine.space.scope().key(*value).0)
        .collect();
    for (form, values) in [(KeyForm::Key, keys), (KeyForm::Rolling, values)] {
        let list = KeyList {
            values,
            form,
            block_size: None,
            prompt_tokens: None,
        };
        let answer = world.score(ScoreQuery::new("m", Input::Keys(list))).await;
        assert_eq!(answer.unwrap().endpoints[0].matched_blocks, 5);

        sleep(SOON).await;
        assert_eq!(learning(&world).open_questions, 1, "{form:?}");
    }
}

fn as_keys(tokens: &[u32]) -> Input {
    Input::Keys(KeyList {
        values: tokens
            .as_chunks::<4>()
            .0
            .iter()
            .map(|block| LocalHash::of(block, &[]).0)
            .collect(),
        form: KeyForm::Local,
        block_size: None,
        prompt_tokens: None,
    })
}

struct RefusesOnce {
    store: Arc<dyn IndexWriter>,
    has_refused: AtomicBool,
}

#[async_trait]
impl IndexWriter for RefusesOnce {
    async fn append(&self, batch: &Batch) -> Result<Appended, AppendError> {
        if !self.has_refused.swap(true, Ordering::Relaxed) {
            let reason = "no right to write".to_owned();
            return Err(AppendError::Refused { reason });
        }
        self.store.append(batch).await
    }
}

#[tokio::test(start_paused = true)]
async fn linking_retries_a_failed_write_without_another_prompt() {
    let world = World::new().await;
    let writer = RefusesOnce {
        store: Arc::clone(&world.store) as _,
        has_refused: AtomicBool::new(false),
    };
    link(&world.scorer, vec![Arc::new(writer)], &world.stop);

    let mut engine = WarmEngine::join(&world, "10.0.0.1", HashScheme::Sglang).await;
    engine.compute(&chat(1), 5).await;
    engine.predicted(&chat(1)).await;
    assert_eq!(learning(&world).open_questions, 1);

    sleep(Duration::from_secs(3)).await;
    assert_eq!(engine.predicted(&chat(1)).await, 28);
}

#[tokio::test(start_paused = true)]
async fn key_spaces_of_unused_adapters_are_dropped() {
    let world = World::new().await;
    let mut engine = WarmEngine::join(&world, "10.0.0.1", HashScheme::Sglang).await;
    for number in 0..1100 {
        engine.space.lora = Some(number.to_string());
        let hashes = engine.compute(&tokens(number, 4), 0).await;
        engine
            .publish(Change::Removed {
                medium: Medium::Gpu,
                group: 0,
                hashes,
            })
            .await;
    }

    let (endpoints, stats) = index_listing(world.scorer.engines()).unwrap();
    assert!(endpoints[0].spaces.len() < 1000);
    assert_eq!(stats.models[0].spaces, endpoints[0].spaces);
}

/// The findings belong to the process, so one test has them all.
#[tokio::test(start_paused = true)]
async fn linking_findings_name_why_blocks_stay_unlinked() {
    let later = || sleep(Duration::from_secs(12));

    let world = linking(World::new().await);
    let mut engine = WarmEngine::join(&world, "10.0.0.1", seeded("random")).await;
    engine.compute(&chat(1), 5).await;
    for number in 2..8 {
        engine.predicted(&tokens(number, 20)).await;
    }
    later().await;
    assert!(
        findings().is_empty(),
        "one request may have bypassed KVAtlas"
    );
    for number in 2..8 {
        engine.compute(&chat(number), 5).await;
    }
    later().await;
    assert_eq!(findings(), ["hash settings"]);
    drop(world);

    let world = linking(World::new().await);
    let mut engine = WarmEngine::join(&world, "10.0.0.1", HashScheme::Sglang).await;
    for number in 1..8 {
        engine.compute(&chat(number), 5).await;
        let query = ScoreQuery::new("m", Input::Text("hi".to_owned()));
        assert!(world.score(query).await.is_err());
    }
    later().await;
    assert_eq!(findings(), ["no tokens"]);
    drop(world);

    let world = World::new().await;
    link(&world.scorer, Vec::new(), &world.stop);
    let mut engine = WarmEngine::join(&world, "10.0.0.1", HashScheme::Sglang).await;
    engine.compute(&chat(1), 5).await;
    engine.predicted(&chat(1)).await;
    later().await;
    assert_eq!(findings(), ["no write access"]);
    drop(world);

    let world = linking(World::new().await);
    let mut engine = WarmEngine::join(&world, "10.0.0.1", HashScheme::VLLM_DEFAULT).await;
    engine.space.lora = Some("a".to_owned());
    for number in 1..20 {
        engine.compute(&chat(number), 5).await;
        assert_eq!(engine.predicted(&chat(number)).await, 0);
    }
    later().await;
    assert_eq!(findings(), ["adapters"]);

    let set_path = |path: &str| {
        let paths = AdapterPaths::from([("a".to_owned(), [path.to_owned()].into())]);
        world.scorer.engines().describe_remote_adapters(paths);
    };
    set_path("/wrong");
    later().await;
    assert_eq!(findings(), ["hashes of adapters"]);

    set_path("/a");
    engine.predicted(&chat(1)).await;
    later().await;
    assert_eq!(engine.predicted(&chat(1)).await, 28);
    assert!(findings().is_empty());
}

#[tokio::test(start_paused = true)]
async fn linking_uses_engine_tokens_that_arrive_after_the_query_timed_out() {
    for (delay, is_in_time) in [(Duration::ZERO, true), (Duration::from_millis(4500), false)] {
        let pool = start_fleet::<1>().await;
        pool[0].state().delay = delay;
        let input = Input::Text("one two three ".repeat(20));
        let prompt = pool[0].tokens(input.clone()).await;

        let world = linking(World::new().await);
        world.scorer.engines().describe(&descriptions(&pool));
        let address = pool[0].address.to_string();
        let mut engine = WarmEngine::join(&world, &address, HashScheme::VLLM_DEFAULT).await;
        engine.compute(&prompt[..28], 5).await;

        let answer = world.score(ScoreQuery::new("m", input)).await;
        assert_eq!(answer.is_ok(), is_in_time);
        sleep(Duration::from_secs(1)).await;
        assert_eq!(engine.predicted(&prompt).await, 28);
    }
}

#[tokio::test(start_paused = true)]
async fn slow_engines_keep_tokenizing_while_blocks_await_linking() {
    let pool = start_fleet::<1>().await;
    pool[0].state().delay = Duration::from_millis(400);
    let world = linking(World::new().await);
    world.scorer.engines().describe(&descriptions(&pool));

    let address = pool[0].address.to_string();
    let mut engine = WarmEngine::join(&world, &address, HashScheme::VLLM_DEFAULT).await;
    engine.compute(&chat(1), 5).await;

    for number in 0..8 {
        let query = ScoreQuery::new("m", Input::Text(format!("prompt number {number}")));
        let timeout = Some(Duration::from_millis(200));
        assert!(
            world
                .scorer
                .score(Rpc::Score, Ok(query), timeout)
                .await
                .is_err()
        );
        sleep(Duration::from_millis(500)).await;
    }
    assert_eq!(pool[0].requests_with("prompt number"), 8);
}

#[tokio::test(start_paused = true)]
async fn linking_takes_a_prompt_under_the_models_second_name() {
    let models = vec![ModelSettings {
        name: "chat".to_owned(),
        ..ModelSettings::default()
    }];
    let world = linking(World::with(ModelsSettings { models }, ScorerSettings::default()).await);
    let names = serde_json::json!([{"id": "m", "root": "/m"}, {"id": "chat", "root": "/m"}]);
    let address = "127.0.0.1:1";
    let pool = described(address.parse().unwrap(), EngineKind::Vllm, None, &names);
    world.scorer.engines().describe(&pool);
    let mut engine = WarmEngine::join(&world, address, HashScheme::VLLM_DEFAULT).await;
    engine.compute(&chat(1), 5).await;

    world.score_tokens("chat", chat(1)).await;
    sleep(SOON).await;

    assert_eq!(engine.predicted(&chat(1)).await, 28);
}
