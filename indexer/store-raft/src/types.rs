//! What openraft is instantiated with: node ids, members, log entries and snapshots.

use std::fmt;
use std::time::Duration;

use bytes::Bytes;
use indexer_state::State;
use indexer_store::Appended;
use openraft::{Entry, EntryPayload, LogId};
use proto_model::Revision;
use serde::{Deserialize, Serialize};

use crate::runtime;
use crate::timeouts::ExtendedTimeoutRuntime;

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
        SnapshotData = SnapshotImage,
        AsyncRuntime = ExtendedTimeoutRuntime,
);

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

/// The result of applying an entry. Never leaves this process.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct EntryApplyResult {
    /// One per batch, in order. Empty if the entry has no batches or the history has not begun.
    #[serde(skip)]
    pub batches: Vec<Appended>,
}

/// A state and its position. openraft's `SnapshotMeta` has the log entry that it
/// follows, and the members at that entry.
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
pub(crate) fn entry_weight(entry: &Entry<TypeConfig>) -> usize {
    let content = match &entry.payload {
        EntryPayload::Normal(Proposal::Batches(batches)) => {
            batches.iter().map(|batch| batch.len() + 32).sum()
        }
        _ => 0,
    };
    content + ENTRY_OVERHEAD
}

/// The index after this entry, 0 before any.
pub(crate) fn next_index(last: Option<&LogId<NodeId>>) -> u64 {
    last.map_or(0, |id| id.index.saturating_add(1))
}
