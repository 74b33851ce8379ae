//! The ingestor's main loop. This one task owns all publishers' state, takes decoded messages from
//! the connections' queue, and appends them to the store in batches.
//!
//! Several appends are in flight at a time, so that a message need not wait until an earlier one is
//! durable. A publisher is in at most one of them, and its further messages collect in its
//! sequencer. A connection that has used up its share stops reading its socket. When too many bytes
//! are pending in all, the driver stops reading the queue.

use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use indexer_store::{AppendError, Appended, IndexWriter, RENEWAL_INTERVAL};
use proto_model::{Batch, Command, LeaseTable, Publisher};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::append::{BatchLimits, StoreHealth, append_until_known};
use crate::lease::EngineOwnerLeases;
use crate::metrics::IngestMetrics;
use crate::order::Work;
use crate::publishers::{
    IdleCursorCheckResult, PendingCursorCheck, PublisherStatusSnapshot, PublisherWork, Publishers,
};
use crate::random;
use crate::receive::queue::{ConnectionEvent, IngestThreadYielder};
use crate::replay::ReplayUpdateEnvelope;
use crate::settings::{IngestSettings, ModelSettings};

/// The driver stops reading the queue at this many estimated bytes of pending messages.
const PENDING_BYTES: usize = 32 << 20;

/// An embedded store gets a batch as soon as this much is pending. A batch costs it little, and a small
/// one passes the state and the scorer while it is still in the processor's cache.
const EMBEDDED_BATCH_BYTES: usize = 8 << 10;

/// Most appends in flight, besides those that renew the lease or check cursors.
const APPENDS: usize = 4;

/// After this many messages from the queue, the driver looks at its other inputs.
const INBOUND_AT_ONCE: usize = 32;

/// Most checks of idle engines at a time.
const IDLE_CHECKS: usize = 256;

/// What an [`IngestorMonitor`](crate::IngestorMonitor) asks.
pub(crate) enum DriverRequest {
    Publishers(oneshot::Sender<Vec<PublisherStatusSnapshot>>),
    SilentHosts(oneshot::Sender<Vec<IpAddr>>),
    Absent(oneshot::Sender<Vec<Publisher>>),
    HeardIdle(oneshot::Sender<Vec<Publisher>>),
    Forget(Publisher),
    MayBeHeardElsewhere(Publisher, oneshot::Sender<bool>),
    SetModels(Vec<ModelSettings>),
    /// The sender is dropped when the ingestor may stop.
    Leave(oneshot::Sender<()>),
}

/// The channels that the driver reads.
pub(crate) struct DriverReceivers {
    pub(crate) inbound: mpsc::Receiver<ConnectionEvent>,
    pub(crate) replayed: mpsc::Receiver<ReplayUpdateEnvelope>,
    pub(crate) monitor: mpsc::Receiver<DriverRequest>,
}

pub(crate) struct IngestDriver {
    settings: Arc<IngestSettings>,
    writer: Arc<dyn IndexWriter>,
    metrics: IngestMetrics,
    health: Arc<StoreHealth>,
    stop: CancellationToken,
    publishers: Publishers,
    limits: BatchLimits,
    appends: FuturesUnordered<BoxFuture<'static, FinishedAppend>>,
    /// Those of `appends` that have more than a renewal and cursor checks.
    appends_with_work: usize,
    /// Whether the last renewal was in a batch that the store found too large.
    renews_alone: bool,
    idle_checks: FuturesUnordered<BoxFuture<'static, IdleCursorCheckResult>>,
    division: watch::Sender<EngineOwnerLeases>,
    leaving: Option<oneshot::Sender<()>>,
}

struct FinishedAppend {
    works: Vec<PublisherWork>,
    /// Their commands follow those of `works`.
    checks: Vec<PendingCursorCheck>,
    has_renewal: bool,
    answer: Result<Appended, AppendError>,
    started_at: Instant,
}

