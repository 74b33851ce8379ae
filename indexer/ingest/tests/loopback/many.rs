//! Many publishers on one bound socket, from libzmq and from the zeromq crate.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use indexer_store::{AppendError, Appended, EmbeddedStore, IndexWriter};
use proto_model::{Batch, Command, LocalHash, Trust};
use serde_json::json;
use tokio::sync::Semaphore;
use zeromq::{Socket, SocketSend, ZmqMessage};

use crate::engine::{Engine, Peers};
use crate::support::{Rig, bound, eventually, publisher, store};

/// 200, or as many as `KVATLAS_INGEST_PUBLISHERS` says (1,000 is the goal).
fn publishers() -> usize {
    #[expect(
        clippy::disallowed_methods,
        reason = "a larger run is for who asks for it"
    )]
    let asked = std::env::var("KVATLAS_INGEST_PUBLISHERS").ok();
    asked.and_then(|count| count.parse().ok()).unwrap_or(200)
}

#[tokio::test]
async fn many_publishers_share_a_socket() {
    let rig = Rig::start(bound()).await;
    let mut peers = Peers::start().await;
    let mut engines = Vec::new();
    for number in 0..publishers() {
        let engine = Engine::new(&format!("10.0.{}.{}", number / 250, number % 250), 1);
        let open = json!({
            "op": "open", "name": engine.name, "topic": engine.topic(), "connect": rig.address(),
        });
        peers.call(&open).await;
        engines.push(engine);
    }
    for engine in &engines {
        peers
            .call(&json!({ "op": "await_subscriber", "name": engine.name }))
            .await;
    }

    for round in 0..5 {
        for engine in &mut engines {
            engine.store(&mut peers, true).await;
            if round % 2 == 1 {
                engine.evict(&mut peers, true).await;
            }
        }
    }

    for engine in &engines {
        rig.expect_cursor(engine, Trust::Exact).await;
    }
    for engine in engines.iter().step_by(37) {
        rig.expect(engine, Trust::Exact).await;
    }

    let views = rig.ingestor.publishers().await;
    assert_eq!(views.len(), engines.len());
    assert!(
        views
            .iter()
            .all(|view| view.lag() == 0 && view.connections == 1)
    );
}

#[tokio::test]
async fn a_burst_beyond_the_queue_waits_in_the_sockets_and_loses_nothing() {
    let mut config = bound();
    config.queue_messages = 1;
    config.batch_messages = 100;
    let rig = Rig::start(config).await;
    let mut peers = Peers::start().await;
    let mut engine = subscribed("burst", &rig, &mut peers).await;
    burst(&mut engine, &mut peers).await;
    rig.expect(&engine, Trust::Exact).await;
    assert!(rig.metric("kvatlas_ingest_queue_waits_total") > 0);
}

#[tokio::test]
async fn back_pressure_on_a_flooding_publisher_does_not_block_others() {
    let (store, gate) = (store(), Arc::new(Semaphore::new(0)));
    let writer = Arc::new(SlowForFlood(Arc::clone(&store), Arc::clone(&gate)));
    let rig = Rig::through(writer, store, bound()).await;
    let mut peers = Peers::start().await;
    let mut flood = subscribed("flood", &rig, &mut peers).await;
    let mut quiet = subscribed("quiet", &rig, &mut peers).await;

    burst(&mut flood, &mut peers).await;
    // One batch is in flight, and a share of 1,024 messages waits behind it. The share takes only whole
    // bursts, which have up to 64.
    let heard = || async {
        let views = rig.ingestor.publishers().await;
        views.first().and_then(|view| view.heard).unwrap_or(0)
    };
    let is_stopped = || async { heard().await >= 1024 - 64 };
    eventually(is_stopped, || "the flood fills its share".to_owned()).await;

    for _ in 0..10 {
        quiet.store(&mut peers, true).await;
        rig.expect(&quiet, Trust::Exact).await;
    }
    let stored = rig.cursor(&flood).map_or(0, |cursor| cursor.next);
    assert!(heard().await < stored + 2 * 1024);

    gate.add_permits(1);
    rig.expect(&flood, Trust::Exact).await;
}

/// Holds back the batches of the engine `flood` until the semaphore has a permit. One that renews
/// the lease passes, because every new engine would wait for it.
struct SlowForFlood(Arc<EmbeddedStore>, Arc<Semaphore>);

#[async_trait::async_trait]
impl IndexWriter for SlowForFlood {
    async fn append(&self, batch: &Batch) -> Result<Appended, AppendError> {
        let flood = publisher(&Engine::new("flood", 1));
        let of_flood = |it: &Command| matches!(it, Command::Events(it) if it.publisher == flood);
        if batch.commands.iter().any(of_flood) && batch.renewal().is_none() {
            drop(self.1.acquire().await);
        }
        self.0.append(batch).await
    }
}

async fn subscribed(name: &str, rig: &Rig, peers: &mut Peers) -> Engine {
    let engine = Engine::new(name, 1);
    let open =
        json!({ "op": "open", "name": name, "topic": engine.topic(), "connect": rig.address() });
    peers.call(&open).await;
    peers
        .call(&json!({ "op": "await_subscriber", "name": name }))
        .await;
    engine
}

/// 20,000 messages of one block each.
async fn burst(engine: &mut Engine, peers: &mut Peers) {
    let count = 20_000_u32;
    let burst = json!({ "op": "burst", "name": engine.name, "first": 1, "count": count });
    peers.call(&burst).await;
    engine.published = u64::from(count);
    engine.held = (1..=count)
        .map(|hash| (u64::from(hash), LocalHash::of(&[hash, 1, 2, 3], &[]).0))
        .collect();
}

#[tokio::test]
async fn ingestor_receives_from_a_zeromq_crate_publisher() {
    let rig = Rig::start(bound()).await;
    let mut publisher = zeromq::PubSocket::new();
    publisher.connect(&rig.address()).await.expect("connects");
    let heard = || async { rig.metric("kvatlas_ingest_connections") == 1 };
    eventually(heard, || "a connection".to_owned()).await;

    let engine = Engine::new("rust", 1);
    // A PUB drops what it sends before the subscription has reached it.
    for sequence in 0..3000_u64 {
        let frames = vec![
            Bytes::from(engine.topic()),
            Bytes::copy_from_slice(&sequence.to_be_bytes()),
            Bytes::from_static(b"\x93\xcb\x41\xda\x00\x00\x00\x00\x00\x00\x90\x00"),
        ];
        publisher
            .send(ZmqMessage::try_from(frames).expect("frames"))
            .await
            .expect("sends");
        tokio::time::sleep(Duration::from_millis(10)).await;
        if rig.cursor(&engine).is_some_and(|cursor| cursor.next > 3) {
            return;
        }
    }
    panic!("nothing arrived: {:?}", rig.cursor(&engine));
}
