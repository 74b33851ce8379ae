//! A query for a name covers exactly the engines that list it.

use std::sync::Arc;
use std::time::Duration;

use common_engine::EngineKind;
use common_server::finding;
use proto_api::v1::{KeySample, ScoreResponse};
use proto_api::{FailureKind, Input, ScoreQuery};
use proto_model::{Command, Lease, Lora, Medium};
use rand::rngs::SmallRng;
use rand::seq::{IndexedRandom, SliceRandom};
use rand::{RngExt, SeedableRng};
use scorer_server::{
    EngineSettings, InstanceNames, ModelSettings, PoolMembership, http_routes, index_listing,
};
use serde_json::{Value, json};

use super::described::described;
use crate::common::http::get;
use crate::common::routes::Route;
use crate::common::{World, publisher, recorded_model, space, stored, tokens};

const ROOT: &str = "/mnt/models";
const ROLLOUT: [&str; 2] = ["v1 chat", "v2 chat"];

fn address(engine: usize) -> String {
    format!("127.0.0.{}:1", engine + 1)
}

fn configured(name: &str) -> ModelSettings {
    ModelSettings {
        name: name.to_owned(),
        ..ModelSettings::default()
    }
}

/// Each engine has its `--served-model-name`.
async fn pool(engines: &[impl AsRef<str>], models: Vec<ModelSettings>) -> World {
    let settings = EngineSettings {
        prompts: Some(false),
        ..EngineSettings::default()
    };
    let world = World::with_engines(models, settings).await;
    world.scorer.scoring().replicas().complete().await;

    let mut descriptions = Vec::new();
    for (engine, names) in engines.iter().enumerate() {
        let names = names.as_ref().split(' ');
        let list: Value = names
            .map(|name| json!({"id": name, "root": ROOT}))
            .collect();
        let address = address(engine).parse().unwrap();
        descriptions.extend_from_slice(&described(address, EngineKind::Vllm, None, &list));
    }
    world
        .scorer
        .engines()
        .describe_remote(descriptions, Vec::new());
    world
}

async fn hold(world: &World, engine: usize, model: &str, lora: Option<&str>, prompt: &[u32]) {
    let space = space(model, lora, 4);
    let blocks = stored(&space, prompt, Medium::Gpu);
    world
        .publish(&publisher(&address(engine), 0), &space, vec![blocks])
        .await;
}

async fn sample_of(world: &World) -> KeySample {
    let scorer = Arc::clone(&world.scorer);
    tokio::spawn(async move { scorer.collect_key_samples().await });

    let sample = || world.scorer.sample_keys(Default::default()).unwrap();
    super::described::until(|| !sample().incomplete).await;
    sample()
}

fn query(name: &str) -> ScoreQuery {
    ScoreQuery::new(name, Input::Tokens(tokens(1, 41)))
}

fn among(engines: usize, query: ScoreQuery) -> ScoreQuery {
    ScoreQuery {
        candidates: (0..engines)
            .map(|engine| address(engine).parse().unwrap())
            .collect(),
        ..query
    }
}

fn scored_endpoints(answer: &ScoreResponse) -> Vec<(String, u32)> {
    let scored_endpoints = answer.endpoints.iter();
    scored_endpoints
        .map(|scored| (scored.address.clone(), scored.reusable_tokens))
        .collect()
}

#[tokio::test]
async fn path_that_two_sglang_models_list_is_an_alias_of_both_and_joins_neither_to_the_other() {
    let world = pool(&[""; 0], Vec::new()).await;
    let mut descriptions = Vec::new();
    for (engine, name) in ["chat", "code"].into_iter().enumerate() {
        let list = json!([{"id": name, "root": name}]);
        let address = address(engine).parse().unwrap();
        let mut description = (*described(address, EngineKind::Sglang, None, &list)[0]).clone();
        let list = Arc::unwrap_or_clone(description.models.unwrap());
        description.models = Some(Arc::new(list.with_alias("/new")));

        descriptions.push(Arc::new(description));
        hold(&world, engine, name, None, &tokens(1, 40)).await;
    }
    let engines = world.scorer.engines();
    engines.describe_remote(descriptions, Vec::new());

    for (name, engines) in [("chat", 0..1), ("code", 1..2), ("/new", 0..2)] {
        let mut found = scored_endpoints(&world.score(query(name)).await.unwrap());
        found.sort();

        let expected = Vec::from_iter(engines.map(|engine| (address(engine), 40)));
        assert_eq!(found, expected, "{name}");
    }
}

