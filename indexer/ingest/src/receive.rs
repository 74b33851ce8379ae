//! Connections to engines: accepted or dialled, then received from, decoded and queued. One task
//! per connection.

use std::collections::BTreeSet;
use std::error::Error;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::decode::parse_live;
use crate::findings::{Description, FindingKind, Findings};
use crate::metrics::IngestMetrics;
use crate::queue::{ConnectionId, Inbound, LiveMessage, QueueSender, yield_if_slice_used};
use crate::source::{Source, StreamCache};
use crate::translate::{PayloadReader, PayloadSettings};
use crate::zmtp::{Budget, MessageLimits, Received, SocketType, ZmtpConnection, ZmtpError};

/// Time allowed for the TCP connection, and again for the ZMTP handshake.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Silence after which the system probes the peer. A host that vanishes closes no connection.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// Wait after a failed accept, usually for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// What all connections share.
#[derive(Debug)]
pub(crate) struct ReceiveContext {
    pub(crate) queue: QueueSender,
    pub(crate) metrics: IngestMetrics,
    pub(crate) findings: Findings,
    pub(crate) payloads: PayloadSettings,
    pub(crate) limits: MessageLimits,
    /// The memory budget for large messages that are being received.
    pub(crate) receiving: Budget,
    pub(crate) stop: CancellationToken,
    pub(crate) connections: AtomicU64,
    /// The engines' sockets that the settings name.
    pub(crate) configured: watch::Sender<BTreeSet<SocketAddr>>,
}

/// Accepts engines until the ingestor stops. A misbehaving peer ends only its own connection.
pub(crate) async fn accept_engines(
    context: Arc<ReceiveContext>,
    listener: TcpListener,
    source: Arc<Source>,
    limit: usize,
    tasks: TaskTracker,
) {
    let permits = Arc::new(Semaphore::new(limit.min(Semaphore::MAX_PERMITS)));
    while let Some(accepted) = context.stop.run_until_cancelled(listener.accept()).await {
        let (stream, peer) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                context.metrics.connection_errors.add("accept", 1);
                tracing::warn!(error = &error as &dyn Error, "accept failed");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
            context.metrics.connection_errors.add("too_many", 1);
            continue;
        };
        // An IPv6 socket reports IPv4 peers as mapped addresses.
        let peer = SocketAddr::new(peer.ip().to_canonical(), peer.port());
        let (context, source) = (Arc::clone(&context), Arc::clone(&source));
        tasks.spawn(async move {
            let _permit = permit;
            let opening = context.open(stream, &source);
            match context.stop.run_until_cancelled(opening).await {
                None => {}
                Some(Ok(connection)) => {
                    context
                        .receive_all(connection, &source, peer, &context.stop)
                        .await
                }
                Some(Err(error)) => {
                    context.metrics.connection_errors.add(error.label(), 1);
                    let error = &error as &dyn Error;
                    tracing::info!(%peer, error, "connection refused");
                }
            }
        });
    }
}

impl ReceiveContext {
    /// Performs the ZMTP handshake and subscribes.
    pub(crate) async fn open(
        &self,
        stream: TcpStream,
        source: &Source,
    ) -> Result<ZmtpConnection, ZmtpError> {
        let keepalive = TcpKeepalive::new()
            .with_time(KEEPALIVE)
            .with_interval(KEEPALIVE / 3);
        SockRef::from(&stream).set_tcp_keepalive(&keepalive)?;
        stream.set_nodelay(true)?;
        let (limits, receiving) = (self.limits, self.receiving.clone());
        let kind = SocketType::Sub;
        let opening = ZmtpConnection::open(stream, kind, limits, receiving, HANDSHAKE_TIMEOUT);
        let mut connection = opening.await?;
        connection.subscribe(&source.topic_prefix).await?;
        Ok(connection)
    }

