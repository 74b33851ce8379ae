//! The engines of a pool, as they are described to an ingestor.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use common_server::finding::Level;
use proto_model::Publisher;
use serde::{Deserialize, Serialize};
use tokio::time::Instant;

/// What an engine of the pool says about itself.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PoolEngine {
    /// Where it takes requests.
    pub address: SocketAddr,
    /// Its other nodes. No host but these and that of `address` is connected to, whatever the engine
    /// names.
    pub nodes: Vec<IpAddr>,
    /// Its base model; `None` until that is known.
    pub model: Option<String>,
    /// Whether engines of its kind can publish events.
    pub can_publish: bool,
    pub sockets: Vec<RankSockets>,
    /// The data-parallel ranks that take the requests to `address`.
    pub ranks: Vec<u32>,
    /// Grows when its process restarts.
    pub run: u64,
    /// When a process before that of `run` last answered. Messages that were stored by then are not
    /// those of the current process.
    pub earlier_run_seen_at: Option<Instant>,
    pub condition: EngineCondition,
}

impl PoolEngine {
    /// Whether an ingestor may connect to this host for the engine's events.
    #[must_use]
    pub fn has_node(&self, host: IpAddr) -> bool {
        let host = host.to_canonical();
        host == self.address.ip().to_canonical() || self.nodes.contains(&host)
    }
}

/// Where one rank of an engine listens.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct RankSockets {
    pub rank: u32,
    /// `None`: any of the engine's nodes.
    pub host: Option<IpAddr>,
    pub port: u16,
    pub replay_port: Option<u16>,
    pub snapshot_port: Option<u16>,
    pub topic: String,
}

/// What an ingestor is told of its pool.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ListedPool {
    pub engines: Arc<[PoolEngine]>,
    /// The pool could not be read completely, so it may have further engines.
    pub is_in_doubt: bool,
}

/// A pool that an ingestor follows.
#[derive(Debug, Default)]
pub struct FollowedPool {
    /// `None` until there is a pool.
    pub cluster: Option<String>,
    pub engines: Arc<[PoolEngine]>,
    /// As in [`ListedPool`].
    pub is_in_doubt: bool,
    /// The publishers that are asked for their replay once they are connected.
    pub replayed: Vec<Publisher>,
    /// The engines that another ingestor hears, so that this one does not connect to them.
    pub left_to_others: BTreeSet<SocketAddr>,
}

/// What an engine's HTTP port shows of why its events may be missing. The ingestor only reports it.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct EngineCondition {
    /// The pool's name for the engine.
    pub name: Option<String>,
    pub is_draining: bool,
    /// It has answered `GET /v1/models` with 401.
    pub wants_key: bool,
    pub outage: Option<EngineOutage>,
    pub event_socket: EventSocketAvailability,
}

/// Why an engine does not answer, in the words of the engine monitor.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EngineOutage {
    pub level: Level,
    pub seen: String,
    pub advice: String,
}

/// What an engine answers when it is asked where it publishes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum EventSocketAvailability {
    /// On one of the engine's nodes.
    Own,
    /// At an IP address that the pool does not list for the engine.
    Elsewhere,
    /// Its events are off, or it connects to a host by name.
    Absent,
    /// The engine does not say.
    Unreported,
    /// The report is from an ingestor of another release.
    #[default]
    #[serde(other)]
    Unknown,
}
