//! Requests past messages from an engine's replay socket, and its cache from its snapshot socket.
//!
//! A ROUTER drops what its queue cannot take. Such a hole in the answer ends the attempt, and the
//! next attempt starts at the last message received. An attempt that made progress restarts the
//! count of failures.
//!
//! One host cannot block the others: it gets few connections and one replay at a time, and a slot
//! is taken only after the handshake. Only the time spent waiting for the engine counts towards a
//! timeout, never the time spent waiting for the store.

mod fairness;
mod snapshot;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use fairness::{PerHostLimit, ReplayWaitBudget};
use indexer_store::Backoff;
use proto_model::{Cursor, Publisher};
pub(crate) use snapshot::{FetchedSnapshot, SnapshotError};
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::AbortHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::address::TcpAddress;
use crate::decode::{FrameError, ReplayFrame, parse_replay, replay_request, replay_topic};
use crate::order::{ReplayEnd, ReplayRequest};
use crate::settings::IngestSettings;
use crate::translate::{PayloadDecodeSettings, PayloadReader, ReceivedMessage};
use crate::zmtp::{
    MemoryReservation, MessageLimits, SharedMemoryBudget, SocketType, ZmtpConnection, ZmtpError,
};
use crate::{network, random};

/// Capacity of the channel from replays to the driver.
const REPLAY_QUEUE: usize = 1024;

/// Replay connections, open or connecting, per replay slot. With this surplus, unresponsive hosts
/// only delay one another.
const OPEN_PER_SLOT: usize = 16;

/// Replay connections, open or connecting, per host. With several, the engines of a host whose
/// replay ports are filtered time out together.
const OPEN_PER_HOST: usize = 8;

/// The interval between probes of a replay socket that did not answer.
const PROBE_INTERVAL: Duration = Duration::from_secs(30);

/// How long a process that ends may take to close all its sockets.
const CLOSING_TIME: Duration = Duration::from_millis(100);

/// How long a running engine may be without a connection before its blocks are treated as suspect.
const RECONNECT_TIME: Duration = Duration::from_secs(5);

/// A request that every engine answers with nothing but the end mark.
const PROBE: ReplayRequest = ReplayRequest {
    run: 0,
    from: u64::MAX - 1,
    failures: 0,
};

/// A replay's report to the driver.
#[derive(Debug)]
pub(crate) struct ReplayUpdateEnvelope {
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) run: u64,
    pub(crate) update: ReplayUpdate,
    /// The message's share of the queue's byte budget.
    _reservation: Option<MemoryReservation>,
}

#[derive(Debug)]
pub(crate) enum ReplayUpdate {
    /// With its topic, if the engine sends one.
    Message(Box<ReceivedMessage>, Option<Box<[u8]>>),
    Ended(ReplayEnd),
    Snapshot(Box<Result<FetchedSnapshot, SnapshotError>>),
    /// The pause before a replay is over.
    Paused,
    /// The replay socket answers again.
    Answers,
    /// The publisher has no connection, and is not about to be back.
    Absent,
}

