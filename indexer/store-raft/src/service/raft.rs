//! The service between nodes: checks a message's sender, and passes the message to openraft.
//!
//! A message names the directories of its sender and its receiver, and is refused if the
//! receiver's is another. A vote must be the sender's own. Appends and snapshots need a leader's
//! vote.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::stream::BoxStream;
use openraft::raft::{AppendError, SnapshotResponse, VoteRequest};
use openraft::rt::WatchReceiver;
use parking_lot::Mutex;
use proto_api::v1::store_raft_server::StoreRaft;
use proto_api::v1::{
    RaftAppendRequest, RaftCall, RaftCommitted, RaftHeader, RaftReply, RaftSnapshotPiece, StoreNode,
};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status, Streaming};

use crate::cluster::RaftCluster;
use crate::health::millis;
use crate::leadership::elections::{reply_to_pre_vote, take_over};
use crate::leadership::keep_alive::reply_to_keep_alive;
use crate::leadership::transfer::transferring_vote;
use crate::node::Node;
use crate::rpc::client::{older_directory, other_directory};
use crate::rpc::network::{receive_state, send_state};
use crate::rpc::wire::{self, AppendEntriesResponse, SnapshotHead};
use crate::runtime;
use crate::types::{
    ClusterId, DirectoryId, LogId, NodeId, Snapshot, SnapshotImage, TypeConfig, Vote,
};

/// How far a vote's term may be ahead of the last known one. That many elections take days.
const TERMS_MAX: u64 = 1_000_000;

/// Serves [`StoreRaft`].
pub(crate) struct RaftService {
    node: Arc<Node>,
    /// Cancels the snapshot that is being received.
    receiving: Mutex<CancellationToken>,
}

impl RaftService {
    pub(crate) fn new(node: Arc<Node>) -> Self {
        Self {
            node,
            receiving: Mutex::default(),
        }
    }

    /// Refuses messages for other nodes and directories.
    ///
    /// The sender is not looked up in the membership, because this node may have been down while
    /// the sender was added or replaced. The sender knows this node's directory id, which it can
    /// have only from a membership. Raft's terms and logs keep a former member from doing harm.
    fn check<'a>(&self, header: Option<&'a RaftHeader>) -> Result<&'a RaftHeader, Status> {
        let header = version_checked(header)?;
        if let Some(reason) = self.node.cluster.health.ended() {
            return Err(stopped(reason));
        }

        let node_id = self.node.cluster.settings.node_id;
        if header.to != node_id {
            return Err(Status::failed_precondition(format!(
                "this is node {node_id}, not node {}; correct the address of node {}",
                header.to, header.to
            )));
        }
        if DirectoryId(header.to_directory) != self.node.machine.disk.identity() {
            return Err(self.refuse_other_directory(header));
        }
        if header.to_writes > self.node.machine.disk.writes() {
            let reason = older_directory(node_id);
            self.node.fail(&reason);
            return Err(Status::failed_precondition(reason));
        }

        if header.from == node_id {
            return Err(Status::failed_precondition(
                "this node does not call itself",
            ));
        }
        let cluster = self.node.machine.disk.cluster();
        if let (Some(mine), Some(theirs)) = (cluster, header.cluster)
            && mine.0 != theirs
        {
            return Err(Status::failed_precondition(format!(
                "node {node_id} is of cluster {mine}, node {} is of cluster {theirs:016x}; \
                 a node joins another cluster with an empty directory only",
                header.from
            )));
        }

        self.node.cluster.record_address(header);
        Ok(header)
    }

    /// The refusal of a message for another directory than this node's. It may end the node.
    fn refuse_other_directory(&self, header: &RaftHeader) -> Status {
        let cluster = &self.node.cluster;
        let node_id = cluster.settings.node_id;
        if self.node.is_new() && cluster.peers().keys().any(|id| *id != node_id) {
            return Status::failed_precondition(format!(
                "node {node_id} has an empty directory, and asks its peers for admission"
            ));
        }

        let reason = other_directory(node_id);
        if self.node.is_new() && header.to_directory != 0 {
            // The data of the member with this id is lost, and only an operator replaces it.
            self.node.fail(&reason);
        }
        Status::failed_precondition(reason)
    }

    /// Refuses a vote that is not the sender's own, and terms that no Raft cluster reaches by
    /// elections: no later vote could exceed such a term.
    fn check_vote(&self, from: NodeId, vote: &Vote) -> Result<(), Status> {
        let leader = vote.leader_id();
        if leader.node_id != from {
            return Err(Status::invalid_argument("the vote is not the sender's"));
        }

        let metrics = self.node.cluster.raft.server_metrics();
        let known = metrics.borrow_watched().vote;
        let term = known.leader_id().term;
        if leader.term > term.saturating_add(TERMS_MAX) {
            return Err(Status::invalid_argument(format!(
                "term {} is too far ahead of term {term}",
                leader.term
            )));
        }
        Ok(())
    }

    fn check_leader(&self, from: NodeId, vote: &Vote) -> Result<(), Status> {
        if !vote.is_committed() {
            return Err(Status::invalid_argument("the sender does not lead"));
        }
        self.check_vote(from, vote)
    }

    /// Records the leader's Raft cluster before its first entry, so that a node with a part of a log
    /// says which cluster it may join.
    async fn record_cluster(&self, header: &RaftHeader) -> Result<(), Status> {
        let disk = self.node.machine.disk.clone();
        if let (None, Some(cluster)) = (disk.cluster(), header.cluster) {
            let set = runtime::spawn_blocking(async move { disk.set_cluster(ClusterId(cluster)) });
            set.await.map_err(stopped)?.map_err(stopped)?;
        }
        Ok(())
    }

    fn reply<T: serde::Serialize>(&self, value: &T) -> Response<RaftReply> {
        Response::new(RaftReply {
            payload: wire::encode(value),
            writes: self.node.machine.disk.writes(),
            handling_ms: 0,
        })
    }
}

