//! The hash table from block keys to block slots.
//!
//! Open addressing in [`SUB_TABLES`] independent sub-tables, so that each resize is short. A
//! sub-table is an array of buckets of one cache line each:
//!
//! ```text
//!  word 0: marks     words 1 to 7: entries
//! ┌───────────────┬──────────────────┬─────────
//! │ p m6 ... m1 m0│ tag 32 │ slot 32 │ ...        m: 0 if the entry is vacant, else from the tag
//! └───────────────┴──────────────────┴─────────   p: entries that overflowed this bucket
//! ```
//!
//! A search compares all marks of the key's home bucket at once. It continues to the next bucket
//! only if entries have overflowed this one. The home bucket is a monotonic function of the tag, so
//! a sub-table is rebuilt in one pass, without reading any key.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use proto_model::processor::{prefetch, prefetch_to_write};

pub(crate) const SUB_TABLES: usize = 256;

/// Entries of a bucket: with the marks a cache line of 64 bytes.
const BUCKET: usize = 7;

/// The minimum capacity of a sub-table, in entries.
const MIN_LEN: usize = 2 * BUCKET;

/// The high bit of each mark.
const HIGH: u64 = 0x0080_8080_8080_8080;
/// The low seven bits of each mark.
const LOW: u64 = 0x007f_7f7f_7f7f_7f7f;
/// 1 in each mark.
const ONES: u64 = 0x0001_0101_0101_0101;
/// 1 in a bucket's count of entries that overflowed to the next bucket.
const OVERFLOW_ONE: u64 = 1 << 56;
/// Mask and maximum of the overflow count. A count that reaches it stays there.
const OVERFLOW_MAX: u64 = 0xff << 56;

/// Where a key belongs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct KeyHash {
    /// The index of the sub-table.
    pub(crate) sub: usize,
    /// Decides the home bucket, and tells most other keys apart.
    pub(crate) tag: u32,
}

impl KeyHash {
    /// Mixes the key with a secret seed, so that an attacker cannot choose keys that collide.
    #[inline]
    pub(crate) fn of(key: u64, seed: u64) -> Self {
        let product = u128::from(key ^ seed) * 0x9e37_79b9_7f4a_7c15_u128;
        let hash = (product >> 64) as u64 ^ product as u64;
        Self {
            sub: (hash >> 56) as usize,
            tag: (hash >> 24) as u32,
        }
    }
}

#[derive(Debug, Default)]
#[repr(align(64))]
struct Bucket {
    marks: AtomicU64,
    entries: [AtomicU64; BUCKET],
}

#[derive(Debug, Clone)]
pub(crate) struct SubTable {
    buckets: Arc<[Bucket]>,
}

/// A bucket's marks, read for one tag.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Scan {
    /// The position of the bucket's first entry.
    begin: usize,
    marks: u64,
    /// The tag's mark, repeated for each entry.
    wanted: u64,
}

impl Scan {
    /// Positions of all entries with the tag, and possibly of others with the same mark.
    #[inline]
    pub(crate) fn candidates(self) -> impl Iterator<Item = usize> {
        let mut rest = zeros(self.marks ^ self.wanted);
        std::iter::from_fn(move || {
            (rest != 0).then(|| {
                let index = rest.trailing_zeros() as usize / 8;
                rest &= rest - 1;
                self.begin + index
            })
        })
    }

    /// Whether no search goes beyond this bucket.
    #[inline]
    pub(crate) fn is_last(self) -> bool {
        self.marks & OVERFLOW_MAX == 0
    }
}

/// The high bit of each mark that is 0.
#[inline]
fn zeros(marks: u64) -> u64 {
    !(((marks & LOW) + LOW) | marks) & HIGH
}

#[inline]
fn mark(tag: u32) -> u64 {
    u64::from((tag as u8).max(1))
}

impl SubTable {
    pub(crate) fn new(len: usize) -> Self {
        let buckets = len.max(MIN_LEN).div_ceil(BUCKET);
        Self {
            buckets: (0..buckets).map(|_| Bucket::default()).collect(),
        }
    }

    pub(crate) fn len(&self) -> usize {
        self.buckets.len() * BUCKET
    }

