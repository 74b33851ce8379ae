//! A peer that fails some requests, or rejects the gateway's API key.

use pool_monitor::EngineState;
use router_gateway::Keys;

use crate::good;
use crate::peers::{CHAT, broken, cluster, file, mock_peer, peer};
use crate::world::{ReceivedRequest, TestEngine};

#[tokio::test]
async fn a_failing_model_of_a_peer_is_avoided_and_its_other_model_is_not() {
    let fails = TestEngine::start("first", broken).await;
    let works = TestEngine::start("second", good).await;
    let there = cluster(
        None,
        &[fails.address, works.address],
        Vec::new(),
        Keys::default(),
    )
    .await;
    let peers = vec![peer("there", there.address, None, None)];
    let front = cluster(None, &[], peers, Keys::default()).await;

    for _ in 0..3 {
        let answer = front.ask(CHAT, "", r#"{"model":"first"}"#).await;
        assert!(answer.contains("x-kvatlas-reached: 1"), "{answer}");

        let answer = front.ask(CHAT, "", r#"{"model":"second"}"#).await;
        assert!(answer.ends_with("good"), "{answer}");
    }
    assert_eq!(front.engines.avoided_paths(), 1);
    assert_eq!(front.engines.current().peers[0].state(), EngineState::Up);
}

#[tokio::test]
async fn a_client_is_not_blamed_for_the_gateways_revoked_key() {
    async fn revoked(mut asked: ReceivedRequest) {
        if !asked.head.starts_with("POST") {
            return mock_peer(asked, 0).await;
        }
        let headers = "connection: close\r\nx-kvatlas-cluster: there\r\n";
        asked.answer(401, headers, "your key is invalid").await;
    }
    let there = TestEngine::start("", revoked).await;
    let key = file("old");
    let peers = vec![peer("there", there.address, None, Some(key.path()))];
    let front = cluster(None, &[], peers, Keys::default()).await;

    let answer = front.ask(CHAT, "", r#"{"model":"far"}"#).await;
    assert!(answer.starts_with("HTTP/1.1 502"), "{answer}");
    assert!(answer.contains("rejects the gateway's API key"), "{answer}");
}
