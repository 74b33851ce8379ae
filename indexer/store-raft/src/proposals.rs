//! Turns appended batches into Raft log entries at the leader. It uses group commit: all queued
//! batches go into one entry, and several entries are in flight at a time.
//!
//! ```text
//!  append ──▶ [bounded queue] ──▶ group ──▶ raft: flush, replicate, apply ──▶ answers
//!                                   ▲ at most `ENTRIES_IN_FLIGHT`
//! ```
//!
//! openraft reads no acknowledgement while it waits for an entry's fsync. So on a slow disk only one
//! entry is in flight, and it takes all waiting batches.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::{StreamExt, stream};
use indexer_store::fsync::SLOW_FSYNC;
use indexer_store::{AppendError, Appended, batch_weight, clock, stamped};
use openraft::ServerState;
use openraft::errors::{ClientWriteError, RaftError};
use openraft::metrics::RaftServerMetrics;
use openraft::rt::WatchReceiver;
use openraft::type_config::alias::WatchReceiverOf;
use proto_model::Batch;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::cluster::{RaftCluster, WriteResult};
use crate::health::majority_lost;
use crate::metrics::NodeMetrics;
use crate::types::{Proposal, TypeConfig};

/// Largest batch accepted, in bytes as [`batch_weight`] counts them.
const BATCH_BYTES: usize = 8 << 20;

/// Encoded bytes after which a log entry takes no further batch.
const GROUP_BYTES: usize = 1 << 20;

const GROUP_BATCHES: usize = 1024;

const ENTRIES_IN_FLIGHT: u32 = 4;

/// On a slow disk, an entry waits for the next batches of the callers that were just answered.
/// Otherwise each of them would wait for two commits, and leases would lapse.
const SLOW_DISK_LINGER: Duration = Duration::from_millis(50);

/// Bytes of batches that may wait; one more makes `append` wait.
const QUEUE_BYTES: u32 = 32 << 20;

/// Appends that may wait, whatever their size.
const WAITING_MAX: usize = 4096;

/// Accepts appends while this node leads.
pub(crate) struct ProposalQueue {
    cluster: RaftCluster,
    metrics: Arc<NodeMetrics>,
    queue: mpsc::Sender<QueuedProposal>,
    /// One permit per byte that may wait.
    queue_permits: Arc<Semaphore>,
    /// Cancelled once this process has first negotiated the store's configuration with the members.
    /// Appends wait for that, so that a new store's configuration precedes its first batch.
    pub(crate) negotiating: CancellationToken,
}

struct QueuedProposal {
    batch: Bytes,
    answer: oneshot::Sender<Result<Appended, AppendError>>,
    _permits: OwnedSemaphorePermit,
}

impl ProposalQueue {
    /// The caller must run the returned future, which proposes the queued batches.
    pub(crate) fn new(
        cluster: RaftCluster,
        metrics: Arc<NodeMetrics>,
    ) -> (Self, impl Future<Output = ()> + Send + 'static) {
        let (queue, waiting) = mpsc::channel(WAITING_MAX);
        let proposer = Proposer {
            cluster: cluster.clone(),
            deadline: cluster.settings.tuning.append_timeout,
            metrics: Arc::clone(&metrics),
        };
        let proposals = Self {
            cluster,
            metrics,
            queue,
            queue_permits: Arc::new(Semaphore::new(QUEUE_BYTES as usize)),
            negotiating: CancellationToken::new(),
        };
        (proposals, proposer.run(waiting))
    }

    /// Waits for this process's first negotiation, for half of an append's timeout at most.
    pub(crate) async fn negotiated(&self) {
        if !self.negotiating.is_cancelled() {
            let limit = self.cluster.settings.tuning.append_timeout / 2;
            let _ = tokio::time::timeout(limit, self.negotiating.cancelled()).await;
        }
    }

    pub(crate) async fn append(&self, batch: &Batch) -> Result<Appended, AppendError> {
        let begun = Instant::now();
        let appended = self.check_and_propose(batch).await;
        self.metrics.appended(&appended, begun.elapsed());
        appended
    }

