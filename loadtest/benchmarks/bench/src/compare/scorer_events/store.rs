//! A store that serves one watch: an empty snapshot, and then the revisions that it is given.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::{Context as _, Result};
use loadtest_testbed::{LIMIT, loopback};
use proto_api::v1::store_server::{Store, StoreServer};
use proto_api::v1::watch_response::Item;
use proto_api::{AppendRequest, v1};
use proto_model::Delta;
use tokio::net::TcpListener;
use tokio::sync::{Mutex, mpsc};
use tokio::task::JoinSet;
use tokio_stream::StreamExt as _;
use tokio_stream::wrappers::ReceiverStream;
use tonic::codegen::BoxStream;
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use crate::publishers::now_micros;

const HEARTBEAT: Duration = Duration::from_secs(1);
const QUEUED_REVISIONS: usize = 16;

pub(super) struct ScriptedStore {
    pub(super) address: SocketAddr,
    /// The last revision that was sent.
    pub(super) revision: u64,
    changes: mpsc::Sender<v1::Changes>,
    _server: JoinSet<Result<(), tonic::transport::Error>>,
}

impl ScriptedStore {
    pub(super) async fn start() -> Result<Self> {
        let listener = TcpListener::bind(loopback(0)).await?;
        let address = listener.local_addr()?;
        let incoming = TcpIncoming::from(listener).with_nodelay(Some(true));

        let (changes, receiver) = mpsc::channel(QUEUED_REVISIONS);
        let service = StoreServer::new(SingleWatchService(Mutex::new(Some(receiver))));
        let router = Server::builder().add_service(service);
        let mut server = JoinSet::new();
        server.spawn(router.serve_with_incoming(incoming));

        Ok(Self {
            address,
            revision: 0,
            changes,
            _server: server,
        })
    }

    /// Waits while the scorer is behind.
    pub(super) async fn send(&mut self, deltas: Vec<Delta>) -> Result<()> {
        self.revision += 1;
        let changes = v1::Changes {
            revision: self.revision,
            deltas: deltas.iter().map(Into::into).collect(),
            applied_at_ms: now_ms(),
            ..v1::Changes::default()
        };
        let sent = self.changes.send_timeout(changes, LIMIT).await;
        sent.context("the scorer does not read its watch")
    }
}

struct SingleWatchService(Mutex<Option<mpsc::Receiver<v1::Changes>>>);

#[tonic::async_trait]
impl Store for SingleWatchService {
    type WatchStream = BoxStream<v1::WatchResponse>;

    async fn watch(
        &self,
        _request: Request<v1::WatchRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let receiver = self.0.lock().await.take();
        let receiver = receiver.ok_or_else(|| Status::unavailable("only one watch is served"))?;

        let snapshot = tokio_stream::iter([
            Item::SnapshotBegin(v1::SnapshotBegin {}),
            Item::SnapshotEnd(v1::SnapshotEnd::default()),
        ]);
        let mut revision = 0;
        let live = ReceiverStream::new(receiver)
            .timeout_repeating(tokio::time::interval(HEARTBEAT))
            .map(move |changes| match changes {
                Ok(changes) => {
                    revision = changes.revision;
                    Item::Changes(changes)
                }
                Err(_) => Item::Heartbeat(v1::Heartbeat {
                    revision,
                    at_ms: now_ms(),
                    ..v1::Heartbeat::default()
                }),
            });

        let items = snapshot.chain(live);
        let responses = items.map(|item| v1::WatchResponse {
            item: Some(item),
            sent_at_ms: now_ms(),
        });
        Ok(Response::new(Box::pin(responses.map(Ok))))
    }

    async fn append(
        &self,
        _request: Request<AppendRequest>,
    ) -> Result<Response<v1::AppendResponse>, Status> {
        Err(Status::unimplemented("only Watch is served"))
    }

    async fn change_drains(
        &self,
        _request: Request<v1::DrainChange>,
    ) -> Result<Response<v1::AppendResponse>, Status> {
        Err(Status::unimplemented("only Watch is served"))
    }
}

fn now_ms() -> u64 {
    now_micros() / 1000
}
