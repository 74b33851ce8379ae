//! The bounded queue between connections and the driver.
//!
//! Messages travel in bursts: those that one read has returned. Under load, the cost of passing
//! the queue is thus shared by many messages.
//!
//! Each connection has a share. Its messages count against that share until they go into a batch,
//! so a flood waits in its own socket, and not in front of other connections' messages.
//!
//! Engines behind a relay have one connection, and so one share. Replays have no share. Messages
//! that wait in a socket when their engine reconnects are fetched by replay, or are lost.

use std::cell::Cell;
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::time::{Duration, Instant};

use common_server::metrics::SignedGauge;
use proto_model::{Endpoint, Publisher};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc};

use super::resolver::PublisherStreamDescriptor;
use crate::metrics::IngestMetrics;
use crate::settings::IngestSettings;
use crate::translate::ReceivedMessage;
use crate::zmtp::{ConnectingSide, MemoryReservation, SharedMemoryBudget};

/// Bytes on the wire of one connection's messages that wait for a batch. A larger burst waits alone.
const SHARE_BYTES: usize = 1 << 20;

/// A message counts as this much at least, because a short one grows when it is decoded.
const MESSAGE_BYTES_MIN: usize = 1 << 10;

/// The most messages of one burst. Other connections of the thread wait while it is decoded.
const BURST_MESSAGES: usize = 64;

/// The size of each connection's share.
pub(crate) fn share_bytes(settings: &IngestSettings) -> usize {
    SHARE_BYTES.min(settings.queue_budget() / 4)
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) struct ConnectionId {
    /// Unique within the ingestor.
    pub(crate) number: u64,
    pub(crate) remote: IpAddr,
    pub(crate) dialler: ConnectingSide,
}

/// What connections tell the driver.
#[derive(Debug)]
pub(crate) enum ConnectionEvent {
    Opened {
        connection: ConnectionId,
        /// `None` if only its messages tell who publishes.
        stream: Option<Arc<PublisherStreamDescriptor>>,
        time: tokio::time::Instant,
    },
    /// All that the engine had sent at `time` is before this in the queue.
    Alive {
        connection: ConnectionId,
        time: tokio::time::Instant,
        /// The driver's answer: whether the engine's latest replay was complete.
        does_replay_work: Arc<AtomicBool>,
    },
    /// The engine's process has restarted, or its events may have been another engine's.
    Replaced {
        endpoint: Endpoint,
        /// An incarnation that had messages at this time is not that of the endpoint's current process.
        /// `None` if no message so far can be trusted.
        earlier_run_seen_at: Option<tokio::time::Instant>,
    },
    Live(MessageBurst),
    /// This publisher's messages were those of a rank at another port. Its connection ends next.
    Misnamed(Box<Publisher>),
    Closed {
        connection: ConnectionId,
        /// Whether the ingestor is stopping, and has read the connection to its end.
        is_drained: bool,
    },
}

impl ConnectionEvent {
    /// Anything but a burst counts as one.
    pub(crate) fn messages(&self) -> usize {
        match self {
            Self::Live(burst) => burst.permit.places.num_permits(),
            _ => 1,
        }
    }
}

/// Consecutive live messages of one connection.
#[derive(Debug)]
pub(crate) struct MessageBurst {
    pub(crate) connection: ConnectionId,
    /// Only one, unless the connection carries several publishers.
    pub(crate) runs: Vec<PublisherMessages>,
    pub(crate) permit: QueuePermit,
    /// Its part of the connection's share.
    pub(crate) share: MemoryReservation,
}

/// Consecutive messages of one publisher.
#[derive(Debug)]
pub(crate) struct PublisherMessages {
    pub(crate) stream: Arc<PublisherStreamDescriptor>,
    pub(crate) messages: Vec<ReceivedMessage>,
}

/// Capacity in the queue, released on drop.
#[derive(Debug)]
pub(crate) struct QueuePermit {
    _reservation: MemoryReservation,
    places: OwnedSemaphorePermit,
    size: i64,
    messages: SignedGauge,
    bytes: SignedGauge,
}

impl Drop for QueuePermit {
    fn drop(&mut self) {
        self.messages.dec_by(self.places.num_permits() as i64);
        self.bytes.dec_by(self.size);
    }
}

/// The sending side. It applies back-pressure: a connection that waits here does not read its
/// socket, and then the sender's own limits apply.
#[derive(Debug, Clone)]
pub(crate) struct QueueSender {
    queue: mpsc::Sender<ConnectionEvent>,
    bytes: SharedMemoryBudget,
    messages: Arc<Semaphore>,
    share_bytes: usize,
    /// The most messages that [`Self::admit`] takes at a time.
    pub(crate) burst_messages: usize,
    pub(crate) time_slice: IngestThreadYielder,
    metrics: IngestMetrics,
}

impl QueueSender {
    pub(crate) fn new(
        settings: &IngestSettings,
        metrics: &IngestMetrics,
    ) -> (Self, mpsc::Receiver<ConnectionEvent>) {
        let (queue, receiver) = mpsc::channel(settings.queue_messages);
        let sender = Self {
            queue,
            bytes: SharedMemoryBudget::new(settings.queue_budget()),
            messages: Arc::new(Semaphore::new(settings.queue_messages)),
            share_bytes: share_bytes(settings),
            burst_messages: BURST_MESSAGES.min(settings.queue_messages),
            time_slice: IngestThreadYielder::new(settings),
            metrics: metrics.clone(),
        };
        (sender, receiver)
    }

