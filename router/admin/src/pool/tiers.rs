//! Finds an engine's offload tiers before a command.
//!
//! The engine's configuration also shows tiers that publish no events. The index also shows the tiers
//! of an engine that hides its configuration, and the engines of other pools.

use std::collections::HashMap;
use std::sync::Arc;

use common_engine::{OffloadTiers, names_in_events};
use common_server::access::Caller;
use futures::future::{BoxFuture, join_all};
use pool_monitor::Engine;
use proto_model::Medium;
use serde::Deserialize;

pub trait IndexLister: Send + Sync {
    /// All pages of `GET /v1/endpoints`; `None` if no scorer answers `caller`.
    fn list_index<'a>(&'a self, caller: &'a Caller) -> BoxFuture<'a, Option<Vec<IndexedEngine>>>;
}

/// An engine, or one of its ranks, as `GET /v1/endpoints` lists it.
#[derive(Default, Deserialize)]
#[serde(default)]
pub struct IndexedEngine {
    address: String,
    blocks: OffloadedBlocks,
    spaces: Vec<Space>,
    shared_tiers: Vec<String>,
    has_chunks: bool,
    unheard_ms: u64,
}

#[derive(Default, Deserialize)]
#[serde(default)]
struct OffloadedBlocks {
    cpu: u64,
    disk: u64,
    remote: u64,
}

#[derive(Deserialize)]
struct Space {
    lora: Option<String>,
}

impl IndexedEngine {
    fn tiers(&self) -> OffloadTiers {
        let shares = |medium: Medium| self.shared_tiers.iter().any(|tier| tier == medium.as_str());
        let has_stored = self.blocks.disk > 0 || self.blocks.remote > 0;

        if self.has_chunks {
            return OffloadTiers::LMCACHE;
        }
        OffloadTiers {
            outlasts_reset: has_stored || shares(Medium::Disk) || shares(Medium::Remote),
            shares_reset: shares(Medium::Cpu),
            mixes_adapters: false,
        }
    }
}

pub(super) struct TierEvidence<'a> {
    /// By address; `None` if the index cannot be read.
    indexed: Option<HashMap<&'a str, Vec<&'a IndexedEngine>>>,
}

impl<'a> TierEvidence<'a> {
    pub(super) fn new(index: Option<&'a [IndexedEngine]>) -> Self {
        let by_address = |index: &'a [IndexedEngine]| {
            let mut by_address: HashMap<_, Vec<_>> = HashMap::new();
            for rank in index {
                by_address.entry(&*rank.address).or_default().push(rank);
            }
            by_address
        };
        Self {
            indexed: index.map(by_address),
        }
    }

    /// The tiers of each engine; `None` where neither the engine nor the index tells them.
    pub(super) async fn of(&self, engines: &[Arc<Engine>]) -> Vec<Option<OffloadTiers>> {
        join_all(engines.iter().map(|engine| self.of_one(engine))).await
    }

    async fn of_one(&self, engine: &Engine) -> Option<OffloadTiers> {
        if engine.mixes_adapters() {
            return Some(OffloadTiers::LMCACHE);
        }

        let configured = match engine.kind().filter(|_| engine.answers()) {
            Some(kind) => engine.client().configured_tiers(kind).await,
            None => None,
        };
        if configured.is_none() && self.ranks_of(engine).next().is_none() {
            return None;
        }

        let indexed = self.ranks_of(engine).map(IndexedEngine::tiers);
        Some(indexed.fold(configured.unwrap_or_default(), OffloadTiers::union))
    }

    pub(super) fn has_stored_adapter(&self, engine: &Engine, name: &str) -> bool {
        let mut spaces = self.ranks_of(engine).flat_map(|rank| &rank.spaces);
        spaces.any(|space| space.lora.as_deref() == Some(name))
    }

    /// The running engines outside `pool` that have blocks in a store which a reset may empty.
    pub(super) fn sharers_outside(&self, pool: &[Arc<Engine>]) -> Vec<String> {
        let mut outside = self.indexed.clone().unwrap_or_default();
        for name in pool.iter().flat_map(|engine| names_in_index(engine)) {
            outside.remove(&*name);
        }

        let has_shared_blocks = |rank: &&IndexedEngine| {
            rank.unheard_ms == 0 && rank.blocks.cpu > 0 && rank.tiers().shares_reset
        };
        outside.retain(|_, ranks| ranks.iter().any(has_shared_blocks));
        let mut names = Vec::from_iter(outside.into_keys().map(str::to_owned));
        names.sort_unstable();
        names
    }

    fn ranks_of(&self, engine: &Engine) -> impl Iterator<Item = &IndexedEngine> {
        let listed = |name: String| self.indexed.as_ref()?.get(&*name);
        names_in_index(engine)
            .into_iter()
            .filter_map(listed)
            .flatten()
            .copied()
    }
}

fn names_in_index(engine: &Engine) -> [String; 3] {
    let [with_port, without_port] = names_in_events(engine.id.address);
    [with_port, without_port, engine.endpoint.name.clone()]
}