/// Why a replay failed.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ReplayError {
    #[error("cannot use the socket")]
    Connection(#[from] ZmtpError),
    #[error("no connection within {0:?}")]
    Connect(Duration),
    #[error("no response within {0:?}, or the response is too slow")]
    Silence(Duration),
    #[error("response is not a replay")]
    Frame(#[from] FrameError),
    #[error("message {seen} came after {last}; those between were dropped on the way")]
    Hole { last: u64, seen: u64 },
    #[error("ingestor stops")]
    Stopped,
}

impl ReplayError {
    fn end(&self) -> ReplayEnd {
        match self {
            Self::Connect(_)
            | Self::Silence(_)
            | Self::Connection(ZmtpError::HandshakeTimeout { .. }) => ReplayEnd::Unanswered,
            _ => ReplayEnd::Failed,
        }
    }
}

#[derive(Debug, Clone)]
struct ConnectionLimits {
    running_per_host: PerHostLimit,
    /// Connections of one host, open or connecting.
    open_per_host: PerHostLimit,
    /// All connections, open or connecting.
    open: Arc<Semaphore>,
    /// Running replays, counted after the handshake.
    slots: Arc<Semaphore>,
}

impl ConnectionLimits {
    fn new(parallel: usize) -> Self {
        let slots = parallel.min(Semaphore::MAX_PERMITS);
        let open = slots.saturating_mul(OPEN_PER_SLOT);
        Self {
            running_per_host: PerHostLimit::new(1),
            open_per_host: PerHostLimit::new(OPEN_PER_HOST),
            open: Arc::new(Semaphore::new(open.min(Semaphore::MAX_PERMITS))),
            slots: Arc::new(Semaphore::new(slots)),
        }
    }
}

/// Starts replays and limits the resources that they share.
#[derive(Debug, Clone)]
pub(crate) struct Replayer {
    replay_limits: ConnectionLimits,
    /// A snapshot must not wait for the replay that it makes needless.
    snapshot_limits: ConnectionLimits,
    /// For snapshots, until they are in the store.
    snapshot_memory: SharedMemoryBudget,
    limits: MessageLimits,
    /// For large messages that are being received.
    receiving: SharedMemoryBudget,
    /// For messages that the driver has not taken yet.
    queue: SharedMemoryBudget,
    payloads: PayloadDecodeSettings,
    timeout: Duration,
    pause: Backoff,
    backoff: Backoff,
    updates: mpsc::Sender<ReplayUpdateEnvelope>,
    tasks: TaskTracker,
    stop: CancellationToken,
}

impl Replayer {
    /// No replay is started after `stop`.
    pub(crate) fn new(
        settings: &IngestSettings,
        payloads: PayloadDecodeSettings,
        tasks: TaskTracker,
        stop: CancellationToken,
    ) -> (Self, mpsc::Receiver<ReplayUpdateEnvelope>) {
        let (updates, replayed) = mpsc::channel(REPLAY_QUEUE);
        let queue_bytes = settings.queue_budget();

        let replayer = Self {
            replay_limits: ConnectionLimits::new(settings.parallel_replays),
            snapshot_limits: ConnectionLimits::new(settings.parallel_replays),
            snapshot_memory: SharedMemoryBudget::new(queue_bytes),
            limits: MessageLimits::new(settings.message_bytes),
            receiving: SharedMemoryBudget::new(queue_bytes),
            queue: SharedMemoryBudget::new(queue_bytes),
            payloads,
            timeout: settings.replay_timeout,
            pause: Backoff {
                min: settings.replay_pause,
                max: settings.replay_pause,
            },
            backoff: settings.backoff,
            updates,
            tasks,
            stop,
        };
        (replayer, replayed)
    }

    /// Sends [`ReplayUpdate::Paused`] after 50 to 100% of
    /// [`IngestSettings::replay_pause`].
    pub(crate) fn pause(&self, publisher: &Arc<Publisher>, run: u64) -> AbortHandle {
        let replayer = self.clone();
        let publisher = Arc::clone(publisher);
        let pause = async move {
            tokio::time::sleep(random::delay(replayer.pause, 1)).await;
            let paused = replayer.send(&publisher, run, ReplayUpdate::Paused, None);
            paused.await.ok();
        };
        self.tasks.spawn(pause).abort_handle()
    }

    /// Starts one attempt. `None` if the ingestor is stopping.
    pub(crate) fn start(
        &self,
        publisher: &Arc<Publisher>,
        address: &TcpAddress,
        request: ReplayRequest,
    ) -> Option<AbortHandle> {
        if self.stop.is_cancelled() {
            return None;
        }
        let replay = self
            .clone()
            .run(Arc::clone(publisher), address.clone(), request);
        Some(self.tasks.spawn(replay).abort_handle())
    }

    /// Probes an unresponsive replay socket periodically, and reports when it answers.
    pub(crate) fn watch(&self, publisher: &Arc<Publisher>, address: &TcpAddress) -> AbortHandle {
        let replayer = self.clone();
        let publisher = Arc::clone(publisher);
        let address = address.clone();

        let watch = async move {
            let stop = replayer.stop.clone();
            let answers = async {
                loop {
                    tokio::time::sleep(PROBE_INTERVAL).await;
                    if replayer.fetch(&publisher, &address, PROBE).await.is_ok() {
                        return;
                    }
                }
            };
            if stop.run_until_cancelled(answers).await.is_some() {
                let update = ReplayUpdate::Answers;
                replayer
                    .send(&publisher, PROBE.run, update, None)
                    .await
                    .ok();
            }
        };
        self.tasks.spawn(watch).abort_handle()
    }

    /// Sends [`ReplayUpdate::Absent`] for a publisher that has lost its connection, if its replay
    /// socket is closed too. Otherwise its engine may be running.
    pub(crate) fn await_absence(
        &self,
        publisher: &Arc<Publisher>,
        address: TcpAddress,
    ) -> AbortHandle {
        let replayer = self.clone();
        let publisher = Arc::clone(publisher);
        let stop = self.stop.clone();

        let watch = async move {
            let deadline = Instant::now() + RECONNECT_TIME;
            tokio::time::sleep(CLOSING_TIME).await;

            if !is_refused(&address, deadline).await {
                return;
            }

            replayer
                .send(&publisher, 0, ReplayUpdate::Absent, None)
                .await
                .ok();
        };
        self.tasks
            .spawn(stop.run_until_cancelled_owned(watch))
            .abort_handle()
    }

    /// Whether the engine's newest message is the newest one at `cursor`. The driver gets no messages.
    pub(crate) async fn ends_at(
        mut self,
        publisher: Arc<Publisher>,
        address: &TcpAddress,
        cursor: Cursor,
    ) -> bool {
        let (updates, mut replayed) = mpsc::channel(1);
        self.updates = updates;
        let newest = cursor.next.checked_sub(1);
        let request = ReplayRequest {
            from: newest.unwrap_or(0),
            ..PROBE
        };

        // Either future ends the other by dropping its end of the channel.
        let fetching = async move { self.fetch(&publisher, address, request).await };
        let comparing = async move {
            let first = match replayed.recv().await.map(|first| first.update) {
                Some(ReplayUpdate::Message(first, _)) => Some((first.sequence, first.timestamp)),
                _ => None,
            };
            first == newest.zip(Some(cursor.timestamp)) && replayed.recv().await.is_none()
        };

        let (fetched, is_same) = tokio::join!(fetching, comparing);
        fetched.is_ok() && is_same
    }

    pub(crate) fn is_stopping(&self) -> bool {
        self.stop.is_cancelled()
    }

    async fn run(self, publisher: Arc<Publisher>, address: TcpAddress, request: ReplayRequest) {
        if request.failures > 0 {
            tokio::time::sleep(random::delay(self.backoff, request.failures)).await;
        }

        let end = match self.fetch(&publisher, &address, request).await {
            Ok(()) => ReplayEnd::Complete,
            Err(ReplayError::Stopped) => return,
            Err(problem) => {
                let error = &problem as &dyn std::error::Error;
                tracing::info!(%publisher, %address, from = request.from, error, "replay failed");
                problem.end()
            }
        };

        let ended = ReplayUpdate::Ended(end);
        self.send(&publisher, request.run, ended, None).await.ok();
    }

    async fn fetch(
        &self,
        publisher: &Arc<Publisher>,
        address: &TcpAddress,
        request: ReplayRequest,
    ) -> Result<(), ReplayError> {
        let (mut connection, _permits) = self.open(address, &self.replay_limits).await?;
        self.read_replay(&mut connection, publisher, request).await
    }

    /// The permits must be kept for as long as the connection.
    async fn open(
        &self,
        address: &TcpAddress,
        limits: &ConnectionLimits,
    ) -> Result<(ZmtpConnection, [OwnedSemaphorePermit; 4]), ReplayError> {
        let addresses = self
            .with_timeout(async { Ok(address.resolve().await?) })
            .await?;
        let Some(host) = addresses.first().map(SocketAddr::ip) else {
            return Err(ZmtpError::Io(std::io::ErrorKind::NotFound.into()).into());
        };

        // A connection needs a permit of its host, and then one of the ingestor.
        let open_at_host = limits.open_per_host.acquire(host).await;
        let open = Arc::clone(&limits.open).acquire_owned().await.ok();
        let connection = self.with_timeout(self.connect(&addresses)).await?;

        // The request itself needs two more permits. They are taken after the handshake, so a host
        // that never completes one cannot occupy them.
        let running_at_host = limits.running_per_host.acquire(host).await;
        let slot = Arc::clone(&limits.slots).acquire_owned().await.ok();

        match [open_at_host, open, running_at_host, slot] {
            [Some(a), Some(b), Some(c), Some(d)] => Ok((connection, [a, b, c, d])),
            _ => Err(ReplayError::Stopped),
        }
    }

    async fn with_timeout<T>(
        &self,
        opening: impl Future<Output = Result<T, ZmtpError>>,
    ) -> Result<T, ReplayError> {
        let opened = tokio::time::timeout(self.timeout, opening).await;
        Ok(opened.map_err(|_| ReplayError::Connect(self.timeout))??)
    }

    async fn connect(&self, addresses: &[SocketAddr]) -> Result<ZmtpConnection, ZmtpError> {
        let (stream, _) = network::connect(addresses).await?;
        let budget = self.receiving.clone();
        ZmtpConnection::open(
            stream,
            SocketType::Dealer,
            self.limits,
            budget,
            self.timeout,
        )
        .await
    }

    async fn read_replay<S: AsyncRead + AsyncWrite + Unpin>(
        &self,
        connection: &mut ZmtpConnection<S>,
        publisher: &Arc<Publisher>,
        request: ReplayRequest,
    ) -> Result<(), ReplayError> {
        let frames = replay_request(request.from);
        connection.send(&[&frames[0], &frames[1]]).await?;

        let mut pace = ReplayWaitBudget::new(self.timeout);
        let mut last: Option<u64> = None;
        let mut payloads = PayloadReader::new(self.payloads.clone());
        loop {
            let received = pace.receive(connection).await?;
            let frames = received.frames;
            let size = frames.iter().map(|frame| frame.len()).sum();

            let ReplayFrame::Message {
                sequence,
                stream,
                payload,
            } = parse_replay(&frames)?
            else {
                return Ok(());
            };

            // A ROUTER silently drops what its queue cannot take.
            if let Some(last) = last
                && last.checked_add(1) != Some(sequence)
            {
                return Err(ReplayError::Hole {
                    last,
                    seen: sequence,
                });
            }
            last = Some(sequence);

            let reservation = self.queue.take(size).await;
            drop(received.reservation);
            let message = Box::new(payloads.read(sequence, stream, &payload));
            let update = ReplayUpdate::Message(message, replay_topic(&frames).map(Box::from));
            self.send(publisher, request.run, update, reservation)
                .await?;
        }
    }

    async fn send(
        &self,
        publisher: &Arc<Publisher>,
        run: u64,
        update: ReplayUpdate,
        reservation: Option<MemoryReservation>,
    ) -> Result<(), ReplayError> {
        let replayed = ReplayUpdateEnvelope {
            publisher: Arc::clone(publisher),
            run,
            update,
            _reservation: reservation,
        };
        self.updates
            .send(replayed)
            .await
            .map_err(|_| ReplayError::Stopped)
    }
}

/// Whether a connection to the address is refused before the deadline.
async fn is_refused(address: &TcpAddress, deadline: Instant) -> bool {
    let connecting = async { network::connect(&address.resolve().await?).await };
    match tokio::time::timeout_at(deadline, connecting).await {
        Ok(Err(error)) => error.kind() == std::io::ErrorKind::ConnectionRefused,
        _ => false,
    }
}

#[cfg(test)]
mod tests;
