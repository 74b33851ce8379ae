//! Section `store`: where the index is kept, and how a node of the replicated
//! store runs.

use std::collections::BTreeMap;
use std::fs;
use std::num::NonZeroUsize;
use std::path::{Path, PathBuf};

use common_server::config::{ByteSize, ListenAddress, ValidationErrors, host_port};
use indexer_store::{Backend, RedisSource, StateSettings, StoreSource, StoreTls};
use indexer_store_raft::{MemberPattern, RaftTuning};
use serde::{Deserialize, Serialize};

use crate::role::Role;

/// Where `kvatlas store` keeps its data by default.
pub(crate) const NODE_DATA: &str = "./kvatlas-data";

/// The store that the roles use, and the settings of a store node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct StoreSection {
    /// Where the index is stored: `embedded` (inside `kvatlas standalone` or `kvatlas gateway`),
    /// `raft` or `redis`.
    pub backend: Backend,
    /// The `host:port` addresses of the Raft store's nodes. One reachable node is enough to find
    /// the leader.
    #[serde(deserialize_with = "host_port::list")]
    pub addresses: Vec<String>,
    pub redis: RedisSource,
    pub tls: StoreTls,
    /// The data directory. If unset, `kvatlas store` uses `./kvatlas-data`. An embedded store then
    /// keeps its index in memory, and rebuilds it from the engines' replay sockets after a restart.
    pub data: Option<PathBuf>,
    /// The HTTP address (`host:port` or `https://host:port`) of the standalone process or gateway
    /// that this process replaces. If `store.data` is empty and that process responds, its index is
    /// copied at startup.
    pub copy_from: Option<String>,
    /// The memory that recent changes may always use. A scorer that lags or reconnects catches up
    /// from them. A Raft node keeps the last 40 s beyond this size, unless a snapshot would be smaller.
    /// The default takes at most an eighth of the memory limit.
    pub history: ByteSize,
    /// The maximum number of blocks in the index, summed over all engines. The
    /// [highest value applies](store.md#limits) if store nodes, or processes that share a Redis store,
    /// disagree. Default: what fits into the store's memory.
    pub blocks: Option<NonZeroUsize>,
    /// The unique ID of this store node, 1 or higher.
    pub node_id: Option<u64>,
    /// A store node's gRPC listen address for ingestors, scorers and other nodes.
    pub listen: ListenAddress,
    /// The `host:port` at which other processes reach this store node. Default: from `store.peers`
    /// or `store.listen`.
    pub advertise: Option<String>,
    /// A store node's listen address for metrics and health checks.
    pub http: ListenAddress,
    /// All intended store nodes by ID, including this one: `{1: store-1:7400, 2: ...}`. A node uses
    /// the list to [join the store](../guides/operate/store.md) and to find nodes whose address has
    /// changed. The leader admits the nodes in its own list. Reloaded when the configuration file
    /// changes.
    pub peers: BTreeMap<String, String>,
    /// A pattern for node addresses, such as `store-{id}.store:7400`. The leader also admits nodes
    /// without data at matching addresses, even if their ID was removed earlier. Use it only for
    /// DNS names that disappear with their node, as in a StatefulSet.
    pub member_pattern: Option<MemberPattern>,
    /// Create the store automatically. The node with the lowest ID in `store.peers` does so once it
    /// reaches all other nodes and none has data. If `false`, run `kvatlas store init`.
    pub bootstrap: bool,
    pub raft: RaftTuning,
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
            history: ByteSize(StateSettings::default().ring_bytes as u64),
            blocks: None,
            node_id: None,
            listen: ListenAddress::any(7400),
            advertise: None,
            http: ListenAddress::any(7401),
            peers: BTreeMap::new(),
            member_pattern: None,
            bootstrap: false,
            raft: RaftTuning::default(),
        }
    }
}

impl StoreSection {
    /// The store that the roles of this process use.
    pub fn source(&self) -> StoreSource {
        StoreSource {
            cluster: None,
            backend: self.backend,
            addresses: self.addresses.clone(),
            redis: self.redis.clone(),
            tls: self.tls.clone(),
            blocks: self.blocks,
        }
    }

    /// `has_own_stores` is set for a scorer with `scorer.stores` or with only peers, which then does
    /// not use this section.
    pub(crate) fn check(
        &self,
        role: Option<Role>,
        has_own_stores: bool,
        errors: &mut ValidationErrors,
    ) {
        if self.history.bytes() < 1 << 20 {
            errors.push("history", self.history, "at least 1MiB");
        }
        if let Some(url) = &self.copy_from {
            host_port::check_url("copy_from", url, errors);
            if self.data.is_none() {
                errors.push(
                    "data",
                    "none, with store.copy_from",
                    "a directory (--data DIR)",
                );
            }
        }

        match role {
            Some(Role::Store) => {
                self.check_node(errors);
                errors.below("tls", |errors| self.tls.validate(errors));
            }
            Some(Role::Epp) => {}
            Some(Role::Ingestor | Role::Scorer) if has_own_stores => {}
            Some(Role::Ingestor | Role::Scorer) => self.source().validate("store", false, errors),
            Some(Role::Standalone | Role::Gateway) => self.source().validate("store", true, errors),
            None => {
                if self.node_id.is_some() {
                    self.check_node(errors);
                }
                self.source().validate("store", true, errors);
            }
        }
    }
}