    pub(crate) fn bytes(&self) -> usize {
        self.buckets.len() * size_of::<Bucket>()
    }

    /// The bucket where a search for the tag begins.
    #[inline]
    pub(crate) fn home(&self, tag: u32) -> usize {
        ((u64::from(tag) * self.buckets.len() as u64) >> 32) as usize
    }

    #[inline]
    pub(crate) fn next(&self, bucket: usize) -> usize {
        if bucket + 1 == self.buckets.len() {
            0
        } else {
            bucket + 1
        }
    }

    pub(crate) fn bucket_count(&self) -> usize {
        self.buckets.len()
    }

    #[inline]
    pub(crate) fn scan(&self, bucket: usize, tag: u32) -> Scan {
        Scan {
            begin: bucket * BUCKET,
            marks: self.buckets[bucket].marks.load(Ordering::Acquire),
            wanted: mark(tag) * ONES,
        }
    }

    #[inline]
    pub(crate) fn get(&self, position: usize) -> Entry {
        self.word(position).load(Ordering::Acquire).into()
    }

    /// The slot of the first entry with the tag in its home bucket. This is nearly always the right
    /// one.
    #[inline]
    pub(crate) fn likely_slot(&self, tag: u32) -> Option<u32> {
        self.scan(self.home(tag), tag)
            .candidates()
            .map(|position| self.get(position))
            .find(|entry| entry.tag == tag)
            .map(|entry| entry.slot)
    }

    /// The position of the first entry that has the tag and whose slot `accepts` accepts.
    #[inline]
    pub(crate) fn find(&self, tag: u32, accepts: impl Fn(u32) -> bool) -> Option<usize> {
        let is_wanted = |position: &usize| {
            let entry = self.get(*position);
            entry.tag == tag && accepts(entry.slot)
        };

        let mut bucket = self.home(tag);
        for _ in 0..self.bucket_count() {
            let scan = self.scan(bucket, tag);
            if let Some(position) = scan.candidates().find(is_wanted) {
                return Some(position);
            }
            if scan.is_last() {
                return None;
            }
            bucket = self.next(bucket);
        }
        None
    }

    /// Prefetches the tag's home bucket.
    #[inline]
    pub(crate) fn prefetch(&self, tag: u32) {
        prefetch(&self.buckets[self.home(tag)]);
    }

    #[inline]
    pub(crate) fn prefetch_to_write(&self, tag: u32) {
        prefetch_to_write(&self.buckets[self.home(tag)]);
    }

    /// Points the entry at another slot.
    #[inline]
    pub(crate) fn set(&self, position: usize, tag: u32, slot: u32) {
        let entry = Entry { tag, slot };
        self.word(position).store(entry.into(), Ordering::Release);
    }

    /// Adds an entry in the first bucket with a vacancy, starting at its home. The table must not
    /// be full.
    #[inline]
    pub(crate) fn insert(&self, tag: u32, slot: u32) {
        let mut bucket = self.home(tag);
        loop {
            let marks = &self.buckets[bucket].marks;
            let before = marks.load(Ordering::Relaxed);
            let vacant = zeros(before);
            if vacant != 0 {
                let index = vacant.trailing_zeros() as usize / 8;
                self.set(bucket * BUCKET + index, tag, slot);
                marks.store(before | mark(tag) << (index * 8), Ordering::Release);
                return;
            }

            // The bucket is full, so searches must learn to go beyond it.
            if before & OVERFLOW_MAX != OVERFLOW_MAX {
                marks.store(before + OVERFLOW_ONE, Ordering::Release);
            }
            bucket = self.next(bucket);
        }
    }

    /// Removes the entry at `position`, which must have this tag.
    #[inline]
    pub(crate) fn remove(&self, position: usize, tag: u32) {
        let marks = &self.buckets[position / BUCKET].marks;
        let others = !(0xff << (position % BUCKET * 8));
        marks.store(marks.load(Ordering::Relaxed) & others, Ordering::Release);

        // Every bucket that the entry overflowed has counted it.
        let mut bucket = self.home(tag);
        while bucket != position / BUCKET {
            let marks = &self.buckets[bucket].marks;
            let before = marks.load(Ordering::Relaxed);
            if before & OVERFLOW_MAX != OVERFLOW_MAX {
                marks.store(before - OVERFLOW_ONE, Ordering::Release);
            }
            bucket = self.next(bucket);
        }
    }

