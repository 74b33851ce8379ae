//! The hash table from block keys to block slots.
//!
//! Open addressing in [`SUB_TABLES`] independent sub-tables, so that each resize is short. A
//! sub-table is an array of buckets of one cache line each:
//!
//! ```text
//!  marks       8 × 1 B   the low byte of each entry's tag, or 0 if the entry is vacant
//!  overflows   8 × 1 B   the entries that found this bucket full, by three bits of their tags
//!  high_tags   8 × 2 B   the rest of each tag
//!  slots       8 × 4 B
//! ```
//!
//! A search compares all marks of the key's home bucket at once. It continues to the next bucket
//! only if an entry with a similar tag has overflowed this one. The home bucket is a monotonic
//! function of the tag, so a sub-table is rebuilt in one pass, without reading any key.
//!
//! An entry is only a hint. Different keys may have one tag, and a reader may pair a tag with the
//! slot of a later entry, so the key in the slot decides.

use std::sync::Arc;
use std::sync::atomic::Ordering;

use proto_model::processor::prefetch;

use crate::sync::{AtomicU8, AtomicU16, AtomicU32, AtomicU64, IS_LOOM};

pub(crate) const SUB_TABLES: usize = if IS_LOOM { 4 } else { 256 };

const BUCKET: usize = 8;

/// The entries of a bucket that count as capacity. The last one keeps overflows rare.
const BUCKET_CAPACITY: usize = BUCKET - 1;

/// The minimum capacity of a sub-table, in entries.
const MIN_LEN: usize = 2 * BUCKET_CAPACITY;

const TAG_BITS: u32 = 24;

/// 1 in each mark.
const ONES: u64 = u64::MAX / 0xff;
/// The high bit of each mark.
const HIGH: u64 = 0x80 * ONES;
/// The low seven bits of each mark.
const LOW: u64 = !HIGH;

/// Where a key belongs.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct KeyHash {
    /// The index of the sub-table.
    pub(crate) sub: usize,
    /// Decides the home bucket, and tells most other keys apart. Its low byte is not 0.
    pub(crate) tag: u32,
}

impl KeyHash {
    /// Mixes the key with a secret seed, so that an attacker cannot choose keys that collide.
    #[inline]
    pub(crate) fn of(key: u64, seed: u64) -> Self {
        let product = u128::from(key ^ seed) * 0x9e37_79b9_7f4a_7c15_u128;
        let hash = (product >> 64) as u64 ^ product as u64;
        let packed = (hash >> 32) as u32;
        Self::unpack(packed | u32::from(packed as u8 == 0))
    }

    #[inline]
    pub(crate) fn pack(self) -> u32 {
        (self.sub as u32) << TAG_BITS | self.tag
    }

    #[inline]
    pub(crate) fn unpack(packed: u32) -> Self {
        Self {
            sub: (packed >> TAG_BITS) as usize % SUB_TABLES,
            tag: packed % (1 << TAG_BITS),
        }
    }
}

#[derive(Debug, Default)]
#[repr(C, align(64))]
struct Bucket {
    marks: AtomicU64,
    /// A count that reaches its maximum stays there.
    overflows: [AtomicU8; 8],
    high_tags: [AtomicU16; BUCKET],
    slots: [AtomicU32; BUCKET],
}

impl Bucket {
    /// The index of the first entry that has the tag and whose slot `accepts` accepts.
    #[inline(always)]
    fn find(&self, tag: u32, mut accepts: impl FnMut(&AtomicU32) -> bool) -> Option<usize> {
        let wanted = u64::from(tag as u8) * ONES;
        let mut candidates = zeros(self.marks.load(Ordering::Acquire) ^ wanted);
        while candidates != 0 {
            let index = first_index(candidates);
            let has_tag = self.high_tags[index].load(Ordering::Relaxed) == (tag >> 8) as u16;
            if has_tag && accepts(&self.slots[index]) {
                return Some(index);
            }
            candidates &= candidates - 1;
        }
        None
    }

    #[inline]
    fn overflow_count(&self, tag: u32) -> &AtomicU8 {
        &self.overflows[tag as usize % self.overflows.len()]
    }

    /// Whether no search for the tag goes beyond this bucket.
    #[inline]
    fn is_last(&self, tag: u32) -> bool {
        self.overflow_count(tag).load(Ordering::Acquire) == 0
    }

