//! Connections to engines: accepted or dialled, then received from, decoded and queued. One task
//! per connection.

use std::collections::HashMap;
use std::error::Error;
use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use indexer_store::Backoff;
use socket2::{SockRef, TcpKeepalive};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::TcpAddress;
use crate::decode::parse_live;
use crate::findings::{Description, FindingKind, Findings};
use crate::metrics::IngestMetrics;
use crate::queue::{ConnectionId, Inbound, LiveMessage, QueueSender, yield_if_slice_used};
use crate::source::{Source, StreamCache};
use crate::translate::{PayloadReader, PayloadSettings};
use crate::zmtp::{Budget, MessageLimits, Received, SocketType, ZmtpConnection, ZmtpError};

/// Time allowed for the TCP connection, and again for the ZMTP handshake.
const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Silence after which the system probes the peer. A host that vanishes closes no connection.
const KEEPALIVE: Duration = Duration::from_secs(30);

/// How often names are looked up again.
const LOOKUP_INTERVAL: Duration = Duration::from_secs(10);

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
                Some(Ok(connection)) => context.receive_all(connection, &source, peer).await,
                Some(Err(error)) => {
                    context.metrics.connection_errors.add(error.label(), 1);
                    let error = &error as &dyn Error;
                    tracing::info!(%peer, error, "connection refused");
                }
            }
        });
    }
}

/// An address to connect to. A name may resolve to many engines.
#[derive(Debug)]
pub(crate) struct DialTarget {
    pub(crate) address: TcpAddress,
    pub(crate) source: Source,
    pub(crate) backoff: Backoff,
}

/// The addresses of one engine, which may have one of each family.
type EngineAddresses = Vec<SocketAddr>;

/// Keeps connections to all engines at an address until the ingestor stops, and resolves the name
/// again periodically.
pub(crate) async fn dial_engines(
    context: Arc<ReceiveContext>,
    target: DialTarget,
    tasks: TaskTracker,
) {
    let (subject, target) = (target.address.to_string(), Arc::new(target));
    let mut is_resolved = true;
    let (listing, _) = watch::channel(Vec::new());
    let mut dialled: HashMap<EngineAddresses, JoinHandle<()>> = HashMap::new();
    loop {
        let looking_up = tokio::time::timeout(HANDSHAKE_TIMEOUT, target.address.resolve());
        let Some(found) = context.stop.run_until_cancelled(looking_up).await else {
            return;
        };
        match found.unwrap_or_else(|_| Err(io::ErrorKind::TimedOut.into())) {
            Ok(found) => {
                if !std::mem::replace(&mut is_resolved, true) {
                    context.findings.clear(FindingKind::NotConnected, &subject);
                }
                let is_one_engine = target.source.names_one_engine();
                if is_one_engine && engines_at(found.clone(), false).len() > 1 {
                    context.report_many_addresses(&subject, &found);
                }
                let engines = engines_at(found, is_one_engine);
                listing.send_replace(engines.clone());
                dialled.retain(|_, dialling| !dialling.is_finished());
                for engine in engines {
                    dialled.entry(engine.clone()).or_insert_with(|| {
                        let (context, target) = (Arc::clone(&context), Arc::clone(&target));
                        tasks.spawn(dial_engine(context, target, engine, listing.subscribe()))
                    });
                }
            }
            // Connections to the engines found earlier stay open.
            Err(error) => {
                is_resolved = false;
                context.report_not_connected(&subject, &error);
            }
        }
        let pause = tokio::time::sleep(LOOKUP_INTERVAL);
        if context.stop.run_until_cancelled(pause).await.is_none() {
            return;
        }
    }
}

/// Groups addresses by engine. One IPv4 and one IPv6 address count as one dual-stack engine. With
/// more, each address is an engine, and IPv4 is preferred.
fn engines_at(mut found: Vec<SocketAddr>, is_one_engine: bool) -> Vec<EngineAddresses> {
    found.sort_unstable();
    found.dedup();
    let (v4, v6): (Vec<_>, Vec<_>) = found.iter().copied().partition(SocketAddr::is_ipv4);
    if is_one_engine || v4.len() <= 1 && v6.len() <= 1 {
        return vec![found];
    }
    let engines = if v4.is_empty() { v6 } else { v4 };
    engines.into_iter().map(|address| vec![address]).collect()
}

