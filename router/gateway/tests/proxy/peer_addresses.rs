//! A peer is one candidate, however many addresses its name has.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use common_openai::{Headers, Refused};
use pool_discovery::PoolView;
use router_decision::{Decide, Decider, PickerSettings, RouteRequest, Routed, Scorers, Subset};
use router_gateway::Keys;
use tokio::time::Instant;

use crate::fleet::{Site, eventually};
use crate::peers::{cluster, file, mock_peer, peer};
use crate::world::{PATIENCE, TestEngine, nobody, view_of};

/// The lowest address comes first.
async fn addresses(name: &str, count: usize) -> Vec<(&str, SocketAddr)> {
    let mut addresses = Vec::new();
    for _ in 0..count {
        let gateway = TestEngine::start("", |asked| mock_peer(asked, 0)).await;
        addresses.push((name, gateway.address));
    }
    addresses.sort_unstable();
    addresses
}

async fn decide(site: &Site, prompt: &str) -> Result<Routed, Refused> {
    site.decider.decide(completion(prompt)).await
}

fn completion(prompt: &str) -> RouteRequest {
    let arrived = Instant::now();
    RouteRequest {
        request_id: String::new(),
        path: "/v1/completions".to_owned(),
        headers: Headers::default(),
        body: Some(format!(r#"{{"model":"far","prompt":"{prompt}"}}"#).into()),
        tokens: None,
        subset: Subset::Whole,
        client: None,
        arrived,
        deadline: arrived + PATIENCE,
    }
}

#[tokio::test]
async fn peer_addresses_are_used_one_per_request_and_dead_ones_skipped() {
    let site = Site::with(PickerSettings {
        choices: 3,
        ..PickerSettings::default()
    })
    .await;
    let mut ohio = addresses("ohio", 3).await;
    site.list(&[], &ohio).await;

    let dead = nobody();
    ohio.push(("ohio", dead));
    let peers = ohio.iter().map(|(name, at)| peer(name, *at, None, None));
    site.views
        .send_replace(Arc::new(view_of(&[], peers.collect())));

    let mut used = BTreeSet::new();
    eventually(async || {
        let routed = decide(&site, "hello").await.unwrap();
        assert_eq!(routed.endpoints.len(), 1);
        used.insert(routed.endpoints[0].id.address);
        used.len() == 3
    })
    .await;
    assert!(!used.contains(&dead));
}

#[tokio::test]
async fn peer_capacity_is_not_multiplied_by_its_addresses() {
    let mut picker = PickerSettings::default();
    picker.flow_control.enabled = true;
    picker.flow_control.timeout = Duration::from_millis(1);
    let site = Site::with(picker).await;
    site.list(&[], &addresses("ohio", 3).await).await;

    // A new load in the middle of a burst lets more requests through.
    eventually(async || {
        let burst = futures::future::join_all((0..18).map(|_| decide(&site, "hello"))).await;
        burst.iter().flatten().count() == 6
    })
    .await;
}

#[tokio::test]
async fn peer_keeps_its_requests_and_prefixes_when_its_addresses_change() {
    let site = Site::start().await;
    let ohio = addresses("ohio", 3).await;
    site.list(&[], &ohio[..1]).await;
    let prompt = "a long prompt ".repeat(3_000);
    let _first = decide(&site, &prompt).await.unwrap();

    let idle = addresses("idle", 1).await;
    site.list(&[], &[ohio[1], ohio[2], idle[0]]).await;
    let snapshot = site.gateway.engines.current();
    let in_flight = snapshot
        .peers
        .iter()
        .map(|peer| site.decider.own_in_flight(peer));
    assert_eq!(Vec::from_iter(in_flight), [1, 1, 0]);

    let second = decide(&site, &prompt).await.unwrap();
    assert_eq!(second.endpoints[0].endpoint.name, "ohio");
}

#[tokio::test]
async fn drained_peer_address_does_not_count_requests_sent_to_other_addresses() {
    for position in 0..2 {
        let site = Site::start().await;
        site.list(&[], &addresses("ohio", 2).await).await;
        let mut view = PoolView::clone(&site.views.borrow());
        view.drained.push(view.peers.remove(position));
        site.views.send_replace(Arc::new(view));

        let _open = decide(&site, "hello").await.unwrap();
        let snapshot = site.gateway.engines.current();
        assert_eq!(site.decider.own_in_flight(&snapshot.drained[0]), 0);
        assert_eq!(site.decider.own_in_flight(&snapshot.peers[0]), 1);
    }
}

#[tokio::test]
async fn envoy_falls_back_from_a_peer_to_an_engine_only_without_the_peers_key() {
    let key = file("sk-of-ohio");
    let ohio = addresses("ohio", 1).await[0].1;
    let engine = TestEngine::start("far", crate::good).await;

    for (key_file, fallbacks) in [
        (None, vec![engine.address]),
        (Some(key.path()), vec![ohio; 9]),
    ] {
        let peers = vec![peer("ohio", ohio, None, key_file)];
        let gateway = cluster(None, &[engine.address], peers, Keys::default()).await;
        let scorers = Arc::new(Scorers::start(PickerSettings::default()));
        let decider = Decider::new(
            Arc::clone(&gateway.engines),
            scorers,
            PickerSettings::default(),
        );

        // As the decision has it if the engine is the busier one.
        let mut routed = decider.decide(completion("")).await.unwrap();
        let pool = gateway.engines.current();
        routed.endpoints = [&pool.peers[0], &pool.engines[0]].map(Arc::clone).into();
        routed.fix_destinations(2);

        let destinations = Vec::from_iter(routed.endpoints.iter().map(|it| it.id.address));
        assert_eq!(destinations, [vec![ohio], fallbacks].concat());
    }
}
