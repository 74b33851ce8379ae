//! The clusters and engines of a scenario, and their addresses in the in-memory network.

use std::fmt;
use std::net::SocketAddr;

/// The cluster at which clients ask. All others are its peers.
pub(crate) const HOME: usize = 0;
pub(crate) const MODELS: [&str; 2] = ["first", "second"];

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Setup {
    Vllm,
    VllmDisaggregated,
    /// The busy engines hold every prompt, and the others can fetch it.
    VllmP2p,
    Sglang,
    SglangDisaggregated,
}

impl Setup {
    pub(crate) fn is_sglang(self) -> bool {
        matches!(self, Self::Sglang | Self::SglangDisaggregated)
    }

    pub(crate) fn is_disaggregated(self) -> bool {
        matches!(self, Self::VllmDisaggregated | Self::SglangDisaggregated)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Role {
    Whole,
    Prefill,
    Decode,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct ClusterSpec {
    pub(crate) setup: Setup,
    /// The number of addresses that lead to its gateway.
    pub(crate) links: usize,
}

#[derive(Debug, Clone, Copy)]
pub(crate) struct EngineSpec {
    pub(crate) id: usize,
    pub(crate) cluster: usize,
    pub(crate) setup: Setup,
    pub(crate) role: Role,
    pub(crate) model: &'static str,
    /// It reports a queue, and serves whatever it gets.
    pub(crate) is_busy: bool,
}

impl EngineSpec {
    pub(crate) fn address(&self) -> SocketAddr {
        ([127, 1, 0, self.id as u8 + 1], 8000).into()
    }

    /// Whether this engine can get a prompt's KV cache from `kv_source`.
    pub(crate) fn reads_from(&self, kv_source: &Self) -> bool {
        let is_pair = self.role == Role::Decode && kv_source.role == Role::Prefill;
        let is_fetch = kv_source.is_p2p_source() && kv_source.id != self.id;
        self.cluster == kv_source.cluster && self.model == kv_source.model && (is_pair || is_fetch)
    }

    pub(crate) fn is_p2p_source(&self) -> bool {
        self.setup == Setup::VllmP2p && self.is_busy
    }
}

pub(crate) fn link_address(cluster: usize, link: usize) -> SocketAddr {
    ([127, 2, cluster as u8, link as u8 + 1], 8080).into()
}

#[derive(Debug, Clone, Default)]
pub(crate) struct Fleet {
    pub(crate) clusters: Vec<ClusterSpec>,
    pub(crate) engines: Vec<EngineSpec>,
}

impl Fleet {
    pub(crate) fn add_cluster(&mut self, setup: Setup, links: usize) {
        self.clusters.push(ClusterSpec { setup, links });
    }

    /// Adds them to the last cluster.
    pub(crate) fn add_engines(&mut self, count: usize, role: Role, model: &'static str) {
        let cluster = self.clusters.len() - 1;
        for _ in 0..count {
            self.engines.push(EngineSpec {
                id: self.engines.len(),
                cluster,
                setup: self.clusters[cluster].setup,
                role,
                model,
                is_busy: false,
            });
        }
    }

    /// Gives a queue to all engines that were added so far.
    pub(crate) fn make_busy(&mut self) {
        for engine in &mut self.engines {
            engine.is_busy = true;
        }
    }

    pub(crate) fn engines_of(&self, cluster: usize) -> impl Iterator<Item = &EngineSpec> {
        self.engines
            .iter()
            .filter(move |engine| engine.cluster == cluster)
    }
}

impl fmt::Display for Fleet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for (cluster, ClusterSpec { setup, links }) in self.clusters.iter().enumerate() {
            writeln!(f, "  Cluster({cluster}): {setup:?}, links: {links}")?;
            for engine in self.engines_of(cluster) {
                let busy = if engine.is_busy { ", busy" } else { "" };
                writeln!(
                    f,
                    "    Engine({}): {:?}, {} model{busy}",
                    engine.id, engine.role, engine.model
                )?;
            }
        }
        Ok(())
    }
}
