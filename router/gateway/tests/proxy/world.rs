//! A gateway in front of scripted engines, and a client. All of them are in the test.

use std::net::SocketAddr;
use std::sync::{Arc, Mutex};

use async_trait::async_trait;
use common_openai::{Refused, RefusedKind};
pub(crate) use loadtest_scripted_engine::{PATIENCE, ReceivedRequest, TestEngine};
use pool_discovery::{
    DeclaredBlockHashing, Discovery, PeerSettings, PoolEndpoint, PoolView, Strategy,
};
use pool_monitor::{Engines, MonitorSettings};
use router_decision::{
    Decide, Decider, End, PickerSettings, RequestEvent, ResponseObserver, RouteRequest, Routed,
    Scorers, allowed,
};
use router_gateway::{Gateway, GatewaySettings, Keys};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio_util::sync::CancellationToken;

/// An engine's address where nobody listens. The port stays bound, or another test's engine could get it.
pub(crate) fn nobody() -> SocketAddr {
    let socket = Box::leak(Box::new(TcpSocket::new_v4().unwrap()));
    socket.bind("127.0.0.1:0".parse().unwrap()).unwrap();
    socket.local_addr().unwrap()
}

/// Names engines in the order of the pool.
struct InOrder {
    engines: Arc<Engines>,
    ends: Arc<Mutex<Vec<End>>>,
}

struct Observer(Arc<Mutex<Vec<End>>>);

#[async_trait]
impl Decide for InOrder {
    async fn decide(&self, request: RouteRequest) -> Result<Routed, Refused> {
        let snapshot = self.engines.current();
        let endpoints = allowed(&snapshot.engines, &request.subset).into_iter();
        let endpoints: Vec<_> = endpoints.map(Arc::clone).collect();
        if endpoints.is_empty() {
            return Err(Refused::new(RefusedKind::NoEndpoint, "none is allowed"));
        }
        Ok(Routed {
            endpoints,
            model: String::new(),
            fallback_model: None,
            body: None,
            transfers: None,
            is_single_use: false,
            requirements: Default::default(),
            set_headers: Vec::new(),
            remove_headers: Vec::new(),
            client_model: None,
            engine_model: None,
            cluster_hop: None,
            is_confined: false,
            observer: Box::new(Observer(Arc::clone(&self.ends))),
        })
    }
}

impl ResponseObserver for Observer {
    fn on(&mut self, event: RequestEvent<'_>) {
        if let RequestEvent::Finished(end, _) = event {
            self.0.lock().unwrap().push(end);
        }
    }
}

pub(crate) fn view_of(engines: &[SocketAddr], peers: Vec<PeerSettings>) -> PoolView {
    let peers = peers.into_iter().map(|peer| PoolEndpoint {
        peer: Some(Arc::new(peer.clone())),
        ..PoolEndpoint::new(peer.name, peer.url.parse().unwrap())
    });
    let endpoints = engines
        .iter()
        .map(|at| Arc::new(PoolEndpoint::new(at.to_string(), *at)));
    PoolView {
        synced: true,
        endpoints: endpoints.collect(),
        peers: peers.map(Arc::new).collect(),
        strategy: Strategy::Tracking(DeclaredBlockHashing::default()),
        ..PoolView::default()
    }
}

pub(crate) fn pool_of(
    engines: &[SocketAddr],
    region: Option<&str>,
    peers: Vec<PeerSettings>,
) -> Arc<Engines> {
    let pool = Discovery::fixed(view_of(engines, peers));
    let settings = MonitorSettings {
        region: region.map(str::to_owned),
        ..MonitorSettings::default()
    };
    Arc::new(Engines::new(settings, pool.views()).unwrap())
}

pub(crate) struct TestGateway {
    pub(crate) address: SocketAddr,
    pub(crate) gateway: Arc<Gateway>,
    pub(crate) engines: Arc<Engines>,
    pub(crate) shutdown: CancellationToken,
    pub(crate) ends: Arc<Mutex<Vec<End>>>,
}

impl TestGateway {
    pub(crate) async fn before(engines: &[SocketAddr]) -> Self {
        Self::with(engines, Keys::default(), GatewaySettings::default()).await
    }

