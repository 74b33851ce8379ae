//! A hash table of slot numbers, with one cache line per lookup.
//!
//! ```text
//!  bucket: 12 tags │ overflows │ 12 slot numbers        tag 0: vacant
//! ```
//! An entry lies in its home bucket or, if that is full, in a later one. A bucket counts the
//! entries that passed it, so a removal leaves no tombstone and churn never forces a rebuild.
//!
//! hashbrown reads two lines per lookup, cannot prefetch them, and rebuilds under churn. With it
//! and the same memory, the example `churn` applies 3.5 million events a second instead of 8.5.

use std::hint::black_box;

/// Entries of a bucket.
const WIDTH: usize = 12;

/// Entries per bucket, on average, at which the table grows by half.
const FILL_MAX: usize = 8;

/// One in the byte of every tag.
const ONES: u128 = 0x0101_0101_0101_0101_0101_0101;

#[derive(Debug, Clone, Copy, Default)]
#[repr(C, align(64))]
struct Bucket {
    tags: [u8; WIDTH],
    /// Entries that found this bucket full and lie in a later one.
    overflows: u32,
    slots: [u32; WIDTH],
}

/// The index hashes values but does not store them, so the caller compares them.
#[derive(Debug, Clone, Default)]
pub(crate) struct SlotIndex {
    buckets: Vec<Bucket>,
    len: usize,
}

impl SlotIndex {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn bytes(&self) -> usize {
        self.buckets.capacity() * size_of::<Bucket>()
    }

    /// Loads the value's bucket into the processor's cache. Several such loads overlap, because
    /// nothing depends on them.
    #[inline]
    pub(crate) fn prefetch(&self, value: u64) {
        let (home, _) = self.home_and_tag(value);
        if let Some(bucket) = self.buckets.get(home) {
            black_box(bucket.overflows);
        }
    }

    #[inline]
    pub(crate) fn find(&self, value: u64, matches: impl Fn(u32) -> bool) -> Option<u32> {
        let (bucket, position) = self.locate(value, matches)?;
        Some(self.buckets[bucket].slots[position])
    }

    /// Adds a slot that is not in the table. `value_of` gives the value of any other one.
    #[inline]
    pub(crate) fn insert(&mut self, value: u64, slot: u32, value_of: impl Fn(u32) -> u64) {
        if self.len >= self.buckets.len() * FILL_MAX {
            self.grow(value_of);
        }
        self.put(value, slot);
    }

    #[inline]
    pub(crate) fn remove(&mut self, value: u64, slot: u32) {
        let Some((bucket, position)) = self.locate(value, |other| other == slot) else {
            return;
        };
        self.buckets[bucket].tags[position] = 0;
        self.len -= 1;
        let (mut passed, _) = self.home_and_tag(value);
        while passed != bucket {
            self.buckets[passed].overflows -= 1;
            passed = self.after(passed);
        }
    }

    /// The bucket, and the position in it.
    #[inline]
    fn locate(&self, value: u64, matches: impl Fn(u32) -> bool) -> Option<(usize, usize)> {
        let (mut at, tag) = self.home_and_tag(value);
        for _ in 0..self.buckets.len() {
            let bucket = &self.buckets[at];
            if let Some(position) = bucket.with_tag(tag).find(|at| matches(bucket.slots[*at])) {
                return Some((at, position));
            }
            if bucket.overflows == 0 {
                break;
            }
            at = self.after(at);
        }
        None
    }

    #[inline]
    fn put(&mut self, value: u64, slot: u32) {
        let (mut at, tag) = self.home_and_tag(value);
        loop {
            let bucket = &mut self.buckets[at];
            if let Some(vacant) = bucket.with_tag(0).next() {
                (bucket.tags[vacant], bucket.slots[vacant]) = (tag, slot);
                self.len += 1;
                return;
            }
            bucket.overflows += 1;
            at = self.after(at);
        }
    }

    #[cold]
    fn grow(&mut self, value_of: impl Fn(u32) -> u64) {
        let buckets = vec![Bucket::default(); self.buckets.len() * 3 / 2 + 1];
        let old = std::mem::replace(self, Self { buckets, len: 0 });
        for bucket in &old.buckets {
            let entries = bucket.tags.into_iter().zip(bucket.slots);
            for (_, slot) in entries.filter(|(tag, _)| *tag != 0) {
                self.put(value_of(slot), slot);
            }
        }
    }

    #[inline]
    fn home_and_tag(&self, value: u64) -> (usize, u8) {
        let hash = mix(value);
        let home = ((hash >> 32) * self.buckets.len() as u64) >> 32;
        (home as usize, (hash as u8).max(1))
    }

    fn after(&self, bucket: usize) -> usize {
        (bucket + 1) % self.buckets.len()
    }
}

impl Bucket {
    /// The positions that have the tag, found by comparing all of them at once.
    #[inline]
    fn with_tag(&self, tag: u8) -> impl Iterator<Item = usize> + use<> {
        let mut tags = [0; 16];
        tags[..WIDTH].copy_from_slice(&self.tags);
        let wanted = u128::from_le_bytes([tag; 16]);
        let (differences, low_bits) = (u128::from_le_bytes(tags) ^ wanted, ONES * 0x7f);
        // The high bit of every byte that is 0.
        let mut equal = !(((differences & low_bits) + low_bits) | differences) & (ONES << 7);
        std::iter::from_fn(move || {
            let position = (equal != 0).then(|| equal.trailing_zeros() as usize / 8);
            equal &= equal.wrapping_sub(1);
            position
        })
    }
}

/// Spreads hashes and keys over a table. They are hashes already, but not all
/// engines' are good ones; the order of a table is never observable.
#[inline]
pub(crate) fn mix(value: u64) -> u64 {
    let product = u128::from(value ^ 0x9e37_79b9_7f4a_7c15) * 0xd6e8_feb8_6659_fd93;
    (product >> 64) as u64 ^ product as u64
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use proptest::prelude::*;

    use super::*;

    proptest! {
        /// With few values, most slots share a home bucket and overflow.
        #[test]
        fn it_has_the_slots_of_a_set(
            values in 1_u64..200,
            toggled in prop::collection::vec(0_u32..150, 0..600),
        ) {
            let value_of = |slot: u32| u64::from(slot) % values;
            let (mut index, mut expected) = (SlotIndex::default(), BTreeSet::new());
            for slot in toggled {
                if expected.insert(slot) {
                    index.insert(value_of(slot), slot, value_of);
                } else {
                    expected.remove(&slot);
                    index.remove(value_of(slot), slot);
                }
            }
            let found = (0..150).filter_map(|slot| index.find(value_of(slot), |it| it == slot));
            prop_assert_eq!(&found.collect::<BTreeSet<_>>(), &expected);
            prop_assert_eq!(index.len(), expected.len());
            for slot in expected {
                index.remove(value_of(slot), slot);
            }
            prop_assert!(index.buckets.iter().all(|bucket| bucket.overflows == 0));
        }
    }
}
