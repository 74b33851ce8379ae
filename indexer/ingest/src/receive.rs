//! Receives KV events from engines. Each connection, accepted or dialled, has a task that reads its
//! messages, decodes them, and queues them for the driver.

pub(crate) mod dial;
pub(crate) mod queue;
mod rank_ports;
pub(crate) mod resolver;
pub(crate) mod senders;

use std::collections::BTreeSet;
use std::error::Error;
use std::net::{IpAddr, SocketAddr};
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use common_server::finding::FindingKind;
use proto_model::Endpoint;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Semaphore, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::decode::parse_live;
use crate::findings::{FindingText, Findings};
use crate::metrics::IngestMetrics;
use crate::network::{self, Socket};
use crate::translate::{PayloadDecodeSettings, PayloadReader, ReceivedMessage};
use crate::zmtp::{
    ConnectingSide, Frames, MemoryReservation, MessageLimits, MessageOrHeartbeat,
    SharedMemoryBudget, SocketType, ZmtpConnection, ZmtpError,
};
use queue::{ConnectionEvent, ConnectionId, MessageBurst, PublisherMessages, QueueSender};
use rank_ports::RankPorts;
use resolver::{LastStreamCache, PublisherResolver, PublisherStreamDescriptor, ip_of};
use senders::{CountedConnection, SenderCheck, Senders};

/// Time allowed for the TCP connection, and again for the ZMTP handshake.
pub(crate) const HANDSHAKE_TIMEOUT: Duration = Duration::from_secs(10);

/// Wait after a failed accept, usually for lack of file descriptors.
const ACCEPT_PAUSE: Duration = Duration::from_millis(100);

/// How long a stopping ingestor reads on, until an engine closes its connection.
const DRAIN_TIME: Duration = Duration::from_secs(1);

/// How long a sender may wait for the pool on one connection. One without heartbeats may be gone.
const WAITING_TIME: Duration = Duration::from_secs(3600);

/// What all connections share.
#[derive(Debug)]
pub(crate) struct ReceiveContext {
    pub(crate) queue: QueueSender,
    pub(crate) senders: Senders,
    pub(crate) metrics: IngestMetrics,
    pub(crate) findings: Findings,
    pub(crate) payloads: PayloadDecodeSettings,
    pub(crate) limits: MessageLimits,
    /// The memory budget for large messages that are being received.
    pub(crate) receiving: SharedMemoryBudget,
    pub(crate) stop: CancellationToken,
    pub(crate) connections: AtomicU64,
    /// The engines' sockets that the settings name.
    pub(crate) configured: watch::Sender<BTreeSet<SocketAddr>>,
}

/// Accepts engines until the ingestor stops. A misbehaving sender ends only its own connection.
pub(crate) async fn accept_engines(
    context: Arc<ReceiveContext>,
    listener: TcpListener,
    resolver: Arc<PublisherResolver>,
    limit: usize,
    tasks: TaskTracker,
) {
    let permits = Arc::new(Semaphore::new(limit.min(Semaphore::MAX_PERMITS)));
    let subject = listener
        .local_addr()
        .map(|address| format!("tcp://{address}"))
        .unwrap_or_default();

    while let Some(accepted) = context.stop.run_until_cancelled(listener.accept()).await {
        let (stream, remote) = match accepted {
            Ok(accepted) => accepted,
            Err(error) => {
                context.metrics.connection_errors.add("accept", 1);
                tracing::warn!(error = &error as &dyn Error, "accept failed");
                tokio::time::sleep(ACCEPT_PAUSE).await;
                continue;
            }
        };
        // An IPv6 socket reports IPv4 senders as mapped addresses.
        let remote = SocketAddr::new(remote.ip().to_canonical(), remote.port());

        let mut waiting = None;
        if !context.senders.admits(remote.ip()) {
            waiting = context.senders.waiting_permit(remote.ip());
            if waiting.is_none() {
                context.senders.report_refusal(remote);
                continue;
            }
        }

        let Ok(permit) = Arc::clone(&permits).try_acquire_owned() else {
            context.metrics.connection_errors.add("too_many", 1);
            let describe = || describe_full_socket(limit);
            context
                .findings
                .add(FindingKind::Refused, &subject, describe);
            continue;
        };
        context.findings.clear(FindingKind::Refused, &subject);

        let context = Arc::clone(&context);
        let resolver = Arc::clone(&resolver);
        tasks.spawn(async move {
            let _permit = permit;
            context
                .serve_accepted(stream, &resolver, remote, waiting)
                .await;
        });
    }
}

