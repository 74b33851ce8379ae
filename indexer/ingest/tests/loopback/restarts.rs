//! The only ingestor restarts, and an engine that connects to it runs on.

use std::sync::Arc;
use std::time::Duration;

use indexer_ingest::{BindSettings, IngestSettings};
use indexer_store::IndexWriter;
use proto_model::{Batch, Command, Trust};
use serde_json::json;

use crate::engine::{Engine, Peers};
use crate::support::{Rig, bound, eventually, free_address, publisher, tcp};

/// An ingestor that has heard one message, and the settings of its successor.
async fn start(peers: &mut Peers, engine: &mut Engine, has_replay: bool) -> (Rig, IngestSettings) {
    let name = engine.name.clone();
    let open = json!({ "op": "open", "name": name, "topic": engine.topic(), "replay": "tcp://127.0.0.1:*" });
    let opened = peers.call(&open).await;
    let replay = tcp(opened["replay"].as_str().expect("bound"));

    let address = free_address().await;
    let settings = IngestSettings {
        bind: vec![BindSettings::new(address.as_str())],
        is_alone: true,
        replay_port: has_replay.then_some(replay.port()),
        ..bound()
    };
    let rig = Rig::start(settings.clone()).await;

    peers
        .call(&json!({ "op": "connect", "name": name, "address": address }))
        .await;
    peers
        .call(&json!({ "op": "await_subscriber", "name": name }))
        .await;
    engine.store(peers, true).await;
    rig.expect(engine, Trust::Exact).await;
    (rig, settings)
}

async fn restart(rig: Rig, settings: &IngestSettings) -> Rig {
    assert!(rig.ingestor.shutdown(Duration::from_secs(30)).await);
    Rig::on(Arc::clone(&rig.store), settings.clone()).await
}

/// Whether an ingestor that is not stopping hears the engine.
fn is_heard(rig: &Rig, engine: &Engine) -> bool {
    let mut leases = rig.store.leases().into_iter();
    leases.any(|lease| !lease.term.is_leaving && lease.hears(&publisher(engine)))
}

#[tokio::test]
async fn ingestor_restart_keeps_busy_engine_without_replay_exact() {
    let mut peers = Peers::start().await;
    let mut engine = Engine::new("127.0.0.1:8000", 1);
    let (rig, settings) = start(&mut peers, &mut engine, false).await;

    let working = async {
        for _ in 0..300 {
            engine.store(&mut peers, true).await;
        }
    };
    let ((), rig) = tokio::join!(working, restart(rig, &settings));

    engine.store(&mut peers, true).await;
    rig.expect(&engine, Trust::Exact).await;
    assert_eq!(rig.ingestor.findings().list(), []);
}

#[tokio::test]
async fn ingestor_restart_keeps_idle_engine_live_until_it_exits() {
    let run = |has_replay| async move {
        let mut peers = Peers::start().await;
        let mut engine = Engine::new("127.0.0.1:8000", 1);
        let (rig, settings) = start(&mut peers, &mut engine, has_replay).await;

        let rig = restart(rig, &settings).await;
        eventually(
            || async { is_heard(&rig, &engine) },
            || format!("heard, replay {has_replay}"),
        )
        .await;
        rig.expect(&engine, Trust::Exact).await;

        peers.kill().await;
        eventually(
            || async { !is_heard(&rig, &engine) },
            || "unheard".to_owned(),
        )
        .await;
    };
    tokio::join!(run(false), run(true));
}

#[tokio::test]
async fn idle_engine_behind_a_silent_connection_is_heard_until_its_cursor_moves() {
    let mut peers = Peers::start().await;
    let mut engine = Engine::new("127.0.0.1:8000", 1);
    let (rig, settings) = start(&mut peers, &mut engine, false).await;
    let rig = restart(rig, &settings).await;
    eventually(|| async { is_heard(&rig, &engine) }, || "heard".to_owned()).await;

    let first_heard_at = rig.heard_at(&engine).expect("heard");
    let is_confirmed = || async {
        rig.heard_at(&engine)
            .is_some_and(|time| time.0 > first_heard_at.0 + 500_000)
    };
    eventually(is_confirmed, || "a later sign of life".to_owned()).await;

    let commands = vec![Command::EndpointRemoved {
        endpoint: publisher(&engine).endpoint,
        rank: None,
    }];
    rig.store
        .append(&Batch { commands })
        .await
        .expect("appended");

    eventually(
        || async { !is_heard(&rig, &engine) },
        || "unheard".to_owned(),
    )
    .await;
}

#[tokio::test]
async fn ingestor_restart_leaves_idle_engine_unconfirmed_if_replay_is_ahead() {
    let mut peers = Peers::start().await;
    let mut engine = Engine::new("127.0.0.1:8000", 1);
    let (rig, settings) = start(&mut peers, &mut engine, true).await;
    engine.evict(&mut peers, false).await;

    let rig = restart(rig, &settings).await;
    expect_unheard_until_next_event(&rig, &mut peers, &mut engine).await;
}

#[tokio::test]
async fn interrupted_ingestor_shutdown_leaves_idle_engine_unconfirmed() {
    let mut peers = Peers::start().await;
    let mut engine = Engine::new("127.0.0.1:8000", 1);
    let (rig, settings) = start(&mut peers, &mut engine, false).await;

    let mut stopping = Box::pin(rig.ingestor.shutdown(Duration::from_secs(30)));
    assert!(futures::poll!(&mut stopping).is_pending());
    let is_leaving = || async { rig.store.leases().iter().any(|lease| lease.term.is_leaving) };
    eventually(is_leaving, || "leaving".to_owned()).await;
    drop(stopping);
    tokio::time::sleep(Duration::from_millis(10)).await;

    let rig = Rig::on(Arc::clone(&rig.store), settings).await;
    expect_unheard_until_next_event(&rig, &mut peers, &mut engine).await;
}

async fn expect_unheard_until_next_event(rig: &Rig, peers: &mut Peers, engine: &mut Engine) {
    let has_checked = || async { rig.metric("kvatlas_ingest_appends_total{kind=\"done\"}") >= 4 };
    eventually(has_checked, || "renewals".to_owned()).await;
    assert!(!is_heard(rig, engine));

    engine.store(peers, true).await;
    rig.expect(engine, Trust::Exact).await;
}
