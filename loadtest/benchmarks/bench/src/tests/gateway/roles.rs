//! Tests of prefill and decode engines behind the gateway.

use std::net::SocketAddr;

use loadtest_testbed::{LIMIT, Metrics, Port, Server, eventually, free_ports, loopback};
use serde_json::json;
use simulator::engine::VllmVersion;
use simulator::{DisaggregationMode, EngineSim, SimConfig};

use crate::gateway::{Client, EchoEngine, post};
use crate::tests::gateway::bench::{
    CHAT, HOST, echoes, gateway_by_load, marked, said, testbed, with_header,
};
use crate::tests::gateway::conversations::{with_pool, write_pool};

const HEADER: &str = "x-prefiller-host-port";

async fn start(roles: &[(SocketAddr, &str)]) -> Server {
    let bed = testbed();
    let manifests = bed.folder().join("pool.yaml");
    let endpoints = roles
        .iter()
        .map(|(address, role)| json!({"address": address, "labels": {"llm-d.ai/role": role}}));
    write_pool(&manifests, endpoints);

    let mut gateway = gateway_by_load(&bed).await;
    gateway.set(with_pool(&manifests)).start().await.unwrap();
    gateway
}

/// The header that `decode` gets with a new long prompt, whose client has set it too.
async fn prefill_of(gateway: &Server, decode: &EchoEngine, number: usize) -> String {
    let body = said(&format!("question {number} ").repeat(500));
    let request = marked(post(HOST, CHAT, &body), "roles");
    let request = with_header(request, HEADER, "the client's");
    let answer = Client::once(gateway.address(Port::Listen), request)
        .await
        .unwrap();
    assert_eq!(answer.header("x-engine"), decode.name());
    decode.seen("roles").unwrap().header(HEADER).to_owned()
}

#[tokio::test]
async fn only_a_running_prefill_endpoint_of_the_model_is_named() {
    let engines = echoes(&["127.0.0.1:0"; 3]).await;
    let other_model = EngineSim::start(SimConfig::default()).await.unwrap();
    let [dead] = free_ports().await.unwrap();
    let roles = [
        (engines[0].address(), "decode"),
        (engines[1].address(), "prefill"),
        (engines[2].address(), "encode"),
        (other_model.address(), "prefill"),
        (loopback(dead), "prefill"),
    ];

    let gateway = start(&roles).await;
    let noticed = eventually("a failed scrape", async || {
        let metrics = gateway.metrics().await?;
        let failed = metrics.sum("kvatlas_epp_scrapes_failed_total", &["connect"]);
        Ok((failed > 0.0).then_some(()))
    });
    noticed.await.unwrap();

    for number in 0..20 {
        let named = prefill_of(&gateway, &engines[0], number).await;
        assert_eq!(named, engines[1].address().to_string());
    }
}

#[tokio::test]
async fn client_prefill_header_is_dropped_in_a_pool_without_prefill_endpoints() {
    let engines = echoes(&["127.0.0.1:0"]).await;
    let gateway = start(&[(engines[0].address(), "decode")]).await;
    assert_eq!(prefill_of(&gateway, &engines[0], 0).await, "");
}

#[tokio::test]
async fn an_unknown_role_is_warned_of() {
    let engines = echoes(&["127.0.0.1:0"; 2]).await;
    let roles = [
        (engines[0].address(), "decode"),
        (engines[1].address(), "decoder"),
    ];

    let gateway = start(&roles).await;

    let warned = eventually("the warning", async || {
        let log = gateway.log().text()?;
        Ok(log.contains("unknown llm-d.ai/role").then_some(()))
    });
    warned.await.unwrap();
}

#[tokio::test]
async fn with_prefill_endpoints_the_decode_engine_computes_no_prompt() {
    let nixl = DisaggregationMode::Nixl { lease: LIMIT };
    let sglang = DisaggregationMode::SglangPrefill { bootstrap_port: 0 };
    for (kind, forms) in [
        ("vllm", [nixl, nixl]),
        ("sglang", [sglang, DisaggregationMode::SglangDecode]),
    ] {
        let start = |disaggregation| {
            let mut config = SimConfig {
                models: vec!["m".to_owned()],
                disaggregation: Some(disaggregation),
                speed: 0.0,
                ..SimConfig::default()
            };
            config.engine.generation = VllmVersion::V0_32;
            EngineSim::start(config)
        };
        let (prefill, decode) = tokio::try_join!(start(forms[0]), start(forms[1])).unwrap();
        let port = prefill.bootstrap_port().unwrap_or(1);
        let settings = json!({
            "epp": {
                "prefill_endpoints": [format!("{} {port}", prefill.address())],
                "decode_endpoints": [decode.address()],
                "engine_kind": kind,
            },
        });
        let mut gateway = gateway_by_load(&testbed()).await;
        gateway.set(settings).start().await.unwrap();

        let request = post(HOST, CHAT, &said(&"question ".repeat(500)));
        let answer = Client::once(gateway.address(Port::Listen), request)
            .await
            .unwrap();
        assert_eq!(answer.status, 200, "{kind}");
        let metrics = Metrics::read(decode.address()).await.unwrap();
        let tokens = |source| metrics.sum("vllm:prompt_tokens_by_source_total", &[source]);
        assert!(tokens("external_kv_transfer") > 0.0 && tokens("local_compute") == 0.0);
    }
}