fn version_checked(header: Option<&RaftHeader>) -> Result<&RaftHeader, Status> {
    let header = header.ok_or_else(|| Status::invalid_argument("header is missing"))?;
    if header.version == wire::VERSION {
        Ok(header)
    } else {
        Err(Status::failed_precondition(format!(
            "node {} speaks version {}, this node {}; run the same release on all nodes",
            header.from,
            header.version,
            wire::VERSION
        )))
    }
}

/// Refuses to tell a leader of a higher vote with its own id. That vote is of the node that
/// replaced the leader, and openraft would go on to lead with it.
fn check_not_replaced(sent: &Vote, answered: &Vote) -> Result<(), Status> {
    let id = sent.leader_id().node_id;
    if answered > sent && answered.leader_id().node_id == id {
        return Err(Status::failed_precondition(format!(
            "node {id} has a later term than this message; was this node replaced?"
        )));
    }
    Ok(())
}

/// openraft has stopped.
fn stopped(error: impl std::fmt::Display) -> Status {
    Status::unavailable(format!("this node has stopped: {error}"))
}

#[tonic::async_trait]
impl StoreRaft for RaftService {
    async fn append_entries(
        &self,
        request: Request<RaftAppendRequest>,
    ) -> Result<Response<RaftReply>, Status> {
        let arrived_at = Instant::now();
        let message = request.into_inner();
        let header = self.check(message.header.as_ref())?;
        let request = wire::append_entries(&message.payload, message.batches)?;
        self.check_leader(header.from, &request.vote)?;

        // A leader with a rolled-back directory would reuse log ids for other entries, so it is refused.
        // This node then hears no leader and asks for a pre-vote, which ends that leader.
        let client = &self.node.cluster.client;
        if client.record_writes(DirectoryId(header.from_directory), header.from_writes) {
            // The sender logs no warning for this code. Its message may only have been overtaken.
            return Err(Status::aborted(older_directory(header.from)));
        }
        self.record_cluster(header).await?;

        let vote = request.vote;
        let health = &self.node.cluster.health;
        let quorum_age = message.quorum_age_ms.map(Duration::from_millis);
        let confirmed = health.commit_proven_by(&request, quorum_age);
        let response = self.node.cluster.raft.append_entries(request).await;
        let response = response.map_err(stopped)?;

        if let Err(AppendError::HigherVote(higher)) = &response {
            check_not_replaced(&vote, higher)?;
        } else {
            health.hear_leader(quorum_age);
            // Leaders send to members only.
            health.set_removed(false);
        }
        if let Some((index, confirmed_at)) = confirmed
            && response.is_ok()
        {
            let age = confirmed_at.elapsed();
            self.node.machine.confirm_committed(Some(index), age);
        }

        let mut reply = self.reply(&AppendEntriesResponse::from(response));
        reply.get_mut().handling_ms = millis(arrived_at.elapsed());
        Ok(reply)
    }

