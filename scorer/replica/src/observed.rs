//! Shows a replica's content to `scorer-analytics`.

use std::cell::OnceCell;

use parking_lot::RwLockReadGuard;
use proto_model::{BlockKey, Delta, Holder, KeySpace, Medium, MediumSet, Source};
use scorer_analytics::{IndexView, ObservedIndex};

use crate::content::ReplicaContent;
use crate::directory::PublisherDirectory;

impl ObservedIndex for ReplicaContent {
    fn view(&self) -> impl IndexView {
        LazyReplicaReader {
            content: self,
            directory: OnceCell::new(),
        }
    }

    fn apply(&self, delta: &Delta) {
        ReplicaContent::apply(self, std::slice::from_ref(delta));
    }
}

struct LazyReplicaReader<'a> {
    content: &'a ReplicaContent,
    /// Most deltas do not need the lock.
    directory: OnceCell<RwLockReadGuard<'a, PublisherDirectory>>,
}

impl LazyReplicaReader<'_> {
    fn directory(&self) -> &PublisherDirectory {
        self.directory.get_or_init(|| self.content.directory())
    }
}

impl IndexView for LazyReplicaReader<'_> {
    fn is_confirmed(&self, holder: Holder) -> bool {
        matches!(
            self.directory().holder(holder),
            Some((_, Source::Confirmed))
        )
    }

    fn key_space(&self, holder: Holder) -> Option<&KeySpace> {
        let (publisher, _) = self.directory().holder(holder)?;
        publisher.spaces.first().map(AsRef::as_ref)
    }

    fn holders(&self, key: BlockKey) -> Vec<(Holder, MediumSet)> {
        self.content.index().holders(key)
    }

    fn prefetch(&self, keys: &[BlockKey]) {
        self.content.index().prefetch(keys);
    }

    fn held_by(&self, holder: Holder) -> [u64; Medium::ALL.len()] {
        self.content.index().held_by(holder)
    }
}
