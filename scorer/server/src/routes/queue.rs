//! The queue of commands for one store.
//!
//! A single command would cost a whole commit of the store's log, so the commands of concurrent
//! calls are batched. Two batches may be in flight, which is enough to keep a store busy.

use std::sync::Arc;
use std::time::Duration;

use common_server::long_waits::LongWaitLimiter;
use indexer_store::{Appended, Backoff, IndexWriter};
use proto_model::{Batch, Command, Revision};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout_at};
use tokio_util::sync::CancellationToken;

use super::error::RouteError;
use crate::metrics::{GaugeGuard, RouteMetrics};

const QUEUED_MAX: usize = 4096;

/// Limit on the bytes of queued and in-flight commands.
const BYTES_MAX: usize = 8 << 20;

const BATCH_MAX: usize = 256;

/// A batch is full once it has this many bytes.
const BATCH_BYTES: usize = 1 << 20;

/// How long a command waits for others to join its batch.
const GATHER: Duration = Duration::from_millis(1);

const BATCHES_IN_FLIGHT: usize = 2;

/// The bytes that are counted for a command beside its keys.
const COMMAND_BYTES: usize = 256;

#[derive(Debug)]
pub(super) struct StoreCommandQueue {
    jobs: mpsc::Sender<QueuedCommand>,
    bytes: Arc<Semaphore>,
    callers: LongWaitLimiter,
    metrics: RouteMetrics,
}

pub(super) struct QueueWorker {
    jobs: mpsc::Receiver<QueuedCommand>,
    metrics: RouteMetrics,
}

struct QueuedCommand {
    command: Command,
    weight: usize,
    waiting: WaitingCall,
}

/// The call that waits for a command.
struct WaitingCall {
    until: Instant,
    done: oneshot::Sender<Result<Revision, RouteError>>,
    /// The command's share of the byte limit and of the queue gauge.
    _reservation: (OwnedSemaphorePermit, GaugeGuard),
}

pub(super) fn queue(
    long_waits_max: usize,
    metrics: RouteMetrics,
) -> (StoreCommandQueue, QueueWorker) {
    let (sender, receiver) = mpsc::channel(QUEUED_MAX);
    let queue = StoreCommandQueue {
        jobs: sender,
        bytes: Arc::new(Semaphore::new(BYTES_MAX)),
        callers: LongWaitLimiter::new(long_waits_max),
        metrics: metrics.clone(),
    };
    let work = QueueWorker {
        jobs: receiver,
        metrics,
    };
    (queue, work)
}

impl StoreCommandQueue {
    /// As [`append`](Self::append), for a call that holds a connection or a stream while it waits.
    pub(super) async fn append_for_caller(
        &self,
        command: Command,
        until: Instant,
    ) -> Result<Revision, RouteError> {
        let appended = self.callers.run(self.append(command, until)).await;
        appended.unwrap_or(Err(RouteError::Stalled))
    }

    /// Appends a command as part of a batch. Returns once the store has it.
    pub(super) async fn append(
        &self,
        command: Command,
        until: Instant,
    ) -> Result<Revision, RouteError> {
        let weight = weight(&command);
        let permits = u32::try_from(weight).unwrap_or(u32::MAX);
        let reserved = Arc::clone(&self.bytes)
            .try_acquire_many_owned(permits)
            .map_err(|_| RouteError::Full { what: "8 MiB" })?;

        let (done, answer) = oneshot::channel();
        let job = QueuedCommand {
            command,
            weight,
            waiting: WaitingCall {
                until,
                done,
                _reservation: (reserved, self.metrics.queued()),
            },
        };
        self.jobs.try_send(job).map_err(|refused| match refused {
            TrySendError::Full(_) => RouteError::Full {
                what: "4096 commands",
            },
            TrySendError::Closed(_) => RouteError::Stopping,
        })?;

        match timeout_at(until, answer).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => Err(RouteError::Stopping),
            Err(_) => Err(RouteError::Timeout),
        }
    }
}

