//! Settings of a node. The caller validates them.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::path::PathBuf;
use std::time::Duration;

use indexer_store::HistorySettings;
use services_edge::tls::TlsClient;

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
    /// joins through them by itself, and looks there for members that have moved.
    pub peers: BTreeMap<NodeId, String>,
    /// The directory that the node keeps its log and snapshots in.
    pub data: PathBuf,
    /// Its `limits` are replaced by those of `history`.
    pub disk: DiskSettings,
    /// The state and its watchers.
    pub history: HistorySettings,
    /// For connections to other nodes; `None` is plain text. The caller that serves
    /// [`services`](crate::RaftStore::services) configures the server's TLS.
    pub tls: Option<TlsClient>,
    /// The address that plain connections to other nodes come from, on a machine that
    /// has several; `None` leaves it to the system.
    pub local_address: Option<IpAddr>,
    pub elections: ElectionSettings,
    /// An append that takes longer ends with `Unavailable`.
    pub append_deadline: Duration,
    /// A node that has not been caught up for this long refuses watches.
    pub contact_max: Duration,
    /// Bytes of log growth after which a snapshot is taken and the log is purged. More means less
    /// writing and a slower start.
    pub log_bytes: u64,
    /// The log must also have grown by this percentage of the snapshot's size, so that a large
    /// state is not rewritten too often.
    pub log_share_percent: u64,
    /// Log entries kept behind a snapshot, for followers that lag a little.
    pub log_keep_entries: u64,
    /// Log entries in one message to another node, whatever their size.
    pub entries_per_message: u64,
}

/// Elections and heartbeats. The same on all nodes.
#[derive(Debug, Clone)]
pub struct ElectionSettings {
    /// Silence after which a leader counts as lost. Until then a node refuses other candidates.
    pub timeout_min: Duration,
    /// A node campaigns at a random time between `timeout_min` and this, counted from
    /// the leader's last message.
    pub timeout_max: Duration,
    /// How often a leader sends heartbeats; also how long it waits for an answer before
    /// it sends again.
    pub heartbeat: Duration,
}

impl RaftSettings {
    #[must_use]
    pub fn new(node_id: NodeId, advertise: impl Into<String>, data: impl Into<PathBuf>) -> Self {
        Self {
            node_id,
            advertise: advertise.into(),
            peers: BTreeMap::new(),
            data: data.into(),
            disk: DiskSettings::default(),
            history: HistorySettings::default(),
            tls: None,
            local_address: None,
            elections: ElectionSettings {
                timeout_min: Duration::from_millis(800),
                timeout_max: Duration::from_millis(1500),
                heartbeat: Duration::from_millis(200),
            },
            append_deadline: Duration::from_secs(10),
            contact_max: Duration::from_secs(5),
            log_bytes: 128 << 20,
            log_share_percent: 100,
            log_keep_entries: 64,
            entries_per_message: 256,
        }
    }
}
