//! A scorer that knows what its pool's engines say about themselves.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use common_engine::{EngineDescription, EngineKind, EngineLocation, EngineRevision, ModelList};
use proto_api::v1::Trust;
use proto_api::{Input, ScoreQuery};
use proto_model::Medium;
use scorer_prompt::ModelLocation;
use scorer_server::{EngineSettings, ModelSettings, PoolMembership, Probe, index_listing};
use serde_json::{Value, json};
use tokio::sync::watch;

use super::{Engine, model};
use crate::common::{World, publisher, recorded_model, space, stored, tokens};

pub(crate) type Described = Arc<[Arc<EngineDescription>]>;

pub(crate) fn described(
    address: SocketAddr,
    kind: EngineKind,
    version: Option<&str>,
    models: &Value,
) -> Described {
    let list = json!({ "data": models }).to_string();
    Arc::new([Arc::new(EngineDescription {
        name: address.to_string(),
        location: EngineLocation::of(address),
        revision: EngineRevision {
            kind,
            version: version.map(str::to_owned),
            ..EngineRevision::default()
        },
        models: ModelList::read(list.as_bytes()).map(Arc::new),
        ranks: Vec::new(),
        nodes: Vec::new(),
        cache_size: Default::default(),
        event_sources: None,
        run: 0,
        only_decodes: false,
    })])
}

/// A world that follows an engine, once its tokenizers are loaded.
pub(super) async fn following(
    models: Vec<ModelSettings>,
    engines: Described,
) -> (World, watch::Sender<Described>) {
    following_with(models, engines, EngineSettings::default()).await
}

pub(super) async fn following_with(
    models: Vec<ModelSettings>,
    engines: Described,
    settings: EngineSettings,
) -> (World, watch::Sender<Described>) {
    let world = World::with_engines(models, settings).await;
    let space = space("other", None, 16);
    let blocks = stored(&space, &tokens(1, 16), Medium::Gpu);
    let at = publisher("10.0.0.9:8000", 0);
    world.publish(&at, &space, vec![blocks]).await;
    world.scorer.engines().describe(&engines);
    let (pool, descriptions) = watch::channel(engines);
    let scorer = Arc::clone(&world.scorer);
    tokio::spawn(async move { scorer.follow_engines(Some(descriptions)).await });
    until(|| !world.scorer.models().is_preparing()).await;
    (world, pool)
}

pub(super) async fn until(condition: impl Fn() -> bool) {
    let wait = async {
        while !condition() {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    let waited = tokio::time::timeout(Duration::from_secs(120), wait).await;
    waited.expect("the condition comes true");
}

pub(super) fn difference(world: &World) -> String {
    let (_, stats) = index_listing(world.scorer.engines()).unwrap();
    let models = stats.models.into_iter();
    models.map(|model| model.token_difference).collect()
}

/// The base model and the adapter that a chat with these fields is scored for.
async fn target(world: &World, mut body: Value) -> Option<(String, Option<String>)> {
    body["messages"] = json!([{"role": "user", "content": "hi"}]);
    let query = ScoreQuery::new("", Input::Chat(body.to_string().into()));
    let answer = world.score(query).await.ok()?;
    Some((answer.model, answer.lora))
}

fn nowhere() -> SocketAddr {
    "127.0.0.1:1".parse().unwrap()
}

#[tokio::test]
async fn model_names_and_tokenizer_come_from_the_engines_model_list() {
    let ModelLocation::Directory(root) = recorded_model().location else {
        panic!("a directory");
    };
    let models = json!([{"id": "q", "root": root}, {"id": "sonnet", "root": root},
        {"id": "sql", "root": "/adapters/sql", "parent": "q"}, {"id": "r", "root": "/absent"}]);
    let engines = described(nowhere(), EngineKind::Vllm, None, &models);
    let (world, _pool) = following(Vec::new(), engines).await;

    for (name, adapter) in [("q", None), ("sonnet", None), ("sql", Some("sql"))] {
        let expected = ("q".to_owned(), adapter.map(str::to_owned));
        let found = target(&world, json!({ "model": name })).await;
        assert_eq!(found, Some(expected), "{name}");
    }

    for name in ["r", "q:sql", "default"] {
        assert_eq!(target(&world, json!({ "model": name })).await, None);
    }
}

#[tokio::test]
async fn sglang_adapter_is_selected_by_model_suffix_or_lora_path() {
    let models = json!([{"id": "m", "root": "m"}, {"id": "sql", "parent": "m"}]);
    let engines = described(nowhere(), EngineKind::Sglang, None, &models);
    let (world, _pool) = following(vec![model()], engines).await;

    for (body, adapter) in [
        (json!({"model": "m:sql"}), Some("sql")),
        (json!({"model": "m", "lora_path": "sql"}), Some("sql")),
        (json!({"model": "default:a", "lora_path": "sql"}), Some("a")),
        (json!({"model": "sql"}), None),
        (json!({"model": "default"}), None),
    ] {
        let expected = ("m".to_owned(), adapter.map(str::to_owned));
        assert_eq!(target(&world, body.clone()).await, Some(expected), "{body}");
    }
}

#[tokio::test]
async fn rendering_rules_follow_the_engine_unless_configured() {
    let engine = Engine::start("vllm 0.22.0", false, &[1], Value::Null).await;
    let models = json!([{"id": "m"}]);
    let at = |kind, version| described(engine.address, kind, Some(version), &models);

    for (configured, first, then) in [
        ("vllm", "vllm 0.22.0", "sglang 1.0.1"),
        ("sglang", "sglang", "sglang 1.0.1"),
        ("vllm 0.30.0", "vllm 0.30.0", "vllm 0.30.0"),
    ] {
        let mut model = model();
        model.source.as_mut().unwrap().options.engine = configured.parse().unwrap();
        let (world, pool) = following(vec![model], at(EngineKind::Vllm, "0.22.0")).await;
        let library = world.scorer.models().library();
        let rules = || library.engine("m").to_string();
        assert_eq!(rules(), first);

        pool.send_replace(at(EngineKind::Sglang, "1.0.1"));
        until(|| rules() == then).await;
    }
}

#[tokio::test]
async fn probe_mismatch_lowers_trust_while_that_engine_version_runs() {
    let engine = Engine::start("vllm 0.32.0", false, &[1, 2, 3], Value::Null).await;
    let models = json!([{"id": "m"}, {"id": "no tokenizer"}]);
    let engines = described(engine.address, EngineKind::Vllm, Some("0.32.0"), &models);
    let (world, pool) = following(vec![model()], engines).await;
    engine.holds(&world, &tokens(1, 16)).await;

    until(|| !difference(&world).is_empty()).await;
    let found = difference(&world);
    for part in ["token 0 ", "vllm 0.32.0", "chat, one message"] {
        assert!(found.contains(part), "{found}");
    }
    let probes = vec!["/tokenize"; Probe::all("m").len()];
    assert_eq!(engine.asked(), [vec![super::RENDER], probes].concat());

    let query = ScoreQuery {
        include_unmatched: true,
        ..super::chat("hi")
    };
    let trust = async || world.score(query.clone()).await.unwrap().endpoints[0].trust();
    assert_eq!(trust().await, Trust::Suspect);

    pool.send_replace(Arc::default());
    let former = || world.scorer.engines().descriptions(PoolMembership::Former);
    until(|| !former().is_empty()).await;
    assert_eq!(trust().await, Trust::Suspect);

    world.forget(engine.address).await;
    until(|| difference(&world).is_empty()).await;
    engine.holds(&world, &tokens(1, 16)).await;
    assert_eq!(trust().await, Trust::Exact);
}
