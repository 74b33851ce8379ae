//! What waits to be appended to one store.
//!
//! A command alone would cost a round of the store's log. So commands of
//! concurrent calls are gathered into batches, and while one batch is under way
//! the next may be: two are enough to keep a store busy.

use std::sync::Arc;
use std::time::{Duration, Instant};

use indexer_store::{Appended, Backoff, IndexWriter};
use proto_model::{Batch, Command, Revision};
use tokio::sync::mpsc::error::TrySendError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout_at;
use tokio_util::sync::CancellationToken;

use super::RouteError;
use crate::metrics::{GaugeGuard, RouteMetrics};

const QUEUED_MAX: usize = 4096;

/// Bytes of commands that may wait or be under way.
const BYTES_MAX: usize = 8 << 20;

const BATCH_MAX: usize = 256;

/// Bytes from which on a batch is full.
const BATCH_BYTES: usize = 1 << 20;

/// How long a command may wait for others to be appended with it.
const GATHER: Duration = Duration::from_millis(1);

const UNDER_WAY: usize = 2;

const COMMAND_BYTES: usize = 256;

#[derive(Debug)]
pub(super) struct Queue {
    jobs: mpsc::Sender<Job>,
    bytes: Arc<Semaphore>,
    metrics: RouteMetrics,
}

pub(super) struct QueueWorker {
    jobs: mpsc::Receiver<Job>,
    metrics: RouteMetrics,
}

struct Job {
    command: Command,
    weight: usize,
    waiting: WaitingCall,
}

/// The call that waits for a command.
struct WaitingCall {
    until: Instant,
    done: oneshot::Sender<Result<Revision, RouteError>>,
    /// What the command takes of the bounds.
    _room: (OwnedSemaphorePermit, GaugeGuard),
}

pub(super) fn queue(metrics: RouteMetrics) -> (Queue, QueueWorker) {
    let (sender, receiver) = mpsc::channel(QUEUED_MAX);
    let queue = Queue {
        jobs: sender,
        bytes: Arc::new(Semaphore::new(BYTES_MAX)),
        metrics: metrics.clone(),
    };
    let work = QueueWorker {
        jobs: receiver,
        metrics,
    };
    (queue, work)
}

impl Queue {
    /// Appends a command with others; answers once the store has it.
    pub(super) async fn append(
        &self,
        command: Command,
        until: Instant,
    ) -> Result<Revision, RouteError> {
        let weight = weight(&command);
        let permits = u32::try_from(weight).unwrap_or(u32::MAX);
        let room = Arc::clone(&self.bytes).try_acquire_many_owned(permits);
        let room = room.map_err(|_| RouteError::Full { what: "8 MiB" })?;
        let (done, answer) = oneshot::channel();
        let job = Job {
            command,
            weight,
            waiting: WaitingCall {
                until,
                done,
                _room: (room, self.metrics.queued()),
            },
        };
        self.jobs.try_send(job).map_err(|refused| match refused {
            TrySendError::Full(_) => RouteError::Full {
                what: "4096 commands",
            },
            TrySendError::Closed(_) => RouteError::Stopping,
        })?;
        match timeout_at(until.into(), answer).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(_)) => Err(RouteError::Stopping),
            Err(_) => Err(RouteError::Late),
        }
    }
}

fn weight(command: &Command) -> usize {
    match command {
        Command::RouteRecorded(route) => COMMAND_BYTES + route.keys.len() * size_of::<u64>(),
        _ => COMMAND_BYTES,
    }
}

impl QueueWorker {
    /// Appends what is queued until `stop`, then what was queued before it.
    pub(super) async fn run(mut self, writer: Arc<dyn IndexWriter>, stop: CancellationToken) {
        let places = Arc::new(Semaphore::new(UNDER_WAY));
        let mut under_way = JoinSet::new();
        // While both places are taken, commands gather in the queue.
        while let Ok(place) = Arc::clone(&places).acquire_owned().await {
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
            under_way.spawn(async move {
                let _place = place;
                append(writer.as_ref(), jobs, &metrics).await;
            });
            while under_way.try_join_next().is_some() {}
        }
        under_way.join_all().await;
    }

    /// The first command and those that follow it at once.
    async fn gather(&mut self, first: Job) -> Vec<Job> {
        let until = tokio::time::Instant::now() + GATHER;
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

/// Appends the batch, again and again while the store may still take it and
/// somebody's deadline is ahead. The same batch each time: its commands change
/// nothing when they are applied twice.
async fn append(writer: &dyn IndexWriter, jobs: Vec<Job>, metrics: &RouteMetrics) {
    let jobs = jobs.into_iter();
    let jobs = jobs.map(|job| (job.command, Some(job.waiting)));
    let (commands, mut waiting): (Vec<_>, Vec<_>) = jobs.unzip();
    let batch = Batch { commands };
    let mut failures = 0;
    loop {
        let error = match writer.append(&batch).await {
            Ok(appended) => {
                metrics.appended("ok");
                return tell(waiting, &appended);
            }
            Err(error) => error,
        };
        metrics.appended("failed");
        failures += 1;
        let pause = BACKOFF.delay(failures);
        let next = Instant::now() + pause;
        let last = !error.retryable();
        for place in &mut waiting {
            // Told before the caller gives up, so that it learns why.
            if let Some(late) = place.take_if(|waiting| last || waiting.until <= next) {
                let _ = late
                    .done
                    .send(Err(RouteError::StoreAway(error.to_string())));
            }
        }
        if waiting.iter().all(Option::is_none) {
            tracing::warn!(%error, "routes could not be recorded");
            return;
        }
        tokio::time::sleep(pause).await;
    }
}

/// Callers that have left get no answer.
fn tell(waiting: Vec<Option<WaitingCall>>, appended: &Appended) {
    for (place, outcome) in waiting.into_iter().zip(&appended.outcomes) {
        if let Some(waiting) = place {
            let _ = waiting.done.send(match outcome.refused {
                None => Ok(appended.revision),
                Some(refusal) => Err(refusal.into()),
            });
        }
    }
}