fn weight(command: &Command) -> usize {
    match command {
        Command::RouteRecorded(route) => COMMAND_BYTES + route.keys.len() * size_of::<u64>(),
        Command::Answer(answer) => {
            COMMAND_BYTES + (answer.keys.len() + answer.hashes.len()) * size_of::<u64>()
        }
        _ => COMMAND_BYTES,
    }
}

impl QueueWorker {
    /// Appends queued commands until `stop`, then drains the queue.
    pub(super) async fn run(mut self, writer: Arc<dyn IndexWriter>, stop: CancellationToken) {
        let batch_permits = Arc::new(Semaphore::new(BATCHES_IN_FLIGHT));
        let mut in_flight = JoinSet::new();

        // While all permits are taken, commands accumulate in the queue.
        while let Ok(permit) = Arc::clone(&batch_permits).acquire_owned().await {
            let first = tokio::select! {
                biased;
                first = self.jobs.recv() => first,
                () = stop.cancelled(), if !self.jobs.is_closed() => {
                    self.jobs.close();
                    self.jobs.recv().await
                }
            };
            let Some(first) = first else { break };
            let jobs = self.gather(first).await;

            let writer = Arc::clone(&writer);
            let metrics = self.metrics.clone();
            in_flight.spawn(async move {
                let _permit = permit;
                append(writer.as_ref(), jobs, &metrics).await;
            });
            while in_flight.try_join_next().is_some() {}
        }

        in_flight.join_all().await;
    }

    /// Collects a batch: `first` and the commands that arrive within [`GATHER`].
    async fn gather(&mut self, first: QueuedCommand) -> Vec<QueuedCommand> {
        let until = Instant::now() + GATHER;
        let mut bytes = first.weight;
        let mut jobs = vec![first];
        while jobs.len() < BATCH_MAX && bytes < BATCH_BYTES {
            let Ok(Some(job)) = timeout_at(until, self.jobs.recv()).await else {
                break;
            };
            bytes += job.weight;
            jobs.push(job);
        }
        jobs
    }
}

const BACKOFF: Backoff = Backoff {
    min: Duration::from_millis(10),
    max: Duration::from_millis(250),
};

/// A try that begins with less time left would end after the caller's deadline, since timers fire late.
const TRY_TIME_MIN: Duration = Duration::from_millis(10);

/// Appends the batch, and retries while the error is retryable and some caller's deadline has not
/// passed. Retrying the same batch is safe, because its commands are idempotent.
async fn append(writer: &dyn IndexWriter, jobs: Vec<QueuedCommand>, metrics: &RouteMetrics) {
    // A call that has had its reply becomes `None`, so that the others keep their commands' indexes.
    let (commands, mut waiting): (Vec<_>, Vec<_>) = jobs
        .into_iter()
        .map(|job| (job.command, Some(job.waiting)))
        .unzip();
    let batch = Batch { commands };

    let mut failures = 0;
    loop {
        let error = match writer.append(&batch).await {
            Ok(appended) => {
                metrics.appended("ok");
                return reply(waiting, &appended);
            }
            Err(error) => error,
        };
        metrics.appended("failed");
        failures += 1;

        let pause = BACKOFF.delay(failures);
        let next_reply = Instant::now() + pause + TRY_TIME_MIN;
        let is_final = !error.retryable();
        for call in &mut waiting {
            // Reply before the caller's deadline, so that the caller learns the cause.
            if let Some(late) = call.take_if(|waiting| is_final || waiting.until <= next_reply) {
                let failure = RouteError::StoreFailed(error.to_string());
                let _ = late.done.send(Err(failure));
            }
        }

        if waiting.iter().all(Option::is_none) {
            tracing::warn!(%error, "routes could not be recorded");
            return;
        }
        tokio::time::sleep(pause).await;
    }
}

/// Sends each caller that still waits the outcome of its command.
fn reply(waiting: Vec<Option<WaitingCall>>, appended: &Appended) {
    for (call, outcome) in waiting.into_iter().zip(&appended.outcomes) {
        if let Some(waiting) = call {
            let _ = waiting.done.send(match outcome.refused {
                None => Ok(appended.revision),
                Some(refusal) => Err(refusal.into()),
            });
        }
    }
}
