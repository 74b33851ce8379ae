//! sgl-router's call, and the profile `engine` with SGLang's hashes.

mod gaps;

use std::collections::HashSet;
use std::sync::Arc;

use common_engine::{BaseUrl, EngineDescription, EngineLocation};
use common_server::metrics::Registry;
use proto_api::sgl_router::MatchExternalKvPrefixRequest;
use proto_api::sgl_router::kv_indexer_client::KvIndexerClient;
use proto_api::v1::scorer_client::ScorerClient;
use proto_api::v1::{ScoreRequest, Trust};
use proto_api::{Input, KeyForm, KeyList, ScoreQuery};
use proto_model::{
    CacheSalt, Change, EngineHash, Extras, KeySpace, LocalHash, Lora, Medium, Profile, StoredBlock,
};
use scorer_server::{ModelSettings, ModelsSettings, ScorerSettings, serve_sgl_router};
use tokio::net::TcpListener;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};
use tonic_reflection::pb::v1::server_reflection_client::ServerReflectionClient;

use crate::common::grpc::serve;
use crate::common::trust::agreed_trust;
use crate::common::{World, publisher, reusable, space};

/// Any numbers do where no tokens are sent. SGLang's are signed.
const HASHES: [i64; 4] = [-1, 2, i64::MIN, 4];

fn sglang_model(name: &str) -> ModelSettings {
    ModelSettings {
        name: name.to_owned(),
        profile: Profile::Engine,
        has_sglang_keys: true,
        adapters: vec![Lora {
            path: Some("/a".to_owned()),
            ..Lora::named("a")
        }],
        ..ModelSettings::default()
    }
}

async fn sglang_world() -> World {
    let models = vec![sglang_model("m")];
    World::with(ModelsSettings { models }, ScorerSettings::default()).await
}

fn pages(model: &str, lora: Option<&str>, page_size: u32) -> KeySpace {
    KeySpace {
        profile: Profile::Engine,
        ..space(model, lora, page_size)
    }
}

fn stored_on(medium: Medium, hashes: &[i64]) -> Change {
    stored_below(None, medium, hashes)
}

fn stored_below(parent: Option<i64>, medium: Medium, hashes: &[i64]) -> Change {
    let block = |hash: &i64| StoredBlock {
        hash: EngineHash(*hash as u64),
        local: LocalHash(0),
    };
    Change::Stored {
        space: 0,
        medium,
        group: 0,
        parent: parent.map(|hash| EngineHash(hash as u64)),
        blocks: hashes.iter().map(block).collect(),
    }
}

async fn store(world: &World, address: &str, space: &KeySpace, hashes: &[i64]) {
    let changes = vec![stored_on(Medium::Gpu, hashes)];
    world.publish(&publisher(address, 0), space, changes).await;
}

/// Each match of [`HASHES`] as `URL blocks`.
async fn matches(channel: &Channel, max_blocks: u32) -> Result<Vec<String>, Status> {
    matches_of(channel, &HASHES, max_blocks).await
}

async fn matches_of(
    channel: &Channel,
    hashes: &[i64],
    max_blocks: u32,
) -> Result<Vec<String>, Status> {
    let request = MatchExternalKvPrefixRequest {
        hashes: hashes.to_vec(),
        max_blocks,
    };
    let mut client = KvIndexerClient::new(channel.clone());
    let answer = client.match_external_kv_prefix(request).await?.into_inner();

    let lengths = answer.matches.iter().map(|one| one.matched_prefix_blocks);
    assert_eq!(answer.best_prefix_blocks, lengths.max().unwrap_or(0));

    let listed = answer.matches.iter();
    Ok(listed
        .map(|one| format!("{} {}", one.worker_address, one.matched_prefix_blocks))
        .collect())
}

#[tokio::test]
async fn sgl_router_gets_the_longest_match_first_within_max_blocks() {
    let world = sglang_world().await;
    let channel = serve(&world).await;
    assert!(matches(&channel, 0).await.unwrap().is_empty());

    let space = pages("m", None, 4);
    store(&world, "a:1", &space, &HASHES[..1]).await;
    store(&world, "b:1", &space, &HASHES).await;
    store(&world, "c:1", &space, &HASHES[1..]).await;

    assert_eq!(
        matches(&channel, 0).await.unwrap(),
        ["http://b:1 4", "http://a:1 1"]
    );
    assert_eq!(
        matches(&channel, 2).await.unwrap(),
        ["http://b:1 2", "http://a:1 1"]
    );
}