    async fn keep_alive(&self, request: Request<RaftCall>) -> Result<Response<RaftReply>, Status> {
        let call = request.into_inner();
        let header = self.check(call.header.as_ref())?;
        let vote: Vote = wire::decode(&call.payload)?;
        self.check_vote(header.from, &vote)?;

        // The count is not recorded, or a large append that this call overtakes would be refused.
        let cluster = &self.node.cluster;
        let directory = DirectoryId(header.from_directory);
        if cluster
            .client
            .is_below_recorded(directory, header.from_writes)
        {
            return Err(Status::aborted(older_directory(header.from)));
        }

        Ok(self.reply(&reply_to_keep_alive(cluster, vote)))
    }

    /// Answers a pre-vote. `Canvass` is the released name of the call.
    async fn canvass(&self, request: Request<RaftCall>) -> Result<Response<RaftReply>, Status> {
        let call = request.into_inner();
        self.check(call.header.as_ref())?;
        let last: Option<LogId> = wire::decode(&call.payload)?;
        let answer = reply_to_pre_vote(&self.node.cluster, last);
        Ok(self.reply(&answer))
    }

    async fn vote(&self, request: Request<RaftCall>) -> Result<Response<RaftReply>, Status> {
        let call = request.into_inner();
        let from = self.check(call.header.as_ref())?.from;
        let request: wire::VoteRequest = wire::decode(&call.payload)?;
        if request.vote.is_committed() {
            return Err(Status::invalid_argument("who leads asks for no vote"));
        }
        self.check_vote(from, &request.vote)?;

        let transfer_from = match &call.transfer_from {
            Some(vote) => Some(wire::decode(vote)?),
            None => transferring_vote(&self.node.cluster),
        };
        let request = VoteRequest {
            vote: request.vote,
            last_log_id: request.last_log_id,
            leadership_transfer_from: transfer_from,
        };
        let response = self.node.cluster.raft.vote(request).await;
        Ok(self.reply(&response.map_err(stopped)?))
    }

    async fn install_snapshot(
        &self,
        request: Request<Streaming<RaftSnapshotPiece>>,
    ) -> Result<Response<RaftReply>, Status> {
        let mut pieces = request.into_inner();
        let first = pieces.message().await?;
        let first = first.ok_or_else(|| Status::invalid_argument("no pieces came"))?;
        let from = self.check(first.header.as_ref())?.from;
        let head: SnapshotHead = wire::decode(&first.payload)?;
        self.check_leader(from, &head.vote)?;

        // A deposed leader's current state may have its successor's entries. openraft would panic.
        let last = head.meta.last_log_id;
        if last.is_some_and(|last| last.leader_id > head.vote.leader_id) {
            return Err(Status::invalid_argument(
                "the snapshot is not from the log of this vote's leader",
            ));
        }

        let vote = head.vote;
        let response = Box::pin(self.receive_snapshot(head, pieces)).await?;
        check_not_replaced(&vote, &response.vote)?;
        Ok(self.reply(&response))
    }

    type FetchStateStream = BoxStream<'static, Result<RaftSnapshotPiece, Status>>;

