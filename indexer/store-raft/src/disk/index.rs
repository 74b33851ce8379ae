//! The location of log entries: their slots on disk, and a cache of the newest ones.

use std::collections::VecDeque;

use smallvec::SmallVec;

use crate::types::{ENTRY_OVERHEAD, Entry, entry_weight};

/// The slots of one entry, in order.
pub(super) type EntrySlots = SmallVec<u32, 2>;

#[derive(Debug)]
pub(super) struct EntryLocation {
    pub(super) slots: EntrySlots,
    /// Size as stored, with a fixed overhead.
    pub(super) bytes: u32,
    /// Cached for the newest entries only.
    pub(super) entry: Option<Box<Entry>>,
}

#[derive(Debug, Default)]
pub(super) struct LogEntryIndex {
    first: u64,
    entries: VecDeque<EntryLocation>,
    bytes: u64,
    /// The number and the weight of the cached entries, which are the newest ones.
    in_memory: usize,
    weight_in_memory: usize,
}

impl LogEntryIndex {
    pub(super) fn len(&self) -> u64 {
        self.entries.len() as u64
    }

    /// Bytes of the entries, as stored.
    pub(super) fn bytes(&self) -> u64 {
        self.bytes
    }

    pub(super) fn get(&self, index: u64) -> Option<&EntryLocation> {
        let offset = usize::try_from(index.checked_sub(self.first)?).ok()?;
        self.entries.get(offset)
    }

    /// Adds the entry `index`, of `length` bytes. It must follow the last one, if there is any.
    pub(super) fn push(
        &mut self,
        index: u64,
        slots: EntrySlots,
        length: usize,
        entry: Option<Entry>,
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
        self.entries.push_back(EntryLocation {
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
    fn release(&mut self, removed: VecDeque<EntryLocation>) -> Vec<u32> {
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

    fn uncache(&mut self, entry: Option<Box<Entry>>) {
        if let Some(entry) = entry {
            self.in_memory -= 1;
            self.weight_in_memory -= entry_weight(&entry);
        }
    }
}