fn describe_full_socket(limit: usize) -> FindingText {
    FindingText {
        seen: format!("engines are refused, because {limit} are connected"),
        expected: "a connection for each rank of each engine".to_owned(),
        fix: "raise ingest.connections and the limit on open files, or run more ingestors"
            .to_owned(),
    }
}

impl ReceiveContext {
    /// Performs the handshake with an engine that has connected, and receives from the engine. A
    /// sender that is not admitted yet has a `waiting` permit.
    async fn serve_accepted(
        &self,
        stream: TcpStream,
        resolver: &PublisherResolver,
        remote: SocketAddr,
        waiting: Option<CountedConnection<IpAddr>>,
    ) {
        let is_stranger = waiting.is_some();
        let opening = async {
            let mut connection = self.open(network::prepared(stream)?, resolver).await?;
            if let Some(_permit) = waiting {
                self.await_admission(&mut connection, remote).await?;
            }
            Ok::<_, ZmtpError>(connection)
        };

        match self.stop.run_until_cancelled(opening).await {
            None => {}
            Some(Err(_)) if is_stranger => self.senders.report_refusal(remote),
            Some(Ok(connection)) => {
                // Each message polls the token, so connections do not share one.
                let stop = self.stop.child_token();
                self.receive_all(connection, resolver, remote, ConnectingSide::Engine, &stop)
                    .await;
            }
            Some(Err(error)) => {
                self.metrics.connection_errors.add(error.label(), 1);
                let error = &error as &dyn Error;
                tracing::info!(peer = %remote, error, "connection refused");
            }
        }
    }

    async fn await_admission(
        &self,
        connection: &mut ZmtpConnection,
        remote: SocketAddr,
    ) -> Result<(), ZmtpError> {
        let admitted = tokio::time::timeout(WAITING_TIME, self.senders.admitted(remote));
        let admitted = connection.hold_until(admitted).await?;
        admitted.map_err(|_| ZmtpError::Closed)
    }

    /// Performs the ZMTP handshake and subscribes.
    pub(crate) async fn open(
        &self,
        stream: Socket,
        resolver: &PublisherResolver,
    ) -> Result<ZmtpConnection, ZmtpError> {
        let budget = self.receiving.clone();
        let mut connection = ZmtpConnection::open(
            stream,
            SocketType::Sub,
            self.limits,
            budget,
            HANDSHAKE_TIMEOUT,
        )
        .await?;
        connection.subscribe(&resolver.topic_prefix).await?;
        Ok(connection)
    }

    /// Receives until the connection ends, or until `stop`.
    pub(crate) async fn receive_all(
        &self,
        mut connection: ZmtpConnection,
        resolver: &PublisherResolver,
        remote: SocketAddr,
        dialler: ConnectingSide,
        stop: &CancellationToken,
    ) {
        let id = ConnectionId {
            number: self.connections.fetch_add(1, Ordering::Relaxed),
            remote: remote.ip(),
            dialler,
        };
        self.metrics.connections.inc();
        let configured = resolver.configured(remote.ip());
        let speaker = match dialler {
            ConnectingSide::Engine => Speaker::Accepted(self.senders.check_for(remote.ip())),
            ConnectingSide::Ingestor => {
                let endpoint = configured.as_ref().map(|stream| &stream.publisher.endpoint);
                Speaker::Dialled(endpoint.map(|endpoint| self.senders.claim(endpoint)))
            }
        };
        let opened = ConnectionEvent::Opened {
            connection: id,
            stream: configured.map(Arc::new),
            time: tokio::time::Instant::now(),
        };
        self.queue.send(opened).await;

        let mut receiver = Receiver {
            context: self,
            resolver,
            id,
            speaker,
            has_dropped_events: false,
            share: self.queue.share(),
            cache: LastStreamCache::default(),
            rank_ports: RankPorts::new(self.senders.pool()),
            payloads: PayloadReader::new(self.payloads.clone()),
        };
        let given_up = async {
            stop.cancelled().await;
            if dialler == ConnectingSide::Engine {
                tokio::time::sleep(DRAIN_TIME).await;
            }
        };
        let ended = tokio::select! {
            biased;
            () = given_up => Ok(false),
            ended = receiver.run(&mut connection, stop) => ended,
        };
        let is_drained = matches!(ended, Ok(true));
        if let Err(error) = ended {
            self.report_end(&error, remote);
        }

        self.metrics.connections.dec();
        // Findings that still apply return with the next message on another connection.
        self.findings.forget(&remote.ip().to_string());
        let closed = ConnectionEvent::Closed {
            connection: id,
            is_drained,
        };
        self.queue.send(closed).await;
    }

