//! The load that a cluster reports, and what its peers make of it.

use std::num::NonZeroU32;
use std::time::Duration;

use pool_monitor::{MeanLoad, PickerSideClusterLoad};
use router_decision::PickerSettings;
use tokio::net::TcpStream;

use crate::fleet::{Site, eventually};
use crate::peers::CHAT;
use crate::world::{ReceivedRequest, TestEngine};

/// Has model `q` and its adapter `lora`. Never answers a request of [`keep_open`].
async fn loaded(mut asked: ReceivedRequest, waiting: u32, running: u32) {
    if asked.body.contains("endless") {
        return endless(asked).await;
    }
    let body = if asked.head.starts_with("GET /v1/models") {
        r#"{"data":[{"id":"q"},{"id":"lora","parent":"q"}]}"#.to_owned()
    } else {
        format!("vllm:num_requests_waiting {waiting}\nvllm:num_requests_running {running}\n")
    };
    asked.answer(200, "connection: close\r\n", &body).await;
}

async fn endless(_open: ReceivedRequest) {
    std::future::pending().await
}

async fn keep_open(site: &Site, model: &str, requests: usize) -> Vec<TcpStream> {
    let body = format!(r#"{{"model":"{model}","user":"endless"}}"#);
    futures::future::join_all((0..requests).map(|_| site.gateway.send(CHAT, "", &body))).await
}

/// The first peer's load for `q`, once it is as expected.
async fn heard(reader: &Site, is_expected: impl Fn(&MeanLoad) -> bool) -> MeanLoad {
    let mut load = None;
    eventually(async || {
        load = reader.gateway.engines.current().peers[0].mean_load("q");
        load.as_ref().is_some_and(&is_expected)
    })
    .await;
    load.unwrap()
}

/// A cluster of one engine, and a gateway with default settings that has it as a peer.
async fn cluster_and_reader(engine: &TestEngine, picker: PickerSettings) -> (Site, Site) {
    let cluster = Site::with(picker).await;
    cluster.list(&[engine.address], &[]).await;
    let reader = Site::start().await;
    reader.list(&[], &[("far", cluster.address())]).await;
    (cluster, reader)
}

#[tokio::test]
async fn reported_load_of_a_base_model_includes_queued_lora_requests() {
    let engine = TestEngine::start("", |asked| loaded(asked, 2, 2)).await;
    let mut picker = PickerSettings::default();
    picker.flow_control.enabled = true;
    picker.policy.saturated_waiting = 1;
    let (cluster, reader) = cluster_and_reader(&engine, picker).await;

    let _open = keep_open(&cluster, "lora", 20).await;
    heard(&reader, |load| {
        load.load().waiting == 22 && load.notes.saturated
    })
    .await;
}

#[tokio::test]
async fn peer_saturation_is_judged_by_the_peers_own_thresholds() {
    let engine = TestEngine::start("", |asked| loaded(asked, 4, 2)).await;
    for (its_limit, capacity) in [(1, 0), (50, 47)] {
        let mut picker = PickerSettings::default();
        picker.policy.saturated_waiting = its_limit;
        let (_cluster, reader) = cluster_and_reader(&engine, picker).await;

        let load = heard(&reader, MeanLoad::has_metrics).await;
        assert_eq!(load.requests_until_saturated(), capacity);
        assert_eq!(load.is_full(), capacity == 0);
    }
}

#[tokio::test]
async fn tenant_at_its_limit_raises_a_clusters_cost_without_saturating_it() {
    let engine = TestEngine::start("", |asked| loaded(asked, 0, 1)).await;
    let mut picker = PickerSettings::default();
    picker.flow_control.enabled = true;
    picker.flow_control.tenant_requests = NonZeroU32::new(1);
    let (cluster, reader) = cluster_and_reader(&engine, picker).await;
    let near = TestEngine::start("", |asked| loaded(asked, 8, 30)).await;
    reader
        .list(&[near.address], &[("far", cluster.address())])
        .await;

    let _open = keep_open(&cluster, "q", 61).await;
    let load = heard(&reader, |load| load.notes.deferred >= 60.0).await;
    assert!(!load.is_full());
    assert!(reader.gateway.chat().await.contains("waiting 8"));
}

#[tokio::test]
async fn held_new_conversations_saturate_only_their_model_and_spare_later_turns() {
    let first = TestEngine::start("q", endless).await;
    let second = TestEngine::start("other", endless).await;
    let site = Site::start().await;
    site.list(&[first.address, second.address], &[]).await;
    site.gateway.engines.asked().await;

    let mut pickers = PickerSideClusterLoad::default();
    pickers.backlogs.entry("q".to_owned()).or_default().held = 30;
    let models = site.gateway.engines.cluster_load(&pickers).models;

    assert!(models["q"].is_full());
    assert!(!models["other"].is_full());
    assert_eq!(models["q"].requests_until_saturated(), 6);
}

#[tokio::test]
async fn a_busy_cluster_without_metrics_is_not_taken_for_idle() {
    let engine = TestEngine::start("q", endless).await;
    let (cluster, reader) = cluster_and_reader(&engine, PickerSettings::default()).await;
    let near = TestEngine::start("", |asked| loaded(asked, 6, 6)).await;
    reader
        .list(&[near.address], &[("far", cluster.address())])
        .await;

    let _open = keep_open(&cluster, "q", 60).await;
    let load = heard(&reader, |load| load.load().running == 60).await;
    assert!(!load.has_metrics());
    assert!(reader.gateway.chat().await.contains("waiting 6"));
    assert!(
        !cluster
            .gateway
            .ask("GET /metrics", "", "")
            .await
            .contains("vllm:")
    );
}

#[tokio::test]
async fn ttft_objective_sends_a_request_to_a_peer_and_refuses_it_if_both_are_late() {
    let near = TestEngine::start("", |asked| loaded(asked, 9_000, 1)).await;
    let far = TestEngine::start("", |asked| loaded(asked, 0, 1)).await;

    // The reported load does not show that this cluster takes minutes for any prompt.
    let mut slow = PickerSettings::default();
    slow.policy.prefill_rate = 1;
    let cluster = Site::with(slow).await;
    cluster.list(&[far.address], &[]).await;

    let entry = Site::with(PickerSettings {
        ttft_objective: Some(Duration::from_secs(60)),
        ..PickerSettings::default()
    })
    .await;
    entry
        .list(&[near.address], &[("far", cluster.address())])
        .await;
    heard(&entry, MeanLoad::has_metrics).await;
    eventually(async || entry.gateway.engines.current().engines[0].load().is_some()).await;
    assert!(entry.gateway.chat().await.contains("waiting 0"));

    let long = format!(
        r#"{{"model":"q","stream":true,"user":"{}"}}"#,
        "endless ".repeat(200)
    );
    eventually(async || cluster.decider.stats().in_flight.get() == 0).await;
    let _open = cluster.gateway.send(CHAT, "", &long).await;
    eventually(async || cluster.decider.stats().in_flight.get() == 1).await;

    let answer = entry.gateway.chat().await;
    assert!(
        answer.contains("ttft_objective") && answer.contains("retry-after: 1"),
        "{answer}"
    );
}
