//! Section `store`: where the index is kept, and how a node of the replicated
//! store runs.

mod node;
mod redis;
mod tls;

use std::collections::{BTreeMap, BTreeSet};
use std::num::NonZeroUsize;
use std::path::PathBuf;

pub(crate) use node::RaftSection;
pub(crate) use redis::{RedisMode, RedisSection};
use serde::{Deserialize, Serialize};
use services_edge::config::{ByteSize, ListenAddress, Mistakes};
pub(crate) use tls::TlsSection;

use super::{Role, host_port};

/// Where `kvatlas store` keeps its data by default.
pub(crate) const NODE_DATA: &str = "./kvatlas-data";

/// The store that the roles use, and the settings of a store node.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct StoreSection {
    pub(crate) backend: Backend,
    pub(crate) addresses: Vec<String>,
    pub(crate) redis: RedisSection,
    pub(crate) tls: TlsSection,
    pub(crate) data: Option<PathBuf>,
    pub(crate) history: ByteSize,
    pub(crate) blocks: Option<NonZeroUsize>,
    pub(crate) node_id: Option<u64>,
    pub(crate) listen: ListenAddress,
    pub(crate) advertise: Option<String>,
    pub(crate) http: ListenAddress,
    pub(crate) peers: BTreeMap<String, String>,
    pub(crate) bootstrap: bool,
    pub(crate) raft: RaftSection,
}

impl Default for StoreSection {
    fn default() -> Self {
        Self {
            backend: Backend::default(),
            addresses: Vec::new(),
            redis: RedisSection::default(),
            tls: TlsSection::default(),
            data: None,
            history: ByteSize::mib(64),
            blocks: None,
            node_id: None,
            listen: ListenAddress::any(7400),
            advertise: None,
            http: ListenAddress::any(7401),
            peers: BTreeMap::new(),
            bootstrap: false,
            raft: RaftSection::default(),
        }
    }
}

impl StoreSection {
    /// The store that the roles of this process use.
    pub(crate) fn source(&self) -> SourceSection {
        SourceSection {
            cluster: None,
            backend: self.backend,
            addresses: self.addresses.clone(),
            redis: self.redis.clone(),
            tls: self.tls.clone(),
            blocks: self.blocks,
        }
    }

    /// `has_own_stores` is set for a scorer with `scorer.stores`, which then does not use this
    /// section.
    pub(super) fn check(&self, role: Option<Role>, has_own_stores: bool, mistakes: &mut Mistakes) {
        if self.history.bytes() < 1 << 20 {
            mistakes.push("history", self.history, "at least 1MiB");
        }
        match role {
            Some(Role::Store) => {
                self.check_node(mistakes);
                mistakes.below("tls", |mistakes| self.tls.check(mistakes));
            }
            Some(Role::Epp) => {}
            Some(Role::Ingestor | Role::Scorer) if has_own_stores => {}
            Some(Role::Ingestor | Role::Scorer) => self.source().check("store", false, mistakes),
            Some(Role::Standalone | Role::Gateway) => self.source().check("store", true, mistakes),
            None => {
                if self.node_id.is_some() {
                    self.check_node(mistakes);
                }
                self.source().check("store", true, mistakes);
            }
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub(crate) enum Backend {
    /// In this process: `kvatlas standalone` only.
    #[default]
    Embedded,
    /// The nodes of `kvatlas store`.
    Raft,
    Redis,
}

/// How to reach one store.
#[derive(Debug, Clone, Default, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub(crate) struct SourceSection {
    pub(crate) cluster: Option<String>,
    pub(crate) backend: Backend,
    pub(crate) addresses: Vec<String>,
    pub(crate) redis: RedisSection,
    pub(crate) tls: TlsSection,
    pub(crate) blocks: Option<NonZeroUsize>,
}

impl SourceSection {
    /// `section` is this section's path, for messages.
    pub(super) fn check(&self, section: &str, allow_embedded: bool, mistakes: &mut Mistakes) {
        let mut seen = BTreeSet::new();
        for (index, address) in self.addresses.iter().enumerate() {
            let key = format!("addresses.{index}");
            host_port::check(&key, address, mistakes);
            if !seen.insert(address) {
                mistakes.push(key, format!("{address:?} twice"), "each node once");
            }
        }
        mistakes.below("tls", |mistakes| self.tls.check(mistakes));
        let mut wrong_backend = |key: &str, backend: &str| {
            let saw = format!("settings of another backend than {:?}", self.backend);
            let want = format!("{section}.backend: {backend}, or no {section}.{key}");
            mistakes.push(key, saw.to_lowercase(), want);
        };
        if self.backend != Backend::Raft && !self.addresses.is_empty() {
            wrong_backend("addresses", "raft");
        }
        if self.backend != Backend::Redis && !self.redis.urls.is_empty() {
            wrong_backend("redis.urls", "redis");
        }
        match self.backend {
            Backend::Embedded if allow_embedded || !self.addresses.is_empty() => {}
            Backend::Embedded => mistakes.push(
                "backend",
                "embedded, which no other process can use",
                format!("raft with {section}.addresses, or redis with {section}.redis.urls"),
            ),
            Backend::Raft if self.addresses.is_empty() => mistakes.push(
                "addresses",
                "no address",
                "host:port of the store's nodes, such as [store-1:7400, store-2:7400, store-3:7400]",
            ),
            Backend::Raft => {}
            Backend::Redis => mistakes.below("redis", |mistakes| self.redis.check(mistakes)),
        }
    }
}
