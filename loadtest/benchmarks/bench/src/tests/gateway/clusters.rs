//! Clusters as peers of each other, and a peer behind Envoy.

use std::time::Duration;

use loadtest_engines::{LinkQuality, Proxy};
use loadtest_testbed::{Port, Role, Server, eventually};
use serde_json::{Value, json};
use simulator::{EngineSim, SimConfig};
use tokio::sync::watch;

use crate::gateway::{
    Client, Clusters, CompleteResponse, EchoEngine, EnvoyClusterKind, EnvoyWithPicker,
    GatewaySetup, Manifests, PickingMode, get, post,
};
use crate::tests::gateway::bench::{CHAT, HOST, echoes, programs, said, testbed, with_header};

#[tokio::test(flavor = "multi_thread")]
async fn request_follows_its_prefix_to_a_peer_cluster_if_allowed_and_reachable() {
    let clusters = Clusters::start(programs(), LinkQuality::Open, 0.0)
        .await
        .unwrap();
    let (paris, ohio) = (&clusters.each[0], &clusters.each[2]);

    let ask = async |key, seed| {
        let question = Clusters::question(key, 16_000, seed, 1);
        let question = with_header(question, "x-request-id", &format!("{key}-{seed}"));
        Clusters::served_by(paris.address, question).await.unwrap()
    };
    let read = async |path: &str| -> Value {
        let answer = Client::once(paris.gateway.address(Port::Http), get("localhost", path)).await;
        answer.unwrap().json().unwrap()
    };

    let tokens: Vec<_> = (0..8_000).map(|at| 100 + at % 97).collect();
    for seed in 1..=3 {
        ohio.warm(16_000, seed).await.unwrap();
    }
    let last = json!({"model": "Qwen3-32B", "prompt": tokens, "max_tokens": 1});
    let engine = ohio.engines[0].address();
    let warmed = Client::once(engine, post(HOST, "/v1/completions", &last)).await;
    assert_eq!(warmed.unwrap().status, 200);

    let row = eventually("a row for ohio", async || {
        let question = json!({"model": "Qwen3-32B", "tokens": tokens});
        let answer = Client::once(
            paris.gateway.address(Port::Http),
            post("localhost", "/v1/score", &question),
        )
        .await?;
        Ok(answer.json()?["peers"].get(0).cloned())
    });
    let row = row.await.unwrap();
    assert_eq!(
        (&row["cluster"], &row["trust"]),
        (&json!("ohio"), &json!("estimated"))
    );
    assert!(
        (6_000..=8_000).contains(&row["matched_tokens"].as_u64().unwrap()),
        "{row}"
    );

    // A busy machine may make a reading late, and the request then stays.
    paris.reaches(2).await.unwrap();
    assert_eq!(ask("sk-anywhere", 1).await, 2);
    assert_ne!(ask("in-eu", 2).await, 2);

    let decision = eventually("the decision", async || {
        let found = read("/v1/decisions?request_id=sk-anywhere-1").await;
        Ok(found["decisions"].get(0).cloned())
    });
    let choice = &decision.await.unwrap()["endpoints"][0];
    assert_eq!(choice["peer"]["name"], "ohio", "{choice}");

    let pool = read("/v1/pool").await;
    let listed = pool["endpoints"].as_array().unwrap();
    let listed = listed.iter().find(|it| it["name"] == "ohio").unwrap();
    assert_eq!(
        (&listed["peer"]["region"], &listed["peer"]["ranks"]),
        (&json!("us"), &json!(2))
    );

    clusters.set_links(2, LinkQuality::Held);
    assert_ne!(ask("sk-anywhere", 3).await, 2);
}

/// Envoy and a picker in `eu` before a very busy engine, with a peer in `us` behind a link.
struct BehindEnvoy {
    gateway: EnvoyWithPicker,
    engine: EchoEngine,
    link: watch::Sender<LinkQuality>,
    _kept: (EngineSim, Proxy, Server),
}

