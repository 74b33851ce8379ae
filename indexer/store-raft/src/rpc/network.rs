//! Sends openraft's messages to other nodes.
//!
//! A message has at most 4 MiB and 256 entries; a single entry may be larger. On a slow link it has
//! less, as `message_limit` decides.
//!
//! A follower takes at most 4 MiB of log for each fsync, which are about 240,000 block events.
//! If all disks are slow, the store takes half of that.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use indexer_state::{ImagePiece, RestoreError, Restorer, State, StateLimits};
use openraft::error::{
    Fatal, NetworkError, RPCError, RaftError, ReplicationClosed, StreamingError, Unreachable,
};
use openraft::network::{Backoff, RPCOption, RaftNetwork, RaftNetworkFactory};
use openraft::raft::{
    AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse,
};
use openraft::{OptionalSend, Snapshot, Vote};
use proto_api::v1::RaftSnapshotPiece;
use tokio::sync::mpsc;
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use crate::metrics::NodeMetrics;
use crate::rpc::client::{ConnectionPurpose, Member, MemberClient, within};
use crate::rpc::message_limit::MessageLimit;
use crate::rpc::wire::{self, SnapshotHead};
use crate::runtime;
use crate::timeouts::FSYNC_ALLOWANCE;
use crate::types::{NodeId, RaftNode, TypeConfig, jitter};

/// Short delays, because a restarted node is back quickly.
const RETRY: indexer_store::Backoff = indexer_store::Backoff {
    min: Duration::from_millis(50),
    max: Duration::from_millis(300),
};

type RpcError = RPCError<NodeId, RaftNode, RaftError<NodeId>>;

/// What all links of a node share.
#[derive(Clone)]
pub(crate) struct RaftLinkFactory {
    pub(crate) client: Arc<MemberClient>,
    pub(crate) metrics: Arc<NodeMetrics>,
}

pub(crate) struct RaftMemberLink {
    links: RaftLinkFactory,
    target: Member,
    limit: MessageLimit,
    /// Whether a refusal by the other node was logged.
    warned: bool,
}

impl RaftNetworkFactory<TypeConfig> for RaftLinkFactory {
    type Network = RaftMemberLink;

    async fn new_client(&mut self, target: NodeId, node: &RaftNode) -> RaftMemberLink {
        RaftMemberLink {
            links: self.clone(),
            target: Member::new(target, node),
            limit: MessageLimit::default(),
            warned: false,
        }
    }
}

impl RaftMemberLink {
    fn failed(&mut self, rpc: &'static str, status: &Status) -> RpcError {
        self.links.metrics.rpc_failed(rpc);
        self.links.client.end_if_replaced(status);

        if status.code() == Code::FailedPrecondition && !self.warned {
            self.warned = true;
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
}

impl RaftNetwork<TypeConfig> for RaftMemberLink {
    async fn append_entries(
        &mut self,
        request: AppendEntriesRequest<TypeConfig>,
        option: RPCOption,
    ) -> Result<AppendEntriesResponse<NodeId>, RpcError> {
        let has_entries = !request.entries.is_empty();
        let quorum_age_ms = self.links.client.health.quorum_age_ms();
        let (message, cut) = wire::append_request(
            self.links.client.header(&self.target),
            request,
            self.limit.bytes(),
            quorum_age_ms,
        );
        let sent_bytes = message.batches.iter().map(Bytes::len).sum();
        let message = self.links.client.addressed(message, &self.target);

        let mut stub = self
            .links
            .client
            .stub(&self.target, ConnectionPurpose::Log)
            .map_err(|status| self.failed("Append", &status))?;
        // Time out before openraft does, so that the link can shrink its messages.
        let interval = option.hard_ttl() * 9 / 10;
        let sent_at = Instant::now();
        let sent = within(interval + FSYNC_ALLOWANCE, stub.append_entries(message)).await;
        let reply = match sent {
            Ok(reply) => reply,
            Err(status) => {
                if has_entries && status.code() == Code::DeadlineExceeded {
                    self.limit = MessageLimit::default();
                }
                return Err(self.failed("Append", &status));
            }
        };

        self.links
            .client
            .record_writes(self.target.directory, reply.writes);
        let response =
            wire::decode(&reply.payload).map_err(|status| self.failed("Append", &status))?;

        // The receiver's processing time does not count, because a slow disk needs large messages.
        let handling = Duration::from_millis(reply.handling_ms);
        let travel = sent_at.elapsed().saturating_sub(handling);
        self.limit.record(sent_bytes, travel, interval);

        // If entries were left out, openraft must learn where the message ended.
        Ok(match (response, cut) {
            (AppendEntriesResponse::Success, Some(cut)) => {
                AppendEntriesResponse::PartialSuccess(Some(cut))
            }
            (response, _) => response,
        })
    }

    async fn vote(
        &mut self,
        request: VoteRequest<NodeId>,
        option: RPCOption,
    ) -> Result<VoteResponse<NodeId>, RpcError> {
        let voted = async {
            let (mut stub, call) = self
                .links
                .client
                .call(&self.target, wire::encode(&request))?;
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
        vote: Vote<NodeId>,
        snapshot: Snapshot<TypeConfig>,
        cancel: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _option: RPCOption,
    ) -> Result<SnapshotResponse<NodeId>, StreamingError<TypeConfig, Fatal<NodeId>>> {
        let sent = self.send_snapshot(vote, snapshot);
        tokio::select! {
            closed = cancel => Err(StreamingError::Closed(closed)),
            sent = sent => sent.map_err(|status| {
                self.links.metrics.rpc_failed("Snapshot");
                tracing::warn!(target_node = self.target.id, "snapshot not sent: {status}");
                StreamingError::Unreachable(Unreachable::new(&status))
            }),
        }
    }

    fn backoff(&self) -> Backoff {
        let halves = (1..).map(|failures| RETRY.longest(failures) / 2);
        Backoff::new(halves.map(|half| half + jitter(half)))
    }
}

/// Pieces ahead of the connection, or of the restorer. A piece has a few hundred kilobytes.
const PIECES_AHEAD: usize = 4;

impl RaftMemberLink {
    /// Sends the snapshot and waits until it is installed. There is no time limit; keep-alives
    /// detect a dead receiver.
    async fn send_snapshot(
        &self,
        vote: Vote<NodeId>,
        snapshot: Snapshot<TypeConfig>,
    ) -> Result<SnapshotResponse<NodeId>, Status> {
        let meta = snapshot.meta;
        let image = snapshot.snapshot;
        tracing::info!(target_node = self.target.id, snapshot = %meta.snapshot_id, "sending a snapshot");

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
