//! A pool whose engines make different tokens of one request.

use common_engine::EngineKind;
use proto_api::v1::{EndpointScore, ScoreResponse, Trust};
use proto_api::{Input, ScoreQuery};
use proto_model::Medium;
use scorer_prompt::{ChatRequest, Model, ModelLocation, RequestLimits, ServingSettings};
use scorer_server::EngineSettings;
use serde_json::{Value, json};

use super::described::{Described, described, difference, following_with, until};
use super::{Engine, hits, model, settings};
use crate::common::{World, publisher, recorded_model, space, stored, tokens};

/// The kinds join text parts differently, and vLLM knows the role since 0.23.
fn body() -> String {
    let parts = vec![json!({"type": "text", "text": "One more part"}); 30];
    let messages =
        json!([{"role": "developer", "content": "Be brief."}, {"role": "user", "content": parts}]);
    json!({"model": "m", "messages": messages}).to_string()
}

fn query() -> ScoreQuery {
    ScoreQuery {
        include_unmatched: true,
        include_token_ids: true,
        include_route_keys: true,
        ..ScoreQuery::new("", Input::Chat(body().into()))
    }
}

/// An engine whose `ids` are its tokens of the [`body`].
async fn engine(version: &'static str) -> Engine {
    let ModelLocation::Directory(directory) = recorded_model().location else {
        panic!("a directory");
    };
    let options = ServingSettings {
        engine: version.parse().unwrap(),
        ..Default::default()
    };
    let model = Model::from_directory("m", &directory, options).unwrap();

    let chat = ChatRequest::parse(body().as_bytes(), &RequestLimits::default()).unwrap();
    Engine::start(
        version,
        true,
        &model.chat(chat).unwrap().token_ids,
        Value::Null,
    )
    .await
}

fn pool(engines: &[&Engine]) -> Described {
    let describe = |engine: &&Engine| {
        let (name, version) = engine.version.split_once(' ').unwrap();
        let kind: EngineKind = serde_json::from_value(name.into()).unwrap();
        described(engine.address, kind, Some(version), &json!([{"id": "m"}])).to_vec()
    };
    engines.iter().flat_map(describe).collect()
}

/// A world that sends no probes. Each engine holds its own tokens in blocks of its size.
async fn holding(engines: [&Engine; 2], block_sizes: [u32; 2]) -> World {
    let world = World::with_engines(vec![model()], Default::default()).await;
    world.scorer.engines().describe(&pool(&engines));

    for (engine, block_size) in engines.into_iter().zip(block_sizes) {
        let space = space("m", None, block_size);
        let whole_blocks = engine.ids.len() - engine.ids.len() % block_size as usize;
        let blocks = stored(&space, &engine.ids[..whole_blocks], Medium::Gpu);
        let at = publisher(&engine.address.to_string(), 0);
        world.publish(&at, &space, vec![blocks]).await;
    }
    world
}

fn scored<'a>(answer: &'a ScoreResponse, engine: &Engine) -> &'a EndpointScore {
    let address = engine.address.to_string();
    answer
        .endpoints
        .iter()
        .find(|scored| scored.address == address)
        .expect("a score")
}

#[tokio::test]
async fn each_engine_is_matched_by_its_own_rendering_and_block_size() {
    let vllm = engine("vllm 0.32.0").await;
    for (version, block_size) in [("sglang 1.0.1", 1), ("vllm 0.22.0", 16)] {
        let other = engine(version).await;
        assert_ne!(vllm.ids, other.ids);
        let world = holding([&vllm, &other], [16, block_size]).await;
        let answer = world.score(query()).await.unwrap();
        assert_eq!(answer.endpoints.len(), 2);

        for (engine, block_size) in [(&vllm, 16), (&other, block_size)] {
            let length = engine.ids.len() as u32;
            assert_eq!(
                scored(&answer, engine).reusable_tokens,
                (length - 1) / block_size * block_size
            );

            let address = engine.address.to_string();
            let mut renderings = answer.renderings.iter();
            let own = renderings
                .find(|rendering| rendering.addresses == [&*address])
                .unwrap();
            assert_eq!((&*own.engine, own.prompt_tokens), (engine.version, length));

            let candidates = vec![address.parse().unwrap()];
            let alone = world
                .score(ScoreQuery {
                    candidates,
                    ..query()
                })
                .await
                .unwrap();
            assert_eq!(alone.token_ids, engine.ids);

            let mut lists = own.route_keys.iter().chain(&answer.route_keys);
            assert_eq!(
                lists.find(|list| list.block_size == block_size),
                Some(&alone.route_keys[0])
            );
        }

        let best = world
            .score(ScoreQuery {
                best_holders: 1,
                ..query()
            })
            .await
            .unwrap();
        assert_eq!(best.endpoints, answer.endpoints[..1]);
        assert_eq!(
            best.unlisted_blocks,
            Some(answer.endpoints[1].matched_blocks)
        );

        world.forget(vllm.address).await;
        world.scorer.engines().describe(&pool(&[&other]));
        let answer = world.score(query()).await.unwrap();
        assert_eq!(
            (answer.token_ids, answer.renderings),
            (other.ids, Vec::new())
        );
    }
}

