//! The traits through which this crate reads and updates a scorer's copy of the index.

use proto_model::{BlockKey, Delta, Holder, KeySpace, Medium, MediumSet};

/// The index of one store. [`ComputedBlockCounter`](crate::ComputedBlockCounter) applies the deltas itself, because
/// it compares each delta with the index as it was just before.
pub trait ObservedIndex {
    /// The view must be dropped before the next [`apply`](Self::apply), which may wait for it.
    fn view(&self) -> impl IndexView;

    fn apply(&self, delta: &Delta);
}

/// The index between two deltas.
pub trait IndexView {
    /// Whether the holder's blocks come from an engine's events. False for the holders of routes,
    /// and for a holder that has ended.
    fn is_confirmed(&self, holder: Holder) -> bool;

    /// One of the key spaces that the holder's publisher has announced.
    fn key_space(&self, holder: Holder) -> Option<&KeySpace>;

    /// The holders of a block, each with the media on which it has the block.
    fn holders(&self, key: BlockKey) -> Vec<(Holder, MediumSet)>;

    /// Announces calls of [`holders`](Self::holders) for these blocks.
    fn prefetch(&self, _keys: &[BlockKey]) {}

    /// The number of the holder's blocks on each medium, in the order of [`Medium::ALL`].
    fn held_by(&self, holder: Holder) -> [u64; Medium::ALL.len()];
}
