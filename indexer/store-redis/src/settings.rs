//! Settings of the store. The caller validates them.

use std::path::PathBuf;
use std::time::Duration;

use indexer_store::StateSettings;

/// Where Redis (or Valkey) is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Topology {
    /// One server, or a name that always leads to the master.
    Standalone {
        /// `host:port`.
        address: String,
    },
    /// The master that sentinels name.
    Sentinel {
        /// `host:port` of each sentinel.
        addresses: Vec<String>,
        master: String,
    },
    /// The node of a cluster that serves the prefix's slot.
    Cluster {
        /// `host:port` of some nodes; the others are learned from them.
        addresses: Vec<String>,
    },
}

/// How a process logs in. The password is read for each connection, so that it can be renewed.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct Login {
    /// The ACL user; `None` is Redis's default user.
    pub username: Option<String>,
    pub password_file: Option<PathBuf>,
}

/// How connections are encrypted. The PEM files are read for each connection.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct TlsSettings {
    /// Certificates that servers are checked against; the system's if `None`.
    pub ca: Option<PathBuf>,
    /// This client's certificate chain and key, where the server asks for one.
    pub identity: Option<(PathBuf, PathBuf)>,
}

/// When checkpoints are written, and how far the stream may grow without one. A small
/// `maxmemory` lowers both sizes of the stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CheckpointSettings {
    /// A checkpoint is due when the stream has grown by this many bytes since the
    /// last, or by that one's size if it is larger.
    pub stream_bytes_min: u64,
    /// Appends are refused when the stream holds more bytes than this beyond
    /// the last checkpoint (or than twice that one's size, if it is larger).
    pub stream_bytes_max: u64,
    /// A process that only appends holds no more blocks than this in order to write checkpoints.
    pub writer_blocks_max: u64,
    /// Size after which a piece is closed. Pieces are at most twice as large.
    pub piece_bytes: usize,
    /// The TTL of the lease for writing checkpoints.
    pub lease: Duration,
}

impl Default for CheckpointSettings {
    fn default() -> Self {
        Self {
            stream_bytes_min: 64 << 20,
            stream_bytes_max: 1 << 30,
            writer_blocks_max: u64::MAX,
            piece_bytes: 128 << 10,
            lease: Duration::from_secs(30),
        }
    }
}

/// Settings of a store on Redis.
#[derive(Debug, Clone)]
pub struct RedisSettings {
    pub topology: Topology,
    /// For the servers that hold the data.
    pub login: Login,
    pub sentinel_login: Login,
    /// The database number; 0 in a cluster.
    pub database: u16,
    /// Set if connections are encrypted, those to sentinels too.
    pub tls: Option<TlsSettings>,
    /// The hash tag of all keys, as in `{prefix}:meta`. Must not contain braces.
    pub prefix: String,
    /// How long an append may take with all its retries.
    pub append_timeout: Duration,
    /// How long a watch waits for the follower to load or to reach the reader's revision, before it
    /// ends with `Unavailable`.
    pub load_timeout: Duration,
    /// Watches end with `Unavailable` when Redis has not answered for this long. Until then they
    /// send only heartbeats that Redis has confirmed.
    pub silence_max: Duration,
    /// How long the follower waits for new entries before it polls Redis's revision. Heartbeats are
    /// as fresh as this.
    pub poll: Duration,
    /// Batches waiting to be committed; one more makes `append` wait.
    pub queue: usize,
    /// Largest batch accepted, in bytes as `batch_weight` counts them.
    pub batch_bytes_max: usize,
    /// Replicas that must have a commit before it is acknowledged; 0 for none.
    pub replicas_min: u32,
    /// How long the offer of a process counts after it was last renewed.
    pub registration: Duration,
    pub checkpoint: CheckpointSettings,
    pub state: StateSettings,
}

impl Default for RedisSettings {
    fn default() -> Self {
        Self {
            topology: Topology::Standalone {
                address: "localhost:6379".to_owned(),
            },
            login: Login::default(),
            sentinel_login: Login::default(),
            database: 0,
            tls: None,
            prefix: "kvatlas".to_owned(),
            append_timeout: Duration::from_secs(10),
            load_timeout: Duration::from_secs(60),
            silence_max: Duration::from_secs(5),
            poll: Duration::from_millis(250),
            queue: 256,
            batch_bytes_max: 8 << 20,
            replicas_min: 0,
            registration: Duration::from_secs(30),
            checkpoint: CheckpointSettings::default(),
            state: StateSettings::default(),
        }
    }
}
