//! A node: a store behind the service, on a port of its own.

use std::net::SocketAddr;
use std::sync::Arc;

use common_server::metrics::Registry;
use indexer_store::grpc::{RemoteSettings, RemoteStore, StoreService, StoreServiceSettings};
use indexer_store::{EmbeddedSettings, EmbeddedStore, IndexWatch, IndexWriter, StateSettings};
use std::time::Duration;
use tokio::net::{TcpListener, TcpSocket};
use tokio::task::JoinHandle;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;

/// A test that waits this long is assumed to hang.
pub(crate) const PATIENCE: Duration = Duration::from_secs(60);

/// Ends with its last connection when it is dropped.
pub(crate) struct Node {
    pub(crate) address: SocketAddr,
    pub(crate) service: StoreService,
    registry: Registry,
    serving: JoinHandle<()>,
}

impl Drop for Node {
    fn drop(&mut self) {
        self.serving.abort();
    }
}

impl Node {
    pub(crate) async fn start(
        writer: &Arc<impl IndexWriter>,
        watch: &Arc<impl IndexWatch>,
        limits: StoreServiceSettings,
    ) -> Self {
        let writer: Arc<dyn IndexWriter> = Arc::clone(writer) as _;
        let watch: Arc<dyn IndexWatch> = Arc::clone(watch) as _;
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let service = StoreService::new(writer, watch, limits);
        let mut registry = Registry::default();
        service.register(&mut registry);
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));
        let serving = Server::builder()
            .add_service(service.clone())
            .serve_with_incoming(incoming);
        let serving = tokio::spawn(async move {
            serving.await.expect("serves until it is aborted");
        });
        Self {
            address,
            service,
            registry,
            serving,
        }
    }

    pub(crate) async fn of(store: &Arc<EmbeddedStore>) -> Self {
        Self::start(store, store, StoreServiceSettings::default()).await
    }

    pub(crate) fn address(&self) -> String {
        self.address.to_string()
    }

    /// The value of a metric, by its whole name with labels.
    pub(crate) fn metric(&self, name: &str) -> f64 {
        metric(&self.registry, name)
    }
}

pub(crate) fn metric(registry: &Registry, name: &str) -> f64 {
    let text = registry.encode().expect("encodes");
    let line = text.lines().find_map(|line| line.strip_prefix(name));
    let value = line.unwrap_or("0").trim();
    value.parse().expect("a number after the name")
}

/// A store in memory with frequent heartbeats.
pub(crate) fn embedded() -> Arc<EmbeddedStore> {
    let options = EmbeddedSettings {
        state: quick(),
        ..Default::default()
    };
    Arc::new(EmbeddedStore::in_memory(options))
}

pub(crate) fn quick() -> StateSettings {
    StateSettings {
        heartbeat: Duration::from_millis(50),
        ..Default::default()
    }
}

pub(crate) fn remote(addresses: &[String]) -> RemoteStore {
    RemoteStore::connect(RemoteSettings::new(addresses.to_vec())).expect("valid options")
}

/// An address where nobody listens: its port is held, but not listened on.
pub(crate) fn dead() -> (TcpSocket, String) {
    let held = TcpSocket::new_v4().expect("a socket");
    held.bind(([127, 0, 0, 1], 0).into()).expect("a port");
    let address = held.local_addr().expect("bound").to_string();
    (held, address)
}