    /// The share of a new connection.
    pub(crate) fn share(&self) -> SharedMemoryBudget {
        SharedMemoryBudget::new(self.share_bytes)
    }

    /// Reserves room for `messages` of `size` bytes in all, in their connection's share and in
    /// the queue.
    pub(crate) async fn admit(
        &self,
        share: &SharedMemoryBudget,
        messages: usize,
        size: usize,
    ) -> Option<(MemoryReservation, QueuePermit)> {
        let counted = size.max(messages * MESSAGE_BYTES_MIN);
        let share = self.reserve(share, counted).await?;
        let reservation = self.reserve(&self.bytes, counted).await?;

        if self.messages.available_permits() < messages {
            self.metrics.queue_waits.inc();
        }
        let places = Arc::clone(&self.messages).acquire_many_owned(messages as u32);
        let places = places.await.ok()?;

        let permit = QueuePermit {
            _reservation: reservation,
            places,
            size: i64::try_from(size).unwrap_or(i64::MAX),
            messages: self.metrics.queue_messages.clone(),
            bytes: self.metrics.queue_bytes.clone(),
        };
        permit.messages.inc_by(messages as i64);
        permit.bytes.inc_by(permit.size);
        Some((share, permit))
    }

    async fn reserve(&self, budget: &SharedMemoryBudget, size: usize) -> Option<MemoryReservation> {
        if let Some(reservation) = budget.try_take(size) {
            return Some(reservation);
        }
        self.metrics.queue_waits.inc();
        budget.take(size).await
    }

    /// False if the driver has ended.
    pub(crate) async fn send(&self, inbound: ConnectionEvent) -> bool {
        match self.queue.try_send(inbound) {
            Ok(()) => true,
            Err(mpsc::error::TrySendError::Closed(_)) => false,
            Err(mpsc::error::TrySendError::Full(inbound)) => {
                self.metrics.queue_waits.inc();
                self.queue.send(inbound).await.is_ok()
            }
        }
    }
}

/// How long a thread at either end of the queue works before it offers its core to others.
const TIME_SLICE: Duration = Duration::from_micros(200);

/// Lets the threads that answer `Score` in this process run during a flood of events.
///
/// A thread that never blocks keeps its core until the next scheduler tick, which takes
/// milliseconds. Calls wait that long although they have their own runtime. At the highest event
/// rate, on two cores shared with other work, the p99 of `Score` is 5 to 10 ms, and 16 to 19 ms
/// without yielding (`loadtest-bench score`). Other processes do not yield, because that takes a
/// system call, and on a busy machine loses the processor's caches to another program.
#[derive(Debug, Clone, Copy)]
pub(crate) struct IngestThreadYielder {
    is_limited: bool,
}

impl IngestThreadYielder {
    pub(crate) fn new(settings: &IngestSettings) -> Self {
        Self {
            is_limited: settings.yields_to_queries,
        }
    }

    /// Offers this thread's core to others if it last did so [`TIME_SLICE`] ago or more.
    pub(crate) fn yield_if_used(self) {
        thread_local! {
            static SINCE: Cell<Option<Instant>> = const { Cell::new(None) };
        }

        let is_used = |since: Instant| since.elapsed() >= TIME_SLICE;
        if self.is_limited && SINCE.get().is_none_or(is_used) {
            std::thread::yield_now();
            SINCE.set(Some(Instant::now()));
        }
    }
}

#[cfg(test)]
mod tests {
    use common_server::metrics::Registry;

    use super::*;

    #[tokio::test]
    async fn full_queue_blocks_sender_and_counts_the_wait() {
        let metrics = IngestMetrics::register(&mut Registry::default());
        let queue_bytes = Some(common_server::config::ByteSize(4096));
        let settings = IngestSettings {
            queue_bytes,
            ..IngestSettings::default()
        };
        let (queue, _receiver) = QueueSender::new(&settings, &metrics);
        let shares = [queue.share(), queue.share()];

        let first = queue.admit(&shares[0], 1, 4096).await.unwrap();
        assert_eq!(metrics.queue_bytes.get(), 4096);

        let second = queue.admit(&shares[1], 1, 1);
        tokio::pin!(second);
        assert!(futures::poll!(second.as_mut()).is_pending());
        assert_eq!(metrics.queue_waits.get(), 1);

        drop(first);
        assert!(second.await.is_some());
        assert_eq!(metrics.queue_messages.get(), 0);
    }

    #[tokio::test]
    async fn every_message_of_a_burst_counts_against_the_limit() {
        let metrics = IngestMetrics::register(&mut Registry::default());
        let settings = IngestSettings {
            queue_messages: 5,
            ..IngestSettings::default()
        };
        let (queue, _receiver) = QueueSender::new(&settings, &metrics);
        let share = queue.share();
        assert_eq!(queue.burst_messages, 5);

        let first = queue.admit(&share, 3, 100).await.unwrap();
        let mut second = std::pin::pin!(queue.admit(&share, 3, 100));
        assert!(futures::poll!(second.as_mut()).is_pending());
        assert_eq!(metrics.queue_messages.get(), 3);
        assert_eq!(metrics.queue_waits.get(), 1);

        drop(first);
        assert!(second.await.is_some());
    }
}
