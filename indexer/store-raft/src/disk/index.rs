//! The location of log entries: their slots on disk, and a cache of the newest ones.
//!
//! Entries are added and removed in order. With a new key per piece, sled would constantly split
//! and merge pages. With reused keys (slots) it overwrites, which halves the bytes written and
//! bounds the number of keys by the log's peak size. Measured with sled alone (28 kB values, 2 MiB
//! segments, 200 MB live, one flush per 56 kB): 177 MB/s against 74.

use std::collections::{BTreeSet, VecDeque};

use openraft::Entry;
use smallvec::SmallVec;

use crate::types::{ENTRY_OVERHEAD, TypeConfig, entry_weight};

/// The slots of one entry, in order.
pub(super) type EntrySlots = SmallVec<[u32; 2]>;

#[derive(Debug)]
pub(super) struct Indexed {
    pub(super) slots: EntrySlots,
    /// Size as stored, with a fixed overhead.
    bytes: u32,
    /// Cached for the newest entries only.
    pub(super) entry: Option<Box<Entry<TypeConfig>>>,
}

#[derive(Debug, Default)]
pub(super) struct Index {
    first: u64,
    entries: VecDeque<Indexed>,
    bytes: u64,
    /// The number and the weight of the cached entries, which are the newest ones.
    in_memory: usize,
    weight_in_memory: usize,
}

impl Index {
    pub(super) fn len(&self) -> u64 {
        self.entries.len() as u64
    }

    /// Bytes of the entries, as stored.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn get(&self, index: u64) -> Option<&Indexed> {
        let offset = usize::try_from(index.checked_sub(self.first)?).ok()?;
        self.entries.get(offset)
    }

    /// Adds the entry `index`, of `length` bytes. It must follow the last one, if there is any.
    pub(super) fn push(
        &mut self,
        index: u64,
        slots: EntrySlots,
        length: usize,
        entry: Option<Entry<TypeConfig>>,
    ) {
        if self.entries.is_empty() {
            self.first = index;
        }
        if let Some(entry) = &entry {
            self.in_memory += 1;
            self.weight_in_memory += entry_weight(entry);
        }

        let bytes = u32::try_from(length + ENTRY_OVERHEAD).unwrap_or(u32::MAX);
        self.bytes += u64::from(bytes);
        self.entries.push_back(Indexed {
            slots,
            bytes,
            entry: entry.map(Box::new),
        });
    }

    /// Keeps the entries of `[first, end)`. Returns the slots of those before, and of those after.
    pub(super) fn cut(&mut self, first: u64, end: u64) -> [Vec<u32>; 2] {
        let first = self.clamped_offset(first);
        let end = self.clamped_offset(end);

        let after = self.entries.split_off(end);
        let before: VecDeque<_> = self.entries.drain(..first.min(end)).collect();
        self.first += before.len() as u64;

        [self.release(before), self.release(after)]
    }

    /// The offset of a log index in `entries`, from 0 to their number.
    fn clamped_offset(&self, index: u64) -> usize {
        let offset = usize::try_from(index.saturating_sub(self.first)).unwrap_or(usize::MAX);
        offset.min(self.entries.len())
    }

    /// Subtracts removed entries from the totals, and returns their slots.
    fn release(&mut self, removed: VecDeque<Indexed>) -> Vec<u32> {
        let mut slots = Vec::new();
        for indexed in removed {
            self.bytes -= u64::from(indexed.bytes);
            self.uncache(indexed.entry);
            slots.extend(indexed.slots);
        }
        slots
    }

    /// Evicts the oldest cached entries until their weight is at most `weight`.
    pub(super) fn shrink(&mut self, weight: usize) {
        while self.in_memory > 0 && self.weight_in_memory > weight {
            let oldest = self.entries.len() - self.in_memory;
            let entry = self.entries[oldest].entry.take();
            self.uncache(entry);
        }
    }

    fn uncache(&mut self, entry: Option<Box<Entry<TypeConfig>>>) {
        if let Some(entry) = entry {
            self.in_memory -= 1;
            self.weight_in_memory -= entry_weight(&entry);
        }
    }
}

/// Most slots removed by one purge, to keep it short.
const TRIM_MAX: usize = 1024;

/// Slots that are never removed: about 24 MiB.
const SLOTS_MIN: u32 = 1024;

#[derive(Debug, Default)]
pub(super) struct Slots {
    free: BTreeSet<u32>,
    /// Slots from this number on do not exist in the database.
    end: u32,
    /// Slots in use at the last two purges.
    peaks: [u32; 2],
}

impl Slots {
    /// `present` lists the existing slots, ascending. Every slot up to the last of them is free
    /// unless it is in `used`.
    pub(super) fn new(present: impl Iterator<Item = u32>, used: &BTreeSet<u32>) -> Self {
        let mut end = 0;
        let mut free = BTreeSet::new();
        for slot in present {
            for unused in end..slot {
                free.insert(unused);
            }
            if !used.contains(&slot) {
                free.insert(slot);
            }
            end = slot + 1;
        }

        let peak = end;
        Self {
            free,
            end,
            peaks: [peak; 2],
        }
    }

    pub(super) fn take(&mut self) -> u32 {
        self.free.pop_first().unwrap_or_else(|| {
            self.end += 1;
            self.end - 1
        })
    }

    pub(super) fn release(&mut self, slot: u32) {
        self.free.insert(slot);
    }

    /// Records how many slots are in use. Call it before a purge.
    pub(super) fn note_peak(&mut self) {
        let used = self.end - u32::try_from(self.free.len()).unwrap_or(self.end);
        self.peaks = [used, self.peaks[0]];
    }

    /// Takes trailing free slots that exceed the recent peaks, for removal from the database.
    pub(super) fn trim(&mut self) -> Vec<u32> {
        let peak = self.peaks[0].max(self.peaks[1]);
        let keep = SLOTS_MIN.max(peak + peak / 4);

        let mut removed = Vec::new();
        while self.end > keep && removed.len() < TRIM_MAX && self.free.remove(&(self.end - 1)) {
            self.end -= 1;
            removed.push(self.end);
        }
        removed
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_used_again_lowest_first() {
        let mut slots = Slots::new([0, 1, 2, 5].into_iter(), &BTreeSet::from([1, 5]));
        let taken: Vec<u32> = (0..6).map(|_| slots.take()).collect();
        assert_eq!(taken, [0, 2, 3, 4, 6, 7]);
        slots.release(3);
        assert_eq!(slots.take(), 3);
    }

    #[test]
    fn after_a_burst_the_end_is_given_back() {
        let mut slots = Slots::default();
        let burst: Vec<u32> = (0..5000).map(|_| slots.take()).collect();
        slots.note_peak();
        burst.iter().for_each(|slot| slots.release(*slot));
        assert_eq!(slots.trim(), Vec::<u32>::new(), "the peak is still recent");
        for _ in 0..2 {
            let small: Vec<u32> = (0..100).map(|_| slots.take()).collect();
            slots.note_peak();
            small.iter().for_each(|slot| slots.release(*slot));
        }
        let mut removed = 0;
        loop {
            let trimmed = slots.trim();
            assert!(trimmed.len() <= TRIM_MAX);
            if trimmed.is_empty() {
                break;
            }
            removed += trimmed.len();
        }
        assert_eq!(removed, 5000 - SLOTS_MIN as usize);
        assert_eq!(slots.take(), 0);
    }
}
