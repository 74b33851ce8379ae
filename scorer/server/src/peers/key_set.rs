//! A set of millions of random 32-bit numbers, in about four bytes each.
//!
//! A hash set takes two to four times that, and stops all queries while it rehashes.

const BUCKETS: usize = 1 << u16::BITS;

#[derive(Debug, Default)]
pub(super) struct KeySet {
    /// For each upper half, the sorted lower halves. Empty before the first key.
    buckets: Vec<Vec<u16>>,
    len: usize,
}

impl KeySet {
    pub(super) fn len(&self) -> usize {
        self.len
    }

    pub(super) fn is_empty(&self) -> bool {
        self.len == 0
    }

    pub(super) fn contains(&self, key: u32) -> bool {
        let (upper, lower) = halves(key);

        // A bucket is a few cache lines. A scan loads them at once, and a binary search one by one.
        self.buckets
            .get(upper)
            .is_some_and(|bucket| bucket.contains(&lower))
    }

    pub(super) fn insert(&mut self, key: u32) {
        self.buckets.resize_with(BUCKETS, Vec::new);

        let (upper, lower) = halves(key);
        let bucket = &mut self.buckets[upper];
        if let Err(index) = bucket.binary_search(&lower) {
            bucket.insert(index, lower);
            self.len += 1;
        }
    }

    pub(super) fn remove(&mut self, key: u32) {
        let (upper, lower) = halves(key);
        if let Some(bucket) = self.buckets.get_mut(upper)
            && let Ok(index) = bucket.binary_search(&lower)
        {
            bucket.remove(index);
            self.len -= 1;
            if bucket.len() < bucket.capacity() / 4 {
                bucket.shrink_to_fit();
            }
        }
    }
}

impl FromIterator<u32> for KeySet {
    fn from_iter<I: IntoIterator<Item = u32>>(keys: I) -> Self {
        let mut set = Self::default();
        for key in keys {
            set.insert(key);
        }
        set
    }
}

fn halves(key: u32) -> (usize, u16) {
    ((key >> u16::BITS) as usize, key as u16)
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    #[test]
    fn key_set_equals_a_plain_set_and_frees_the_memory_of_removed_keys() {
        let mut random = SmallRng::seed_from_u64(1);
        let mut set = KeySet::default();
        let mut plain = BTreeSet::new();

        for _ in 0..20_000 {
            let key = random.random::<u32>() & 0x8001_80ff;
            assert_eq!(set.contains(key), plain.contains(&key));
            if random.random() {
                set.insert(key);
                plain.insert(key);
            } else {
                set.remove(key);
                plain.remove(&key);
            }
            assert_eq!(set.len(), plain.len());
        }

        for key in plain {
            set.remove(key);
        }
        assert!(set.buckets.iter().all(|bucket| bucket.capacity() < 4));
    }
}
