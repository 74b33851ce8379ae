//! Gateways that list each other as peers.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use pool_discovery::PeerSettings;
use router_gateway::{GatewaySettings, Keys};

use crate::good;
use crate::world::{PATIENCE, ReceivedRequest, TestEngine, TestGateway};

pub(crate) const CHAT: &str = "POST /v1/chat/completions";

pub(crate) fn peer(
    name: &str,
    at: SocketAddr,
    region: Option<&str>,
    key: Option<&Path>,
) -> PeerSettings {
    PeerSettings {
        name: name.to_owned(),
        url: at.to_string(),
        region: region.map(str::to_owned),
        key_file: key.map(Path::to_owned),
    }
}

/// Returns when every peer has listed its models.
pub(crate) async fn cluster(
    region: Option<&str>,
    engines: &[SocketAddr],
    peers: Vec<PeerSettings>,
    keys: Keys,
) -> TestGateway {
    let settings = GatewaySettings {
        cluster: region.unwrap_or("nowhere").to_owned(),
        administration: true,
        ..GatewaySettings::default()
    };
    let gateway = TestGateway::among(region, engines, peers, keys, settings).await;
    let snapshot = gateway.engines.current();
    let heard = async {
        while snapshot.peers.iter().any(|peer| peer.models().is_none()) {
            tokio::time::sleep(Duration::from_millis(10)).await;
        }
    };
    tokio::time::timeout(PATIENCE, heard).await.unwrap();
    gateway
}

pub(crate) fn file(text: &str) -> tempfile::NamedTempFile {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, text).unwrap();
    file
}

fn keys(clients: &tempfile::NamedTempFile) -> Keys {
    Keys::read(Some(clients.path().to_owned()), None).unwrap()
}

pub(crate) async fn broken(mut asked: ReceivedRequest) {
    asked.answer(500, "connection: close\r\n", "broken").await;
}

/// Answers as a peer's gateway would, with one engine of model `far` at this load.
pub(crate) async fn mock_peer(mut asked: ReceivedRequest, waiting: u32) {
    let load =
        serde_json::json!({"ranks": 1, "waiting": waiting, "notes": {"saturated": waiting > 5}});
    let load = serde_json::json!({"models_hash": 1, "saturated_waiting": 5, "all": load, "models": {"far": load}});
    let body = match asked.head.split([' ', '?']).nth(1).unwrap_or_default() {
        "/kvatlas/load" => load.to_string(),
        "/v1/models" => r#"{"data":[{"id":"far"}]}"#.to_owned(),
        _ => format!("waiting {waiting}\n{}", asked.head),
    };
    asked.answer(200, "connection: close\r\n", &body).await;
}

