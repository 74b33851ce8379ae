//! The data that one answer is computed from: the content of every store.

use std::collections::BTreeSet;
use std::sync::Arc;

use parking_lot::RwLockReadGuard;
use proto_api::{ReplicaState, limits};
use proto_model::{Incarnation, KeySpace, Publisher};
use scorer_replica::{CombinedReplicaFreshness, PublisherDirectory, ReplicaContent, Replicas};

/// The contents in the order of the stores, and their freshness before the first lookup. An answer
/// may be newer than it reports, never older.
#[derive(Debug)]
pub(crate) struct IndexReadView {
    contents: Vec<Arc<ReplicaContent>>,
    freshness: CombinedReplicaFreshness,
}

/// Read locks on the directories of all stores. Hold them briefly: followers wait for them.
pub(crate) struct DirectoryReadGuards<'a> {
    each: Vec<RwLockReadGuard<'a, PublisherDirectory>>,
}

impl std::ops::Index<usize> for DirectoryReadGuards<'_> {
    type Output = PublisherDirectory;

    /// By the position of the store.
    fn index(&self, store: usize) -> &PublisherDirectory {
        &self.each[store]
    }
}

impl IndexReadView {
    pub(crate) fn of(replicas: &Replicas) -> Self {
        let (contents, freshness) = replicas.read();
        Self {
            contents,
            freshness,
        }
    }

    pub(crate) fn contents(&self) -> &[Arc<ReplicaContent>] {
        &self.contents
    }

    pub(crate) fn directories(&self) -> DirectoryReadGuards<'_> {
        let each = self.contents.iter().map(|content| content.directory());
        DirectoryReadGuards {
            each: each.collect(),
        }
    }

    /// The current incarnation of each publisher at this address.
    pub(crate) fn incarnations_at(&self, address: &str) -> Vec<Incarnation> {
        self.directories()
            .iter()
            .flat_map(|directory| directory.at_address(address))
            .filter_map(|known| Some(known.status.as_ref()?.cursor.incarnation))
            .collect()
    }

    /// Warns of stores that are stale or not loaded. With a single store, the answer's `state` says
    /// that instead.
    pub(crate) fn warn(&self, warnings: &mut Warnings) {
        let named = |state: ReplicaState| {
            let stores = self.freshness.stores.iter();
            let names = stores.filter(|store| store.state() == state);
            names.map(|store| &store.cluster[..]).collect::<Vec<_>>()
        };

        let stale = named(ReplicaState::Stale);
        if !stale.is_empty() {
            warnings.push(format!(
                "behind or cut off from the store of {}: right as of its revision in stores",
                stale.join(", ")
            ));
        }

        let starting = named(ReplicaState::Starting);
        if !starting.is_empty() {
            warnings.push(format!(
                "the store of {} is not loaded yet: nothing is known of its endpoints",
                starting.join(", ")
            ));
        }
    }

    pub(crate) fn is_live(&self) -> bool {
        self.freshness.state == ReplicaState::Live
    }

    pub(crate) fn into_freshness(self) -> CombinedReplicaFreshness {
        self.freshness
    }
}

/// How many publishers have one name.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct SameNamePublisherCount {
    pub(crate) all: usize,
    /// Those that are known from events, not only from routes.
    pub(crate) by_events: usize,
}

impl DirectoryReadGuards<'_> {
    /// One per store, in order.
    pub(crate) fn iter(&self) -> impl Iterator<Item = &PublisherDirectory> {
        self.each.iter().map(|directory| &**directory)
    }

    /// See [`PublisherDirectory::models`].
    pub(crate) fn models(&self) -> BTreeSet<&str> {
        self.iter().flat_map(PublisherDirectory::models).collect()
    }

    /// See [`PublisherDirectory::knows_model`].
    pub(crate) fn know_model(&self, model: &str) -> bool {
        self.iter().any(|directory| directory.knows_model(model))
    }

    /// The key spaces of a model, each once.
    pub(crate) fn spaces(&self, model: &str) -> BTreeSet<&Arc<KeySpace>> {
        self.iter()
            .flat_map(|directory| directory.spaces(model))
            .collect()
    }

    /// See [`PublisherDirectory::models_with_adapter`].
    pub(crate) fn models_with_adapter(&self, lora: &str) -> BTreeSet<&str> {
        self.iter()
            .flat_map(|directory| directory.models_with_adapter(lora))
            .collect()
    }

    pub(crate) fn count_named(&self, name: &Publisher) -> SameNamePublisherCount {
        let mut count = SameNamePublisherCount::default();
        for directory in self.iter() {
            let from = directory.publishers_from(Some(name));
            for known in from.take_while(|known| *known.name == *name) {
                count.all += 1;
                if !known.is_routed_only() {
                    count.by_events += 1;
                }
            }
        }
        count
    }
}

/// An answer's warnings: a bounded list without duplicates.
#[derive(Debug, Default)]
pub(crate) struct Warnings {
    texts: Vec<String>,
}

impl Warnings {
    pub(crate) fn push(&mut self, text: impl Into<String>) {
        let text = text.into();
        if self.texts.len() < limits::WARNINGS && !self.texts.contains(&text) {
            self.texts.push(text);
        }
    }

    pub(crate) fn into_texts(self) -> Vec<String> {
        self.texts
    }
}