    /// A copy with capacity for `len` entries. Home buckets keep their order, so both tables are
    /// traversed sequentially.
    pub(crate) fn rebuilt(&self, len: usize) -> Self {
        let table = Self::new(len);
        for bucket in &*self.buckets {
            let mut taken = !zeros(bucket.marks.load(Ordering::Relaxed)) & HIGH;
            while taken != 0 {
                let entry = &bucket.entries[taken.trailing_zeros() as usize / 8];
                let Entry { tag, slot } = entry.load(Ordering::Relaxed).into();
                table.insert(tag, slot);
                taken &= taken - 1;
            }
        }
        table
    }

    /// The capacity to grow to before the next insert, if any. Above a load factor of 0.8, too many
    /// searches need a second bucket.
    #[inline]
    pub(crate) fn grow_to(&self, live: u32) -> Option<usize> {
        let live = live as usize;
        (live >= self.len() / 5 * 4).then_some(live * 2)
    }

    /// The capacity to shrink to, if any. An `idle` writer shrinks sooner.
    #[inline]
    pub(crate) fn shrink_to(&self, live: u32, idle: bool) -> Option<usize> {
        let live = live as usize;
        let divisor = if idle { 2 } else { 4 };
        (self.len() > 4 * MIN_LEN && live < self.len() / divisor).then_some(live * 3 / 2)
    }

    /// Positions of all entries.
    pub(crate) fn taken(&self) -> impl Iterator<Item = usize> {
        (0..self.len()).filter(|position| {
            let marks = self.buckets[position / BUCKET]
                .marks
                .load(Ordering::Relaxed);
            marks >> (position % BUCKET * 8) & 0xff != 0
        })
    }

    #[inline]
    fn word(&self, position: usize) -> &AtomicU64 {
        &self.buckets[position / BUCKET].entries[position % BUCKET]
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct Entry {
    pub(crate) tag: u32,
    pub(crate) slot: u32,
}

impl From<u64> for Entry {
    fn from(word: u64) -> Self {
        Self {
            tag: (word >> 32) as u32,
            slot: word as u32,
        }
    }
}

impl From<Entry> for u64 {
    fn from(entry: Entry) -> Self {
        Self::from(entry.tag) << 32 | Self::from(entry.slot)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All tags have one home, so that most entries lie in other buckets.
    #[test]
    fn entries_that_went_on_are_found_and_leave_no_trace() {
        let table = SubTable::new(10 * BUCKET);
        let find = |table: &SubTable, tag: u32| {
            let at = table.find(tag, |_| true)?;
            Some(table.get(at).slot)
        };
        for tag in 0..20 {
            table.insert(tag, tag + 100);
        }
        for gone in 0..15 {
            let at = table.taken().find(|at| table.get(*at).tag == gone);
            table.remove(at.expect("inserted"), gone);
            for tag in 0..20 {
                assert_eq!(find(&table, tag), (tag > gone).then_some(tag + 100));
            }
        }
        let table = table.rebuilt(3 * BUCKET);
        assert_eq!(table.taken().count(), 5);
        assert!((15..20).all(|tag| find(&table, tag) == Some(tag + 100)));
        assert!(table.scan(0, 0).is_last(), "all are at home again");
        for tag in 15..20 {
            let at = table.taken().find(|at| table.get(*at).tag == tag);
            table.remove(at.expect("inserted"), tag);
        }
        assert!((0..3).all(|bucket| table.scan(bucket, 0).marks == 0));
    }

    #[test]
    fn a_vacant_place_is_found_behind_marks_of_one() {
        let table = SubTable::new(BUCKET);
        for (at, tag) in [0_u32, 1, 256, 0x101].into_iter().enumerate() {
            table.insert(tag, 9);
            assert_eq!(table.find(tag, |_| true), Some(at));
        }
    }
}
