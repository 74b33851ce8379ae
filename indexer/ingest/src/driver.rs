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

use crate::PublisherView;
use crate::append::{BatchLimits, StoreHealth, append_until_known};
use crate::metrics::IngestMetrics;
use crate::order::Work;
use crate::publishers::{PublisherWork, Publishers};
use crate::receive::queue::{Inbound, yield_if_slice_used};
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
    SilentHosts(oneshot::Sender<Vec<IpAddr>>),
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
    started_at: Instant,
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
        let mut is_queue_open = true;
        let mut known_losses = self.writer.losses();
        let mut losses_check = tokio::time::interval(LOSSES_CHECK);
        losses_check.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        while is_queue_open || !self.appends.is_empty() || self.publishers.has_ready() {
            if self.is_store_closed() && !is_queue_open {
                return;
            }
            self.append_if_due();
            yield_if_slice_used();

            let has_capacity =
                !self.is_store_closed() && self.publishers.pending_bytes() < PENDING_BYTES;
            let due = if self.may_append() {
                self.publishers.due()
            } else {
                None
            };

            tokio::select! {
                Some(finished) = self.appends.next() => self.finish_append(finished),
                _ = losses_check.tick(), if is_queue_open => {
                    let losses = self.writer.losses();
                    if losses != known_losses {
                        known_losses = losses;
                        tracing::info!("the store may have lost batches; checking all publishers");
                        self.publishers.verify();
                    }
                }
                () = sleep_until(due), if due.is_some() => {}
                inbound = inputs.inbound.recv(), if is_queue_open && has_capacity => match inbound {
                    Some(inbound) => self.handle_inbound(inbound),
                    None => is_queue_open = false,
                },
                Some(replayed) = inputs.replayed.recv(), if has_capacity => {
                    self.publishers.replayed(replayed);
                }
                Some(request) = inputs.monitor.recv() => self.answer_monitor(request),
                // With a closed store the queue is not read, so its end would never be seen.
                () = self.stop.cancelled(),
                    if is_queue_open && !has_capacity && self.is_store_closed() =>
                {
                    is_queue_open = false;
                }
            }
        }
    }

    fn handle_inbound(&mut self, inbound: Inbound) {
        match inbound {
            Inbound::Opened { connection, stream } => {
                self.publishers.opened(connection, stream.as_deref());
            }
            Inbound::Replaced(endpoint) => self.publishers.replaced(&endpoint),
            Inbound::Live(live) => self.publishers.live(*live),
            Inbound::Closed { connection } => self.publishers.closed(connection),
        }
    }

    fn answer_monitor(&mut self, request: MonitorRequest) {
        match request {
            MonitorRequest::Publishers(answer) => {
                answer.send(self.publishers.views()).ok();
            }
            MonitorRequest::SilentHosts(answer) => {
                answer.send(self.publishers.silent_hosts()).ok();
            }
            MonitorRequest::Forget(publisher) => self.publishers.forget(&publisher),
        }
    }

    fn is_store_closed(&self) -> bool {
        self.health.closed.load(Ordering::Relaxed)
    }

    fn may_append(&self) -> bool {
        self.appends.len() < APPENDS
    }

    /// Starts an append if [`APPENDS`] allows one more and the batch is large or old enough.
    fn append_if_due(&mut self) {
        if !self.may_append() || !self.publishers.has_ready() || self.is_store_closed() {
            return;
        }
        let is_full = self.publishers.pending_bytes() >= self.limits.bytes;
        if !is_full
            && self
                .publishers
                .due()
                .is_some_and(|due| Instant::now() < due)
        {
            return;
        }

        let (batch, works) = self.publishers.take_batch(self.limits);
        if batch.commands.is_empty() {
            return;
        }
        self.metrics
            .batch_messages
            .observe(message_count(&works) as f64);

        let appending = append_until_known(
            Arc::clone(&self.writer),
            batch,
            self.settings.backoff,
            Arc::clone(&self.health),
            self.metrics.clone(),
        );
        let started_at = Instant::now();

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
                started_at,
            }
        }));
    }

    /// Passes the outcome of each command to its publisher.
    fn finish_append(&mut self, finished: FinishedAppend) {
        let seconds = finished.started_at.elapsed().as_secs_f64();
        self.metrics.append_seconds.observe(seconds);

        match finished.answer {
            Ok(appended) => {
                self.metrics.appends.add("done", 1);
                let mut outcomes = appended.outcomes.into_iter();
                for work in finished.works {
                    match outcomes.next() {
                        Some(outcome) => self.publishers.done(work, &outcome),
                        None => self.publishers.put_back(work),
                    }
                }
            }
            Err(error) => {
                self.metrics.appends.add("failed", 1);
                self.finish_failed(finished.works, &error);
            }
        }
    }

    fn finish_failed(&mut self, mut works: Vec<PublisherWork>, error: &AppendError) {
        let source = error as &dyn std::error::Error;
        if !matches!(error, AppendError::TooLarge { .. }) {
            tracing::error!(error = source, "the store takes no more batches");
            self.health.closed.store(true, Ordering::Relaxed);
        } else if message_count(&works) <= 1 {
            tracing::error!(error = source, "one message exceeds what the store takes");
            self.metrics.messages.add("too_large", 1);
            for (_, work) in &mut works {
                if let Work::Messages(messages) = work {
                    for message in messages {
                        message.make_unreadable();
                    }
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

fn message_count(works: &[PublisherWork]) -> usize {
    works.iter().map(|(_, work)| work.messages().len()).sum()
}

async fn sleep_until(due: Option<Instant>) {
    match due {
        Some(due) => tokio::time::sleep_until(due).await,
        None => std::future::pending().await,
    }
}
