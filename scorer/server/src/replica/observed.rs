//! Shows a replica's content to `scorer-analytics`.

use parking_lot::RwLockReadGuard;
use proto_model::{BlockKey, Delta, Holder, KeySpace, Medium, MediumSet, Source};
use scorer_analytics::{IndexView, ObservedIndex};
use scorer_index::PrefixIndex;

use super::{Content, Directory};

impl ObservedIndex for Content {
    fn view(&self) -> impl IndexView {
        ContentView {
            index: self.index(),
            directory: self.directory(),
        }
    }

    fn apply(&self, delta: &Delta) {
        Content::apply(self, std::slice::from_ref(delta));
    }
}

struct ContentView<'a> {
    index: &'a PrefixIndex,
    directory: RwLockReadGuard<'a, Directory>,
}

impl IndexView for ContentView<'_> {
    fn is_confirmed(&self, holder: Holder) -> bool {
        matches!(self.directory.holder(holder), Some((_, Source::Confirmed)))
    }

    fn key_space(&self, holder: Holder) -> Option<&KeySpace> {
        let (publisher, _) = self.directory.holder(holder)?;
        publisher.spaces.first().map(AsRef::as_ref)
    }

    fn holders(&self, key: BlockKey) -> Vec<(Holder, MediumSet)> {
        self.index.holders(key)
    }

    fn prefetch(&self, keys: &[BlockKey]) {
        self.index.prefetch(keys);
    }

    fn held_by(&self, holder: Holder) -> [u64; Medium::ALL.len()] {
        self.index.held_by(holder)
    }
}
