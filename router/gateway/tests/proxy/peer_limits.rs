//! What must not cross to a peer, and what a peer must not use up.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use common_openai::Refused;
use pool_discovery::PoolView;
use pool_monitor::{Engines, MonitorSettings};
use router_decision::{
    Decide, Decider, PickerSettings, REGIONS_HEADER, RouteRequest, Routed, ScoreError, Scorers,
};
use router_gateway::{GatewaySettings, Keys};
use tokio::sync::{Notify, watch};

use crate::fleet::eventually;
use crate::good;
use crate::peers::{CHAT, cluster, mock_peer, peer};
use crate::world::{PATIENCE, ReceivedRequest, TestEngine, TestGateway, until, until_end, view_of};

const FAR: &str = r#"{"model":"far"}"#;

/// A pool in `eu` that changes with the sender.
fn pool(view: PoolView) -> (watch::Sender<Arc<PoolView>>, Arc<Engines>) {
    let (sender, views) = watch::channel(Arc::new(view));
    let settings = MonitorSettings {
        region: Some("eu".to_owned()),
        ..MonitorSettings::default()
    };
    (sender, Arc::new(Engines::new(settings, views).unwrap()))
}

async fn gateway(pool: Arc<Engines>, picker: PickerSettings) -> TestGateway {
    TestGateway::over(pool, picker, Keys::default(), GatewaySettings::default()).await
}

fn decider(pool: Arc<Engines>, picker: PickerSettings) -> Decider {
    Decider::new(pool, Arc::new(Scorers::start(picker.clone())), picker)
}

fn request(path: &str, regions: Option<&str>) -> RouteRequest {
    let regions = regions.map(|it| (REGIONS_HEADER.to_owned(), it.to_owned()));
    let arrived = tokio::time::Instant::now();
    RouteRequest {
        request_id: String::new(),
        path: path.to_owned(),
        headers: common_openai::Headers::new(regions),
        body: None,
        tokens: None,
        subset: router_decision::Subset::Whole,
        client: None,
        arrived,
        deadline: arrived + PATIENCE,
    }
}

async fn hears_its_peer(gateway: &TestGateway) {
    let is_heard = || {
        gateway
            .engines
            .current()
            .peers
            .iter()
            .any(|it| it.models().is_some())
    };
    eventually(async || is_heard()).await;
}

#[tokio::test]
async fn gateway_listed_as_an_endpoint_obeys_the_regions_and_hop_headers() {
    let (near, far) = (
        TestEngine::start("near", good).await,
        TestEngine::start("far", good).await,
    );
    let us = cluster(Some("us"), &[far.address], Vec::new(), Keys::default()).await;
    let peers = vec![peer("us", us.address, None, None)];
    let inner = cluster(Some("eu"), &[near.address], peers, Keys::default()).await;
    let front = cluster(Some("eu"), &[inner.address], Vec::new(), Keys::default()).await;

    for header in ["x-kvatlas-regions: eu\r\n", "x-kvatlas-hop: 0\r\n"] {
        let refused = front.ask(CHAT, header, FAR).await;
        assert!(refused.starts_with("HTTP/1.1 404"), "{refused}");
    }
    assert_eq!([near.count(), far.count()], [0, 0]);

    front.ask(CHAT, "", FAR).await;
    assert_eq!(far.count(), 1);
}

#[tokio::test]
async fn a_peer_without_engines_leaves_a_gateway_unhealthy() {
    let engine = TestEngine::start("q", good).await;
    for (engines, status) in [(&[][..], "503"), (&[engine.address][..], "200")] {
        let there = cluster(None, engines, Vec::new(), Keys::default()).await;
        let peers = vec![peer("there", there.address, None, None)];
        let front = cluster(None, &[], peers, Keys::default()).await;
        eventually(async || {
            let is_fresh = front.engines.current().peers[0].mean_load("").is_some();
            is_fresh && &front.ask("GET /health", "", "").await[9..12] == status
        })
        .await;
    }
}

#[tokio::test]
async fn wake_up_request_is_never_routed_to_a_peer() {
    let other = TestEngine::start("", |asked| mock_peer(asked, 0)).await;
    let (_views, pool) = pool(view_of(&[], vec![peer("other", other.address, None, None)]));
    hears_its_peer(&gateway(Arc::clone(&pool), PickerSettings::default()).await).await;
    let decider = decider(pool, PickerSettings::default());

    for (path, crosses) in [("/tokenize", true), ("/wake_up", false)] {
        assert_eq!(
            decider.decide(request(path, None)).await.is_ok(),
            crosses,
            "{path}"
        );
    }
}

