//! The one task that owns all publishers: queue in, batches out.
//!
//! Several appends are in flight at a time, so that a message need not wait until an earlier one is
//! durable. A publisher is in at most one of them, and its further messages collect in its
//! sequencer. A connection that has used up its share stops reading its socket. When too many bytes
//! are pending in all, the driver stops reading the queue.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use indexer_store::{AppendError, Appended, IndexWriter};
use proto_model::Publisher;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::append::{BatchLimits, StoreHealth, append_until_known};
use crate::metrics::IngestMetrics;
use crate::order::Work;
use crate::pending::PendingMessage;
use crate::publisher::PublisherView;
use crate::publishers::{PublisherWork, Publishers};
use crate::queue::{Inbound, yield_if_slice_used};
use crate::replay::Replayed;
use crate::settings::IngestSettings;

/// The driver stops reading the queue at this many estimated bytes of pending messages.
const PENDING_BYTES: usize = 32 << 20;

/// Most appends in flight. No publisher is in two of them.
const APPENDS: usize = 4;

/// How often the writer is asked whether the store may have lost batches.
const LOSSES_CHECK: Duration = Duration::from_secs(1);

/// What a [`Monitor`](crate::Monitor) asks.
pub(crate) enum MonitorRequest {
    Publishers(oneshot::Sender<Vec<PublisherView>>),
    SilentPeers(oneshot::Sender<Vec<IpAddr>>),
    Forget(Publisher),
}

/// The channels that the driver reads.
pub(crate) struct DriverInputs {
    pub(crate) inbound: mpsc::Receiver<Inbound>,
    pub(crate) replayed: mpsc::Receiver<Replayed>,
    pub(crate) monitor: mpsc::Receiver<MonitorRequest>,
}

pub(crate) struct Driver {
    settings: Arc<IngestSettings>,
    writer: Arc<dyn IndexWriter>,
    metrics: IngestMetrics,
    health: Arc<StoreHealth>,
    stop: CancellationToken,
    publishers: Publishers,
    limits: BatchLimits,
    appends: FuturesUnordered<BoxFuture<'static, FinishedAppend>>,
}

struct FinishedAppend {
    works: Vec<PublisherWork>,
    answer: Result<Appended, AppendError>,
    since: Instant,
}

impl Driver {
    pub(crate) fn new(
        settings: Arc<IngestSettings>,
        writer: Arc<dyn IndexWriter>,
        metrics: IngestMetrics,
        health: Arc<StoreHealth>,
        stop: CancellationToken,
        publishers: Publishers,
    ) -> Self {
        Self {
            limits: BatchLimits::new(settings.batch_messages),
            settings,
            writer,
            metrics,
            health,
            stop,
            publishers,
            appends: FuturesUnordered::new(),
        }
    }