    #[inline]
    fn count_overflow(&self, tag: u32, change: i8) {
        let count = self.overflow_count(tag);
        let before = count.load(Ordering::Relaxed);
        if before != u8::MAX {
            count.store(before.wrapping_add_signed(change), Ordering::Release);
        }
    }
}

/// The high bit of each mark that is 0.
#[inline]
fn zeros(marks: u64) -> u64 {
    !(((marks & LOW) + LOW) | marks) & HIGH
}

/// The index of the first mark that has a bit.
#[inline]
fn first_index(bits: u64) -> usize {
    bits.trailing_zeros() as usize / 8 % BUCKET
}

#[derive(Debug, Clone)]
pub(crate) struct SubTable {
    buckets: Arc<[Bucket]>,
}

impl SubTable {
    pub(crate) fn new(len: usize) -> Self {
        let buckets = len.max(MIN_LEN).div_ceil(BUCKET_CAPACITY);
        Self {
            buckets: (0..buckets).map(|_| Bucket::default()).collect(),
        }
    }

    /// The capacity, in entries.
    #[inline]
    pub(crate) fn len(&self) -> usize {
        self.buckets.len() * BUCKET_CAPACITY
    }

    pub(crate) fn bytes(&self) -> usize {
        self.buckets.len() * size_of::<Bucket>()
    }

    /// The bucket where a search for the tag begins.
    #[inline]
    fn home(&self, tag: u32) -> usize {
        ((u64::from(tag) * self.buckets.len() as u64) >> TAG_BITS) as usize
    }

    #[inline]
    fn next(&self, bucket: usize) -> usize {
        if bucket + 1 == self.buckets.len() {
            0
        } else {
            bucket + 1
        }
    }

    #[inline]
    pub(crate) fn slot(&self, position: usize) -> u32 {
        self.buckets[position / BUCKET].slots[position % BUCKET].load(Ordering::Acquire)
    }

    /// Points the entry at another slot.
    #[inline]
    pub(crate) fn set_slot(&self, position: usize, slot: u32) {
        self.buckets[position / BUCKET].slots[position % BUCKET].store(slot, Ordering::Release);
    }

    /// The slot of the first entry with the tag. This is nearly always the right one.
    #[inline]
    pub(crate) fn likely_slot(&self, tag: u32) -> Option<u32> {
        self.find(tag, |_| true).map(|position| self.slot(position))
    }

    /// The position of the first entry that has the tag and whose slot `accepts` accepts.
    #[inline(always)]
    pub(crate) fn find(&self, tag: u32, accepts: impl Fn(u32) -> bool) -> Option<usize> {
        self.find_entry(tag, |slot| accepts(slot.load(Ordering::Acquire)))
    }

    /// Like [`SubTable::find`] for a reader, which may have to read an entry's slot again.
    #[inline(always)]
    pub(crate) fn find_entry(
        &self,
        tag: u32,
        mut accepts: impl FnMut(&AtomicU32) -> bool,
    ) -> Option<usize> {
        let home = self.home(tag);
        let mut number = home;
        loop {
            let bucket = &self.buckets[number];
            if let Some(index) = bucket.find(tag, &mut accepts) {
                return Some(number * BUCKET + index);
            }
            if bucket.is_last(tag) {
                return None;
            }

            number = self.next(number);
            if number == home {
                return None;
            }
        }
    }

    /// Prefetches the tag's home bucket.
    #[inline]
    pub(crate) fn prefetch(&self, tag: u32) {
        prefetch(&self.buckets[self.home(tag)]);
    }

    /// Reads the tag's home bucket, and prefetches the next one if a search or an insert may need
    /// it. A branch on that would often be mispredicted.
    #[inline]
    pub(crate) fn prefetch_overflow(&self, tag: u32) {
        let home = self.home(tag);
        let bucket = &self.buckets[home];
        let is_full = zeros(bucket.marks.load(Ordering::Relaxed)) == 0;
        let step = usize::from(is_full) | usize::from(!bucket.is_last(tag));
        if let Some(bucket) = self.buckets.get(home + step) {
            prefetch(bucket);
        }
    }