#[tokio::test]
async fn model_name_matches_exactly_the_engines_that_list_it() {
    const ENGINES: usize = 5;
    const NAMES: [&str; 4] = ["a", "b", "c", "d"];
    let held = |engine: usize| 40 - 4 * engine as u32;

    for seed in 0..60 {
        let mut dice = SmallRng::seed_from_u64(seed);
        let mut some_names = |least: usize| {
            let mut names = NAMES;
            names.shuffle(&mut dice);
            names[..dice.random_range(least..=3)].to_vec()
        };
        let lists = [1; ENGINES].map(&mut some_names);
        let models = some_names(0).into_iter().map(configured).collect();
        let world = pool(&lists.each_ref().map(|names| names.join(" ")), models).await;
        for (engine, names) in lists.iter().enumerate() {
            let topic = names.choose(&mut dice).unwrap();
            hold(&world, engine, topic, None, &tokens(1, held(engine))).await;
        }

        for name in NAMES
            .into_iter()
            .filter(|name| lists.concat().contains(name))
        {
            let listing = (0..ENGINES).filter(|engine| lists[*engine].contains(&name));
            let expected: Vec<_> = listing
                .map(|engine| (address(engine), held(engine)))
                .collect();

            let all = expected.len();
            for (query, listed, unknown) in [
                (query(name), all, 0),
                (among(ENGINES, query(name)), all, ENGINES - all),
                (
                    ScoreQuery {
                        include_unmatched: true,
                        ..query(name)
                    },
                    all,
                    0,
                ),
                (
                    ScoreQuery {
                        limit: Some(1),
                        ..query(name)
                    },
                    1,
                    0,
                ),
                (
                    ScoreQuery {
                        best_holders: 2,
                        ..query(name)
                    },
                    all.min(2),
                    0,
                ),
            ] {
                let answer = world.score(query).await.unwrap();
                assert_eq!(
                    scored_endpoints(&answer),
                    expected[..listed],
                    "seed {seed}: {name} in {lists:?}"
                );
                assert_eq!(answer.unknown_candidates.len(), unknown, "seed {seed}");
            }
        }
    }
}

#[tokio::test]
async fn second_model_name_needs_one_lookup_and_outlasts_engine_descriptions() {
    let model = ModelSettings {
        source: Some(recorded_model()),
        ..configured("chat")
    };
    let world = pool(&["v1 chat"], vec![model]).await;
    hold(&world, 0, "v1", None, &tokens(1, 8)).await;

    let (_, stats) = index_listing(world.scorer.engines()).unwrap();
    let models: Vec<_> = stats
        .models
        .iter()
        .map(|model| (&*model.name, model.tokenizer))
        .collect();
    assert_eq!(models, [("v1", true)]);

    let routes = http_routes(Arc::clone(&world.scorer), InstanceNames::default());
    let (_, listing) = get(&routes, "/v1/endpoints?model=chat").await;
    assert_eq!(listing["endpoints"][0]["address"], address(0));

    world
        .scorer
        .engines()
        .describe_remote(Vec::new(), Vec::new());
    for name in ["chat", "v1", ""] {
        let answer = world.score(query(name)).await.unwrap();
        assert_eq!(scored_endpoints(&answer), [(address(0), 8)], "{name}");
        assert_eq!(answer.renderings, []);
    }
}

#[tokio::test]
async fn second_model_name_outlasts_its_pool_only_if_the_index_lists_the_engine() {
    let world = pool(&["code", "v1 chat", "v2 unlisted"], Vec::new()).await;
    hold(&world, 1, "v1", None, &tokens(1, 8)).await;
    let engines = world.scorer.engines();
    let described = engines.descriptions(PoolMembership::Trusted);

    engines.describe_remote(described[..1].to_vec(), Vec::new());

    let answer = world.score(query("chat")).await.unwrap();
    assert_eq!(scored_endpoints(&answer), [(address(1), 8)]);
    assert_eq!(
        engines.descriptions(PoolMembership::Trusted),
        described[..1]
    );
    assert_eq!(
        engines.descriptions(PoolMembership::Former),
        described[1..2]
    );

    // A copy from another scorer adds neither a pool's engine nor one that the index lacks.
    engines.describe_former(described.clone());
    assert_eq!(
        engines.descriptions(PoolMembership::Former),
        described[1..2]
    );
}