    pub(crate) async fn check_and_propose(&self, batch: &Batch) -> Result<Appended, AppendError> {
        self.check_leading()?;
        let bytes = batch_weight(batch);
        if bytes > BATCH_BYTES {
            return Err(AppendError::TooLarge {
                bytes,
                limit: BATCH_BYTES,
            });
        }

        let batch = stamped(batch, clock);
        // Plain data: postcard cannot fail.
        let mut encoded = Vec::with_capacity(bytes);
        postcard::to_extend(batch.as_ref(), &mut encoded).expect("a batch encodes");

        let deadline = self.cluster.settings.tuning.append_timeout;
        let appended = tokio::time::timeout(deadline, self.propose(encoded.into())).await;
        appended.unwrap_or_else(|_| {
            Err(AppendError::Unavailable {
                reason: format!(
                    "not committed within {deadline:?}; whether it will be is not known"
                ),
            })
        })
    }

    fn check_leading(&self) -> Result<(), AppendError> {
        if let Some(reason) = self.cluster.health.ended() {
            return Err(AppendError::Closed { reason });
        }
        if let Some(reason) = self.cluster.health.other_store() {
            return Err(AppendError::Unavailable { reason });
        }

        // Such a node cannot even learn that another one leads.
        if let Some(hung_for) = self.cluster.fsyncs().hung_for() {
            let seconds = hung_for.as_secs();
            let reason = format!("this node has waited {seconds} s for an fsync; check its disk");
            return Err(AppendError::Unavailable { reason });
        }

        let other_leader = || {
            let leader = self.cluster.leader();
            let other = leader.filter(|leader| leader.id != self.cluster.settings.node_id);
            other.map(|leader| leader.address)
        };
        if self.cluster.health.appends_paused() {
            let leader = self.cluster.health.successor().or_else(other_leader);
            return Err(AppendError::NotLeader { leader });
        }

        // Check this before naming a leader, because the last known leader may be lost.
        let contact_max = self.cluster.settings.tuning.contact_max;
        let lost = self.cluster.health.majority_lost(contact_max);
        if let Some(silent) = lost
            && self.cluster.health.cluster().is_some()
        {
            let reason = majority_lost(silent);
            return Err(AppendError::Unavailable { reason });
        }

        if !self.cluster.leads() {
            let leader = other_leader();
            return Err(AppendError::NotLeader { leader });
        }
        Ok(())
    }

    async fn propose(&self, batch: Bytes) -> Result<Appended, AppendError> {
        let bytes = u32::try_from(batch.len()).unwrap_or(u32::MAX);
        let bytes = bytes.clamp(1, QUEUE_BYTES);
        let queue_permits = Arc::clone(&self.queue_permits)
            .acquire_many_owned(bytes)
            .await;

        let (answer, answered) = oneshot::channel();
        let waiting = QueuedProposal {
            batch,
            answer,
            _permits: queue_permits.map_err(|_| stopped())?,
        };
        self.queue.send(waiting).await.map_err(|_| stopped())?;
        answered.await.unwrap_or_else(|_| Err(stopped()))
    }

    /// Waits until no append is queued or in flight. The caller must pause appends first.
    pub(crate) async fn idle(&self) {
        // The semaphore is never closed.
        let _ = self.queue_permits.acquire_many(QUEUE_BYTES).await;
    }
}

fn stopped() -> AppendError {
    AppendError::Unavailable {
        reason: "the node is stopping".into(),
    }
}

/// The entry may still be committed, by this leader or the next.
fn unknown(why: &str) -> AppendError {
    AppendError::Unavailable {
        reason: format!("{why}; whether the batch was appended is not known"),
    }
}

/// Returns once this node no longer leads in its current term.
async fn leadership_lost(mut metrics: WatchReceiverOf<TypeConfig, RaftServerMetrics<TypeConfig>>) {
    let term = metrics.borrow_and_update().vote.leader_id().term;
    let lost = |current: &RaftServerMetrics<TypeConfig>| {
        current.state != ServerState::Leader || current.vote.leader_id().term != term
    };
    // If the channel is closed, the node has stopped, and the proposal fails by itself.
    if metrics.wait_until(lost).await.is_err() {
        std::future::pending().await
    }
}

