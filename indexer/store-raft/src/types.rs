//! What openraft is instantiated with: node ids, members, log entries and snapshots.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use indexer_state::State;
use indexer_store::Appended;
use openraft::impls::leader_id_adv;
use openraft::type_config::alias::{
    EntryOf, EntryPayloadOf, LeaderIdOf, LogIdOf, SnapshotMetaOf, SnapshotOf, StoredMembershipOf,
    VoteOf,
};
use proto_model::Revision;
use serde::{Deserialize, Serialize};

use crate::runtime;

/// The id of a store node, chosen by the operator. A removed node's id may be reused, because
/// members are also distinguished by their directory ids.
pub type NodeId = u64;

/// A larger Raft cluster is slower without being safer.
pub(crate) const NODES_MAX: usize = 16;

/// A member's address and directory.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct RaftNode {
    /// `host:port` of its gRPC service.
    pub addr: String,
    /// The directory that the member was added with. A node with the same node id and another
    /// directory is another node: it lacks what the member acknowledged.
    pub directory: DirectoryId,
}

/// A random number that a data directory gets when it is created. Only members know each other's
/// ids, so a message that names the receiver's id comes from a member. Without TLS the ids can be
/// sniffed.
#[derive(Clone, Copy, Default, PartialEq, Eq, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct DirectoryId(pub u64);

impl DirectoryId {
    /// In a membership: the member's directory is lost, and the member is being replaced.
    pub(crate) const REPLACED: Self = Self(0);
}

impl fmt::Debug for DirectoryId {
    /// Keeps the id, which acts as a secret, out of logs.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("DirectoryId")
    }
}

/// A random number that is not 0.
pub(crate) fn random_id() -> u64 {
    runtime::random().max(1)
}

/// A random duration from zero to `limit`.
pub(crate) fn jitter(limit: Duration) -> Duration {
    limit.mul_f64(runtime::random() as f64 / u64::MAX as f64)
}

/// A random number that a Raft cluster gets when its history begins. Directories, messages and
/// snapshots carry it, so that two clusters never mix.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterId(pub u64);

impl fmt::Display for ClusterId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:016x}", self.0)
    }
}

openraft::declare_raft_types!(
    /// One group of store nodes.
    pub TypeConfig:
        D = Proposal,
        R = EntryApplyResult,
        NodeId = NodeId,
        Node = RaftNode,
        // A term and a node id, ordered by both. Stored entries and votes have this form.
        LeaderId = leader_id_adv::LeaderId<u64, NodeId>,
        AsyncRuntime = runtime::RaftRuntime,
);

pub type LeaderId = LeaderIdOf<TypeConfig>;
pub type Vote = VoteOf<TypeConfig>;
pub type LogId = LogIdOf<TypeConfig>;
pub type Entry = EntryOf<TypeConfig>;
pub type EntryPayload = EntryPayloadOf<TypeConfig>;
pub type Membership = openraft::Membership<NodeId, RaftNode>;
pub type StoredMembership = StoredMembershipOf<TypeConfig>;

/// The payload of a log entry.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub enum Proposal {
    /// Begins the history. Only the first one takes effect. It sets the Raft cluster id and the
    /// first revision, so that no node uses its own clock.
    Begin {
        cluster: ClusterId,
        revision: Revision,
    },
    /// The postcard-encoded batches of one group commit, in order. Each gets its own revision.
    Batches(Vec<Bytes>),
}

impl fmt::Display for Proposal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Begin { cluster, .. } => write!(f, "begin cluster {cluster}"),
            Self::Batches(batches) => write!(f, "{} batches", batches.len()),
        }
    }
}

/// The result of applying an entry. Never leaves this process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryApplyResult {
    /// One per batch, in order. Empty if the entry has no batches or the history has not begun.
    #[serde(skip)]
    pub batches: Vec<Appended>,
}

#[derive(Debug, Clone)]
pub struct Snapshot {
    pub meta: SnapshotMeta,
    pub snapshot: Box<SnapshotImage>,
}

/// A snapshot as openraft takes it. The data is the whole [`Snapshot`], so that its id is kept.
pub type OpenraftSnapshot = SnapshotOf<TypeConfig, Snapshot>;

impl From<Snapshot> for OpenraftSnapshot {
    fn from(snapshot: Snapshot) -> Self {
        let meta = SnapshotMetaOf::<TypeConfig> {
            last_log_id: snapshot.meta.last_log_id,
            last_membership: snapshot.meta.last_membership.clone(),
        };
        Self { meta, snapshot }
    }
}

/// A snapshot's place in the log, as it is stored and sent. openraft's own type drops the id.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct SnapshotMeta {
    pub last_log_id: Option<LogId>,
    /// The members at that entry.
    pub last_membership: StoredMembership,
    /// Also holds the ids of removed nodes, and the origin of a recovered Raft cluster.
    pub snapshot_id: String,
}

/// A state and its revision.
#[derive(Debug, Clone)]
pub struct SnapshotImage {
    /// `None` before the history begins.
    pub cluster: Option<ClusterId>,
    /// The position of the last batch applied; 0 before the history begins.
    pub revision: Revision,
    /// The state after that batch. A copy is cheap.
    pub state: State,
}

/// An entry's approximate size without its batches, in bytes: in memory, on disk and on the wire.
pub(crate) const ENTRY_OVERHEAD: usize = 256;

/// Approximate size of an entry, in bytes.
pub(crate) fn entry_weight(entry: &Entry) -> usize {
    let content = match &entry.payload {
        EntryPayload::Normal(Proposal::Batches(batches)) => {
            batches.iter().map(|batch| batch.len() + 32).sum()
        }
        _ => 0,
    };
    content + ENTRY_OVERHEAD
}

/// The index after this entry, 0 before any.
pub(crate) fn next_index(last: Option<&LogId>) -> u64 {
    last.map_or(0, |id| id.index.saturating_add(1))
}
