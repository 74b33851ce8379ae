//! An ingestor before an embedded store, and what the store then says.

use std::collections::BTreeSet;
use std::future::Future;
use std::sync::Arc;
use std::time::Duration;

use common_server::metrics::Registry;
use indexer_ingest::{BindSettings, ConnectSettings, IngestSettings, Ingestor, TcpAddress};
use indexer_store::conformance::Reader;
use indexer_store::{EmbeddedSettings, EmbeddedStore, IndexWriter};
use proto_model::{Cursor, Endpoint, Publisher, PublisherLeaseStatus, Rank, Timestamp, Trust};
use simulator::process::free_port;

use crate::engine::Engine;

pub(crate) struct Rig {
    pub(crate) store: Arc<EmbeddedStore>,
    pub(crate) ingestor: Ingestor,
    registry: Registry,
}

pub(crate) fn store() -> Arc<EmbeddedStore> {
    Arc::new(EmbeddedStore::in_memory(EmbeddedSettings::default()))
}

pub(crate) fn tcp(text: &str) -> TcpAddress {
    text.parse().expect("an address")
}

/// An address that no other test takes while its socket is closed.
pub(crate) async fn free_address() -> String {
    format!("tcp://127.0.0.1:{}", free_port().await.expect("a port"))
}

pub(crate) fn bound() -> IngestSettings {
    let bind = vec![BindSettings::new("tcp://127.0.0.1:0")];
    quick(IngestSettings {
        bind,
        ..IngestSettings::default()
    })
}

/// Connects to an engine; `replay` may name its replay socket.
pub(crate) fn connected(engine: &Engine, address: &str, replay: Option<&str>) -> IngestSettings {
    let mut connect = ConnectSettings::new(address);
    connect.replay = replay.map(str::to_owned);
    connect.endpoint = Some(engine.name.clone());
    connect.model = Some("m".to_owned());
    quick(IngestSettings {
        bind: Vec::new(),
        connect: vec![connect],
        ..IngestSettings::default()
    })
}

fn quick(mut config: IngestSettings) -> IngestSettings {
    config.backoff.min = Duration::from_millis(10);
    config.backoff.max = Duration::from_millis(100);
    config
}

impl Rig {
    pub(crate) async fn start(config: IngestSettings) -> Self {
        Self::on(store(), config).await
    }

    pub(crate) async fn on(store: Arc<EmbeddedStore>, config: IngestSettings) -> Self {
        Self::through(Arc::clone(&store) as Arc<dyn IndexWriter>, store, config).await
    }

    /// `writer` leads to the store.
    pub(crate) async fn through(
        writer: Arc<dyn IndexWriter>,
        store: Arc<EmbeddedStore>,
        config: IngestSettings,
    ) -> Self {
        let mut registry = Registry::default();
        let ingestor = Ingestor::start(config, writer, &mut registry)
            .await
            .expect("starts");
        Self {
            store,
            ingestor,
            registry,
        }
    }

    /// The bound socket as engines connect to it.
    pub(crate) fn address(&self) -> String {
        format!("tcp://{}", self.ingestor.bound_addresses()[0])
    }

    /// A metric by its full name and labels.
    pub(crate) fn metric(&self, name: &str) -> u64 {
        let text = self.registry.encode().expect("encodes");
        let line = text
            .lines()
            .find_map(|line| line.strip_prefix(name)?.strip_prefix(' '));
        line.and_then(|value| value.parse().ok()).unwrap_or(0)
    }

    /// With the trust that a reader gives, while no lease lapses.
    pub(crate) fn cursor(&self, engine: &Engine) -> Option<Cursor> {
        let publisher = publisher(engine);
        let mut cursor = self.store.cursor(&publisher)?;

        let mut hearing = PublisherLeaseStatus::default();
        for lease in self.store.leases() {
            if let Some(entry) = lease.entry_of(&publisher) {
                hearing.add(&lease.term, entry.unheard_since, Duration::ZERO);
            }
        }
        if hearing.unheard_for().is_some() {
            cursor.trust = cursor.trust.min(Trust::Suspect);
        }
        Some(cursor)
    }

    /// The newest time at which a lease says that it has heard the engine.
    pub(crate) fn heard_at(&self, engine: &Engine) -> Option<Timestamp> {
        let leases = self.store.leases().into_iter();
        let hearing = leases.filter(|lease| lease.hears(&publisher(engine)));
        hearing.map(|lease| lease.term.heard_at).max()
    }

    /// Waits until the store stands where the engine does, and compares what it
    /// lists with what the engine holds.
    pub(crate) async fn expect(&self, engine: &Engine, trust: Trust) {
        self.expect_cursor(engine, trust).await;
        let held: BTreeSet<u64> = engine.held.values().copied().collect();
        assert_eq!(self.listed(engine).await, held, "{}", engine.name);
    }

    /// Like [`Self::expect`], for an engine of which not everything can be known:
    /// `partial`, or `suspect` if its connection came up while it was asked for.
    pub(crate) async fn expect_not_whole(&self, engine: &Engine) {
        let stands = || async {
            let cursor = self.cursor(engine);
            cursor.is_some_and(|cursor| cursor.next == engine.published)
                && !self
                    .ingestor
                    .publishers()
                    .await
                    .iter()
                    .any(|view| view.lag() > 0)
        };
        eventually(stands, || format!("{} caught up", engine.name)).await;
        let trust = self.cursor(engine).map(|cursor| cursor.trust);
        assert!(
            matches!(trust, Some(Trust::Partial | Trust::Suspect)),
            "{trust:?}"
        );
        let held: BTreeSet<u64> = engine.held.values().copied().collect();
        assert_eq!(self.listed(engine).await, held, "{}", engine.name);
    }

    pub(crate) async fn expect_cursor(&self, engine: &Engine, trust: Trust) {
        let stands = || async {
            let cursor = self.cursor(engine);
            cursor.is_some_and(|cursor| cursor.next == engine.published && cursor.trust == trust)
        };
        let seen = || {
            format!(
                "{} at {:?}, expected {} {trust}",
                engine.name,
                self.cursor(engine),
                engine.published
            )
        };
        eventually(stands, seen).await;
    }

    /// The chain values that a new reader would see for the engine.
    pub(crate) async fn listed(&self, engine: &Engine) -> BTreeSet<u64> {
        let mut reader = Reader::new(&*self.store);
        while reader.at.is_none() {
            reader.step().await.expect("the store answers");
        }

        let publisher = publisher(engine);
        let blocks = reader.replica.blocks(&publisher);
        if blocks.is_empty() {
            return BTreeSet::new();
        }

        let space = reader.replica.spaces(&publisher).and_then(BTreeSet::last);
        let scope = space.expect("blocks have an announced space").scope();
        blocks.iter().map(|(_, key)| scope.chain(*key)).collect()
    }
}

pub(crate) fn publisher(engine: &Engine) -> Publisher {
    let endpoint = Endpoint::new("default", &engine.name).expect("an endpoint");
    Publisher {
        endpoint,
        rank: Rank(0),
    }
}

/// Polls until the condition holds, for half a minute at most.
pub(crate) async fn eventually<F, C>(mut condition: F, seen: impl Fn() -> String)
where
    F: FnMut() -> C,
    C: Future<Output = bool>,
{
    for _ in 0..3000 {
        if condition().await {
            return;
        }
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    panic!("never happened: {}", seen());
}