impl IngestDriver {
    pub(crate) fn new(
        settings: Arc<IngestSettings>,
        writer: Arc<dyn IndexWriter>,
        metrics: IngestMetrics,
        health: Arc<StoreHealth>,
        stop: CancellationToken,
        publishers: Publishers,
        division: watch::Sender<EngineOwnerLeases>,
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
            appends_with_work: 0,
            renews_alone: false,
            idle_checks: FuturesUnordered::new(),
            division,
            leaving: None,
        }
    }

    /// Runs until the queue is closed and everything in it has been appended.
    pub(crate) async fn run(mut self, mut inputs: DriverReceivers) {
        let mut is_queue_open = true;
        let time_slice = IngestThreadYielder::new(&self.settings);
        let mut batch_timer = pin!(tokio::time::sleep_until(Instant::now()));
        let mut upkeep = tokio::time::interval(RENEWAL_INTERVAL);
        upkeep.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        while is_queue_open || self.has_work() {
            if self.is_store_closed() && !is_queue_open {
                return;
            }
            self.append_if_due();
            time_slice.yield_if_used();

            let has_capacity =
                !self.is_store_closed() && self.publishers.pending_bytes() < PENDING_BYTES;
            let due = self.next_due();

            // Setting a timer takes the runtime's lock, so it is set once for each batch.
            if let Some(due) = due.filter(|due| *due != batch_timer.deadline()) {
                batch_timer.as_mut().reset(due);
            }

            random::select! {
                Some(finished) = self.appends.next() => self.finish_append(finished),
                _ = upkeep.tick(), if is_queue_open => self.publishers.want_renewal(),
                Some(check) = self.idle_checks.next() => self.publishers.finish_idle_check(&check),
                () = &mut batch_timer, if due.is_some() => {}
                inbound = inputs.inbound.recv(), if is_queue_open && has_capacity => match inbound {
                    Some(inbound) => self.handle_waiting(inbound, &mut inputs.inbound),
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

        // If this fails, idle engines are only `suspect` until their next message.
        if let Some(renewal) = self.publishers.final_renewal() {
            let batch = Batch {
                commands: vec![Command::RenewLease(renewal)],
            };
            let appending = self.writer.append(&batch);
            tokio::time::timeout(RENEWAL_INTERVAL, appending).await.ok();
        }
    }

    /// Handles `first` and the entries that wait behind it, until they fill a batch.
    fn handle_waiting(
        &mut self,
        first: ConnectionEvent,
        queue: &mut mpsc::Receiver<ConnectionEvent>,
    ) {
        let mut handled = first.messages();
        self.handle_inbound(first);

        while handled < INBOUND_AT_ONCE
            && !self.is_batch_worthwhile()
            && let Ok(inbound) = queue.try_recv()
        {
            handled += inbound.messages();
            self.handle_inbound(inbound);
        }
    }

    fn handle_inbound(&mut self, inbound: ConnectionEvent) {
        match inbound {
            ConnectionEvent::Opened {
                connection,
                stream,
                time,
            } => self.publishers.opened(connection, stream.as_deref(), time),
            ConnectionEvent::Alive {
                connection,
                time,
                does_replay_work,
            } => {
                self.publishers.alive(connection, time);
                let answer = self.publishers.does_replay_work(connection);
                does_replay_work.store(answer, Ordering::Relaxed);
            }
            ConnectionEvent::Replaced {
                endpoint,
                earlier_run_seen_at,
            } => self.publishers.replaced(&endpoint, earlier_run_seen_at),
            ConnectionEvent::Misnamed(publisher) => self.publishers.misnamed(*publisher),
            ConnectionEvent::Live(burst) => self.publishers.live(burst),
            ConnectionEvent::Closed {
                connection,
                is_drained,
            } => self.publishers.closed(connection, is_drained),
        }
    }

    fn answer_monitor(&mut self, request: DriverRequest) {
        match request {
            DriverRequest::Publishers(answer) => {
                answer.send(self.publishers.views()).ok();
            }
            DriverRequest::SilentHosts(answer) => {
                answer.send(self.publishers.silent_hosts()).ok();
            }
            DriverRequest::Absent(answer) => {
                answer.send(self.publishers.absent()).ok();
            }
            DriverRequest::HeardIdle(answer) => {
                answer.send(self.publishers.heard_idle_publishers()).ok();
            }
            DriverRequest::MayBeHeardElsewhere(publisher, answer) => {
                let may_be_heard = self.publishers.may_be_heard_elsewhere(&publisher);
                answer.send(may_be_heard).ok();
            }
            DriverRequest::Forget(publisher) => self.publishers.forget(&publisher),
            DriverRequest::SetModels(models) => self.publishers.set_models(&models),
            DriverRequest::Leave(answer) => {
                self.publishers.leave();
                self.leaving = Some(answer);
            }
        }
    }

    fn is_store_closed(&self) -> bool {
        self.health.closed.load(Ordering::Relaxed)
    }

    fn has_work(&self) -> bool {
        self.appends_with_work > 0 || self.publishers.has_ready() || self.publishers.has_waiting()
    }

    /// Whether so much is pending that waiting for more would gain nothing.
    fn is_batch_worthwhile(&self) -> bool {
        let pending = self.publishers.pending_bytes();
        pending >= self.limits.bytes || (self.settings.is_alone && pending >= EMBEDDED_BATCH_BYTES)
    }

    fn may_append(&self) -> bool {
        self.appends_with_work < APPENDS
    }

    /// When the next append is to start, if nothing else happens.
    fn next_due(&self) -> Option<Instant> {
        if self.is_store_closed() {
            return None;
        }

        let batch = self.publishers.due().filter(|_| self.may_append());
        batch.into_iter().chain(self.publishers.renewal_due()).min()
    }

    /// Starts an append if the lease is to be renewed, or if [`APPENDS`] allows one more and the
    /// batch is large or old enough.
    fn append_if_due(&mut self) {
        if self.is_store_closed() {
            return;
        }

        let is_past = |due: Instant| due <= Instant::now();
        if self.publishers.renewal_due().is_some_and(is_past) {
            return self.append_with_renewal();
        }

        let is_due = || self.is_batch_worthwhile() || self.publishers.due().is_none_or(is_past);
        if self.may_append() && self.publishers.has_ready() && is_due() {
            let (batch, works) = self.publishers.take_batch(self.limits, false);
            if !works.is_empty() {
                self.start_append(batch, works, Vec::new());
            }
        }
    }

    /// A renewal shares its batch only with cursor checks and with publishers that wait for it, so
    /// that no large batch delays it.
    fn append_with_renewal(&mut self) {
        let is_alone = std::mem::take(&mut self.renews_alone);
        let checks = self.start_cursor_checks(!is_alone && self.publishers.is_lease_established());
        let (mut batch, works) = if !is_alone && self.publishers.can_share_renewal() {
            self.publishers.release_waiting();
            self.publishers.take_batch(self.limits, true)
        } else {
            Default::default()
        };

        let renewal = self.publishers.renewal(&works);
        batch
            .commands
            .extend(checks.iter().map(PendingCursorCheck::command));
        batch.commands.push(Command::RenewLease(renewal));
        self.start_append(batch, works, checks);
    }

    /// Returns the due checks that fit into the renewal's batch, if that `may_share`. The others get
    /// batches of their own, unless the last such batches are still in flight.
    fn start_cursor_checks(&mut self, may_share: bool) -> Vec<PendingCursorCheck> {
        let per_batch = self.limits.cursor_checks();
        let mut due = self.publishers.due_cursor_checks().into_iter().peekable();
        let shared = due
            .by_ref()
            .take(if may_share { per_batch } else { 0 })
            .collect();

        let are_checks_in_flight = self.appends.len() > self.appends_with_work;
        while !are_checks_in_flight && due.peek().is_some() {
            let checks: Vec<_> = due.by_ref().take(per_batch).collect();
            let commands = checks.iter().map(PendingCursorCheck::command).collect();
            self.start_append(Batch { commands }, Vec::new(), checks);
        }
        shared
    }

    fn start_append(
        &mut self,
        batch: Batch,
        works: Vec<PublisherWork>,
        checks: Vec<PendingCursorCheck>,
    ) {
        let has_renewal = batch.renewal().is_some();
        if !works.is_empty() {
            self.appends_with_work += 1;
            let messages = message_count(&works) as f64;
            self.metrics.batch_messages.observe(messages);
        }

        let writer = Arc::clone(&self.writer);
        let backoff = self.settings.backoff;
        let health = Arc::clone(&self.health);
        let appends = self.metrics.appends.clone();
        let started_at = Instant::now();

        // A separate task makes progress while the driver translates messages.
        let task = tokio::spawn(async move {
            let answer = append_until_known(&*writer, &batch, backoff, &health, &appends).await;
            (answer, batch)
        });

        self.appends.push(Box::pin(async move {
            let (answer, works) = match task.await {
                Ok((answer, batch)) => (answer, restore_works(works, batch)),
                // The changes are gone with the task, but a closed store gets no further batch.
                Err(error) => {
                    let reason = format!("append task ended: {error}");
                    (Err(AppendError::Closed { reason }), works)
                }
            };
            FinishedAppend {
                works,
                checks,
                has_renewal,
                answer,
                started_at,
            }
        }));
    }

    /// Passes the outcome of each command to its publisher.
    fn finish_append(&mut self, finished: FinishedAppend) {
        let seconds = finished.started_at.elapsed().as_secs_f64();
        self.metrics.append_seconds.observe(seconds);

        if !finished.works.is_empty() {
            self.appends_with_work -= 1;
        }

        let has_checks = !finished.checks.is_empty();
        match finished.answer {
            Ok(Appended { leases: None, .. }) if finished.has_renewal => {
                let reason = "its answer to the ingestor's lease has no leases".to_owned();
                self.finish_failed(finished.works, &AppendError::Closed { reason });
            }
            Ok(appended) => {
                self.metrics.appends.add("done", 1);
                let mut outcomes = appended.outcomes.into_iter();
                for work in finished.works {
                    match outcomes.next() {
                        Some(outcome) => self.publishers.done(work, &outcome),
                        None => self.publishers.put_back(work),
                    }
                }
                for (check, outcome) in finished.checks.iter().zip(outcomes) {
                    self.publishers.finish_cursor_check(check, outcome.cursor);
                }
                if let Some(table) = appended.leases.filter(|_| finished.has_renewal) {
                    self.finish_renewal(table);
                }
            }
            // Work and renewal are tried again apart, which shows which of them is too large.
            Err(AppendError::TooLarge { .. })
                if finished.has_renewal && (has_checks || !finished.works.is_empty()) =>
            {
                self.renews_alone = true;
                self.publishers.repeat_renewal();
                for work in finished.works {
                    self.publishers.put_back(work);
                }
            }
            Err(AppendError::TooLarge { .. }) if has_checks => self.limits.halve(),
            // A renewal cannot be split, and nothing works without it.
            Err(error @ AppendError::TooLarge { .. }) if finished.has_renewal => {
                let reason = format!("the ingestor's lease does not fit: {error}");
                self.finish_failed(finished.works, &AppendError::Closed { reason });
            }
            Err(error) => self.finish_failed(finished.works, &error),
        }
    }

    fn finish_renewal(&mut self, table: LeaseTable) {
        self.publishers.renewed(table);

        let limit = IDLE_CHECKS - self.idle_checks.len();
        let checks = self.publishers.start_idle_checks(&self.writer, limit);
        self.idle_checks.extend(checks);

        let division = self.publishers.division();
        if *self.division.borrow() != division {
            self.division.send_replace(division);
        }
        if self.publishers.is_handed_over() {
            self.leaving = None;
        }
    }

    fn finish_failed(&mut self, mut works: Vec<PublisherWork>, error: &AppendError) {
        self.metrics.appends.add("failed", 1);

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

/// The batch has a command for each work, in the same order.
fn restore_works(works: Vec<PublisherWork>, batch: Batch) -> Vec<PublisherWork> {
    let pairs = works.into_iter().zip(batch.commands);
    pairs
        .map(|((publisher, work), command)| (publisher, work.restored_from(command)))
        .collect()
}

fn message_count(works: &[PublisherWork]) -> usize {
    works.iter().map(|(_, work)| work.messages().len()).sum()
}