#[tokio::test]
async fn sgl_router_finds_any_adapter_and_page_size_in_gpu_and_host_memory() {
    let world = sglang_world().await;
    store(&world, "a:1", &pages("m", Some("a"), 16), &HASHES).await;
    let tiers = vec![
        stored_on(Medium::Gpu, &HASHES[..1]),
        stored_on(Medium::Cpu, &HASHES[..2]),
        stored_on(Medium::Disk, &HASHES),
    ];
    world
        .publish(&publisher("b:1", 0), &pages("m", None, 4), tiers)
        .await;

    let found = matches(&serve(&world).await, 0).await.unwrap();
    assert_eq!(found, ["http://a:1 4", "http://b:1 2"]);
}

#[tokio::test]
async fn sgl_router_gets_one_match_for_each_rank_the_longest_first() {
    let world = sglang_world().await;
    let space = pages("m", None, 4);
    for (address, of_second_rank) in [("a:1", &HASHES[..]), ("a:2", &[7][..])] {
        store(&world, address, &space, &HASHES[..2]).await;
        let changes = vec![stored_on(Medium::Gpu, of_second_rank)];
        world.publish(&publisher(address, 1), &space, changes).await;
    }

    let found = matches(&serve(&world).await, 0).await.unwrap();
    assert_eq!(found, ["http://a:1 4", "http://a:1 2", "http://a:2 2"]);
}

fn engine_at(address: &str, url: &str) -> Arc<EngineDescription> {
    Arc::new(EngineDescription {
        name: address.to_owned(),
        location: EngineLocation {
            url: BaseUrl::of_uri(&url.parse().unwrap()).unwrap(),
            ..EngineLocation::of(address.parse().unwrap())
        },
        revision: Default::default(),
        models: None,
        ranks: Vec::new(),
        nodes: Vec::new(),
        cache_size: Default::default(),
        event_sources: None,
        run: 0,
        only_decodes: false,
    })
}

#[tokio::test]
async fn sgl_router_gets_the_urls_of_every_pool_and_trusted_pools_win() {
    let world = sglang_world().await;
    for host in 1..=6 {
        let address = format!("127.0.0.{host}:1");
        store(&world, &address, &pages("m", None, 4), &HASHES).await;
    }
    let engines = world.scorer.engines();

    let former = vec![
        engine_at("127.0.0.5:1", "http://former:1"),
        engine_at("127.0.0.6:1", "http://moved:1"),
    ];
    engines.describe_remote(Vec::new(), former);
    let trusted = vec![
        engine_at("127.0.0.1:1", "http://trusted:1"),
        engine_at("127.0.0.2:1", "http://127.0.0.2:1"),
    ];
    let untrusted = vec![
        engine_at("127.0.0.2:1", "http://renamed:1"),
        engine_at("127.0.0.3:1", "http://trusted:1"),
        engine_at("127.0.0.4:1", "http://127.0.0.4:1"),
        engine_at("127.0.0.4:1", "http://moved:1"),
    ];
    engines.describe_remote(trusted, untrusted);

    let expected = [
        "http://trusted:1 4",
        "http://127.0.0.2:1 4",
        "http://127.0.0.3:1 4",
        "http://moved:1 4",
        "http://former:1 4",
        "http://127.0.0.6:1 4",
    ];
    assert_eq!(matches(&serve(&world).await, 0).await.unwrap(), expected);
}

#[tokio::test]
async fn sgl_router_gets_the_url_that_a_pool_lists_for_one_engine() {
    let world = sglang_world().await;
    world.scorer.engines().describe(&[
        engine_at("127.0.0.1:1", "https://own:1"),
        engine_at("127.0.0.2:1", "http://shared:1"),
        engine_at("127.0.0.3:1", "http://shared:1"),
    ]);
    for address in ["127.0.0.1:1", "127.0.0.2:1", "127.0.0.4", "::1"] {
        store(&world, address, &pages("m", None, 4), &HASHES).await;
    }

    let expected = [
        "https://own:1 4",
        "http://127.0.0.2:1 4",
        "http://127.0.0.4:8000 4",
        "http://[::1]:8000 4",
    ];
    assert_eq!(matches(&serve(&world).await, 0).await.unwrap(), expected);
}

#[tokio::test]
async fn sgl_router_gets_unavailable_for_wrong_settings_so_that_it_routes_by_load() {
    let without_model = World::new().await;
    let indexed_by_content = sglang_world().await;
    store(&indexed_by_content, "a:1", &space("m", None, 4), &HASHES).await;

    for (world, advice) in [
        (without_model, "scorer.sgl_router.model"),
        (indexed_by_content, "give the ingestors"),
    ] {
        let status = matches(&serve(&world).await, 0).await.unwrap_err();
        assert_eq!(status.code(), Code::Unavailable, "{status}");
        assert!(status.message().contains(advice), "{status}");
    }
}