#[tokio::test]
async fn request_goes_to_the_peer_with_its_model_over_at_most_one_hop() {
    let (near, middle, far) = (
        TestEngine::start("near", good).await,
        TestEngine::start("middle", good).await,
        TestEngine::start("far", good).await,
    );
    let third = cluster(None, &[far.address], Vec::new(), Keys::default()).await;
    let peers = vec![peer("third", third.address, None, None)];
    let second = cluster(Some("eu"), &[middle.address], peers, Keys::default()).await;
    let peers = vec![peer("second", second.address, None, None)];
    let first = cluster(None, &[near.address], peers, Keys::default()).await;

    let models = first.ask("GET /v1/models", "", "").await;
    assert!(
        models.contains("middle") && !models.contains("far"),
        "{models}"
    );

    let answer = first.ask(CHAT, "", r#"{"model":"middle"}"#).await;
    assert!(answer.contains("x-kvatlas-cluster: eu") && answer.ends_with("good"));
    assert!(
        !middle.asked.lock().unwrap()[0]
            .0
            .contains("x-kvatlas-client")
    );

    second
        .ask(CHAT, "x-kvatlas-hop: 0\r\n", r#"{"model":"far"}"#)
        .await;
    assert_eq!([near.count(), middle.count(), far.count()], [0, 1, 0]);

    second.ask(CHAT, "", r#"{"model":"far"}"#).await;
    assert_eq!(far.count(), 1);
}

#[tokio::test]
async fn regions_hold_for_retries_whatever_a_client_sends() {
    let (fails, works) = (
        TestEngine::start("q", broken).await,
        TestEngine::start("q", good).await,
    );
    let us = cluster(Some("us"), &[works.address], Vec::new(), Keys::default()).await;
    let clients = file("sk-free\nheld regions=eu\n");
    let peers = vec![peer("us", us.address, None, None)];
    let eu = cluster(Some("eu"), &[fails.address], peers, keys(&clients)).await;
    let ask = async |key: &str, more: &str| {
        let headers = format!("x-api-key: {key}\r\n{more}");
        eu.ask(CHAT, &headers, r#"{"model":"q"}"#).await[9..12].to_owned()
    };

    for (key, more, status) in [
        ("held", "", "500"),
        ("held", "x-kvatlas-regions: eu, us\r\n", "500"),
        ("held", "connection: x-kvatlas-regions\r\n", "500"),
        ("held", "x-kvatlas-regions: us\r\n", "403"),
        ("sk-free", "x-kvatlas-regions: eu\r\n", "500"),
        (
            "sk-free",
            "x-kvatlas-regions: eu\r\nx-kvatlas-regions: eu,us\r\n",
            "500",
        ),
        ("sk-free", "x-kvatlas-regions: \r\n", "403"),
    ] {
        assert_eq!(ask(key, more).await, status, "{key} {more}");
    }

    let malformed = "x-api-key: held\r\nx-kvatlas-regions: eu us\r\n";
    let said = eu.ask(CHAT, malformed, r#"{"model":"q"}"#).await;
    assert_eq!(&said[9..12], "403");
    assert!(said.contains("eu us") && said.contains("commas"), "{said}");

    eu.ask("GET /v1/responses/resp_1", "x-api-key: held\r\n", "")
        .await;
    assert_eq!(works.count(), 0);

    assert_eq!(ask("sk-free", "").await, "200");
    let before = fails.count();
    assert_eq!(ask("sk-free", "x-kvatlas-regions: us\r\n").await, "200");
    assert_eq!(fails.count(), before);
}

#[tokio::test]
async fn administration_for_all_engines_leaves_peers_out() {
    let (own, other) = (
        TestEngine::start("q", good).await,
        TestEngine::start("", |asked| mock_peer(asked, 0)).await,
    );
    let peers = vec![peer("other", other.address, None, None)];
    let gateway = cluster(None, &[own.address], peers, Keys::default()).await;

    assert!(gateway.engines.select("all", |_| true).is_ok());
    for wanted in ["other", "model=far"] {
        assert!(gateway.engines.select(wanted, |_| true).is_err());
    }

    let peers = vec![peer("other", other.address, None, None)];
    let front = cluster(None, &[], peers, Keys::default()).await;
    let answer = front.ask("POST /sleep", "", "").await;
    assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");
    let answer = front.ask("GET /kvatlas/keys", "", "").await;
    assert!(answer.starts_with("HTTP/1.1 503"), "{answer}");

    let alone = cluster(None, &[own.address], Vec::new(), Keys::default()).await;
    let answer = alone.ask("GET /kvatlas/keys", "", "").await;
    assert!(answer.starts_with("HTTP/1.1 403"), "{answer}");
}

#[tokio::test]
async fn a_request_leaves_a_peer_that_goes_silent_before_its_first_token() {
    static IS_CUT: AtomicBool = AtomicBool::new(false);
    async fn cut_by_a_request(mut asked: ReceivedRequest) {
        if asked.head.starts_with("POST") {
            IS_CUT.store(true, Ordering::Relaxed);
            asked.stream().await;
        }
        match IS_CUT.load(Ordering::Relaxed) {
            true => tokio::time::sleep(PATIENCE).await,
            false => mock_peer(asked, 0).await,
        }
    }

    let (lost, busier) = (
        TestEngine::start("", cut_by_a_request).await,
        TestEngine::start("", |asked| mock_peer(asked, 6)).await,
    );
    let peers = [("lost", lost.address), ("busier", busier.address)];
    let peers = peers.map(|(name, at)| peer(name, at, None, None));
    let front = cluster(None, &[], peers.into(), Keys::default()).await;

    let answer = front
        .ask(CHAT, "", r#"{"model":"far","stream":true}"#)
        .await;

    assert!(answer.contains("waiting 6"), "{answer}");
    assert!(IS_CUT.load(Ordering::Relaxed));
}

#[tokio::test]
async fn key_model_restrictions_apply_at_a_peer() {
    async fn has_nothing(mut asked: ReceivedRequest) {
        asked.answer(404, "connection: close\r\n", "").await;
    }

    let (allowed, other) = (
        TestEngine::start("q", has_nothing).await,
        TestEngine::start("other", good).await,
    );
    let there = cluster(
        None,
        &[allowed.address, other.address],
        Vec::new(),
        Keys::default(),
    )
    .await;
    let (peers, clients) = (
        vec![peer("there", there.address, None, None)],
        file("a models=q\nsk-b\n"),
    );
    let front = cluster(None, &[], peers, keys(&clients)).await;

    for (key, is_shown) in [("a", false), ("sk-b", true)] {
        let key = format!("x-api-key: {key}\r\n");
        let answer = front.ask("GET /v1/responses/resp_1", &key, "").await;
        assert_eq!(answer.ends_with("good"), is_shown, "{answer}");
    }
}

#[tokio::test]
async fn peer_with_a_mismatched_region_gets_no_region_limited_requests() {
    let engine = TestEngine::start("q", good).await;
    let us = cluster(Some("us"), &[engine.address], Vec::new(), Keys::default()).await;
    let peers = vec![peer("mislabelled", us.address, Some("eu"), None)];
    let front = cluster(None, &[], peers, Keys::default()).await;

    let confined = "x-kvatlas-regions: eu,us\r\n";
    let answer = front.ask(CHAT, confined, r#"{"model":"q"}"#).await;
    assert!(answer.starts_with("HTTP/1.1 403"), "{answer}");
    assert!(front.chat().await.ends_with("good"));

    let mut found = common_server::finding::current().into_iter();
    assert!(found.any(|it| it.subject == "region of peer mislabelled"));
}

#[tokio::test]
async fn saturated_peer_is_skipped_and_the_chosen_peer_gets_no_client_credentials() {
    let (full, idle) = (
        TestEngine::start("", |asked| mock_peer(asked, 6)).await,
        TestEngine::start("", |asked| mock_peer(asked, 5)).await,
    );
    let (clients, key) = (file("sk-client priority=7\n"), file("for-the-peer"));
    let peers = vec![
        peer("full", full.address, None, None),
        peer("idle", idle.address, None, Some(key.path())),
    ];
    let front = cluster(None, &[], peers, keys(&clients)).await;

    for _ in 0..8 {
        let headers = "x-api-key: sk-client\r\nx-kvatlas-client: 1 99\r\n";
        let answer = front.ask(CHAT, headers, r#"{"model":"far"}"#).await;

        for part in [
            "waiting 5",
            "Bearer for-the-peer",
            " 7\r\n",
            "x-kvatlas-hop: 1",
        ] {
            assert!(format!("{answer}\r\n").contains(part), "{part}: {answer}");
        }
        assert!(
            !answer.contains("x-api-key") && !answer.contains("1 99"),
            "{answer}"
        );
    }
}

#[tokio::test]
async fn retries_are_limited_to_three_engines_across_all_clusters() {
    let mut engines = Vec::new();
    for _ in 0..7 {
        engines.push(TestEngine::start("q", broken).await);
    }
    let addresses: Vec<_> = engines.iter().map(|engine| engine.address).collect();
    let a = cluster(None, &addresses[1..4], Vec::new(), Keys::default()).await;
    let b = cluster(None, &addresses[4..], Vec::new(), Keys::default()).await;
    let peers = [("a", a.address), ("b", b.address)].map(|(name, at)| peer(name, at, None, None));
    let entry = cluster(None, &addresses[..1], peers.into(), Keys::default()).await;

    assert!(entry.chat().await.ends_with("broken"));
    assert_eq!(engines.iter().map(TestEngine::count).sum::<usize>(), 3);
}

#[tokio::test]
async fn an_object_that_a_peer_stores_is_found_through_any_gateway() {
    async fn lacks(mut asked: ReceivedRequest) {
        asked.answer(404, "connection: close\r\n", "").await;
    }
    async fn has(mut asked: ReceivedRequest) {
        asked.answer(200, "connection: close\r\n", "stored").await;
    }

    let (near, far) = (
        TestEngine::start("q", lacks).await,
        TestEngine::start("q", has).await,
    );
    let there = cluster(None, &[far.address], Vec::new(), Keys::default()).await;
    let peers = vec![peer("there", there.address, None, None)];
    let here = cluster(None, &[near.address], peers, Keys::default()).await;

    let body = r#"{"model":"q","previous_response_id":"resp_1"}"#;
    assert!(
        here.ask("POST /v1/responses", "", body)
            .await
            .ends_with("stored")
    );
}

#[tokio::test]
async fn clients_can_read_the_mean_load_and_only_peers_the_cache_keys() {
    async fn loaded(mut asked: ReceivedRequest, load: &str) {
        let body = match asked.head.starts_with("GET /metrics") {
            true => load,
            false => r#"{"data":[{"id":"q"}]}"#,
        };
        asked.answer(200, "connection: close\r\n", body).await;
    }
    const BUSY: &str = "vllm:num_requests_waiting 8\nvllm:num_requests_running 1\n";
    const IDLE: &str = "vllm:num_requests_waiting 0\nvllm:num_requests_running 0\n";

    let engines = [
        TestEngine::start("", |asked| loaded(asked, BUSY))
            .await
            .address,
        TestEngine::start("", |asked| loaded(asked, IDLE))
            .await
            .address,
    ];
    let clients = file("sk-client\nother peer=us\n");
    let gateway = cluster(None, &engines, Vec::new(), keys(&clients)).await;
    let get = async |path: &str, key: &str| {
        let (line, key) = (format!("GET {path}"), format!("x-api-key: {key}\r\n"));
        gateway.ask(&line, &key, "").await
    };

    for path in ["/metrics", "/metrics?model=q"] {
        let metrics = get(path, "sk-client").await;
        assert!(
            metrics.contains("waiting 4\n") && metrics.contains("running 1\n"),
            "{metrics}"
        );
    }
    assert!(
        !get("/metrics?model=other", "sk-client")
            .await
            .contains("vllm:")
    );
    assert!(get("/metrics", "none").await.starts_with("HTTP/1.1 401"));

    assert!(
        get("/kvatlas/keys", "sk-client")
            .await
            .starts_with("HTTP/1.1 403")
    );
    // Its scorer is away.
    assert!(
        get("/kvatlas/keys", "other")
            .await
            .starts_with("HTTP/1.1 503")
    );
}