    /// Counts and logs the error that ended a connection.
    fn report_end(&self, error: &ZmtpError, remote: SocketAddr) {
        self.metrics.connection_errors.add(error.label(), 1);

        if let ZmtpError::TooLarge { limit, .. } = error
            && *limit == self.limits.message_bytes
        {
            // The subject is not the bare address, whose findings end with the connection.
            let subject = format!("engine at {}", remote.ip());
            let describe = || FindingText {
                seen: format!("{error}; the connection was closed"),
                expected: "messages within ingest.message_bytes".to_owned(),
                fix: "raise ingest.message_bytes".to_owned(),
            };
            self.findings.add(FindingKind::TooLarge, &subject, describe);
        }

        let error = error as &dyn Error;
        tracing::info!(peer = %remote, error, "connection ended");
    }
}

/// The other side of a connection.
enum Speaker {
    Accepted(SenderCheck),
    /// With the engine whose own socket this is, once that is known.
    Dialled(Option<CountedConnection<Endpoint>>),
}

struct Receiver<'a> {
    context: &'a ReceiveContext,
    resolver: &'a PublisherResolver,
    id: ConnectionId,
    speaker: Speaker,
    /// A message was refused for an endpoint that this connection has delivered before. The connection
    /// must end, or its heartbeats would go on confirming that endpoint.
    has_dropped_events: bool,
    share: SharedMemoryBudget,
    cache: LastStreamCache,
    rank_ports: RankPorts,
    payloads: PayloadReader,
}

