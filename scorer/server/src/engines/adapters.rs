//! The paths from which engines have loaded their adapters. Block hashes depend on them, and events do
//! not carry them.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use common_engine::EngineDescription;
use proto_model::Lora;

/// The most paths that are tried for one adapter.
const PATHS_MAX: usize = 8;

/// Beyond this many adapters, the paths of unloaded ones are forgotten.
const REMEMBERED_MAX: usize = 16_384;

/// By the adapter's name.
pub type AdapterPaths = BTreeMap<String, BTreeSet<String>>;

#[derive(Debug, Default)]
pub(super) struct KnownAdapters {
    /// Of this process's pool.
    pub(super) own: AdapterPaths,
    pub(super) remote: AdapterPaths,
    /// Of all pools together. An adapter stays here when it is unloaded.
    last_listed: AdapterPaths,
}

/// The paths in the engines' lists of models.
pub fn adapter_paths(engines: &[Arc<EngineDescription>]) -> AdapterPaths {
    let lists = engines.iter().filter_map(|engine| engine.models.as_ref());
    let distinct: BTreeSet<_> = lists
        .flat_map(|list| list.iter())
        .filter(|model| model.parent.is_some())
        .filter_map(|model| Some((&model.id, model.root.as_ref()?)))
        .collect();

    let mut paths = AdapterPaths::new();
    for (name, path) in distinct {
        paths.entry(name.clone()).or_default().insert(path.clone());
    }
    paths
}

impl KnownAdapters {
    /// The adapters whose paths have changed since the last call that found them loaded.
    pub(super) fn take_replaced(&mut self) -> BTreeSet<String> {
        let mut listed = self.own.clone();
        for (name, paths) in &self.remote {
            listed
                .entry(name.clone())
                .or_default()
                .extend(paths.iter().cloned());
        }

        let mut replaced = BTreeSet::new();
        for (name, paths) in &listed {
            if self.last_listed.get(name).is_some_and(|last| last != paths) {
                replaced.insert(name.clone());
            }
        }

        if self.last_listed.len() > REMEMBERED_MAX {
            self.last_listed.clear();
        }
        self.last_listed.extend(listed);
        replaced
    }

    /// The adapter once for each of its known paths, the configured one first, or else without a path.
    pub(crate) fn with_paths(&self, lora: &Lora) -> Vec<Lora> {
        let listed: BTreeSet<_> = [&self.own, &self.remote]
            .into_iter()
            .filter_map(|paths| paths.get(&lora.name))
            .flatten()
            .filter(|path| lora.path.as_ref() != Some(*path))
            .collect();
        if listed.is_empty() {
            return vec![lora.clone()];
        }

        let with_path = |path: &String| Lora {
            path: Some(path.clone()),
            ..lora.clone()
        };
        lora.path
            .iter()
            .chain(listed)
            .take(PATHS_MAX)
            .map(with_path)
            .collect()
    }
}