#[tokio::test]
async fn unknown_model_is_left_to_other_scorers_only_while_descriptions_are_expected() {
    let hour = Duration::from_secs(3600);
    for (engines, time, expected) in [
        (&[][..], hour, FailureKind::Unavailable),
        (&[], Duration::ZERO, FailureKind::NotFound),
        (&["code"], hour, FailureKind::NotFound),
    ] {
        let world = pool(engines, Vec::new()).await;
        world.scorer.engines().expect_descriptions(time);

        assert_eq!(world.score(query("chat")).await.unwrap_err().kind, expected);
    }
}

#[tokio::test]
async fn event_topic_may_name_the_model_root() {
    let world = pool(&["chat", "code"], Vec::new()).await;
    for engine in 0..2 {
        hold(&world, engine, ROOT, None, &tokens(1, 8)).await;
    }

    let answer = world.score(query("code")).await.unwrap();

    assert_eq!(scored_endpoints(&answer), [(address(1), 8)]);
}

#[tokio::test]
async fn rollout_renders_a_chat_with_the_template_of_each_version() {
    let versions = ["v1", "v2"];
    let models = versions.map(|name| {
        let mut source = recorded_model();
        source.options.chat_template = Some(format!("{name} ").repeat(20));
        ModelSettings {
            source: Some(source),
            ..configured(name)
        }
    });
    let world = pool(&ROLLOUT, models.into()).await;
    let chat = |name: &str| {
        let body = json!({"model": name, "messages": [{"role": "user", "content": "hi"}]});
        ScoreQuery {
            include_token_ids: true,
            ..ScoreQuery::new("", Input::Chat(body.to_string().into()))
        }
    };
    for (engine, name) in versions.into_iter().enumerate() {
        world.scorer.models().library().get(name).unwrap();
        let ids = world.score(chat(name)).await.unwrap().token_ids;
        hold(&world, engine, name, None, &ids[..16]).await;
    }

    let answer = world.score(chat("chat")).await.unwrap();

    assert_eq!(
        scored_endpoints(&answer),
        [(address(0), 16), (address(1), 16)]
    );
    assert_ne!(
        answer.renderings[0].token_ids,
        answer.renderings[1].token_ids
    );
}

#[tokio::test]
async fn rollout_gives_an_adapter_both_versions_and_each_engine_its_own_route_keys() {
    let world = pool(&ROLLOUT, Vec::new()).await;
    for (engine, name) in ["v1", "v2"].into_iter().enumerate() {
        hold(&world, engine, name, Some("sql"), &tokens(1, 8)).await;
    }
    let query = ScoreQuery {
        include_route_keys: true,
        ..among(2, query("sql"))
    };

    let before = world.score(query.clone()).await.unwrap();
    let of_new = &before.renderings[1];
    let route = Route::speculative(of_new.route_keys[0].keys.clone());
    world.record(&publisher(&address(1), 0), route).await;
    let after = world.score(query).await.unwrap();

    assert_eq!(of_new.addresses, [address(1)]);
    assert_eq!(
        scored_endpoints(&after),
        [(address(1), 40), (address(0), 8)]
    );
}

#[tokio::test(start_paused = true)]
async fn event_settings_under_a_second_model_name_raise_a_finding() {
    let model = ModelSettings {
        has_event_settings: true,
        ..configured("chat")
    };
    let world = pool(&["dated chat"], vec![model]).await;
    hold(&world, 0, "dated", None, &tokens(1, 8)).await;

    let scorer = Arc::clone(&world.scorer);
    tokio::spawn(async move { scorer.follow_engines(None).await });
    tokio::time::sleep(Duration::from_secs(6)).await;

    let findings = finding::current();
    assert!(
        findings.iter().any(|found| found.subject == "model dated"),
        "{findings:?}"
    );
}

#[tokio::test(start_paused = true)]
async fn peer_is_found_under_each_name_that_its_engines_list() {
    let prompt = tokens(1, 4096);
    let global = pool(&[""; 0], Vec::new()).await;
    let peers = global.scorer.scoring().peers();
    peers.set(["east", "north", "west"].map(|name| (name.to_owned(), String::new())));
    for (peer, names) in peers.all().iter().zip(["v1 chat", "chat v2", "chat v3"]) {
        let world = pool(&[names], Vec::new()).await;
        hold(&world, 0, names.split(' ').next().unwrap(), None, &prompt).await;
        peer.apply(&sample_of(&world).await);
    }

    for (name, expected) in [("chat", "east north west"), ("v1", "east"), ("v3", "west")] {
        let answer = global.score_tokens(name, prompt.clone()).await;

        let mut clusters: Vec<_> = answer.peers.iter().map(|peer| &*peer.cluster).collect();
        clusters.sort_unstable();
        assert_eq!(clusters.join(" "), expected);
    }
}

