//! The events of SGLang give only an upper bound for a hybrid model.

use std::sync::Arc;
use std::time::Duration;

use common_engine::EngineKind::{self, Sglang, Vllm};
use proto_api::ScoreQuery;
use proto_model::{GroupNeeds, Medium};
use scorer_prompt::ModelLocation;
use scorer_server::EngineSettings;
use serde_json::json;

use super::described::{described, difference, until};
use super::hits::decision;
use super::{chat, model};
use crate::common::groups::{group, publish_groups};
use crate::common::trust::{agreed_trust, reason_of_miss};
use crate::common::{World, publisher, space, stored, tokens};

const ENGINE: &str = "10.0.0.1:8000";
const EXACT: &str = "exact none";
const BOUND: &str = "suspect upper_bound";

/// One engine with two blocks, of a model that is configured for SGLang and has this `config.json`.
async fn world(config: &str) -> World {
    let mut model = model();
    let source = model.source.as_mut().unwrap();
    let ModelLocation::Directory(recorded) = &source.location else {
        panic!("a directory");
    };
    let directory = tempfile::tempdir().unwrap();
    for file in ["tokenizer.json", "tokenizer_config.json"] {
        std::fs::copy(recorded.join(file), directory.path().join(file)).unwrap();
    }
    std::fs::write(directory.path().join("config.json"), config).unwrap();
    source.location = ModelLocation::Directory(directory.path().to_owned());
    source.options.engine = "sglang".parse().unwrap();

    let world = World::with_engines(vec![model], EngineSettings::default()).await;
    until(|| world.scorer.models().library().try_get("m").is_ok()).await;

    let space = space("m", None, 16);
    let blocks = vec![stored(&space, &tokens(1, 32), Medium::Gpu)];
    world.publish(&publisher(ENGINE, 0), &space, blocks).await;
    world
}

/// The pool also has an SGLang that says nothing of its cache.
fn describe(world: &World, kind: EngineKind, has_hybrid_cache: Option<bool>) {
    let models = json!([{"id": "m"}]);
    let of =
        |address: &str, kind| described(address.parse().unwrap(), kind, None, &models).to_vec();

    let mut pool = [of(ENGINE, kind), of("10.0.0.2:8000", Sglang)].concat();
    Arc::make_mut(&mut pool[0]).revision.has_hybrid_cache = has_hybrid_cache;
    world.scorer.engines().describe(&pool);
}

async fn trust(world: &World) -> String {
    let answer = world.score_tokens("m", tokens(1, 33)).await;
    assert_eq!(answer.endpoints[0].reusable_tokens, 32);
    agreed_trust(&world.scorer, &answer).remove(0)
}

#[tokio::test]
async fn hybrid_cache_is_detected_from_model_config_or_engine_report() {
    for (config, by_config, without_windows) in [
        ("{}", EXACT, EXACT),
        (
            r#"{"layer_types": ["sliding_attention", "full_attention"]}"#,
            BOUND,
            EXACT,
        ),
        (
            r#"{"layer_types": ["linear_attention", "full_attention"]}"#,
            BOUND,
            BOUND,
        ),
    ] {
        let world = world(config).await;
        assert_eq!(trust(&world).await, by_config, "without a pool: {config}");

        for (kind, reported, expected) in [
            (Sglang, None, by_config),
            (Sglang, Some(true), BOUND),
            (Sglang, Some(false), without_windows),
            (Vllm, None, EXACT),
        ] {
            describe(&world, kind, reported);
            assert_eq!(
                trust(&world).await,
                expected,
                "{kind:?} {reported:?} {config}"
            );
        }
    }
}

#[tokio::test]
async fn sglang_with_missed_events_is_not_expected_to_announce_the_groups_of_vllm() {
    let world = world(r#"{"layer_types": ["sliding_attention", "full_attention"]}"#).await;
    let space = space("m", None, 16);
    world.forget(ENGINE).await;
    let blocks = vec![stored(&space, &tokens(1, 32), Medium::Gpu)];
    world.join_late(&publisher(ENGINE, 0), &space, blocks).await;

    let window = [(group(1, GroupNeeds::Window(6)), &[1][..])];
    publish_groups(&world, &publisher("10.0.0.3", 0), &tokens(2, 4), &window).await;

    for (kind, reported, expected) in [
        (Sglang, Some(true), BOUND),
        (Sglang, Some(false), "partial learning"),
        (Vllm, None, "suspect missing_group"),
    ] {
        describe(&world, kind, reported);
        let answer = world.score_tokens("m", tokens(1, 33)).await;
        let trust = agreed_trust(&world.scorer, &answer).remove(0);
        assert_eq!(trust, expected, "{kind:?} {reported:?}");
    }
}

#[tokio::test]
async fn hybrid_cache_explains_shorter_hits_but_longer_hits_lower_trust() {
    let world = world(r#"{"layer_types": ["mamba"]}"#).await;
    assert_eq!(
        reason_of_miss(&world, tokens(1, 33), ENGINE).await,
        "hybrid_state"
    );

    tokio::time::pause();
    for (predicted, reported, differs) in [(816, 0, false), (0, 816, true)] {
        world
            .scorer
            .report(vec![decision(predicted, reported, 7); 20]);
        tokio::time::sleep(Duration::from_millis(1500)).await;
        assert_eq!(!difference(&world).is_empty(), differs);
    }
    tokio::time::resume();

    let query = ScoreQuery {
        include_unmatched: true,
        ..chat("hi")
    };
    let answer = world.score(query).await.unwrap();
    assert_eq!(
        agreed_trust(&world.scorer, &answer),
        ["suspect other_tokens"]
    );
}
