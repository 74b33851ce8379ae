//! Settings of a node. The caller validates them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use common_server::config::host_port::host_and_port;
use common_server::config::{ByteSize, HumanDuration, ValidationErrors, human_duration};
use common_server::tls::TlsClient;
use indexer_store::StateSettings;
use serde::{Deserialize, Serialize};

use crate::disk::DiskSettings;
use crate::types::NodeId;

/// Settings of a node. [`RaftSettings::new`] gives the defaults.
#[derive(Debug, Clone)]
pub struct RaftSettings {
    /// Unique among the members.
    pub node_id: NodeId,
    /// `host:port` where other nodes and clients reach this node's gRPC port.
    pub advertise: String,
    /// The nodes that the store should have, with their addresses. If there are any, this node
    /// joins through them by itself, and looks there for members that have moved. As the leader it
    /// admits them. [`set_peers`](crate::RaftStore::set_peers) replaces them in a running node.
    pub peers: BTreeMap<NodeId, String>,
    /// Whether the caller runs [`bootstrap`](crate::bootstrap()), so that no operator has to create
    /// the store.
    pub bootstrap: bool,
    /// The addresses of further nodes that this node admits as the leader.
    pub member_pattern: Option<MemberPattern>,
    /// The directory that the node keeps its log and snapshots in.
    pub data: PathBuf,
    /// Its `limits` are replaced by those of `state`.
    pub disk: DiskSettings,
    /// The state and its watchers.
    pub state: StateSettings,
    /// For connections to other nodes; `None` is plain text. The caller that serves
    /// [`services`](crate::RaftStore::services) configures the server's TLS.
    pub tls: Option<TlsClient>,
    /// The address that plain connections to other nodes come from, on a machine that
    /// has several; `None` leaves it to the system.
    pub local_address: Option<IpAddr>,
    pub tuning: RaftTuning,
    /// The log must also have grown by this percentage of the snapshot's size, so that a large
    /// state is not rewritten too often. On a small volume less applies, down to 100.
    pub log_share_percent: u64,
    /// Measures the free space of a directory's volume, and may block.
    pub free_bytes: fn(&Path) -> Option<u64>,
    /// Log entries kept behind a snapshot, for followers that lag a little.
    pub log_keep_entries: u64,
    /// Log entries in one message to another node, whatever their size.
    pub entries_per_message: u64,
}

/// `host:port` with `{id}` in the place of a node's id.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct MemberPattern(pub String);

impl MemberPattern {
    const ID: &str = "{id}";

    #[must_use]
    pub fn is_valid(&self) -> bool {
        self.0.contains(Self::ID) && host_and_port(&self.address(1)).is_some()
    }

    pub(crate) fn address(&self, id: NodeId) -> String {
        self.0.replace(Self::ID, &id.to_string())
    }
}

/// Section `store.raft` of the configuration: timeouts and log size. Must be the same on all nodes.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct RaftTuning {
    /// How long a leader may be silent before it counts as lost. Until then, nodes vote for no
    /// other candidate. All `store.raft` settings must be the same on all nodes.
    #[serde(with = "human_duration")]
    pub election_timeout_min: Duration,
    /// The longest time that a node waits after the leader's last message before it starts an
    /// election.
    #[serde(with = "human_duration")]
    pub election_timeout_max: Duration,
    /// How often an idle leader sends a heartbeat. It must be at most a third of
    /// `election_timeout_min`.
    #[serde(with = "human_duration")]
    pub heartbeat_interval: Duration,
    /// The Raft log is compacted into a snapshot when it is larger than both this size and four times
    /// the current snapshot. On a small volume it is compacted sooner.
    pub log_bytes: ByteSize,
    /// The timeout of a write to the store. The ingestor retries a write that times out.
    #[serde(with = "human_duration")]
    pub append_timeout: Duration,
    /// How long a node may lag behind the leader, or be cut off from it, before the node stops
    /// streaming changes to scorers. Above 5 s, a scorer that reloads can take such a node's older
    /// index.
    #[serde(with = "human_duration")]
    pub contact_max: Duration,
}

impl Default for RaftTuning {
    fn default() -> Self {
        Self {
            election_timeout_min: Duration::from_millis(800),
            election_timeout_max: Duration::from_millis(1_500),
            heartbeat_interval: Duration::from_millis(200),
            log_bytes: ByteSize::mib(128),
            append_timeout: Duration::from_secs(10),
            contact_max: Duration::from_secs(5),
        }
    }
}

impl RaftTuning {
    pub fn validate(&self, errors: &mut ValidationErrors) {
        let heartbeat = self.heartbeat_interval;
        if heartbeat.as_millis() < 10 {
            errors.push(
                "heartbeat_interval",
                HumanDuration(self.heartbeat_interval),
                "at least 10ms",
            );
        }

        if self.election_timeout_min < heartbeat * 3 {
            let want = format!(
                "at least three of heartbeat_interval ({})",
                HumanDuration(self.heartbeat_interval)
            );
            errors.push(
                "election_timeout_min",
                HumanDuration(self.election_timeout_min),
                want,
            );
        }

        if self.election_timeout_max <= self.election_timeout_min {
            let want = format!(
                "more than election_timeout_min ({})",
                HumanDuration(self.election_timeout_min)
            );
            errors.push(
                "election_timeout_max",
                HumanDuration(self.election_timeout_max),
                want,
            );
        }

        if self.contact_max < self.election_timeout_max {
            let want = format!(
                "at least election_timeout_max ({})",
                HumanDuration(self.election_timeout_max)
            );
            errors.push("contact_max", HumanDuration(self.contact_max), want);
        }

        if self.log_bytes.bytes() < 1 << 20 {
            errors.push("log_bytes", self.log_bytes, "at least 1MiB");
        }
    }
}

impl RaftSettings {
    /// How long a node keeps changes for readers that are not connected to it: an outage of 30 s,
    /// and the reader's way to another node.
    pub const HISTORY_TIME: Duration = Duration::from_secs(40);

    #[must_use]
    pub fn new(node_id: NodeId, advertise: impl Into<String>, data: impl Into<PathBuf>) -> Self {
        Self {
            node_id,
            advertise: advertise.into(),
            peers: BTreeMap::new(),
            bootstrap: false,
            member_pattern: None,
            data: data.into(),
            disk: DiskSettings::default(),
            state: StateSettings::default(),
            tls: None,
            local_address: None,
            tuning: RaftTuning::default(),
            log_share_percent: 400,
            free_bytes: |_| None,
            log_keep_entries: 64,
            entries_per_message: 256,
        }
    }
}
