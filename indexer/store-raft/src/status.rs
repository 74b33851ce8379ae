//! A node's status, for operators.

use proto_api::v1;
pub use proto_api::v1::StoreRole as Role;
use serde::{Serialize, Serializer};

use crate::types::NodeId;

/// A node's own report. Log entries are given by index.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct NodeStatus {
    pub node_id: NodeId,
    /// The address that the node advertises.
    pub address: String,
    /// The Raft cluster id in hexadecimal; `None` before the history has begun.
    pub cluster: Option<String>,
    #[serde(serialize_with = "serialize_role")]
    pub role: Role,
    pub term: u64,
    /// `None` also if no majority confirms the leader.
    pub leader_id: Option<NodeId>,
    /// The last entry in the log.
    pub last_log: Option<u64>,
    /// The last entry known to be committed.
    pub committed: Option<u64>,
    /// The last entry applied to the state.
    pub applied: Option<u64>,
    pub revision: Option<u64>,
    /// The hash of the state at `revision`, in hexadecimal; `None` under the first rules.
    pub hash: Option<String>,
    /// The version of the rules in force.
    pub rules: u32,
    /// The highest version that the node offers to apply.
    pub rules_offered: u32,
    /// The limit on blocks in force; `None` if the node's release does not say.
    pub blocks: Option<u64>,
    /// The last entry in the snapshot.
    pub snapshot: Option<u64>,
    /// The last entry purged from the log.
    pub purged: Option<u64>,
    pub log_bytes: u64,
    pub disk_bytes: u64,
    /// What a write to the log typically takes, with its fsync.
    pub fsync_ms: u64,
    /// The node leads and takes no writes, because a majority answers it too late.
    pub lease_expired: bool,
    /// Whether the node serves readers.
    pub ready: bool,
    /// Why the node is not ready.
    pub reason: String,
    /// Milliseconds since the node was last known to be caught up.
    pub age_ms: Option<u64>,
}

impl NodeStatus {
    /// The role in one word.
    #[must_use]
    pub fn role_name(&self) -> String {
        role_name(self.role)
    }
}

fn role_name(role: Role) -> String {
    role.as_str_name().replace("STORE_ROLE_", "").to_lowercase()
}

#[expect(clippy::trivially_copy_pass_by_ref, reason = "serde calls it so")]
fn serialize_role<S: Serializer>(role: &Role, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.serialize_str(&role_name(*role))
}

impl From<v1::StoreNode> for NodeStatus {
    fn from(node: v1::StoreNode) -> Self {
        Self {
            role: node.role(),
            node_id: node.node_id,
            address: node.address,
            cluster: node.cluster.map(|cluster| format!("{cluster:016x}")),
            term: node.term,
            leader_id: node.leader_id,
            last_log: node.last_log,
            committed: node.committed,
            applied: node.applied,
            revision: node.revision,
            hash: node
                .fingerprint
                .map(|fingerprint| format!("{:016x}", fingerprint.hash)),
            rules: node.rules,
            rules_offered: node.rules_offered,
            blocks: Some(node.blocks).filter(|blocks| *blocks > 0),
            snapshot: node.snapshot,
            purged: node.purged,
            log_bytes: node.log_bytes,
            disk_bytes: node.disk_bytes,
            fsync_ms: node.fsync_ms,
            lease_expired: node.lease_expired,
            ready: node.ready,
            reason: node.reason,
            age_ms: node.age_ms,
        }
    }
}
