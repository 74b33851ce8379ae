//! Section `store`: where the index is kept, and how a node of the replicated
//! store runs.

mod backend;
mod node;
mod redis;
mod tls;

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::path::PathBuf;

pub(crate) use backend::{Backend, SourceSection};
pub(crate) use node::RaftSection;
pub(crate) use redis::{RedisMode, RedisSection};
use serde::{Deserialize, Serialize};
use services_edge::config::{ByteSize, ListenAddress, Mistakes};
pub(crate) use tls::TlsSection;

use super::Role;

/// Where `kvatlas store` keeps its data if nothing else is said.
pub(crate) const NODE_DATA: &str = "./kvatlas-data";

/// The store that is used, and the node that is run.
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

    /// Notes what cannot work. `several`: a scorer has a list of its own stores,
    /// and does not look here.
    pub(super) fn check(&self, role: Option<Role>, several: bool, mistakes: &mut Mistakes) {
        if self.history.bytes() < 1 << 20 {
            mistakes.push("history", self.history, "at least 1MiB");
        }
        match role {
            Some(Role::Store) => {
                self.check_node(mistakes);
                mistakes.below("tls", |mistakes| self.tls.check(mistakes));
            }
            Some(Role::Epp) => {}
            Some(Role::Ingestor | Role::Scorer) if several => {}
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