#[tokio::test]
async fn adapter_is_found_while_the_index_still_has_a_departed_version() {
    let world = pool(&["v2 chat"], Vec::new()).await;
    for (engine, name) in ["v2", "v1"].into_iter().enumerate() {
        hold(&world, engine, name, Some("sql"), &tokens(1, 8)).await;
    }

    let answer = world.score(query("sql")).await.unwrap();

    assert_eq!(scored_endpoints(&answer), [(address(0), 8)]);
}

#[tokio::test(start_paused = true)]
async fn peer_is_found_under_its_alias_but_not_under_a_name_that_only_own_engines_list() {
    let prompt = tokens(1, 4096);
    let home = pool(&["chat v2"], Vec::new()).await;
    hold(&home, 0, "chat", None, &prompt[..8]).await;

    let with_alias = ModelSettings {
        aliases: vec!["v2".to_owned()],
        ..configured("dated")
    };
    let clusters = [
        ("chat", pool(&["chat"], Vec::new()).await),
        ("dated", pool(&["dated v2"], vec![with_alias]).await),
    ];
    let peers = home.scorer.scoring().peers();
    peers.set(["old", "new"].map(|name| (name.to_owned(), String::new())));
    for (peer, (stored_name, world)) in peers.all().iter().zip(&clusters) {
        hold(world, 0, stored_name, None, &prompt).await;
        peer.apply(&sample_of(world).await);
    }

    let answer = home.score_tokens("v2", prompt).await;

    let holders: Vec<_> = answer.peers.iter().map(|peer| &*peer.cluster).collect();
    assert_eq!(holders, ["new"]);
}

#[tokio::test]
async fn rollout_warns_of_an_adapter_without_blocks_only_if_no_version_has_any() {
    let world = pool(&ROLLOUT, Vec::new()).await;
    hold(&world, 0, "v1", Some("sql"), &tokens(1, 8)).await;
    hold(&world, 1, "v2", None, &tokens(1, 8)).await;

    for (adapter, has_warning) in [("sql", false), ("unused", true)] {
        let mut query = query("chat");
        query.extras.lora = Some(Lora::named(adapter));
        let warnings = world.score(query).await.unwrap().warnings.concat();

        assert_eq!(warnings.contains("no endpoint"), has_warning, "{warnings}");
    }
}

#[tokio::test(start_paused = true)]
async fn peer_only_model_name_uses_the_tokenizer_of_its_other_name() {
    let peer = pool(&["v2 chat"], Vec::new()).await;
    hold(&peer, 0, "v2", None, &tokens(1, 8)).await;
    let sample = sample_of(&peer).await;

    for (with_tokenizer, queried) in [("chat", "v2"), ("v2", "chat")] {
        let model = ModelSettings {
            source: Some(recorded_model()),
            ..configured(with_tokenizer)
        };
        let global = pool(&[""; 0], vec![model]).await;
        let peers = global.scorer.scoring().peers();
        peers.set([("east".to_owned(), String::new())]);
        peers.all()[0].apply(&sample);

        let answer = global.score(query(queried)).await.unwrap();

        assert_eq!(answer.model, with_tokenizer);
        assert!(answer.peer_states[0].has_model);
    }
}

#[tokio::test(start_paused = true)]
async fn key_sample_counts_a_departed_engine_only_if_its_model_has_no_other() {
    for (second_model, expected) in [("chat", 1), ("code", 2)] {
        let world = pool(&["chat", second_model], Vec::new()).await;
        hold(&world, 0, "chat", None, &tokens(1, 40)).await;
        hold(&world, 1, second_model, None, &tokens(1, 40)).await;

        // No lease names the engines, so both become unheard.
        world
            .append(Command::RenewLease(crate::leases::renewal(1, 1, &[])))
            .await;
        tokio::time::advance(2 * Lease::DURATION).await;

        let engines = world.scorer.engines();
        let only_first = engines.descriptions(PoolMembership::Trusted)[..1].to_vec();
        engines.describe_remote(only_first, Vec::new());

        let counts = sample_of(&world).await.engines.unwrap();
        assert_eq!([counts.total, counts.unheard], [expected; 2]);
    }
}