#[tokio::test]
async fn region_limited_request_behind_envoy_reaches_a_peer_only_if_no_fallback_is_outside() {
    let engine = TestEngine::start("far", good).await;

    for (reported, is_drained, crosses) in [
        (Some("us"), false, true),
        (Some("us"), true, false),
        (None, false, false),
    ] {
        let us = cluster(reported, &[engine.address], Vec::new(), Keys::default()).await;
        let mut view = view_of(&[], vec![peer("us", us.address, Some("us"), None)]);
        if is_drained {
            view.drained = view_of(&[engine.address], Vec::new()).endpoints;
        }
        let (_views, pool) = pool(view);
        hears_its_peer(&gateway(Arc::clone(&pool), PickerSettings::default()).await).await;
        let picker = PickerSettings {
            is_behind_envoy: true,
            ..PickerSettings::default()
        };
        let decider = decider(pool, picker);

        for (regions, crosses) in [(None, true), (Some("us"), crosses)] {
            let decided = decider.decide(request("/tokenize", regions)).await;
            assert_eq!(
                decided.is_ok(),
                crosses,
                "{reported:?} {is_drained} {regions:?}"
            );
        }
    }
}

#[tokio::test]
async fn peer_added_before_a_retry_gets_the_hop_header() {
    static MAY_FAIL: Notify = Notify::const_new();
    async fn fails_later(mut asked: ReceivedRequest) {
        MAY_FAIL.notified().await;
        asked.answer(503, "connection: close\r\n", "").await;
    }

    let (own, other) = (
        TestEngine::start("far", fails_later).await,
        TestEngine::start("", |asked| mock_peer(asked, 0)).await,
    );
    let (views, pool) = pool(view_of(&[own.address], Vec::new()));
    let gateway = gateway(pool, PickerSettings::default()).await;
    let mut answer = gateway.send(CHAT, "connection: close\r\n", FAR).await;
    eventually(async || own.count() == 1).await;

    let peers = vec![peer("other", other.address, None, None)];
    views.send_replace(Arc::new(view_of(&[own.address], peers)));
    hears_its_peer(&gateway).await;
    MAY_FAIL.notify_one();

    let answer = until_end(&mut answer).await;
    assert!(answer.contains("x-kvatlas-hop: 1"), "{answer}");
}

#[tokio::test]
async fn flow_control_with_only_peers_does_not_refuse_with_no_endpoint() {
    let full = TestEngine::start("", |asked| mock_peer(asked, 6)).await;
    let (_views, pool) = pool(view_of(
        &[],
        vec![peer("full", full.address, Some("us"), None)],
    ));
    let mut picker = PickerSettings::default();
    picker.flow_control.enabled = true;
    picker.flow_control.timeout = Duration::from_millis(50);
    let front = gateway(pool, picker).await;
    hears_its_peer(&front).await;

    let answer = front.ask(CHAT, "x-kvatlas-regions: asia\r\n", FAR).await;
    assert!(answer.starts_with("HTTP/1.1 403"), "{answer}");

    // With a late load the request does not wait.
    eventually(async || {
        let answer = front.ask(CHAT, "", FAR).await;
        assert!(!answer.contains("no_endpoint"), "{answer}");
        !answer.starts_with("HTTP/1.1 200")
    })
    .await;
}

#[tokio::test]
async fn unread_large_key_samples_count_against_the_limit_until_readers_leave() {
    struct LargeSample(Bytes);

    #[async_trait]
    impl Decide for LargeSample {
        async fn decide(&self, _: RouteRequest) -> Result<Routed, Refused> {
            unreachable!("only keys are asked for")
        }

        async fn sample_keys(&self, after: u64) -> Result<Bytes, ScoreError> {
            Ok(if after == 0 {
                self.0.clone()
            } else {
                Bytes::new()
            })
        }
    }
    let (_views, pool) = pool(view_of(&[], Vec::new()));
    let decide = Arc::new(LargeSample(vec![0; 64 << 20].into()));
    let (keys, settings) = (Keys::default(), GatewaySettings::default());
    let gateway = TestGateway::start(pool, decide, Arc::default(), keys, settings).await;
    let mut readers = Vec::new();
    for _ in 0..16 {
        let mut reader = gateway.send("GET /kvatlas/keys", "", "").await;
        until(&mut reader, "200 OK").await;
        readers.push(reader);
    }
    let status = async |query: &str| {
        let line = format!("GET /kvatlas/keys{query}");
        until(&mut gateway.send(&line, "", "").await, "\r\n").await[9..12].to_owned()
    };
    assert_eq!([status("").await, status("?after=1").await], ["503", "200"]);
    drop(readers.pop());
    eventually(async || status("").await == "200").await;
}

#[tokio::test]
async fn a_peer_that_is_the_gateway_itself_is_a_finding() {
    let other = cluster(None, &[], Vec::new(), Keys::default()).await;
    let (views, pool) = pool(view_of(&[], Vec::new()));
    let gateway = gateway(pool, PickerSettings::default()).await;

    let peers = [("oneself", gateway.address), ("another", other.address)];
    let peers = peers.map(|(name, at)| peer(name, at, None, None));
    views.send_replace(Arc::new(view_of(&[], peers.into())));

    let is_found = |name: &str| {
        let mut found = common_server::finding::current().into_iter();
        found.any(|it| it.subject.ends_with(name) && it.seen.contains("own load"))
    };
    eventually(async || {
        let snapshot = gateway.engines.current();
        snapshot.peers.iter().all(|it| it.models().is_some()) && is_found("oneself")
    })
    .await;
    assert!(!is_found("another"));
}