    async fn fetch_state(
        &self,
        request: Request<RaftCall>,
    ) -> Result<Response<Self::FetchStateStream>, Status> {
        self.check(request.get_ref().header.as_ref())?;

        let (revision, state) = self.node.machine.watched.state();
        let head = RaftSnapshotPiece {
            header: None,
            payload: wire::encode(&revision),
        };
        Ok(Response::new(send_state(head, state).map(Ok).boxed()))
    }

    async fn stand_for_election(
        &self,
        request: Request<RaftCall>,
    ) -> Result<Response<RaftReply>, Status> {
        let call = request.into_inner();
        let from = self.check(call.header.as_ref())?.from;
        let last: Option<LogId> = wire::decode(&call.payload)?;
        take_over(&self.node.cluster, from, last).await?;
        Ok(self.reply(&()))
    }

    async fn tell_removed(
        &self,
        request: Request<RaftCall>,
    ) -> Result<Response<RaftReply>, Status> {
        let call = request.into_inner();
        self.check(call.header.as_ref())?;
        // The notice is not trusted: this node verifies it with the leader.
        self.node.removal_notice.notify_one();
        Ok(self.reply(&()))
    }

    async fn committed(
        &self,
        request: Request<RaftCall>,
    ) -> Result<Response<RaftCommitted>, Status> {
        let call = request.into_inner();
        let header = self.check(call.header.as_ref())?;
        let revision = self.node.watches.confirmed_revision().await;
        let revision = revision.map_err(Status::unavailable)?;

        // A removal counts once it is committed, because until then the node may have to lead.
        let latest = self.node.cluster.membership();
        let applied = self.node.machine.membership();
        let member = [&*latest, &applied].iter().any(|members| {
            let node = members.membership().get_node(&header.from);
            node.is_some_and(|node| node.directory.0 == header.from_directory)
        });

        Ok(Response::new(RaftCommitted {
            revision: revision.map(|revision| revision.0),
            member,
        }))
    }

    async fn inspect(&self, request: Request<RaftCall>) -> Result<Response<StoreNode>, Status> {
        let call = request.into_inner();
        let header = version_checked(call.header.as_ref())?;
        self.node.cluster.record_address(header);
        let split_brain = &self.node.split_brain;
        split_brain.note_caller(&self.node.cluster, header);

        let may_join = !self.node.has_joined() || self.node.cluster.health.removed();
        let node = StoreNode {
            directory: may_join.then(|| self.node.machine.disk.identity().0),
            addresses: self.node.cluster.addresses(),
            peers: self.node.wanted_peers().into_iter().collect(),
            older_store_at: split_brain.met_at(),
            ..self.node.report()
        };
        Ok(Response::new(node))
    }
}

impl RaftService {
    /// Reassembles and installs a snapshot. A newer snapshot cancels an older one.
    async fn receive_snapshot(
        &self,
        head: SnapshotHead,
        pieces: Streaming<RaftSnapshotPiece>,
    ) -> Result<SnapshotResponse<TypeConfig>, Status> {
        let RaftCluster { raft, health, .. } = &self.node.cluster;
        let vote = raft.server_metrics().borrow_watched().vote;
        if vote > head.vote {
            // The sender no longer leads.
            return Ok(SnapshotResponse::new(vote));
        }

        let superseded = CancellationToken::new();
        let older = std::mem::replace(&mut *self.receiving.lock(), superseded.clone());
        older.cancel();
        tracing::info!(snapshot = %head.meta.snapshot_id, "receiving a snapshot");
        self.node.machine.watched.shrink();
        let limits = self.node.machine.disk.settings().limits.clone();
        let state = tokio::select! {
            () = superseded.cancelled() => return Err(Status::aborted("a newer snapshot came")),
            state = receive_state(limits, pieces) => state?,
        };

        let snapshot = Snapshot {
            meta: head.meta,
            snapshot: Box::new(SnapshotImage {
                cluster: head.cluster,
                revision: head.revision,
                state,
            }),
        };
        let installed = raft.install_full_snapshot(head.vote, snapshot.into()).await;
        let response = installed.map_err(stopped)?;

        health.hear_leader(None);
        tracing::info!("snapshot installed");
        Ok(response)
    }
}
