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

use proto_model::processor::{equal_bytes, prefetch};

/// Entries of a bucket.
const WIDTH: usize = 12;

/// Entries per bucket, on average, at which the table grows by half.
const FILL_MAX: usize = 8;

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

/// Where the search for a value begins. Valid until the table grows.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct Probe {
    home: u32,
    tag: u8,
}

/// Where an entry lies. Valid until the table changes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Found {
    pub(crate) slot: u32,
    bucket: usize,
    position: usize,
}

impl SlotIndex {
    pub(crate) fn len(&self) -> usize {
        self.len
    }

    pub(crate) fn bytes(&self) -> usize {
        self.buckets.capacity() * size_of::<Bucket>()
    }

    #[inline]
    pub(crate) fn probe(&self, value: u64) -> Probe {
        let hash = mix(value);
        Probe {
            home: (((hash >> 32) * self.buckets.len() as u64) >> 32) as u32,
            tag: (hash as u8).max(1),
        }
    }

    /// [`Self::probe`], and begins to load the bucket into the processor's cache.
    #[inline]
    pub(crate) fn prefetch(&self, value: u64) -> Probe {
        let probe = self.probe(value);
        if let Some(bucket) = self.buckets.get(probe.home as usize) {
            bucket.prefetch();
        }
        probe
    }

    #[inline]
    pub(crate) fn find(&self, value: u64, matches: impl Fn(u32) -> bool) -> Option<u32> {
        Some(self.locate(self.probe(value), matches)?.slot)
    }

    /// Adds a slot that is not in the table. `value_of` gives the value of any other one.
    pub(crate) fn insert(&mut self, value: u64, slot: u32, value_of: impl Fn(u32) -> u64) {
        self.reserve(1, value_of);
        self.put(self.probe(value), slot);
    }

    #[inline]
    pub(crate) fn remove(&mut self, probe: Probe, slot: u32) {
        if let Some(found) = self.locate(probe, |other| other == slot) {
            self.take(probe, found);
        }
    }

    /// Makes room for `more` calls of [`Self::put`].
    #[inline]
    pub(crate) fn reserve(&mut self, more: usize, value_of: impl Fn(u32) -> u64) {
        while self.len + more > self.buckets.len() * FILL_MAX {
            self.grow(&value_of);
        }
    }

    #[inline(always)]
    pub(crate) fn locate(&self, probe: Probe, matches: impl Fn(u32) -> bool) -> Option<Found> {
        let mut at = probe.home as usize;
        loop {
            let bucket = self.buckets.get(at)?;
            let mut positions = bucket.with_tag(probe.tag);
            while positions != 0 {
                let position = positions.trailing_zeros() as usize;
                let slot = bucket.slots[position];
                if matches(slot) {
                    return Some(Found {
                        slot,
                        bucket: at,
                        position,
                    });
                }
                positions &= positions - 1;
            }
            at = self.after(at);
            if bucket.overflows == 0 || at == probe.home as usize {
                return None;
            }
        }
    }

    #[inline(always)]
    pub(crate) fn put(&mut self, probe: Probe, slot: u32) {
        let mut at = probe.home as usize;
        loop {
            let bucket = &mut self.buckets[at];
            let vacant = bucket.with_tag(0).trailing_zeros() as usize;
            if vacant < WIDTH {
                (bucket.tags[vacant], bucket.slots[vacant]) = (probe.tag, slot);
                self.len += 1;
                return;
            }
            bucket.overflows += 1;
            at = self.after(at);
        }
    }

    /// Removes what [`Self::locate`] has just found with this probe.
    #[inline(always)]
    pub(crate) fn take(&mut self, probe: Probe, found: Found) {
        self.buckets[found.bucket].tags[found.position] = 0;
        self.len -= 1;
        let mut passed = probe.home as usize;
        while passed != found.bucket {
            self.buckets[passed].overflows -= 1;
            passed = self.after(passed);
        }
    }

    #[cold]
    fn grow(&mut self, value_of: impl Fn(u32) -> u64) {
        let buckets = vec![Bucket::default(); self.buckets.len() * 3 / 2 + 1];
        let old = std::mem::replace(self, Self { buckets, len: 0 });
        for bucket in &old.buckets {
            let entries = bucket.tags.into_iter().zip(bucket.slots);
            for (_, slot) in entries.filter(|(tag, _)| *tag != 0) {
                self.put(self.probe(value_of(slot)), slot);
            }
        }
    }

    #[inline]
    fn after(&self, bucket: usize) -> usize {
        match bucket + 1 {
            next if next < self.buckets.len() => next,
            _ => 0,
        }
    }
}

impl Bucket {
    /// A bit for each position that has the tag.
    #[inline(always)]
    fn with_tag(&self, tag: u8) -> u16 {
        // With the neighbouring field, this is one load.
        let mut bytes = [0; 16];
        bytes[..WIDTH].copy_from_slice(&self.tags);
        bytes[WIDTH..].copy_from_slice(&self.overflows.to_ne_bytes());
        equal_bytes(u128::from_le_bytes(bytes), tag) & ((1 << WIDTH) - 1)
    }

    #[inline]
    fn prefetch(&self) {
        if cfg!(target_arch = "x86_64") {
            prefetch(self);
        } else {
            // Several such loads overlap, because nothing depends on them.
            black_box(self.overflows);
        }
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
                    index.remove(index.probe(value_of(slot)), slot);
                }
            }
            let found = (0..150).filter_map(|slot| index.find(value_of(slot), |it| it == slot));
            prop_assert_eq!(&found.collect::<BTreeSet<_>>(), &expected);
            prop_assert_eq!(index.len(), expected.len());
            for slot in expected {
                index.remove(index.probe(value_of(slot)), slot);
            }
            prop_assert!(index.buckets.iter().all(|bucket| bucket.overflows == 0));
        }
    }
}