/// The settings of a node of the replicated store.
impl StoreSection {
    /// The address at which other processes reach this node: `advertise`, else its entry in
    /// `peers`, else `listen` if that names one host and port.
    pub(crate) fn advertised(&self) -> Option<String> {
        if let Some(address) = self.advertise.as_ref().or_else(|| self.own_entry()) {
            return Some(address.clone());
        }

        let is_wildcard = ["", "0.0.0.0", "::"].contains(&self.listen.host());
        if is_wildcard || self.listen.port() == 0 {
            return None;
        }
        Some(self.listen.to_string())
    }

    /// This node's address in `peers`.
    fn own_entry(&self) -> Option<&String> {
        self.peers.get(&self.node_id?.to_string())
    }

    /// The nodes of `peers`, with their ids.
    pub fn members(&self) -> impl Iterator<Item = (u64, String)> {
        self.peers
            .iter()
            .filter_map(|(id, address)| Some((id.parse().ok()?, address.clone())))
    }

    fn check_node(&self, errors: &mut ValidationErrors) {
        match self.node_id {
            None => errors.push(
                "node_id",
                "nothing",
                "a number from 1 that no other node has",
            ),
            Some(0) => errors.push("node_id", 0, "a number from 1"),
            Some(_) => {}
        }

        if let Some(address) = &self.advertise {
            host_port::check("advertise", address, errors);
        } else if self.advertised().is_none() {
            errors.push(
                "advertise",
                format!("nothing, and store.listen is {}", self.listen),
                "the host:port that other processes reach this node by",
            );
        }

        self.check_members(errors);
        self.check_own_entry(errors);
        errors.below("raft", |errors| self.raft.validate(errors));

        let same_port = self.listen.port() == self.http.port() && self.listen.port() != 0;
        if same_port && self.listen.host() == self.http.host() {
            errors.push("http", &self.http, "another port than store.listen");
        }
    }

    fn has_data(&self) -> bool {
        let data = self.data.as_deref().unwrap_or_else(|| Path::new(NODE_DATA));
        fs::read_dir(data).is_ok_and(|mut entries| entries.next().is_some())
    }

    fn check_members(&self, errors: &mut ValidationErrors) {
        for (id, address) in &self.peers {
            if id.parse::<u64>().is_ok_and(|id| id > 0) {
                host_port::check(format!("peers.{id}"), address, errors);
            } else {
                errors.push("peers", format!("the node {id:?}"), "numbers from 1");
            }
        }

        if let Some(pattern) = &self.member_pattern
            && !pattern.is_valid()
        {
            errors.push(
                "member_pattern",
                format!("{:?}", pattern.0),
                "host:port with {id} for the node's number, such as store-{id}.store:7400",
            );
        }

        if self.bootstrap && self.peers.is_empty() {
            errors.push(
                "bootstrap",
                "true, but no store.peers",
                "the nodes of the first cluster in store.peers",
            );
        }
    }

    fn check_own_entry(&self, errors: &mut ValidationErrors) {
        let Some(id) = self.node_id else {
            return;
        };
        let Some(listed) = self.own_entry() else {
            if !self.peers.is_empty() {
                let saw = format!("no node {id}, which is this one");
                errors.push("peers", saw, "all nodes of the store, this one too");
            }
            return;
        };

        // A node with data may have moved since `peers` was written.
        if let Some(advertised) = &self.advertise
            && advertised != listed
            && !self.has_data()
        {
            let saw = format!("{listed}, but store.advertise is {advertised}");
            errors.push(format!("peers.{id}"), saw, "one address for this node");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn errors_of(section: &StoreSection) -> String {
        let mut errors = ValidationErrors::new();
        errors.below("store", |errors| section.check_node(errors));
        errors
            .into_result()
            .map_or_else(|errors| errors.to_string(), |()| String::new())
    }

    #[test]
    fn store_node_needs_an_id_and_an_advertised_address() {
        let said = errors_of(&StoreSection::default());
        assert!(said.contains("store.node_id"), "{said}");
        assert!(said.contains("store.advertise"), "{said}");
        let right = StoreSection {
            node_id: Some(1),
            advertise: Some("store-1:7400".to_owned()),
            ..StoreSection::default()
        };
        assert_eq!(errors_of(&right), "");
    }

    #[test]
    fn member_pattern_needs_an_id_placeholder_and_a_port() {
        for (pattern, is_valid) in [
            ("store-{id}.store:7400", true),
            ("127.0.0.1:740{id}", true),
            ("store:7400", false),
            ("store-{id}", false),
        ] {
            let section = StoreSection {
                member_pattern: Some(MemberPattern(pattern.to_owned())),
                ..StoreSection::default()
            };
            let is_refused = errors_of(&section).contains("store.member_pattern");
            assert_eq!(is_refused, !is_valid, "{pattern}");
        }
    }

    #[test]
    fn advertised_address_defaults_to_the_nodes_peer_entry() {
        let peers = [("1", "a:1"), ("2", "b:2")].map(|(id, to)| (id.to_owned(), to.to_owned()));
        let section = StoreSection {
            node_id: Some(2),
            peers: BTreeMap::from(peers),
            ..StoreSection::default()
        };
        assert_eq!(section.advertised().as_deref(), Some("b:2"));
        assert_eq!(errors_of(&section), "");

        let other = StoreSection {
            advertise: Some("c:3".to_owned()),
            ..section.clone()
        };
        assert!(errors_of(&other).contains("store.peers.2"));

        let moved = StoreSection {
            data: Some(env!("CARGO_MANIFEST_DIR").into()),
            ..other
        };
        assert_eq!(errors_of(&moved), "");

        let stranger = StoreSection {
            node_id: Some(3),
            ..section
        };
        assert!(errors_of(&stranger).contains("no node 3"));
    }
}
