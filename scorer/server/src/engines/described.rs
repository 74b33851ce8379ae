//! The engine descriptions that the scorer has from its own pool and from other processes' pools,
//! and which of them it trusts.

use std::collections::HashSet;
use std::iter::repeat;
use std::sync::Arc;

use common_engine::EngineDescription;

/// The engines that a scorer knows of.
#[derive(Debug, Default)]
pub(super) struct DescribedEngines {
    /// The pool of this process.
    pub(super) own: Vec<Arc<EngineDescription>>,
    /// The pools of other processes that are known clients or operators.
    pub(super) trusted: Vec<Arc<EngineDescription>>,
    /// The pools of all other processes.
    pub(super) untrusted: Vec<Arc<EngineDescription>>,
    /// Engines that no pool describes any more, and that the index still lists.
    pub(super) former: Vec<Arc<EngineDescription>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum PoolMembership {
    /// An operator's pool has the engine.
    Trusted,
    Untrusted,
    /// The engine keeps its names and rules, but is not called. Its address may belong to another by now.
    Former,
}

impl DescribedEngines {
    /// Applies a `change` of the pools. The engines that it removes become former ones.
    pub(super) fn change(&mut self, change: impl FnOnce(&mut Self)) {
        let mut former: Vec<_> = self.all().map(|(engine, _)| Arc::clone(engine)).collect();
        change(self);

        let described = self.trusted().chain(&self.untrusted);
        let addresses: HashSet<_> = described.map(|engine| engine.location.address).collect();
        former.retain(|engine| !addresses.contains(&engine.location.address));
        self.former = former;
    }

    /// An engine comes once for each process that describes it.
    pub(super) fn trusted(&self) -> impl Iterator<Item = &Arc<EngineDescription>> {
        self.own.iter().chain(&self.trusted)
    }

    pub(super) fn with(
        &self,
        wanted: PoolMembership,
    ) -> impl Iterator<Item = &Arc<EngineDescription>> {
        self.all()
            .filter_map(move |(engine, membership)| (membership == wanted).then_some(engine))
    }

    /// Each engine once. The first description counts.
    pub(super) fn all(&self) -> impl Iterator<Item = (&Arc<EngineDescription>, PoolMembership)> {
        let trusted = self.trusted().zip(repeat(PoolMembership::Trusted));
        let untrusted = self.untrusted.iter().zip(repeat(PoolMembership::Untrusted));
        let former = self.former.iter().zip(repeat(PoolMembership::Former));

        let mut seen = HashSet::new();
        trusted
            .chain(untrusted)
            .chain(former)
            .filter(move |&(engine, _)| seen.insert(&engine.location))
    }
}