    /// Runs until the queue is closed and everything in it has been appended.
    pub(crate) async fn run(mut self, mut inputs: DriverInputs) {
        let mut open = true;
        let (mut losses, mut check) = (self.writer.losses(), tokio::time::interval(LOSSES_CHECK));
        check.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);
        while open || !self.appends.is_empty() || self.publishers.has_ready() {
            if self.closed() && !open {
                return;
            }
            self.append_if_due();
            yield_if_slice_used();
            let room = !self.closed() && self.publishers.pending_bytes() < PENDING_BYTES;
            let due = self.publishers.due().filter(|_| self.may_append());
            tokio::select! {
                Some(end) = self.appends.next() => self.finish_append(end),
                _ = check.tick(), if open => {
                    if std::mem::replace(&mut losses, self.writer.losses()) != losses {
                        tracing::info!("the store may have lost batches; checking all publishers");
                        self.publishers.verify();
                    }
                }
                () = sleep_until(due), if due.is_some() => {}
                inbound = inputs.inbound.recv(), if open && room => match inbound {
                    Some(Inbound::Opened { connection, stream }) => {
                        self.publishers.opened(connection, stream.as_deref());
                    }
                    Some(Inbound::Replaced(endpoint)) => self.publishers.replaced(&endpoint),
                    Some(Inbound::Live(live)) => self.publishers.live(*live),
                    Some(Inbound::Closed { connection }) => self.publishers.closed(connection),
                    None => open = false,
                },
                Some(replayed) = inputs.replayed.recv(), if room => {
                    self.publishers.replayed(replayed);
                }
                Some(request) = inputs.monitor.recv() => match request {
                    MonitorRequest::Publishers(answer) => {
                        answer.send(self.publishers.views()).ok();
                    }
                    MonitorRequest::SilentPeers(answer) => {
                        answer.send(self.publishers.silent_peers()).ok();
                    }
                    MonitorRequest::Forget(publisher) => self.publishers.forget(&publisher),
                },
                () = self.stop.cancelled(), if open && !room && self.closed() => open = false,
            }
        }
    }

    fn closed(&self) -> bool {
        self.health.closed.load(Ordering::Relaxed)
    }

    fn may_append(&self) -> bool {
        self.appends.len() < APPENDS
    }

    /// Starts an append if [`APPENDS`] allows one more and the batch is large or old enough.
    fn append_if_due(&mut self) {
        if !self.may_append() || !self.publishers.has_ready() || self.closed() {
            return;
        }
        let full = self.publishers.pending_bytes() >= self.limits.bytes;
        let early = |due| Instant::now() < due;
        if !full && self.publishers.due().is_some_and(early) {
            return;
        }
        let (batch, works) = self.publishers.take_batch(self.limits);
        if batch.commands.is_empty() {
            return;
        }
        self.metrics.batch_messages.observe(messages(&works) as f64);
        let appending = append_until_known(
            Arc::clone(&self.writer),
            batch,
            self.settings.backoff,
            Arc::clone(&self.health),
            self.metrics.clone(),
        );
        let since = Instant::now();
        // A separate task makes progress while the driver translates messages.
        let answer = tokio::spawn(appending);
        self.appends.push(Box::pin(async move {
            let answer = answer.await.unwrap_or_else(|error| {
                Err(AppendError::Closed {
                    reason: format!("append task ended: {error}"),
                })
            });
            FinishedAppend {
                works,
                answer,
                since,
            }
        }));
    }

    /// Passes the outcome of each command to its publisher.
    fn finish_append(&mut self, end: FinishedAppend) {
        let seconds = end.since.elapsed().as_secs_f64();
        self.metrics.append_seconds.observe(seconds);
        match end.answer {
            Ok(appended) => {
                self.metrics.appends.add("done", 1);
                let mut outcomes = appended.outcomes.into_iter();
                for work in end.works {
                    match outcomes.next() {
                        Some(outcome) => self.publishers.done(work, &outcome),
                        None => self.publishers.put_back(work),
                    }
                }
            }
            Err(error) => {
                self.metrics.appends.add("failed", 1);
                self.finish_failed(end.works, &error);
            }
        }
    }

    fn finish_failed(&mut self, mut works: Vec<PublisherWork>, error: &AppendError) {
        let source = error as &dyn std::error::Error;
        if !matches!(error, AppendError::TooLarge { .. }) {
            tracing::error!(error = source, "the store takes no more batches");
            self.health.closed.store(true, Ordering::Relaxed);
        } else if messages(&works) <= 1 {
            tracing::error!(error = source, "one message exceeds what the store takes");
            self.metrics.messages.add("too_large", 1);
            for (_, work) in &mut works {
                if let Work::Messages(messages) = work {
                    messages
                        .iter_mut()
                        .for_each(PendingMessage::make_unreadable);
                }
            }
        } else {
            tracing::warn!(error = source, "splitting batches");
            self.limits.halve();
        }
        for work in works {
            self.publishers.put_back(work);
        }
    }
}

fn messages(works: &[PublisherWork]) -> usize {
    works.iter().map(|(_, work)| work.messages().len()).sum()
}

async fn sleep_until(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}
