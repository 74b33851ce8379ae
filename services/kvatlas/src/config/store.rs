//! Section `store`: where the index is kept, and how a node of the replicated
//! store runs.

mod node;

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::path::PathBuf;

use common_server::config::{ByteSize, ListenAddress, Mistakes, host_port};
use indexer_store::{Backend, HistorySettings, RedisSource, StoreSource, StoreTls};
use indexer_store_raft::RaftTuning;
use serde::{Deserialize, Serialize};

use super::Role;

/// Where `kvatlas store` keeps its data by default.
pub(crate) const NODE_DATA: &str = "./kvatlas-data";

/// The store that the roles use, and the settings of a store node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct StoreSection {
    /// The store that the roles use: `embedded` (in the process of a standalone or gateway), `raft`
    /// or `redis`.
    pub(crate) backend: Backend,
    /// `raft`: nodes of the store as `host:port`. One that answers is enough to find the leader.
    #[serde(deserialize_with = "host_port::list")]
    pub(crate) addresses: Vec<String>,
    pub(crate) redis: RedisSource,
    pub(crate) tls: StoreTls,
    /// The folder of the index. None: `./kvatlas-data` for `kvatlas store`; a standalone keeps its
    /// index in memory, and reads it from the engines' replays after a restart.
    pub(crate) data: Option<PathBuf>,
    /// The HTTP port of the standalone or gateway that this one replaces, as `host:port` or
    /// `https://host:port`. An empty `store.data` is filled with its index, if it answers.
    pub(crate) copy_from: Option<String>,
    /// Recent changes kept for readers that reconnect.
    pub(crate) history: ByteSize,
    /// Blocks that all endpoints together may hold in the index, 48 bytes each. The highest value
    /// among the nodes of a store, or the processes on one Redis, [applies to all](store.md#limits).
    /// A standalone allows more if they fit into a quarter of its memory. Default: 134,217,728.
    pub(crate) blocks: Option<NonZeroUsize>,
    /// Keeps the store at the format of the previous release, so that an
    /// [upgrade](store.md#restart-and-upgrade) can be rolled back. Set it in all upgraded
    /// processes.
    pub(crate) keep_format: bool,
    /// `kvatlas store`: the unique number of this node, from 1.
    pub(crate) node_id: Option<u64>,
    /// Where a node listens for ingestors, scorers and other nodes (gRPC).
    pub(crate) listen: ListenAddress,
    /// `host:port` at which other processes reach the node. Default: from `store.peers` or
    /// `store.listen`.
    pub(crate) advertise: Option<String>,
    /// Where a node listens: metrics, health.
    pub(crate) http: ListenAddress,
    /// The nodes that the store should have, with this one: `{1: store-1:7400, 2: ...}`. A node
    /// [joins through them](store.md#add-replace-or-remove-a-node), and looks there for nodes that
    /// have moved.
    pub(crate) peers: BTreeMap<String, String>,
    /// Whether the lowest-numbered node of `store.peers` creates the cluster once it reaches all
    /// others and none has data. Otherwise `kvatlas store init` does.
    pub(crate) bootstrap: bool,
    pub(crate) raft: RaftTuning,
}

impl Default for StoreSection {
    fn default() -> Self {
        Self {
            backend: Backend::default(),
            addresses: Vec::new(),
            redis: RedisSource::default(),
            tls: StoreTls::default(),
            data: None,
            copy_from: None,
            history: ByteSize(HistorySettings::default().ring_bytes as u64),
            blocks: None,
            keep_format: false,
            node_id: None,
            listen: ListenAddress::any(7400),
            advertise: None,
            http: ListenAddress::any(7401),
            peers: BTreeMap::new(),
            bootstrap: false,
            raft: RaftTuning::default(),
        }
    }
}

impl StoreSection {
    /// The store that the roles of this process use.
    pub(crate) fn source(&self) -> StoreSource {
        StoreSource {
            cluster: None,
            backend: self.backend,
            addresses: self.addresses.clone(),
            redis: self.redis.clone(),
            tls: self.tls.clone(),
            blocks: self.blocks,
            keep_format: self.keep_format,
        }
    }

    /// `has_own_stores` is set for a scorer with `scorer.stores`, which then does not use this
    /// section.
    pub(super) fn check(&self, role: Option<Role>, has_own_stores: bool, mistakes: &mut Mistakes) {
        if self.history.bytes() < 1 << 20 {
            mistakes.push("history", self.history, "at least 1MiB");
        }
        if let Some(url) = &self.copy_from {
            host_port::check_url("copy_from", url, mistakes);
            if self.data.is_none() {
                mistakes.push(
                    "data",
                    "none, with store.copy_from",
                    "a folder (--data DIR)",
                );
            }
        }
        match role {
            Some(Role::Store) => {
                self.check_node(mistakes);
                mistakes.below("tls", |mistakes| self.tls.validate(mistakes));
            }
            Some(Role::Epp) => {}
            Some(Role::Ingestor | Role::Scorer) if has_own_stores => {}
            Some(Role::Ingestor | Role::Scorer) => self.source().validate("store", false, mistakes),
            Some(Role::Standalone | Role::Gateway) => {
                self.source().validate("store", true, mistakes)
            }
            None => {
                if self.node_id.is_some() {
                    self.check_node(mistakes);
                }
                self.source().validate("store", true, mistakes);
            }
        }
    }
}
