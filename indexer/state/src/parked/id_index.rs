//! Finds the ids of parked copies by a key, with eight bytes for each id.

use std::collections::BTreeSet;

/// Enough for a publisher that parks a million copies a second for eight years.
const ID_BITS: u32 = 48;
const ID_MASK: u64 = (1 << ID_BITS) - 1;

/// The multiplier of Fibonacci hashing. Some engines number their blocks consecutively.
const MULTIPLIER: u64 = 0x9e37_79b9_7f4a_7c15;

/// An entry is a short hash of the key, followed by the id.
#[derive(Debug, Clone, Default)]
pub(super) struct IdIndex(BTreeSet<u64>);

impl IdIndex {
    pub(super) fn insert(&mut self, key: u64, id: u64) {
        self.0.insert(entry(key, id));
    }

    pub(super) fn remove(&mut self, key: u64, id: u64) {
        self.0.remove(&entry(key, id));
    }

    /// The key's ids in ascending order, mixed with those of keys that have the same short hash.
    pub(super) fn candidates(&self, key: u64) -> impl Iterator<Item = u64> {
        let entries = self.0.range(entry(key, 0)..=entry(key, ID_MASK));
        entries.map(|entry| entry & ID_MASK)
    }
}

fn entry(key: u64, id: u64) -> u64 {
    (key.wrapping_mul(MULTIPLIER) & !ID_MASK) | id
}
