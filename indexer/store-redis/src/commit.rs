//! Queues the batches to append, and commits them to Redis in groups, with one call of a Lua script
//! for each group. The script refuses the group if another writer has changed its publishers'
//! headers, which hold their positions in their event streams.
//!
//! ```text
//!  append ─▶ queue ─▶ group ─▶ check the order ──▶ script: compare, XADD, HSET
//!                                 ▲                  │ conflict with another writer
//!                                 └── new headers ◀──┘
//! ```
//!
//! One group is in flight at a time, so the stream has the order of the queue.
//!
//! Messages that the state will skip, such as duplicates, are stored without their changes, so a
//! batch that another writer has already appended costs few bytes.

use std::sync::Arc;
use std::time::Duration;

use indexer_store::{AppendError, Appended};
use proto_model::Batch;
use tokio::sync::{mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::epoch::HistoryMetadataAtOpen;
use crate::follow::StreamFollower;
use crate::group_commit::{EncodedBatch, GROUP_BATCHES, GROUP_BYTES, GroupCommitter};
use crate::link::MasterLink;
use crate::metrics::RedisMetrics;
use crate::settings::RedisSettings;
use crate::stored::encode_batch;

/// How often an idle writer checks whether Redis has lost its batches.
const IDLE_CHECK: Duration = Duration::from_secs(1);

/// A batch that waits for its commit.
struct QueuedBatch {
    encoded: EncodedBatch,
    deadline: Instant,
    reply: oneshot::Sender<Result<Appended, AppendError>>,
}

/// The sending end of the queue.
#[derive(Debug)]
pub(crate) struct CommitQueueSender {
    queue: mpsc::Sender<QueuedBatch>,
    timeout: Duration,
    closed: CancellationToken,
}

impl CommitQueueSender {
    /// Starts the commit task, which runs until `closed` is cancelled.
    pub(crate) fn start(
        settings: Arc<RedisSettings>,
        opened: HistoryMetadataAtOpen,
        link: MasterLink,
        follower: StreamFollower,
        metrics: RedisMetrics,
        closed: CancellationToken,
    ) -> Self {
        let (queue, batches) = mpsc::channel(settings.queue);
        let timeout = settings.append_timeout;

        let committer = GroupCommitter::new(settings, opened, link, follower, metrics);
        tokio::spawn(run(committer, batches, closed.clone()));

        Self {
            queue,
            timeout,
            closed,
        }
    }

    /// Commits one batch, together with other queued ones.
    pub(crate) async fn append(&self, batch: &Batch) -> Result<Appended, AppendError> {
        let payload = encode_batch(batch).map_err(AppendError::from)?;
        let deadline = Instant::now() + self.timeout;
        let (reply, answer) = oneshot::channel();
        let waiting = QueuedBatch {
            encoded: EncodedBatch {
                batch: batch.clone(),
                payload,
            },
            deadline,
            reply,
        };

        let answered = async {
            self.queue.send(waiting).await.map_err(|_| closed())?;
            answer.await.map_err(|_| closed())?
        };
        let late = || AppendError::Unavailable {
            reason: format!("no commit within {:?}", self.timeout),
        };

        tokio::select! {
            answered = tokio::time::timeout_at(deadline, answered) => {
                answered.map_err(|_| late())?
            }
            () = self.closed.cancelled() => Err(closed()),
        }
    }
}

fn closed() -> AppendError {
    AppendError::Closed {
        reason: "the store was shut down".to_owned(),
    }
}

async fn run(
    mut committer: GroupCommitter,
    mut batches: mpsc::Receiver<QueuedBatch>,
    closed: CancellationToken,
) {
    loop {
        let next = tokio::time::timeout(IDLE_CHECK, next_group(&mut batches, &closed)).await;
        let group = match next {
            Ok(Some(group)) => group,
            Ok(None) => return,
            // An empty group only checks whether Redis has lost earlier batches.
            Err(_) if committer.has_batches_to_guard() => Vec::new(),
            Err(_) => continue,
        };

        let deadline = match group.iter().map(|waiting| waiting.deadline).max() {
            Some(deadline) => deadline,
            None => Instant::now() + committer.settings.append_timeout,
        };
        let encoded: Vec<_> = group.iter().map(|waiting| &waiting.encoded).collect();

        // The future is boxed because it holds a whole group.
        let committed = Box::pin(committer.commit_before(deadline, &encoded)).await;
        reply_to_all(group, committed, &committer.metrics);
    }
}

/// The queued batches, up to the group limits; `None` when the store is closed.
async fn next_group(
    batches: &mut mpsc::Receiver<QueuedBatch>,
    closed: &CancellationToken,
) -> Option<Vec<QueuedBatch>> {
    let first = tokio::select! {
        first = batches.recv() => first?,
        () = closed.cancelled() => return None,
    };

    let mut bytes = first.encoded.payload.len();
    let mut group = vec![first];
    while group.len() < GROUP_BATCHES && bytes < GROUP_BYTES {
        let Ok(next) = batches.try_recv() else { break };
        bytes += next.encoded.payload.len();
        group.push(next);
    }

    // Skip batches whose callers gave up; they may append them again.
    group.retain(|waiting| !waiting.reply.is_closed());
    Some(group)
}

fn reply_to_all(
    group: Vec<QueuedBatch>,
    committed: Result<Vec<Appended>, AppendError>,
    metrics: &RedisMetrics,
) {
    match committed {
        Ok(appended) => {
            metrics.group(group.len());
            for (waiting, appended) in group.into_iter().zip(appended) {
                // The caller may have dropped the receiver.
                let _ = waiting.reply.send(Ok(appended));
            }
        }
        Err(error) => {
            metrics.append_errors.inc_by(group.len() as u64);
            for waiting in group {
                let _ = waiting.reply.send(Err(error.clone()));
            }
        }
    }
}