    pub(crate) async fn with(
        engines: &[SocketAddr],
        keys: Keys,
        settings: GatewaySettings,
    ) -> Self {
        let ends = Arc::default();
        let pool = pool_of(engines, None, Vec::new());
        let decide = InOrder {
            engines: Arc::clone(&pool),
            ends: Arc::clone(&ends),
        };
        Self::start(pool, Arc::new(decide), ends, keys, settings).await
    }

    /// Picks engines as a gateway does whose scorer is away.
    pub(crate) async fn without_scorer(engines: &[SocketAddr]) -> Self {
        Self::deciding(engines, Keys::default()).await
    }

    pub(crate) async fn deciding(engines: &[SocketAddr], keys: Keys) -> Self {
        Self::among(None, engines, Vec::new(), keys, GatewaySettings::default()).await
    }

    /// A cluster in `region`.
    pub(crate) async fn among(
        region: Option<&str>,
        engines: &[SocketAddr],
        peers: Vec<PeerSettings>,
        keys: Keys,
        settings: GatewaySettings,
    ) -> Self {
        let pool = pool_of(engines, region, peers);
        Self::over(pool, PickerSettings::default(), keys, settings).await
    }

    pub(crate) async fn over(
        pool: Arc<Engines>,
        picker: PickerSettings,
        keys: Keys,
        settings: GatewaySettings,
    ) -> Self {
        let scorers = Scorers::start(PickerSettings {
            scorers: vec![nobody().to_string()],
            ..Default::default()
        });
        let decider = Decider::new(Arc::clone(&pool), Arc::new(scorers), picker);
        Self::start(pool, Arc::new(decider), Arc::default(), keys, settings).await
    }

    pub(crate) async fn start(
        known: Arc<Engines>,
        decide: Arc<dyn Decide>,
        ends: Arc<Mutex<Vec<End>>>,
        keys: Keys,
        settings: GatewaySettings,
    ) -> Self {
        let keys = Arc::new(keys);
        let shutdown = CancellationToken::new();
        tokio::spawn(Arc::clone(&keys).follow(shutdown.clone()));
        tokio::spawn(Arc::clone(&known).run());
        known.asked().await;
        let gateway = Gateway::new(decide, Arc::clone(&known), keys, || true, settings);
        let gateway = Arc::new(gateway);
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        let until = Box::pin(shutdown.clone().cancelled_owned());
        let serve = router_gateway::serve(listener.into(), Arc::clone(&gateway), until);
        tokio::spawn(serve);
        Self {
            address,
            gateway,
            engines: known,
            shutdown,
            ends,
        }
    }

    /// Sends a request, and leaves the answer to the caller.
    pub(crate) async fn send(&self, first_line: &str, headers: &str, body: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.address).await.unwrap();
        let length = body.len();
        let request = format!(
            "{first_line} HTTP/1.1\r\nhost: x\r\ncontent-length: {length}\r\n{headers}\r\n{body}"
        );
        stream.write_all(request.as_bytes()).await.unwrap();
        stream
    }

    /// The whole answer as text.
    pub(crate) async fn ask(&self, first_line: &str, headers: &str, body: &str) -> String {
        let headers = format!("connection: close\r\n{headers}");
        let mut stream = self.send(first_line, &headers, body).await;
        until_end(&mut stream).await
    }

    pub(crate) async fn chat(&self) -> String {
        self.ask("POST /v1/chat/completions", "", r#"{"model":"q"}"#)
            .await
    }
}

pub(crate) async fn until_end(stream: &mut TcpStream) -> String {
    let mut text = Vec::new();
    let read = stream.read_to_end(&mut text);
    let _ = tokio::time::timeout(PATIENCE, read).await.expect("no end");
    String::from_utf8_lossy(&text).into_owned()
}

/// Reads until a text has come.
pub(crate) async fn until(stream: &mut TcpStream, text: &str) -> String {
    let mut seen = Vec::new();
    let read = async {
        while !String::from_utf8_lossy(&seen).contains(text) {
            assert_ne!(
                stream.read_buf(&mut seen).await.unwrap(),
                0,
                "ended before {text:?}"
            );
        }
    };
    tokio::time::timeout(PATIENCE, read)
        .await
        .expect("too late");
    String::from_utf8(seen).unwrap()
}