/// Proposes queued batches in groups.
struct Proposer {
    cluster: RaftCluster,
    deadline: Duration,
    metrics: Arc<NodeMetrics>,
}

impl Proposer {
    /// Runs until the queue's sender is dropped.
    async fn run(self, waiting: mpsc::Receiver<QueuedProposal>) {
        let in_flight = &Arc::new(Semaphore::new(ENTRIES_IN_FLIGHT as usize));
        let proposer = &self;

        let groups = stream::unfold(waiting, |mut waiting| async move {
            let first = waiting.recv().await?;
            let is_slow = proposer.cluster.fsyncs().latest() >= SLOW_FSYNC;
            let permits_needed = if is_slow { ENTRIES_IN_FLIGHT } else { 1 };
            let bytes_max = GROUP_BYTES * permits_needed as usize;

            let permits = Arc::clone(in_flight)
                .acquire_many_owned(permits_needed)
                .await
                .ok()?;
            if is_slow {
                tokio::time::sleep(SLOW_DISK_LINGER).await;
            }

            let group = group(first, &mut waiting, bytes_max);
            Some(((group, permits), waiting))
        });
        let proposed = groups.for_each_concurrent(None, |(group, permits)| async move {
            proposer.propose(group).await;
            drop(permits);
        });
        proposed.await;
    }

    /// Proposes a group as one log entry, and answers.
    async fn propose(&self, group: Vec<QueuedProposal>) {
        if group.is_empty() {
            return;
        }

        let batches: Vec<Bytes> = group.iter().map(|queued| queued.batch.clone()).collect();
        let bytes = batches.iter().map(Bytes::len).sum();
        self.metrics.proposed(batches.len(), bytes);

        let begun = Instant::now();
        let lost = leadership_lost(self.cluster.raft.server_metrics());
        let write = || {
            let proposal = Proposal::Batches(batches.clone());
            self.cluster.raft.client_write(proposal)
        };
        // A deposed leader gets openraft's answer only when it hears from its successor.
        let applied = tokio::select! {
            biased;
            written = self.cluster.write_with_lease(write) => applied(written),
            () = lost => Err(unknown("this node no longer leads")),
            () = tokio::time::sleep(self.deadline) => {
                Err(unknown("no majority has answered in time"))
            }
        };
        self.metrics.committed(begun.elapsed());

        let mut applied = applied.map(Vec::into_iter);
        for waiting in group {
            let answer = match &mut applied {
                Ok(applied) => applied.next().ok_or_else(stopped),
                Err(error) => Err(error.clone()),
            };
            // The caller may have dropped the receiver.
            let _ = waiting.answer.send(answer);
        }
    }
}

/// Takes queued batches up to the group limits, and drops those whose callers gave up.
fn group(
    first: QueuedProposal,
    waiting: &mut mpsc::Receiver<QueuedProposal>,
    bytes_max: usize,
) -> Vec<QueuedProposal> {
    let mut bytes = first.batch.len();
    let mut group = vec![first];
    while bytes < bytes_max
        && group.len() < GROUP_BATCHES
        && let Ok(next) = waiting.try_recv()
    {
        bytes += next.batch.len();
        group.push(next);
    }

    group.retain(|waiting| !waiting.answer.is_closed());
    group
}

fn applied(result: WriteResult) -> Result<Vec<Appended>, AppendError> {
    match result {
        Ok(written) if written.data.batches.is_empty() => Err(AppendError::Unavailable {
            reason: "the history has not begun".into(),
        }),
        Ok(written) => Ok(written.data.batches),
        Err(RaftError::APIError(ClientWriteError::ForwardToLeader(forward))) => {
            Err(AppendError::NotLeader {
                leader: forward.leader_node.map(|node| node.addr),
            })
        }
        Err(RaftError::APIError(ClientWriteError::LogEntryDiscarded(_))) => {
            Err(unknown("this node no longer leads"))
        }
        Err(RaftError::APIError(error)) => Err(AppendError::Unavailable {
            reason: error.to_string(),
        }),
        Err(RaftError::Fatal(_)) => Err(stopped()),
    }
}
