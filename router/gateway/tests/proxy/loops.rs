//! Gateways that lead back to themselves, and tiers that do not.

use crate::fleet::{Site, eventually};
use crate::good;
use crate::peers::CHAT;
use crate::world::{ReceivedRequest, TestEngine, TestGateway};

async fn sites(count: usize) -> Vec<Site> {
    futures::future::join_all((0..count).map(|_| Site::start())).await
}

async fn await_health(sites: &[Site], status: &str) {
    for site in sites {
        eventually(async || &site.gateway.ask("GET /health", "", "").await[9..12] == status).await;
    }
}

/// The list of models can precede the health check that shows a gateway. Until then, an empty list means 404.
async fn list_gateway(site: &Site, next: &Site) {
    site.list(&[next.address()], &[]).await;

    let snapshot = site.gateway.engines.current();
    eventually(async || snapshot.all().all(|engine| engine.is_gateway())).await;
}

fn assert_loop(answer: &str, reason: &str) {
    assert!(answer.starts_with("HTTP/1.1 508"), "{answer}");
    assert!(
        answer.contains("loop_detected") && answer.contains(reason),
        "{answer}"
    );
}

#[tokio::test]
async fn routing_loop_is_refused_with_a_finding() {
    for count in 1..=3 {
        let sites = sites(count).await;
        for (position, site) in sites.iter().enumerate() {
            list_gateway(site, &sites[(position + 1) % count]).await;
        }

        let entry = &sites[0].gateway;
        assert_loop(&entry.chat().await, "come back");
        assert_loop(
            &entry.ask("GET /v1/responses/resp_1", "", "").await,
            "come back",
        );
        eventually(async || {
            let findings = common_server::finding::current();
            findings
                .iter()
                .any(|it| it.subject == "gateways in a circle")
        })
        .await;
    }
}

#[tokio::test]
async fn routing_loop_through_a_peer_is_refused() {
    let sites = sites(2).await;
    list_gateway(&sites[1], &sites[0]).await;
    sites[0].list(&[], &[("other", sites[1].address())]).await;
    for site in &sites {
        assert_loop(&site.gateway.chat().await, "come back");
    }
}

#[tokio::test]
async fn looped_request_is_not_forwarded_again_via_another_replica() {
    async fn circle(mut asked: ReceivedRequest) {
        asked.answer(508, "connection: close\r\n", "").await;
    }
    let next = TestEngine::start("q", circle).await;
    let gateway = TestGateway::before(&[next.address]).await;

    for (via, passed_on) in [("1;a", 1), ("1;b", 1), ("2;b", 2), ("nonsense", 3)] {
        gateway
            .ask(CHAT, &format!("x-kvatlas-via: {via}\r\n"), "{}")
            .await;
        assert_eq!(next.count(), passed_on, "{via}");
    }
}

#[tokio::test]
async fn gateway_chain_is_limited_to_eight() {
    let engine = TestEngine::start("q", good).await;
    let sites = sites(9).await;
    let mut next = engine.address;
    for site in &sites {
        site.list(&[next], &[]).await;
        next = site.address();
    }

    await_health(&sites[..8], "200").await;
    assert!(sites[7].gateway.chat().await.ends_with("good"));
    assert_loop(&sites[8].gateway.chat().await, "8 gateways");
}

#[tokio::test]
async fn gateway_loop_is_healthy_only_while_it_has_an_engine() {
    let engine = TestEngine::start("q", good).await;
    for is_peer in [false, true] {
        let sites = sites(2).await;
        let first = sites[0].address();
        let second = sites[1].address();
        sites[0].list(&[engine.address], &[]).await;
        if is_peer {
            sites[1].list(&[], &[("first", first)]).await;
        } else {
            sites[1].list(&[first], &[]).await;
        }

        let whole = [engine.address, second];
        for (endpoints, status) in [
            (&whole[..], "200"),
            (&whole[1..], "503"),
            (&whole[..], "200"),
        ] {
            sites[0].list(endpoints, &[]).await;
            await_health(&sites, status).await;
        }
    }
}
