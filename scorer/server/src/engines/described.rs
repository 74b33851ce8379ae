//! The engines that pools describe.

use std::collections::HashSet;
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
}

impl DescribedEngines {
    /// An engine comes once for each process that describes it.
    pub(super) fn trusted(&self) -> impl Iterator<Item = &Arc<EngineDescription>> {
        self.own.iter().chain(&self.trusted)
    }

    /// Each engine once, and whether its description is trusted. The first description counts.
    pub(super) fn all(&self) -> impl Iterator<Item = (&Arc<EngineDescription>, bool)> {
        let trusted = self.trusted().map(|engine| (engine, true));
        let untrusted = self.untrusted.iter().map(|engine| (engine, false));

        let mut seen = HashSet::new();
        trusted
            .chain(untrusted)
            .filter(move |&(engine, _)| seen.insert(&engine.location))
    }
}