/// Keeps a connection to an engine until the ingestor stops. An engine that is no longer `listed`
/// is dropped only when its connection ends, because DNS may omit running engines.
async fn dial_engine(
    context: Arc<ReceiveContext>,
    target: Arc<DialTarget>,
    engine: EngineAddresses,
    listed: watch::Receiver<Vec<EngineAddresses>>,
) {
    let addresses: Vec<_> = engine.iter().map(ToString::to_string).collect();
    let subject = format!("tcp://{}", addresses.join(" or "));
    let mut failures = 0_u32;
    while !context.stop.is_cancelled() && listed.borrow().contains(&engine) {
        let opening = async {
            let stream = connect(&engine).await?;
            let peer = stream.peer_addr()?;
            Ok::<_, ZmtpError>((context.open(stream, &target.source).await?, peer))
        };
        match context.stop.run_until_cancelled(opening).await {
            None => return,
            Some(Ok((connection, peer))) => {
                failures = 1;
                context.findings.clear(FindingKind::NotConnected, &subject);
                context.receive_all(connection, &target.source, peer).await;
            }
            Some(Err(error)) => {
                failures = failures.saturating_add(1);
                context.metrics.connection_errors.add(error.label(), 1);
                context.report_not_connected(&subject, &error);
            }
        }
        let pause = tokio::time::sleep(target.backoff.delay(failures));
        context.stop.run_until_cancelled(pause).await;
    }
    context.findings.clear(FindingKind::NotConnected, &subject);
}

async fn connect(engine: &[SocketAddr]) -> io::Result<TcpStream> {
    let connecting = TcpStream::connect(engine);
    match tokio::time::timeout(HANDSHAKE_TIMEOUT, connecting).await {
        Ok(result) => result,
        Err(_) => Err(io::ErrorKind::TimedOut.into()),
    }
}

impl ReceiveContext {
    fn report_not_connected(&self, subject: &str, error: &dyn Error) {
        let cause = error.source().map(|cause| format!(": {cause}"));
        let describe = || Description {
            seen: format!("{error}{}", cause.unwrap_or_default()),
            expected: "an engine that publishes its KV events there".to_owned(),
            advice: "start the engine with publisher zmq and an endpoint tcp://*:PORT, or correct \
                     --connect (ingest.connect)"
                .to_owned(),
        };
        let kind = FindingKind::NotConnected;
        self.findings.add(kind, subject, describe);
    }

    fn report_many_addresses(&self, subject: &str, found: &[SocketAddr]) {
        let describe = || Description {
            seen: format!("{} addresses; only one is listened to", found.len()),
            expected: "one address, because the settings name one engine there".to_owned(),
            advice: "leave out endpoint and model there, and set each engine's topic to \
                     kv@IP:PORT@MODEL"
                .to_owned(),
        };
        let kind = FindingKind::UnknownSource;
        self.findings.add(kind, subject, describe);
    }

    /// Performs the ZMTP handshake and subscribes.
    async fn open(&self, stream: TcpStream, source: &Source) -> Result<ZmtpConnection, ZmtpError> {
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

    /// Receives until the connection ends or the ingestor stops.
    async fn receive_all(&self, mut connection: ZmtpConnection, source: &Source, peer: SocketAddr) {
        let id = ConnectionId {
            number: self.connections.fetch_add(1, Ordering::Relaxed),
            peer: peer.ip(),
        };
        self.metrics.connections.inc();
        if let Some(stream) = source.configured(peer.ip()) {
            let opened = Inbound::Opened {
                connection: id,
                stream: Arc::new(stream),
            };
            self.queue.send(opened).await;
        }
        let mut receiver = Receiver {
            context: self,
            source,
            id,
            cache: StreamCache::default(),
            payloads: PayloadReader::new(self.payloads.clone()),
        };
        let receiving = receiver.run(&mut connection);
        if let Some(error) = self.stop.run_until_cancelled(receiving).await {
            self.metrics.connection_errors.add(error.label(), 1);
            let error = &error as &dyn Error;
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
        let Some(permit) = self.context.queue.admit(size).await else {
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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_name_with_many_addresses_is_many_engines() {
        let engines = |addresses: &[&str], is_one_engine| {
            let found = addresses.iter().map(|address| address.parse().unwrap());
            engines_at(found.collect(), is_one_engine).len()
        };
        let three = ["10.0.0.1:1", "10.0.0.2:1", "10.0.0.3:1"];
        assert_eq!(engines(&three, false), 3);
        assert_eq!(engines(&three, true), 1);
        assert_eq!(engines(&["127.0.0.1:1", "[::1]:1"], false), 1);
        let both = ["10.0.0.1:1", "10.0.0.2:1", "[fd00::1]:1", "[fd00::2]:1"];
        assert_eq!(engines(&both, false), 2);
        assert_eq!(engines(&both[2..], false), 2);
    }
}