impl Receiver<'_> {
    /// After `stop`, returns whether the connection was read to its end.
    async fn run(
        &mut self,
        connection: &mut ZmtpConnection,
        stop: &CancellationToken,
    ) -> Result<bool, ZmtpError> {
        let dialler = self.id.dialler;
        let does_replay_work = Arc::new(AtomicBool::new(false));
        let mut stopped = pin!(stop.cancelled());

        loop {
            let can_replay = self.resolver.has_replay() && does_replay_work.load(Ordering::Relaxed);
            connection.set_recovery(dialler, can_replay);

            let incoming = tokio::select! {
                biased;
                () = &mut stopped, if dialler == ConnectingSide::Engine => break,
                incoming = connection.receive_or_sign() => incoming?,
            };
            // The heartbeats of this connection would go on confirming the wrong publisher.
            if let Some(publisher) = self.rank_ports.take_misnamed() {
                let misnamed = ConnectionEvent::Misnamed(Box::new(publisher));
                self.context.queue.send(misnamed).await;
                return Err(ZmtpError::Closed);
            }

            let is_queued = match incoming {
                MessageOrHeartbeat::Message(first) => {
                    let messages = std::iter::once(first.frames).chain(connection.buffered());
                    let burst = messages.take(self.context.queue.burst_messages).collect();
                    let forwarding = self.forward(burst, first.reservation);
                    connection.keep_alive_during(forwarding).await?
                }
                MessageOrHeartbeat::Alive(time) => {
                    let sending = self.context.queue.send(ConnectionEvent::Alive {
                        connection: self.id,
                        time,
                        does_replay_work: Arc::clone(&does_replay_work),
                    });
                    connection.keep_alive_during(sending).await?
                }
            };
            if !is_queued {
                return Err(ZmtpError::Closed);
            }
            self.context.queue.time_slice.yield_if_used();
        }

        Ok(self.drain(connection).await)
    }

    /// Receives the messages that are on their way. An engine that connects keeps all later ones for
    /// its next connection, so the ingestor's restart loses none.
    async fn drain(&mut self, connection: &mut ZmtpConnection) -> bool {
        connection.close_for_writing().await;
        loop {
            let message = match connection.receive().await {
                Ok(message) => message,
                Err(error) => return matches!(error, ZmtpError::Closed),
            };
            if !self
                .forward(vec![message.frames], message.reservation)
                .await
            {
                return false;
            }
        }
    }

    /// Decodes and queues messages. False if the connection must end, as when the driver has.
    async fn forward(
        &mut self,
        messages: Vec<Frames>,
        reservation: Option<MemoryReservation>,
    ) -> bool {
        let ReceiveContext { metrics, queue, .. } = self.context;
        let size: usize = messages.iter().flatten().map(Bytes::len).sum();
        metrics.received.inc_by(messages.len() as u64);
        metrics.received_bytes.inc_by(size as u64);

        let Some((share, permit)) = queue.admit(&self.share, messages.len(), size).await else {
            return false;
        };
        // From here on the queue's permit counts the messages.
        drop(reservation);

        let burst = MessageBurst {
            connection: self.id,
            runs: self.decode_all(&messages),
            permit,
            share,
        };
        queue.send(ConnectionEvent::Live(burst)).await && !self.has_dropped_events
    }

    fn decode_all(&mut self, messages: &[Frames]) -> Vec<PublisherMessages> {
        let mut runs: Vec<PublisherMessages> = Vec::new();
        for (stream, received) in messages.iter().filter_map(|frames| self.decode(frames)) {
            match runs.last_mut() {
                Some(run) if Arc::ptr_eq(&run.stream, &stream) => run.messages.push(received),
                _ => {
                    let expected = if runs.is_empty() { messages.len() } else { 1 };
                    let mut messages = Vec::with_capacity(expected);
                    messages.push(received);
                    runs.push(PublisherMessages { stream, messages });
                }
            }
        }
        runs
    }

    /// `None` if the message belongs to no publisher, which is reported.
    fn decode(
        &mut self,
        frames: &[Bytes],
    ) -> Option<(Arc<PublisherStreamDescriptor>, ReceivedMessage)> {
        let frame = match parse_live(frames) {
            Ok(frame) => frame,
            Err(error) => {
                self.reject("frame", || FindingText {
                    seen: error.to_string(),
                    expected: "3 frames: topic, sequence, payload".to_owned(),
                    fix: "point only the engines' KV event publishers at this socket".to_owned(),
                });
                return None;
            }
        };

        let received = self
            .payloads
            .read(frame.sequence, frame.stream, &frame.payload);
        let topic = frame.topic;
        let resolved = self
            .cache
            .resolve(self.resolver, topic, received.rank(), self.id.remote);
        match resolved.map(|named| self.rank_ports.correct(named)) {
            Ok(stream) => self.may_speak_for(&stream).then_some((stream, received)),
            Err(error) => {
                self.reject(error.label(), || FindingText {
                    seen: format!(
                        "topic {:?}: {error}",
                        topic.chars().take(64).collect::<String>()
                    ),
                    expected: "topic kv@<ip[:port]>@<model>, or an identity for the socket"
                        .to_owned(),
                    fix:
                        "set the engine's KVEventsConfig.topic, or configure the socket's identity"
                            .to_owned(),
                });
                None
            }
        }
    }

    /// A refusal is reported.
    fn may_speak_for(&mut self, stream: &Arc<PublisherStreamDescriptor>) -> bool {
        let endpoint = &stream.publisher.endpoint;
        let remote = self.id.remote;

        let checked = match &mut self.speaker {
            Speaker::Accepted(sender) => {
                let checked = sender.check(stream);
                self.has_dropped_events |= checked.is_err() && sender.may_have_passed(endpoint);
                checked
            }
            Speaker::Dialled(claim) => {
                // A socket on another host is a relay's.
                if claim.is_none() && ip_of(endpoint) == Some(remote) {
                    *claim = Some(self.context.senders.claim(endpoint));
                }
                Ok(())
            }
        };

        if let Err(refusal) = checked {
            self.reject(refusal.label(), || refusal.describe(endpoint, remote));
        }
        checked.is_ok()
    }

    fn reject(&self, cause: &'static str, describe: impl FnOnce() -> FindingText) {
        self.context.metrics.decode_errors.add(cause, 1);
        self.context.metrics.messages.add("rejected", 1);
        let subject = self.id.remote.to_string();
        self.context
            .findings
            .add(FindingKind::UnknownSource, &subject, describe);
    }
}