impl BehindEnvoy {
    async fn start(pool: EnvoyClusterKind, choices: usize) -> Self {
        let engine = echoes(&["127.0.0.1:0"]).await.remove(0);
        let peer = EngineSim::start(SimConfig {
            models: vec!["m".to_owned()],
            speed: 0.0,
            ..SimConfig::default()
        });
        let peer = peer.await.unwrap();
        engine.set_load(50, 10);
        let bed = testbed();
        let [key, keys] = ["key", "keys"].map(|name| bed.folder().join(name));
        std::fs::write(&key, "between").unwrap();
        std::fs::write(&keys, "between peer=paris").unwrap();

        let mut ohio = bed.server("ohio", Role::Gateway).await.unwrap();
        ohio.set(json!({
            "cluster": "ohio", "gateway": {"keys": keys},
            "epp": {"endpoints": [peer.address()], "region": "us"},
        }));
        ohio.variable("HF_HUB_OFFLINE", 1).spawn().unwrap();

        let (link, quality) = watch::channel(LinkQuality::Open);
        let proxy = Proxy::start(0, ohio.address(Port::Listen), move |_| quality.clone())
            .await
            .unwrap();
        let peers = json!([{"name": "ohio", "url": proxy.address(), "key_file": key}]);
        let mut setup =
            GatewaySetup::new(pool, Manifests::new(&[engine.address()], PickingMode::Load));
        setup.peers = vec![proxy.address()];
        setup.settings = vec![
            format!("epp.peers={peers}"),
            format!("epp.choices={choices}"),
            "epp.region=eu".to_owned(),
        ];
        let gateway = EnvoyWithPicker::start(programs(), &setup.patient())
            .await
            .unwrap();
        let started = Self {
            gateway,
            engine,
            link,
            _kept: (peer, proxy, ohio),
        };
        eventually("an answer from ohio", async || {
            let answer = started.ask(HOST, "first", Some("eu,us")).await;
            Ok(
                (answer.status == 200 && answer.header("x-kvatlas-cluster") == "ohio")
                    .then_some(()),
            )
        })
        .await
        .unwrap();
        started
    }

    async fn ask(&self, host: &str, test: &str, regions: Option<&str>) -> CompleteResponse {
        let mut request = with_header(post(host, CHAT, &said("Hi")), "x-test", test);
        request = with_header(request, "x-api-key", "the client's");
        if let Some(regions) = regions {
            request = with_header(request, "x-kvatlas-regions", regions);
        }
        self.gateway.ask(request).await.unwrap()
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn envoy_routes_to_a_peer_gateway_only_within_allowed_regions() {
    let envoy = BehindEnvoy::start(EnvoyClusterKind::OriginalDst, 1).await;
    assert_eq!(envoy.ask(HOST, "near", Some("eu")).await.status, 200);
    assert!(envoy.engine.seen("near").is_some());
    for regions in ["us", "asia"] {
        assert_eq!(envoy.ask(HOST, "far", Some(regions)).await.status, 403);
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn envoy_keeps_a_lost_peers_key_from_engines_and_enforces_regions_after_picker_loss() {
    let mut envoy = BehindEnvoy::start(EnvoyClusterKind::OverrideHost, 2).await;
    let link = &envoy.link;
    // The picker must still name the peer, and may notice the loss first.
    eventually("a request for the lost peer", async || {
        let test = format!("lost-{}", envoy.engine.served());
        link.send_replace(LinkQuality::Cut);
        let status = envoy.ask("failopen.test", &test, None).await.status;
        link.send_replace(LinkQuality::Open);

        // A request for the peer has the peer's key.
        let Some(seen) = envoy.engine.seen(&test) else {
            assert_eq!(status, 503);
            return Ok(Some(()));
        };
        assert!(!seen.headers.contains_key("x-kvatlas-hop"));
        tokio::time::sleep(Duration::from_secs(1)).await;
        Ok(None)
    })
    .await
    .unwrap();

    // A retry would reach the peer, which refuses the client's key.
    envoy.engine.refuse(true);
    for _ in 0..2 {
        assert_eq!(envoy.ask(HOST, "refused", Some("eu")).await.status, 503);
    }
    envoy.engine.refuse(false);

    envoy.gateway.picker.kill().await.unwrap();
    eventually("an answer without a picker", async || {
        let answer = envoy.ask("failopen.test", "free", None).await;
        Ok((answer.status == 200).then_some(()))
    })
    .await
    .unwrap();
    for regions in ["eu", "eu", "us", "us"] {
        let answer = envoy.ask("failopen.test", "confined", Some(regions)).await;
        assert_eq!(answer.status, 500);
    }
    assert!(envoy.engine.seen("confined").is_none());
}
