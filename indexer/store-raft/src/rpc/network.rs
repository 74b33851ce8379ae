//! Sends openraft's messages to other nodes.
//!
//! A message has at most 4 MiB and 256 entries; a single entry may be larger. On a slow link it has
//! less, as `message_limit` decides.
//!
//! A follower takes at most 4 MiB of log for each fsync, which are about 240,000 block events.
//! If all disks are slow, the store takes half of that.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use bytes::Bytes;
use indexer_state::{ImagePiece, RestoreError, Restorer, State, StateLimits};
use openraft::OptionalSend;
use openraft::errors::{NetworkError, RPCError, ReplicationClosed, StreamingError, Unreachable};
use openraft::network::{Backoff, RPCOption, RaftNetworkFactory, RaftNetworkV2};
use openraft::raft::{
    AppendEntriesRequest, AppendResult, SnapshotResponse, VoteRequest, VoteResponse,
};
use parking_lot::Mutex;
use proto_api::v1::RaftSnapshotPiece;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use crate::health::millis;
use crate::metrics::NodeMetrics;
use crate::rpc::client::{ConnectionPurpose, Member, MemberClient, within};
use crate::rpc::message_limit::MessageLimit;
use crate::rpc::wire::{self, AppendEntriesResponse, SnapshotHead};
use crate::runtime;
use crate::types::{
    NodeId, OpenraftSnapshot, RaftNode, Snapshot, TypeConfig, Vote, jitter, next_index,
};

/// Short delays, because a restarted node is back quickly.
const RETRY: indexer_store::Backoff = indexer_store::Backoff {
    min: Duration::from_millis(50),
    max: Duration::from_millis(300),
};

/// What a call may take beyond the time that openraft suggests. Before it answers a new leader, a follower may save
/// a vote, truncate its log, and append. If all disks are slow, an election takes about seven fsyncs
/// longer.
pub(crate) const FSYNC_ALLOWANCE: Duration = Duration::from_secs(3);

type RpcError = RPCError<TypeConfig>;

/// What all links of a node share.
#[derive(Clone)]
pub(crate) struct RaftLinkFactory {
    pub(crate) client: Arc<MemberClient>,
    pub(crate) metrics: Arc<NodeMetrics>,
    /// The entries before a snapshot that a purge leaves in the log.
    pub(crate) log_keep_entries: u64,
    pub(crate) append_queues: Arc<Mutex<BTreeMap<NodeId, Weak<AppendQueue>>>>,
}

/// Allows one append at a time to a member, although openraft sends heartbeats and entries over two
/// links. The receiver needs that order: it refuses a message with a lower write count than the last,
/// and takes its answer to the previous message as the earliest time at which the next was sent.
#[derive(Default)]
pub(crate) struct AppendQueue {
    /// Locked while a message is in flight.
    sending: tokio::sync::Mutex<MessageLimit>,
    /// Whether a refusal by the member was logged.
    warned: AtomicBool,
    /// Whether the last snapshot has failed. Further tries are not logged.
    has_snapshot_failed: AtomicBool,
}

pub(crate) struct RaftMemberLink {
    links: RaftLinkFactory,
    target: Member,
    queue: Arc<AppendQueue>,
    is_for_heartbeats: bool,
    /// Whether the last message with entries was withheld, so that the log could be purged.
    yielded_to_purge: bool,
}

impl RaftNetworkFactory<TypeConfig> for RaftLinkFactory {
    type Network = RaftMemberLink;

    async fn new_client(&mut self, target: NodeId, node: &RaftNode) -> RaftMemberLink {
        let queue = self
            .append_queues
            .lock()
            .get(&target)
            .and_then(Weak::upgrade);
        RaftMemberLink {
            links: self.clone(),
            target: Member::new(target, node),
            queue: queue.unwrap_or_default(),
            is_for_heartbeats: false,
            yielded_to_purge: false,
        }
    }

    /// openraft asks for this link before the one for entries. Both get a new queue, so that they do
    /// not wait for a call of an earlier term, or to an earlier address.
    async fn new_heartbeat_client(&mut self, target: NodeId, node: &RaftNode) -> RaftMemberLink {
        // The map's reference is weak, so this one keeps the queue until `new_client` has taken it.
        let queue = Arc::default();
        {
            let mut append_queues = self.append_queues.lock();
            append_queues.retain(|_, queue| queue.strong_count() > 0);
            append_queues.insert(target, Arc::downgrade(&queue));
        }
        RaftMemberLink {
            is_for_heartbeats: true,
            ..self.new_client(target, node).await
        }
    }
}

