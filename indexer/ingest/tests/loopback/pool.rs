//! Engines that name their own sockets, restart, and go away.

use std::sync::Arc;
use std::time::Duration;

use common_server::finding::FindingKind;
use indexer_ingest::{EngineCondition, IngestSettings, ListedPool, PoolEngine, RankSockets};
use proto_model::{Publisher, Rank, Trust};
use serde_json::{Value, json};
use simulator::process::free_port;
use tokio::time::Instant;

use crate::engine::{Engine, Peers};
use crate::support::{Rig, bound, connected, eventually, free_address, publisher, tcp};

pub(crate) fn alone() -> IngestSettings {
    IngestSettings {
        is_alone: true,
        ..bound()
    }
}

fn port(address: &Value) -> Option<u16> {
    address.as_str().map(|address| tcp(address).port())
}

pub(crate) fn described(engine: &Engine, sockets: Vec<RankSockets>) -> PoolEngine {
    PoolEngine {
        nodes: Vec::new(),
        address: engine.name.parse().expect("an address"),
        model: Some("m".to_owned()),
        can_publish: true,
        sockets,
        ranks: vec![0],
        run: 0,
        earlier_run_seen_at: None,
        condition: EngineCondition::default(),
    }
}

/// Opens sockets without a topic.
async fn listen(peers: &mut Peers, engine: &Engine) -> PoolEngine {
    let (events, replay) = (free_address().await, free_address().await);
    let open =
        json!({"op": "open", "name": engine.name, "topic": "", "bind": events, "replay": replay});
    let opened = peers.call(&open).await;
    let sockets = RankSockets {
        host: None,
        rank: 0,
        port: port(&opened["address"]).expect("bound"),
        replay_port: port(&opened["replay"]),
        snapshot_port: None,
        topic: String::new(),
    };
    described(engine, vec![sockets])
}

pub(crate) async fn subscribed(peers: &mut Peers, engine: &Engine) {
    peers
        .call(&json!({"op": "await_subscriber", "name": engine.name}))
        .await;
}

async fn connect(peers: &mut Peers, engine: &Engine, rig: &Rig) {
    let open = json!({"op": "open", "name": engine.name, "topic": engine.topic(), "connect": rig.address()});
    peers.call(&open).await;
    subscribed(peers, engine).await;
}

pub(crate) fn follow(rig: &Rig, engines: &[&PoolEngine]) {
    let engines = engines.iter().copied().cloned();
    rig.ingestor.monitor().follow(ListedPool {
        engines: engines.collect(),
        is_in_doubt: false,
    });
}

pub(crate) async fn expect_finding(rig: &Rig, kind: FindingKind) {
    let findings = || rig.ingestor.findings().list();
    let is_found = || async { findings().iter().any(|finding| finding.kind == kind) };
    eventually(is_found, || format!("{kind:?} in {:?}", findings())).await;
}

/// Opens the sockets of a process on this node, and returns them as those of a rank without a host.
async fn listen_on(
    node: &str,
    port_number: &str,
    peers: &mut Peers,
    engine: &Engine,
) -> RankSockets {
    let open = json!({"op": "open", "name": engine.name, "topic": "", "bind": format!("tcp://{node}:{port_number}")});
    RankSockets {
        host: None,
        rank: 0,
        port: port(&peers.call(&open).await["address"]).expect("bound"),
        replay_port: None,
        snapshot_port: None,
        topic: String::new(),
    }
}

#[tokio::test]
async fn a_rank_is_found_on_the_engines_other_nodes_also_after_it_has_moved() {
    let (rig, mut peers) = (Rig::start(alone()).await, Peers::start().await);
    let mut engine = Engine::new("127.0.0.1:8000", 100);
    let port = free_port().await.expect("a port").to_string();
    let sockets = listen_on("127.0.0.3", &port, &mut peers, &engine).await;
    let mut listed = described(&engine, vec![sockets]);
    listed.nodes = vec![[127, 0, 0, 2].into(), [127, 0, 0, 3].into()];
    follow(&rig, &[&listed]);
    subscribed(&mut peers, &engine).await;
    engine.store(&mut peers, true).await;
    rig.expect(&engine, Trust::Exact).await;

    // Without a replay, a new connection would cost the trust.
    listed.nodes[0] = [127, 0, 0, 4].into();
    follow(&rig, &[&listed]);
    let is_followed = || async { rig.ingestor.monitor().pool().engines[0] == listed };
    eventually(is_followed, || "the pool is followed".to_owned()).await;
    engine.store(&mut peers, true).await;
    rig.expect(&engine, Trust::Exact).await;

    peers.kill().await;
    let mut peers = Peers::start().await;
    let mut engine = Engine::new("127.0.0.1:8000", 200);
    listen_on("127.0.0.4", &port, &mut peers, &engine).await;
    subscribed(&mut peers, &engine).await;
    engine.store(&mut peers, true).await;
    rig.expect(&engine, Trust::Exact).await;
}