    /// Receives until the connection ends, or until `stop`.
    pub(crate) async fn receive_all(
        &self,
        mut connection: ZmtpConnection,
        source: &Source,
        peer: SocketAddr,
        stop: &CancellationToken,
    ) {
        let id = ConnectionId {
            number: self.connections.fetch_add(1, Ordering::Relaxed),
            peer: peer.ip(),
        };
        self.metrics.connections.inc();
        let opened = Inbound::Opened {
            connection: id,
            stream: source.configured(peer.ip()).map(Arc::new),
        };
        self.queue.send(opened).await;
        let mut receiver = Receiver {
            context: self,
            source,
            id,
            share: self.queue.share(),
            cache: StreamCache::default(),
            payloads: PayloadReader::new(self.payloads.clone()),
        };
        let receiving = receiver.run(&mut connection);
        let ended = stop.run_until_cancelled(receiving).await;
        if let Some(error) = &ended {
            self.metrics.connection_errors.add(error.label(), 1);
            if matches!(error, ZmtpError::TooLarge { limit, .. } if *limit == self.limits.message_bytes)
            {
                // Not the bare address, whose findings end with the connection.
                let subject = format!("engine at {}", peer.ip());
                self.findings
                    .add(FindingKind::TooLarge, &subject, || Description {
                        seen: format!("{error}; the connection was closed"),
                        expected: "messages within ingest.message_bytes".to_owned(),
                        advice: "raise ingest.message_bytes".to_owned(),
                    });
            }
            let error = error as &dyn Error;
            tracing::info!(%peer, error, "connection ended");
        }
        self.metrics.connections.dec();
        // Findings that still apply return with the next message on another connection.
        self.findings.forget(&peer.ip().to_string());
        let closed = Inbound::Closed { connection: id };
        self.queue.send(closed).await;
    }
}

struct Receiver<'a> {
    context: &'a ReceiveContext,
    source: &'a Source,
    id: ConnectionId,
    share: Budget,
    cache: StreamCache,
    payloads: PayloadReader,
}

impl Receiver<'_> {
    async fn run(&mut self, connection: &mut ZmtpConnection) -> ZmtpError {
        loop {
            match connection.receive().await {
                Err(error) => return error,
                Ok(message) => {
                    if !self.forward(message).await {
                        return ZmtpError::Closed;
                    }
                    yield_if_slice_used();
                }
            }
        }
    }

    /// Decodes and queues one message. False if the driver has ended.
    async fn forward(&mut self, message: Received) -> bool {
        let Received { frames, room } = message;
        let metrics = &self.context.metrics;
        let size: usize = frames.iter().map(|frame| frame.len()).sum();
        metrics.received.inc();
        metrics.received_bytes.inc_by(size as u64);
        let frame = match parse_live(&frames) {
            Ok(frame) => frame,
            Err(error) => {
                self.reject("frame", || Description {
                    seen: error.to_string(),
                    expected: "3 frames: topic, sequence, payload".to_owned(),
                    advice: "point only the engines' KV event publishers at this socket".to_owned(),
                });
                return true;
            }
        };
        let Some((share, permit)) = self.context.queue.admit(&self.share, size).await else {
            return false;
        };
        // From here on the queue's permit counts the message.
        drop(room);
        let received = self
            .payloads
            .read(frame.sequence, frame.stream, &frame.payload);
        let (topic, peer) = (frame.topic, self.id.peer);
        let resolved = self
            .cache
            .resolve(self.source, topic, received.rank(), peer);
        let stream = match resolved {
            Ok(stream) => stream,
            Err(error) => {
                self.reject(error.label(), || Description {
                    seen: format!(
                        "topic {:?}: {error}",
                        topic.chars().take(64).collect::<String>()
                    ),
                    expected: "topic kv@<ip[:port]>@<model>, or an identity for the socket"
                        .to_owned(),
                    advice:
                        "set the engine's KVEventsConfig.topic, or configure the socket's identity"
                            .to_owned(),
                });
                return true;
            }
        };
        let live = LiveMessage {
            connection: self.id,
            stream,
            received,
            permit,
            share,
        };
        self.context.queue.send(Inbound::Live(Box::new(live))).await
    }

    fn reject(&self, cause: &'static str, describe: impl FnOnce() -> Description) {
        self.context.metrics.decode_errors.add(cause, 1);
        self.context.metrics.messages.add("rejected", 1);
        let subject = self.id.peer.to_string();
        let kind = FindingKind::UnknownSource;
        self.context.findings.add(kind, &subject, describe);
    }
}