impl RaftMemberLink {
    fn failed(&self, rpc: &'static str, status: &Status) -> RpcError {
        self.links.metrics.rpc_failed(rpc);
        self.links.client.end_if_replaced(status);

        let is_rejected = status.code() == Code::FailedPrecondition;
        if is_rejected && !self.queue.warned.swap(true, Ordering::Relaxed) {
            // Wrong Raft cluster, node or version: an operator must act, unless DNS is only late.
            tracing::warn!(
                target_node = self.target.id,
                address = %self.target.address,
                "rejected by the other node: {}",
                status.message()
            );
        }

        match status.code() {
            Code::DeadlineExceeded | Code::Cancelled => NetworkError::new(status).into(),
            _ => Unreachable::new(status).into(),
        }
    }

    /// Whether the request has entries that the saved snapshot allows to purge. openraft keeps them
    /// until a call to the member fails. So a member that is slower than the writers would make the
    /// log grow without bound, instead of getting a snapshot.
    fn holds_purge_back(&self, request: &AppendEntriesRequest<TypeConfig>) -> bool {
        let covered_end = next_index(self.links.client.disk.snapshot_last().as_ref());
        let kept_from = covered_end.saturating_sub(self.links.log_keep_entries);
        next_index(request.prev_log_id.as_ref()) < kept_from
    }

    /// Waits for earlier messages, and sends as many of the entries as fit into a message.
    async fn send_append(
        &self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, Status> {
        let client = &self.links.client;
        let has_entries = !request.entries.is_empty();
        let previous = request.prev_log_id;
        let last = request.last_log_id();

        // A quorum that answers during the wait does not confirm the request's commit index.
        let quorum_age_ms = client.health.quorum_age_ms();
        let queued_at = Instant::now();
        let mut limit = self.queue.sending.lock().await;
        let quorum_age_ms = quorum_age_ms.map(|age_ms| age_ms + millis(queued_at.elapsed()));

        let header = client.header(&self.target);
        let (message, cut) = wire::append_request(header, request, limit.bytes(), quorum_age_ms);
        let sent_bytes = message.batches.iter().map(Bytes::len).sum();
        let message = client.addressed(message, &self.target);

        let mut stub = client.stub(&self.target, ConnectionPurpose::Log)?;
        let interval = option.hard_ttl() * 9 / 10;
        let sent_at = Instant::now();
        let sent = within(interval + FSYNC_ALLOWANCE, stub.append_entries(message)).await;
        let reply = sent.inspect_err(|status| {
            if has_entries && status.code() == Code::DeadlineExceeded {
                *limit = MessageLimit::default();
            }
        })?;

        client.record_writes(self.target.directory, reply.writes);
        let response: AppendEntriesResponse = wire::decode(&reply.payload)?;

        // The receiver's processing time does not count, because a slow disk needs large messages.
        let handling = Duration::from_millis(reply.handling_ms);
        let travel = sent_at.elapsed().saturating_sub(handling);
        limit.record(sent_bytes, travel, interval);

        // If entries were left out, openraft must learn where the message ended.
        response.into_result(previous, cut.or(last))
    }
}

impl RaftNetworkV2<TypeConfig> for RaftMemberLink {
    type SnapshotData = Snapshot;

    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendResult<TypeConfig>, RpcError> {
        // The message in flight keeps the member from an election, and a queued heartbeat would delay the
        // next entries by a round trip. A read or an expired lease may then wait for the next heartbeat.
        if self.is_for_heartbeats && self.queue.sending.try_lock().is_err() {
            return Err(NetworkError::from_string("another message is in flight").into());
        }

        if !request.entries.is_empty() {
            // After a restart openraft may have no purge to do, so the second try is always sent.
            let yields = !self.yielded_to_purge && self.holds_purge_back(&request);
            self.yielded_to_purge = yields;
            if yields {
                return Err(NetworkError::from_string("the entries are to be purged").into());
            }
        }

        let sent = self.send_append(request, option).await;
        sent.map_err(|status| self.failed("Append", &status))
    }