#[tokio::test]
async fn rank_with_the_first_ports_topic_leaves_that_port_when_the_pool_lists_its_own() {
    let (rig, mut peers) = (Rig::start(alone()).await, Peers::start().await);
    let [first, second] = ["127.0.0.1:8000", "127.0.0.1:8001"].map(|name| Engine::new(name, 100));
    let next_of_rank_1 = |engine: &Engine| {
        let publisher = Publisher {
            rank: Rank(1),
            ..publisher(engine)
        };
        rig.store.cursor(&publisher).map(|cursor| cursor.next)
    };
    let publish = json!({"op": "publish", "name": first.name, "rank": 1, "events": []});
    connect(&mut peers, &first, &rig).await;
    peers.call(&publish).await;
    let is_misnamed = || async { next_of_rank_1(&first) == Some(1) };
    eventually(is_misnamed, || "the topic decides".to_owned()).await;

    let own_port = PoolEngine {
        ranks: vec![1],
        ..described(&second, Vec::new())
    };
    follow(&rig, &[&described(&first, Vec::new()), &own_port]);

    let is_emptied = || async { next_of_rank_1(&first) == Some(0) };
    eventually(is_emptied, || "the first port is emptied".to_owned()).await;
    while next_of_rank_1(&second).is_none() {
        peers.call(&publish).await;
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
    assert_eq!(next_of_rank_1(&first), Some(0));
}

#[tokio::test]
async fn rank_on_a_worker_is_found_although_the_leader_has_a_replay_socket_at_its_port() {
    let (rig, mut peers) = (Rig::start(alone()).await, Peers::start().await);
    let leader = listen(&mut peers, &Engine::new("127.0.0.1:8001", 200)).await;
    let port = leader.sockets[0].replay_port.expect("bound").to_string();
    let mut engine = Engine::new("127.0.0.1:8000", 100);
    let sockets = listen_on("127.0.0.2", &port, &mut peers, &engine).await;
    let mut listed = described(&engine, vec![sockets]);
    listed.nodes = vec![[127, 0, 0, 2].into()];

    follow(&rig, &[&listed]);
    subscribed(&mut peers, &engine).await;
    engine.store(&mut peers, true).await;

    rig.expect(&engine, Trust::Exact).await;
}

#[tokio::test]
async fn ranks_on_a_node_that_is_not_listed_are_one_finding_with_the_remedy() {
    let (rig, mut peers) = (Rig::start(bound()).await, Peers::start().await);
    let mut listed = listen(&mut peers, &Engine::new("127.0.0.1:8000", 100)).await;
    let elsewhere = Engine::new("127.0.0.1:8001", 200);
    let sockets = listen_on("127.0.0.2", "*", &mut peers, &elsewhere).await;
    listed.sockets.push(RankSockets { rank: 1, ..sockets });
    listed.ranks = vec![0, 1];

    follow(&rig, &[&listed]);
    expect_finding(&rig, FindingKind::RanksUnheard).await;
    let findings = rig.ingestor.findings().list();
    assert_eq!(findings.len(), 1, "{findings:?}");
    assert!(findings[0].seen.ends_with("rank 1"));
    assert!(findings[0].fix.contains("--endpoint HOST:PORT+NODE"));

    listed.nodes.push([127, 0, 0, 3].into());
    follow(&rig, &[&listed]);
    let names_wrong_node = || async {
        let findings = rig.ingestor.findings().list();
        findings
            .iter()
            .any(|one| one.seen.contains("127.0.0.3") && !one.fix.contains("127.0.0"))
    };
    eventually(names_wrong_node, || "the fix for listed nodes".to_owned()).await;

    listed.nodes.push([127, 0, 0, 2].into());
    follow(&rig, &[&listed]);
    let is_mended = || async { rig.ingestor.findings().list().is_empty() };
    eventually(is_mended, || "no finding".to_owned()).await;

    // A node that leaves the list loses its connection.
    listed.nodes.pop();
    follow(&rig, &[&listed]);
    expect_finding(&rig, FindingKind::RanksUnheard).await;
}

#[tokio::test]
async fn engines_on_one_host_are_exact_without_a_live_message_and_across_a_restart() {
    let (rig, mut peers) = (Rig::start(alone()).await, Peers::start().await);
    let mut busy = Engine::new("127.0.0.1:8000", 100);
    let mut idle = Engine::new("127.0.0.1:8001", 200);
    let mut other = Peers::start().await;
    let (first, second) = (
        listen(&mut other, &busy).await,
        listen(&mut peers, &idle).await,
    );
    busy.store(&mut other, true).await;
    busy.evict(&mut other, true).await;
    follow(&rig, &[&first, &second]);
    rig.expect(&busy, Trust::Exact).await;
    rig.expect(&idle, Trust::Exact).await;
    subscribed(&mut peers, &idle).await;
    idle.store(&mut peers, true).await;
    rig.expect(&idle, Trust::Exact).await;
    assert_eq!(rig.ingestor.findings().list(), []);

    let earlier_run_seen_at = Some(Instant::now());
    other.kill().await;
    rig.expect(&busy, Trust::Suspect).await;
    let mut busy = Engine::new("127.0.0.1:8000", 300);
    let first = PoolEngine {
        run: 1,
        earlier_run_seen_at,
        ..listen(&mut peers, &busy).await
    };
    follow(&rig, &[&first, &second]);
    rig.expect(&busy, Trust::Exact).await;
    subscribed(&mut peers, &busy).await;
    busy.store(&mut peers, true).await;
    rig.expect(&busy, Trust::Exact).await;
    rig.expect(&idle, Trust::Exact).await;
    assert_eq!(rig.ingestor.findings().list(), []);
}

#[tokio::test]
async fn engine_that_rejoins_the_pool_is_exact_again() {
    let (rig, mut peers) = (Rig::start(alone()).await, Peers::start().await);
    let mut engine = Engine::new("127.0.0.1:8000", 100);
    let listed = listen(&mut peers, &engine).await;
    engine.store(&mut peers, true).await;

    follow(&rig, &[&listed]);
    rig.expect(&engine, Trust::Exact).await;

    follow(&rig, &[]);
    rig.expect(&engine, Trust::Suspect).await;

    engine.evict(&mut peers, true).await;
    follow(&rig, &[&listed]);
    rig.expect(&engine, Trust::Exact).await;
}

/// libzmq answers heartbeats, though the ingestor names ZMTP 3.0.
#[tokio::test]
async fn idle_engine_liveness_is_refreshed() {
    let (rig, mut peers) = (Rig::start(alone()).await, Peers::start().await);
    let mut engine = Engine::new("127.0.0.1:8000", 100);
    let listed = listen(&mut peers, &engine).await;
    engine.store(&mut peers, true).await;
    follow(&rig, &[&listed]);
    rig.expect(&engine, Trust::Exact).await;

    for _ in 0..2 {
        let since = Some(indexer_store::clock());
        let is_heard_since = || async { rig.heard_at(&engine) > since };
        eventually(is_heard_since, || "a later sign of life".to_owned()).await;
    }
    assert_eq!(rig.ingestor.findings().list(), []);
}

#[tokio::test]
async fn engine_is_owned_by_one_of_two_ingestors_and_handed_over_at_shutdown() {
    let (first, mut peers) = (Rig::start(bound()).await, Peers::start().await);
    let second = Rig::on(Arc::clone(&first.store), bound()).await;
    let mut engine = Engine::new("127.0.0.1:8000", 100);
    let listed = listen(&mut peers, &engine).await;
    engine.store(&mut peers, true).await;

    let mut rigs = [first, second];
    for rig in &rigs {
        follow(rig, &[&listed]);
    }
    let has_left = async |rig: &Rig| {
        let is_left = !rig.ingestor.monitor().pool().left_to_others.is_empty();
        is_left && rig.ingestor.publishers().await.is_empty()
    };
    let is_divided = || async { has_left(&rigs[0]).await || has_left(&rigs[1]).await };
    eventually(is_divided, || "one leaves the engine".to_owned()).await;
    if has_left(&rigs[0]).await {
        rigs.swap(0, 1);
    }

    let [owner, other] = rigs;
    other.expect(&engine, Trust::Exact).await;
    assert!(owner.ingestor.shutdown(Duration::from_secs(60)).await);
    engine.evict(&mut peers, true).await;
    other.expect(&engine, Trust::Exact).await;
}

#[tokio::test]
async fn event_port_claimed_by_two_engines_counts_for_neither() {
    let (rig, mut peers) = (Rig::start(alone()).await, Peers::start().await);
    let mut owner = Engine::new("127.0.0.1:8000", 100);
    let other = Engine::new("127.0.0.1:8001", 200);
    let true_claim = listen(&mut peers, &owner).await;
    let false_claim = described(&other, true_claim.sockets.clone());
    owner.store(&mut peers, true).await;

    follow(&rig, &[&false_claim]);
    let is_credited = || async { !rig.listed(&other).await.is_empty() };
    eventually(is_credited, || "the only claim is believed".to_owned()).await;

    follow(&rig, &[&false_claim, &true_claim]);
    expect_finding(&rig, FindingKind::SharedSocket).await;
    // A reader's trust falls with the next lease, since nobody hears this engine.
    let stored = || rig.store.cursor(&publisher(&other)).expect("known");
    let is_reset = || async { stored().next == 0 && stored().trust == Trust::Exact };
    eventually(is_reset, || format!("a reset of {:?}", stored())).await;
    assert!(rig.listed(&other).await.is_empty());
    assert_eq!(rig.cursor(&owner), None);

    follow(&rig, &[&true_claim]);
    rig.expect(&owner, Trust::Exact).await;
    assert_eq!(rig.ingestor.findings().list(), []);
}

#[tokio::test]
async fn pool_does_not_dial_configured_or_own_bound_sockets() {
    let mut peers = Peers::start().await;
    let mut named = Engine::new("engine-0", 100);
    let any = "tcp://127.0.0.1:*";
    let open = json!({"op": "open", "name": named.name, "topic": "", "bind": any});
    let opened = peers.call(&open).await;
    let configured = connected(&named, opened["address"].as_str().unwrap(), None);
    let rig = Rig::start(IngestSettings {
        connect: configured.connect,
        ..alone()
    })
    .await;
    subscribed(&mut peers, &named).await;

    let naming = |name, port| {
        let sockets = RankSockets {
            host: None,
            rank: 0,
            port,
            replay_port: Some(port - 1),
            snapshot_port: None,
            topic: String::new(),
        };
        described(&Engine::new(name, 0), vec![sockets])
    };
    let twice = naming("127.0.0.1:8000", port(&opened["address"]).unwrap());
    let connecting = naming("127.0.0.1:8001", tcp(&rig.address()).port());

    follow(&rig, &[&twice, &connecting]);
    let monitor = rig.ingestor.monitor();
    let is_followed = || async { monitor.pool().engines.len() == 2 };
    eventually(is_followed, || "the pool is followed".to_owned()).await;
    assert_eq!(monitor.pool().replayed, []);

    named.store(&mut peers, true).await;
    rig.expect(&named, Trust::Exact).await;
    assert_eq!(monitor.publishers().await.len(), 1);
}

#[tokio::test]
async fn restart_of_connecting_engine_drops_only_its_old_blocks() {
    let (rig, mut peers) = (Rig::start(alone()).await, Peers::start().await);
    let mut engine = Engine::new("127.0.0.1:8000", 100);
    let mut listed = described(&engine, Vec::new());
    listed.ranks = vec![0, 1, 2];
    follow(&rig, &[&listed]);
    connect(&mut peers, &engine, &rig).await;
    engine.store(&mut peers, true).await;
    rig.expect(&engine, Trust::Exact).await;
    expect_finding(&rig, FindingKind::RanksUnheard).await;
    listed.earlier_run_seen_at = Some(Instant::now());
    peers
        .call(&json!({"op": "close", "name": engine.name}))
        .await;
    rig.expect(&engine, Trust::Suspect).await;

    let mut engine = Engine::new("127.0.0.1:8000", 200);
    connect(&mut peers, &engine, &rig).await;
    listed.run = 1;
    follow(&rig, &[&listed]);
    // Only its first message tells whose the new connection is.
    rig.expect(&engine, Trust::Suspect).await;
    engine.store(&mut peers, true).await;
    rig.expect(&engine, Trust::Exact).await;
    // The news of a restart comes after the new process has published.
    listed.run = 2;
    listed.earlier_run_seen_at = Some(Instant::now());
    follow(&rig, &[&listed]);
    let is_followed = || async { rig.ingestor.monitor().pool().engines[0].run == 2 };
    eventually(is_followed, || "the pool is followed".to_owned()).await;
    engine.store(&mut peers, true).await;
    rig.expect(&engine, Trust::Exact).await;
}

#[tokio::test]
async fn late_news_of_a_restart_leaves_the_blocks_of_an_engine_that_has_connected_and_left() {
    let (rig, mut peers) = (Rig::start(alone()).await, Peers::start().await);
    let mut engine = Engine::new("127.0.0.1:8000", 100);
    let mut listed = described(&engine, Vec::new());
    follow(&rig, &[&listed]);
    listed.earlier_run_seen_at = Some(Instant::now());

    connect(&mut peers, &engine, &rig).await;
    engine.store(&mut peers, true).await;
    rig.expect(&engine, Trust::Exact).await;
    peers
        .call(&json!({"op": "close", "name": engine.name}))
        .await;
    rig.expect(&engine, Trust::Suspect).await;

    listed.run = 1;
    follow(&rig, &[&listed]);
    let is_followed = || async { rig.ingestor.monitor().pool().engines[0].run == 1 };
    eventually(is_followed, || "the pool is followed".to_owned()).await;

    // The driver takes its events in order, so it has the news before this message.
    let mut other = Engine::new("127.0.0.1:8001", 200);
    connect(&mut peers, &other, &rig).await;
    other.store(&mut peers, true).await;
    rig.expect(&other, Trust::Exact).await;
    rig.expect(&engine, Trust::Suspect).await;
}

#[tokio::test]
async fn restart_drops_blocks_that_were_first_published_after_the_last_scrape() {
    let (rig, mut peers) = (Rig::start(alone()).await, Peers::start().await);
    let mut engine = Engine::new("127.0.0.1:8000", 100);
    let port = free_port().await.expect("a port").to_string();
    let sockets = listen_on("127.0.0.1", &port, &mut peers, &engine).await;
    let mut listed = described(&engine, vec![sockets]);
    follow(&rig, &[&listed]);
    subscribed(&mut peers, &engine).await;
    let is_connected = || async {
        let publishers = rig.ingestor.monitor().publishers().await;
        publishers.iter().any(|known| known.connections == 1)
    };
    eventually(is_connected, || "the engine is connected".to_owned()).await;
    listed.earlier_run_seen_at = Some(Instant::now());

    engine.store(&mut peers, true).await;
    rig.expect(&engine, Trust::Exact).await;
    peers.kill().await;
    rig.expect(&engine, Trust::Suspect).await;

    listed.run = 1;
    follow(&rig, &[&listed]);
    let is_empty = || async { rig.listed(&engine).await.is_empty() };
    eventually(is_empty, || "the old blocks are dropped".to_owned()).await;
}

#[tokio::test]
async fn the_replay_of_another_engine_is_refused_with_and_without_topics() {
    for form in ["new", "old"] {
        let mut peers = Peers::start().await;
        let mut owner = Engine::new("127.0.0.1:8000", 100);
        let mut other = Engine::new("127.0.0.1:8001", 200);
        let open = json!({"op": "open", "name": owner.name, "topic": owner.topic(),
            "replay": "tcp://127.0.0.1:*", "form": form});
        let mut settings = alone();
        settings.replay_port = port(&peers.call(&open).await["replay"]);
        let rig = Rig::start(settings).await;

        peers
            .call(&json!({"op": "connect", "name": owner.name, "address": rig.address()}))
            .await;
        subscribed(&mut peers, &owner).await;
        owner.store(&mut peers, true).await;
        rig.expect(&owner, Trust::Exact).await;

        connect(&mut peers, &other, &rig).await;
        other.store(&mut peers, true).await;
        rig.expect(&other, Trust::Exact).await;
        expect_finding(&rig, FindingKind::SharedSocket).await;
    }
}

#[tokio::test]
async fn two_publishers_with_one_name_are_a_finding() {
    let rig = Rig::start(alone()).await;
    let mut processes = Vec::new();
    for _ in 0..2 {
        let (mut peers, engine) = (Peers::start().await, Engine::new("127.0.0.1:8000", 100));
        connect(&mut peers, &engine, &rig).await;
        processes.push((peers, engine));
    }

    // An ingestor that reads one connection's messages after all of the other's sees a restart.
    let received = || rig.metric("kvatlas_ingest_received_total");
    for _ in 0..6 {
        for (peers, engine) in &mut processes {
            let before = received();
            engine.store(peers, true).await;
            eventually(|| async { received() > before }, || "a message".to_owned()).await;
        }
    }
    expect_finding(&rig, FindingKind::SharedName).await;
    let findings = rig.ingestor.findings().list();
    assert_eq!(findings.len(), 1, "{findings:?}");
}
