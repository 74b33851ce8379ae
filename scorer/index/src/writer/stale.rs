//! Removes the table entries of dropped blocks in batches.
//!
//! In a large table, translating a random address takes longer than reading it. The buckets of one
//! sub-table lie close together, so its *stale* entries are collected and then removed in one go.
//! Until then they point at slots that are free or have other keys, which every search checks.

use proto_model::processor::prefetch_to_write;

use super::Writer;
use super::prefetch::{BURST, DISTANCE};
use crate::table::KeyHash;

/// The most entries of a batch. All batches together take at most 2 MB.
const BATCH_MAX: usize = 1024;
const BATCH_MIN: usize = if cfg!(test) { 2 } else { 8 };

/// A batch has one entry for so many of its sub-table's. Tests need batches in tiny tables.
const CAPACITY_PER_ENTRY: usize = if cfg!(test) { 4 } else { 128 };

const ENTRIES_PER_LINE: usize = 64 / size_of::<StaleEntry>();

#[derive(Debug, Clone, Copy)]
pub(super) struct StaleEntry {
    tag: u32,
    slot: u32,
}

impl Writer {
    #[inline(always)]
    pub(super) fn remove_entry_later(&mut self, slot: u32, hash: KeyHash) {
        let batch = &self.stale[hash.sub];
        if batch.len() == batch.capacity() && !self.begin_batch(hash.sub) {
            return self.remove_entry(slot, hash);
        }

        let batch = &mut self.stale[hash.sub];
        let tag = hash.tag;
        batch.push(StaleEntry { tag, slot });

        // The processor cannot follow so many lists by itself.
        if let Some(next_line) = batch.spare_capacity_mut().get(ENTRIES_PER_LINE) {
            prefetch_to_write(next_line);
        }
    }

    /// Returns false if the sub-table is too small for batches, or memory is short.
    fn begin_batch(&mut self, sub: usize) -> bool {
        self.remove_stale_of(sub);

        let entries = (self.root.table[sub].len() / CAPACITY_PER_ENTRY).min(BATCH_MAX);
        let bytes = entries * size_of::<StaleEntry>();
        if entries < BATCH_MIN || bytes > self.sets.budget {
            return false;
        }

        self.stale[sub] = Vec::with_capacity(entries);
        self.sets.budget -= bytes;
        self.table_bytes += bytes;
        true
    }

    pub(crate) fn remove_stale(&mut self) {
        for sub in 0..self.stale.len() {
            self.remove_stale_of(sub);
        }
    }

    pub(crate) fn remove_stale_of(&mut self, sub: usize) {
        if self.stale[sub].is_empty() {
            return;
        }
        let batch = std::mem::take(&mut self.stale[sub]);
        self.table_bytes -= batch.capacity() * size_of::<StaleEntry>();

        let table = &self.root.table[sub];
        let mut upcoming = batch.iter();
        let mut prefetch_next = |count: usize| {
            for entry in upcoming.by_ref().take(count) {
                table.prefetch(entry.tag);
            }
        };

        prefetch_next(DISTANCE);
        for burst in batch.chunks(BURST) {
            prefetch_next(BURST);
            for entry in burst {
                self.counts[sub] -= u32::from(table.remove(entry.tag, entry.slot));
            }
        }
        self.shrink_if_sparse(sub);
    }
}