#[tokio::test]
async fn sgl_router_port_serves_one_call_for_one_model_through_admission() {
    let mut settings = ScorerSettings::default();
    settings.sgl_router.model = Some("m".to_owned());
    let models = vec![sglang_model("other"), sglang_model("m")];
    let world = World::with(ModelsSettings { models }, settings).await;
    store(&world, "a:1", &pages("m", None, 4), &HASHES).await;
    store(&world, "b:1", &pages("other", None, 4), &HASHES).await;

    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    tokio::spawn(serve_sgl_router(
        listener.into(),
        &world.scorer,
        Default::default(),
        Default::default(),
        world.stop.clone(),
    ));
    let channel = Endpoint::from_shared(url).unwrap().connect_lazy();
    assert_eq!(matches(&channel, 0).await.unwrap(), ["http://a:1 4"]);

    let scored = ScorerClient::new(channel.clone())
        .score(ScoreRequest::default())
        .await;
    assert_eq!(scored.unwrap_err().code(), Code::Unimplemented);
    let reflected = ServerReflectionClient::new(channel)
        .server_reflection_info(futures::stream::empty())
        .await;
    assert_eq!(reflected.unwrap_err().code(), Code::Unimplemented);

    let mut registry = Registry::default();
    world.scorer.register(&mut registry);
    let metrics = registry.encode().unwrap();
    assert!(
        metrics.contains("queue_wait_seconds_count 1\n"),
        "{metrics}"
    );
    assert!(metrics.contains(r#"rpc="sgl_router""#), "{metrics}");
}

/// Python has computed the hashes, by the rules of SGLang 1.0.1.
#[tokio::test]
async fn sglang_hashes_are_reproduced_from_tokens_with_eagle_salts_and_adapters() {
    let world = sglang_world().await;
    let with_eagle = KeySpace {
        extras: Extras::Lookahead(1),
        ..pages("m", None, 4)
    };
    let engines = [
        (
            "plain",
            pages("m", None, 4),
            [0xcf97_adee_db59_e05b, 0x4ebf_a8a1_f3c3_4151],
        ),
        (
            "eagle",
            with_eagle,
            [0xf721_fe42_aac1_1dcb, 0xc35a_d698_9179_36a4],
        ),
        (
            "tuned",
            pages("m", Some("a"), 4),
            [0x6062_b972_43ab_da7b, 0xb17b_f656_b177_247b],
        ),
    ];
    for (address, space, hashes) in engines {
        store(
            &world,
            address,
            &space,
            &hashes.map(|hash: u64| hash as i64),
        )
        .await;
    }
    let prompt: Vec<u32> = (1..=10).collect();

    let answer = world.score_tokens("m", prompt.clone()).await;
    assert_eq!(
        reusable(&answer),
        [("eagle#0".into(), 8), ("plain#0".into(), 8)]
    );

    let mut salted = ScoreQuery::new("a", Input::Tokens(prompt));
    salted.extras.salt = Some(CacheSalt::new("s".to_owned()));
    let answer = world.score(salted).await.unwrap();
    assert_eq!(reusable(&answer), [("tuned#0".into(), 8)]);
}

#[tokio::test]
async fn other_hashes_lower_the_trust_and_warn_unless_the_query_has_keys() {
    let world = sglang_world().await;
    store(&world, "a:1", &pages("m", None, 4), &HASHES).await;
    store(&world, "b:1", &pages("m", None, 4), &HASHES).await;
    let ask = |input| {
        world.score(ScoreQuery {
            include_unmatched: true,
            ..ScoreQuery::new("m", input)
        })
    };

    let reported = HashSet::from([publisher("a:1", 0).to_string()]);
    world.scorer.engines().set_other_hashes(&reported);
    let without_endpoints = world.score_tokens("m", vec![1; 8]).await;
    assert!(without_endpoints.warnings[0].contains("block hashes"));
    let answer = ask(Input::Tokens(vec![1; 8])).await.unwrap();
    assert_eq!(
        agreed_trust(&world.scorer, &answer),
        ["suspect other_hashes", "exact none"]
    );

    let keys = KeyList {
        values: vec![1],
        form: KeyForm::Key,
        block_size: Some(4),
        prompt_tokens: None,
    };
    let answer = ask(Input::Keys(keys)).await.unwrap();
    assert_eq!(answer.endpoints[0].trust(), Trust::Exact);

    world.scorer.engines().set_other_hashes(&HashSet::new());
    let answer = ask(Input::Tokens(vec![1; 8])).await.unwrap();
    assert_eq!(answer.endpoints[0].trust(), Trust::Exact);
}