#[tokio::test]
async fn token_count_is_estimated_for_a_long_uncached_prompt_but_not_a_short_one() {
    let (vllm, sglang) = (engine("vllm 0.32.0").await, engine("sglang 1.0.1").await);
    let world = holding([&vllm, &sglang], [16, 1]).await;

    for (words, is_estimated) in [(1_000, false), (20_000, true)] {
        let query = ScoreQuery {
            held_prefix_only: true,
            ..super::chat(" the".repeat(words))
        };
        let renderings = world.score(query).await.unwrap().renderings;
        let estimated = renderings.iter().map(|one| one.prompt_tokens_estimated);
        assert_eq!(estimated.collect::<Vec<_>>(), [is_estimated; 2]);
    }
}

#[tokio::test]
async fn hit_mismatches_lower_trust_only_for_their_rendering() {
    let (vllm, sglang) = (engine("vllm 0.32.0").await, engine("sglang 1.0.1").await);
    let world = holding([&vllm, &sglang], [16, 16]).await;

    let mut decision = hits::decision(0, 816, 7);
    decision.endpoints[0].address = sglang.address.to_string();
    decision.result.as_mut().unwrap().served_by = sglang.address.to_string();
    world.scorer.report(vec![decision; 5]);
    until(|| !difference(&world).is_empty()).await;

    let answer = world.score(query()).await.unwrap();
    assert_eq!(scored(&answer, &vllm).trust(), Trust::Exact);
    assert_eq!(scored(&answer, &sglang).trust(), Trust::Suspect);
}

#[tokio::test]
async fn probe_mismatch_lowers_trust_only_for_its_rendering() {
    let wrong = Engine::start("sglang 1.0.1", false, &[1], Value::Null).await;
    let unprobed = Engine::start("vllm 0.32.0", false, &[1], Value::Null).await;
    let without_version = described(
        unprobed.address,
        EngineKind::Vllm,
        None,
        &json!([{"id": "m"}]),
    );
    let engines = [pool(&[&wrong]), without_version].concat();

    let never_asking = EngineSettings {
        prompts: Some(false),
        ..EngineSettings::default()
    };
    let (world, _pool) = following_with(vec![model()], engines.into(), never_asking).await;
    for engine in [&wrong, &unprobed] {
        engine.holds(&world, &tokens(1, 16)).await;
    }
    until(|| !difference(&world).is_empty()).await;

    let answer = world.score(query()).await.unwrap();
    assert_eq!(scored(&answer, &unprobed).trust(), Trust::Exact);
    assert_eq!(scored(&answer, &wrong).trust(), Trust::Suspect);
}

#[tokio::test]
async fn engine_tokenization_asks_one_engine_per_rendering() {
    let vllm = Engine::start("vllm 0.35.0", true, &tokens(1, 33), Value::Null).await;
    let sglang = Engine::start("sglang 1.0.1", false, &tokens(2, 49), Value::Null).await;
    let too_old = Engine::start("vllm 0.17.0", false, &tokens(1, 33), Value::Null).await;
    let engines = [&vllm, &sglang, &too_old];

    let world = World::with_engines(Vec::new(), settings()).await;
    world.scorer.engines().describe(&pool(&engines));
    for engine in engines {
        engine.holds(&world, &engine.ids).await;
    }

    let answer = world.score(query()).await.unwrap();
    assert_eq!(scored(&answer, &vllm).reusable_tokens, 32);
    assert_eq!(scored(&answer, &sglang).reusable_tokens, 48);
    assert_eq!(answer.endpoints.len(), 2);
    assert!(
        answer.warnings[0].contains("vllm 0.17.0 are left out"),
        "{:?}",
        answer.warnings
    );

    let by_text = world
        .score(ScoreQuery {
            estimates: true,
            ..query()
        })
        .await
        .unwrap();
    assert!(by_text.no_tokens.is_some());

    // A rare version takes no exact match from the others.
    let second = Engine::start("vllm 0.35.0", true, &tokens(1, 33), Value::Null).await;
    world
        .scorer
        .engines()
        .describe(&pool(&[&vllm, &second, &too_old]));
    let answer = world
        .score(ScoreQuery {
            estimates: true,
            ..query()
        })
        .await
        .unwrap();
    assert_eq!(scored(&answer, &vllm).reusable_tokens, 32);
}