    async fn vote(
        &mut self,
        request: VoteRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<VoteResponse<TypeConfig>, RpcError> {
        let payload = wire::encode(&wire::VoteRequest::new(request.vote, request.last_log_id));
        let voted = async {
            let (mut stub, mut call) = self.links.client.call(&self.target, payload)?;
            call.get_mut().transfer_from =
                request.leadership_transfer_from.as_ref().map(wire::encode);
            let reply = within(option.hard_ttl() + FSYNC_ALLOWANCE, stub.vote(call)).await?;
            self.links
                .client
                .record_writes(self.target.directory, reply.writes);
            wire::decode(&reply.payload)
        };
        let voted = voted.await;
        voted.map_err(|status| self.failed("Vote", &status))
    }

    async fn full_snapshot(
        &mut self,
        vote: Vote,
        snapshot: OpenraftSnapshot,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<TypeConfig>, StreamingError<TypeConfig>> {
        let target_node = self.target.id;
        let has_failed = &self.queue.has_snapshot_failed;
        if !has_failed.load(Ordering::Relaxed) {
            let snapshot = &snapshot.snapshot.meta.snapshot_id;
            tracing::info!(target_node, %snapshot, "sending a snapshot");
        }

        let sent = tokio::select! {
            closed = cancel => return Err(StreamingError::Closed(closed)),
            sent = self.send_snapshot(vote, snapshot.snapshot) => sent,
        };

        let had_failed = has_failed.swap(sent.is_err(), Ordering::Relaxed);
        match &sent {
            Ok(_) => tracing::info!(target_node, "the snapshot is installed"),
            Err(_) if had_failed => {}
            Err(status) => tracing::warn!(target_node, "snapshot not sent: {status}"),
        }
        sent.map_err(|status| {
            self.links.metrics.rpc_failed("Snapshot");
            StreamingError::Unreachable(Unreachable::new(&status))
        })
    }

    fn backoff(&self) -> Option<Backoff> {
        let halves = (1..).map(|failures| RETRY.longest(failures) / 2);
        Some(Backoff::new(halves.map(|half| half + jitter(half))))
    }
}

/// Pieces ahead of the connection, or of the restorer. A piece has a few hundred kilobytes.
const PIECES_AHEAD: usize = 4;

impl RaftMemberLink {
    /// Sends the snapshot and waits until it is installed. There is no time limit; keep-alives
    /// detect a dead receiver.
    async fn send_snapshot(
        &self,
        vote: Vote,
        snapshot: Snapshot,
    ) -> Result<SnapshotResponse<TypeConfig>, Status> {
        let meta = snapshot.meta;
        let image = snapshot.snapshot;

        let head = RaftSnapshotPiece {
            header: Some(self.links.client.header(&self.target)),
            payload: wire::encode(&SnapshotHead {
                vote,
                meta,
                cluster: image.cluster,
                revision: image.revision,
            }),
        };

        let mut stub = self
            .links
            .client
            .stub(&self.target, ConnectionPurpose::Snapshot)?;
        let pieces = send_state(head, image.state);
        let reply = stub.install_snapshot(self.links.client.addressed(pieces, &self.target));
        wire::decode(&reply.await?.into_inner().payload)
    }
}

/// `head`, then the pieces of the state's image.
pub(crate) fn send_state(
    head: RaftSnapshotPiece,
    state: State,
) -> ReceiverStream<RaftSnapshotPiece> {
    let (sender, pieces) = mpsc::channel(PIECES_AHEAD);
    // Ends when all is sent or the receiver is dropped.
    runtime::spawn_blocking(async move {
        let pieces = state.image().map(|piece| RaftSnapshotPiece {
            header: None,
            payload: wire::encode(&piece),
        });
        for piece in std::iter::once(head).chain(pieces) {
            if sender.send(piece).await.is_err() {
                return;
            }
        }
    });
    ReceiverStream::new(pieces)
}

/// Restores the state that [`send_state`] sent, after its head.
pub(crate) async fn receive_state(
    limits: StateLimits,
    mut pieces: Streaming<RaftSnapshotPiece>,
) -> Result<State, Status> {
    let (sender, mut receiver) = mpsc::channel::<RaftSnapshotPiece>(PIECES_AHEAD);
    let restored = runtime::spawn_blocking(async move {
        let damaged = |error: RestoreError| Status::data_loss(error.to_string());
        let mut restorer = Restorer::new(limits);
        while let Some(piece) = receiver.recv().await {
            let piece: ImagePiece = wire::decode(&piece.payload)?;
            restorer.push(piece).map_err(damaged)?;
        }
        restorer.finish().map_err(damaged)
    });

    while let Some(piece) = pieces.message().await? {
        if sender.send(piece).await.is_err() {
            // The restorer failed; its error is returned below.
            break;
        }
    }
    drop(sender);

    let restored = restored.await;
    restored.map_err(|error| Status::internal(error.to_string()))?
}