    /// Adds an entry in the first bucket with a vacancy, starting at its home. The table must not
    /// be full.
    #[inline(always)]
    pub(crate) fn insert(&self, tag: u32, slot: u32) {
        let mut number = self.home(tag);
        loop {
            let bucket = &self.buckets[number];
            let before = bucket.marks.load(Ordering::Relaxed);
            let vacant = zeros(before);
            if vacant != 0 {
                let index = first_index(vacant);
                let mark = u64::from(tag as u8) << (index * 8);
                bucket.high_tags[index].store((tag >> 8) as u16, Ordering::Relaxed);
                bucket.slots[index].store(slot, Ordering::Release);
                bucket.marks.store(before | mark, Ordering::Release);
                return;
            }

            // The bucket is full, so searches must learn to go beyond it.
            bucket.count_overflow(tag, 1);
            number = self.next(number);
        }
    }

    /// Removes the entry with this tag and slot. Returns whether there was one.
    #[inline(always)]
    pub(crate) fn remove(&self, tag: u32, slot: u32) -> bool {
        let mut number = self.home(tag);
        let Some(position) = self.find(tag, |other| other == slot) else {
            return false;
        };
        let marks = &self.buckets[position / BUCKET].marks;
        let others = !(0xff << (position % BUCKET * 8));
        marks.store(marks.load(Ordering::Relaxed) & others, Ordering::Release);

        // Every bucket that the entry overflowed has counted it.
        while number != position / BUCKET {
            self.buckets[number].count_overflow(tag, -1);
            number = self.next(number);
        }
        true
    }

    /// A copy with capacity for `len` entries. Home buckets keep their order, so both tables are
    /// traversed sequentially.
    pub(crate) fn rebuilt(&self, len: usize) -> Self {
        let table = Self::new(len);
        for bucket in &*self.buckets {
            let marks = bucket.marks.load(Ordering::Relaxed);
            let mut taken = !zeros(marks) & HIGH;
            while taken != 0 {
                let index = first_index(taken);
                let high_tag = bucket.high_tags[index].load(Ordering::Relaxed);
                let tag = u32::from(high_tag) << 8 | u32::from((marks >> (index * 8)) as u8);
                table.insert(tag, bucket.slots[index].load(Ordering::Relaxed));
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
        (0..self.buckets.len() * BUCKET).filter(|position| {
            let marks = self.buckets[position / BUCKET]
                .marks
                .load(Ordering::Relaxed);
            marks >> (position % BUCKET * 8) & 0xff != 0
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// All tags have one home, so that most entries lie in other buckets.
    #[test]
    fn overflowed_bucket_entries_are_found_and_removed_cleanly() {
        let table = SubTable::new(10 * BUCKET);
        for tag in 1..=20 {
            table.insert(tag, tag + 100);
        }
        for gone in 1..=15 {
            assert!(table.remove(gone, gone + 100));
            for tag in 1..=20 {
                assert_eq!(table.likely_slot(tag), (tag > gone).then_some(tag + 100));
            }
        }

        let rebuilt = table.rebuilt(3 * BUCKET);
        let has_no_overflow = |bucket: &Bucket| (1..=20).all(|tag| bucket.is_last(tag));
        assert_eq!(rebuilt.taken().count(), 5);
        assert!((16..=20).all(|tag| rebuilt.likely_slot(tag) == Some(tag + 100)));
        assert!(
            has_no_overflow(&rebuilt.buckets[0]),
            "all are at home again"
        );

        for table in [table, rebuilt] {
            assert!((16..=20).all(|tag| table.remove(tag, tag + 100)));
            assert_eq!(table.taken().count(), 0);
            assert!(table.buckets.iter().all(has_no_overflow));
        }
    }

    #[test]
    fn insert_finds_a_vacant_entry_after_tags_with_low_byte_one() {
        let table = SubTable::new(BUCKET);
        for (at, tag) in [1_u32, 0x101, 0x201, 0x301].into_iter().enumerate() {
            table.insert(tag, 9);
            assert_eq!(table.find(tag, |_| true), Some(at));
        }
    }

    #[test]
    fn entries_with_equal_tags_stay_removable_past_overflow_count_saturation() {
        let table = SubTable::new(400);
        for slot in 0..300 {
            table.insert(7, slot);
        }
        assert!((0..300).all(|slot| table.remove(7, slot)));
        assert_eq!(table.likely_slot(7), None);
    }
}
