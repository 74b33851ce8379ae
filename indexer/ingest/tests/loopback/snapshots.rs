//! Engines with a snapshot socket, whose replay keeps only two messages.

use std::sync::Arc;

use common_server::config::ByteSize;
use common_server::finding::FindingKind;
use indexer_ingest::{IngestSettings, PoolEngine, RankSockets};
use proto_model::Trust;
use serde_json::json;

use crate::engine::{Engine, Peers};
use crate::pool::{alone, described, expect_finding, follow, subscribed};
use crate::support::{Rig, bound, eventually, free_address, store, tcp};

/// The engine has sent `messages` that nobody has received.
async fn warm_engine(peers: &mut Peers, messages: usize) -> (Engine, PoolEngine) {
    let mut engine = Engine::new("127.0.0.1:8000", 100);
    let events = free_address().await;
    let replay = free_address().await;
    let snapshot = free_address().await;
    let open = json!({"op": "open", "name": engine.name, "topic": "", "steps": 2,
        "bind": events, "replay": replay, "snapshot": snapshot});
    peers.call(&open).await;
    for _ in 0..messages {
        engine.store(peers, false).await;
    }

    let sockets = RankSockets {
        host: None,
        rank: 0,
        port: tcp(&events).port(),
        replay_port: Some(tcp(&replay).port()),
        snapshot_port: Some(tcp(&snapshot).port()),
        topic: String::new(),
    };
    let listed = described(&engine, vec![sockets]);
    (engine, listed)
}

async fn expect_no_findings(rig: &Rig) {
    let findings = || rig.ingestor.findings().list();
    eventually(
        || async { findings().is_empty() },
        || format!("{:?}", findings()),
    )
    .await;
}

#[tokio::test]
async fn snapshot_makes_a_warm_engine_exact_and_again_after_lost_messages() {
    for has_replay in [true, false] {
        let (rig, mut peers) = (Rig::start(alone()).await, Peers::start().await);
        let (mut engine, mut listed) = warm_engine(&mut peers, 100).await;
        listed.sockets[0].replay_port.take_if(|_| !has_replay);

        follow(&rig, &[&listed]);
        rig.expect(&engine, Trust::Exact).await;

        subscribed(&mut peers, &engine).await;
        for _ in 0..10 {
            engine.evict(&mut peers, false).await;
            engine.store(&mut peers, false).await;
        }
        engine.store(&mut peers, true).await;
        rig.expect(&engine, Trust::Exact).await;

        expect_no_findings(&rig).await;
        assert_eq!(rig.metric("kvatlas_ingest_unknown_fields_total"), 0);
    }
}

#[tokio::test]
async fn snapshot_in_many_commands_is_exact_although_two_ingestors_join_at_once() {
    let mut peers = Peers::start().await;
    let (mut engine, listed) = warm_engine(&mut peers, 5).await;
    engine.store_long_run(&mut peers, 40_000).await;
    for _ in 0..3 {
        engine.store(&mut peers, false).await;
    }
    let store = store();
    let one = Rig::on(Arc::clone(&store), bound()).await;
    let other = Rig::on(store, bound()).await;

    follow(&one, &[&listed]);
    follow(&other, &[&listed]);
    one.expect(&engine, Trust::Exact).await;

    engine.evict(&mut peers, true).await;
    one.expect(&engine, Trust::Exact).await;
}

#[tokio::test]
async fn broken_snapshot_changes_nothing_and_is_a_finding_until_one_is_whole() {
    let check = async |fault: &str, words: &str| {
        let (rig, mut peers) = (Rig::start(alone()).await, Peers::start().await);
        let (engine, listed) = warm_engine(&mut peers, 100).await;
        let with_fault =
            |fault| json!({"op": "snapshot_fault", "name": engine.name, "fault": fault});
        peers.call(&with_fault(Some(fault))).await;

        follow(&rig, &[&listed]);
        expect_finding(&rig, FindingKind::NoSnapshot).await;
        rig.expect_cursor(&engine, Trust::Partial).await;

        assert_eq!(rig.listed(&engine).await.len(), 4, "{fault}");
        let findings = rig.ingestor.findings().list();
        assert!(findings[0].seen.contains(words), "{findings:?}");

        peers.call(&with_fault(None)).await;
        rig.expect(&engine, Trust::Exact).await;
        expect_no_findings(&rig).await;
    };

    tokio::join!(
        check("cut_off", "cannot be read"),
        check("hole", "chunk 1 is missing"),
        check("given_up", "given up"),
        check("other_run", "another run"),
    );
}

#[tokio::test]
async fn snapshot_beyond_the_memory_budget_changes_nothing_and_names_the_setting() {
    let settings = IngestSettings {
        message_bytes: 1 << 20,
        queue_bytes: Some(ByteSize::mib(1)),
        ..alone()
    };
    let (rig, mut peers) = (Rig::start(settings).await, Peers::start().await);
    let (mut engine, listed) = warm_engine(&mut peers, 0).await;
    engine.store_long_run(&mut peers, 40_000).await;
    for _ in 0..2 {
        engine.store(&mut peers, false).await;
    }

    follow(&rig, &[&listed]);
    expect_finding(&rig, FindingKind::NoSnapshot).await;
    rig.expect_cursor(&engine, Trust::Partial).await;

    assert_eq!(rig.listed(&engine).await.len(), 4);
    assert_eq!(
        rig.ingestor.findings().list()[0].fix,
        "raise ingest.queue_bytes"
    );
}
