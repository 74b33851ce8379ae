//! An LRU set of block keys with expiry times, for the prompts that were routed to one engine.
//!
//! ```text
//!  by_key: key ──▶ slot number
//!  slots:  oldest ⇄ slot ⇄ slot ⇄ newest      by use, linked both ways
//!  due:    time ──▶ slot numbers              at or before the keys' expiry
//! ```
//!
//! A key that is used again expires later. Its entry in `due` moves only when its old time has
//! come, so a prefix that every prompt begins with costs one lookup per use.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use proto_model::BlockKey;
use smallvec::SmallVec;

use crate::slot_index::{ProbeStart, SparseIndex};
use crate::table::PREFETCHED_BLOCKS;

/// The null slot number.
const NONE: u32 = u32::MAX;

/// The expiry of a key that stays as long as the table has capacity.
const NEVER: u64 = u64::MAX;

#[derive(Debug, Clone, Copy)]
struct RouteLruEntry {
    key: u64,
    /// The value of `uses` at the key's last use.
    used: u64,
    /// [`NEVER`], or microseconds.
    expires_at: u64,
    /// The time under which `due` lists it, and its index there; [`NEVER`] if it is not listed.
    due_at: u64,
    due_index: u32,
    /// The next older and the next newer slot. Of a free slot, `newer` is the
    /// next free one.
    older: u32,
    newer: u32,
    /// Whether readers know the key.
    announced: bool,
}

/// Keys, each with its expiry, in the order of their last use.
#[derive(Debug, Clone)]
pub(crate) struct RouteKeyLru {
    slots: Vec<RouteLruEntry>,
    by_key: SparseIndex,
    /// Keys of one route have one expiry, so there are few times.
    due: BTreeMap<u64, SmallVec<u32, 4>>,
    /// Uses so far.
    uses: u64,
    oldest: u32,
    newest: u32,
    free: u32,
    /// The slot that followed the last one touched. A conversation's next turn touches its keys
    /// in the same order, and so needs no lookups.
    expected: u32,
}

impl Default for RouteKeyLru {
    fn default() -> Self {
        Self {
            slots: Vec::new(),
            by_key: SparseIndex::default(),
            due: BTreeMap::new(),
            uses: 0,
            oldest: NONE,
            newest: NONE,
            free: NONE,
            expected: NONE,
        }
    }
}

impl RouteKeyLru {
    pub(crate) fn len(&self) -> usize {
        self.by_key.len()
    }

    pub(crate) fn bytes(&self) -> usize {
        self.slots.capacity() * size_of::<RouteLruEntry>()
            + self.by_key.bytes()
            + self.len() * size_of::<u32>()
    }

    /// Appends to `known` those of the keys that are here.
    pub(crate) fn select_known(&self, keys: &[BlockKey], known: &mut Vec<u64>) {
        let mut probes = [ProbeStart::default(); PREFETCHED_BLOCKS];
        for keys in keys.chunks(PREFETCHED_BLOCKS) {
            for (probe, key) in probes.iter_mut().zip(keys) {
                *probe = self.by_key.prefetch(key.0);
            }

            for (probe, key) in probes.iter().zip(keys) {
                let matches = |number| self.slots[number as usize].key == key.0;
                if self.by_key.locate(*probe, matches).is_some() {
                    known.push(key.0);
                }
            }
        }
    }

    pub(crate) fn newest_first(&self) -> impl Iterator<Item = u64> {
        let slots = std::iter::successors(self.slot(self.newest), |slot| self.slot(slot.older));
        slots.map(|slot| slot.key)
    }

    /// Keys and expiries.
    pub(crate) fn oldest_first(&self) -> impl Iterator<Item = (u64, Option<u64>)> {
        let slots = std::iter::successors(self.slot(self.oldest), |slot| self.slot(slot.newer));
        slots.map(|slot| {
            let expires_at = (slot.expires_at != NEVER).then_some(slot.expires_at);
            (slot.key, expires_at)
        })
    }

    /// Makes the key the most recently used, and lets it expire no earlier than `expires_at`.
    /// Returns whether the key is new.
    pub(crate) fn touch(&mut self, key: u64, expires_at: Option<u64>) -> bool {
        let expires_at = expires_at.unwrap_or(NEVER);
        let found = match self.slot(self.expected) {
            Some(slot) if slot.key == key => Some(self.expected),
            _ => self.find(key),
        };
        let Some(number) = found else {
            self.insert(key, expires_at);
            return true;
        };

        let slot = &mut self.slots[number as usize];
        self.expected = slot.newer;
        slot.expires_at = slot.expires_at.max(expires_at);
        if self.newest != number {
            self.unlink(number);
            self.link_newest(number);
        }
        false
    }

    /// Drops the `count` least recently used keys. Returns those that readers know, the most
    /// recently used first, which is their order in the prompts.
    pub(crate) fn evict(&mut self, count: usize) -> Vec<u64> {
        let mut dropped = Vec::new();
        for _ in 0..count.min(self.len()) {
            let RouteLruEntry { key, announced, .. } = self.slots[self.oldest as usize];
            self.remove_slot(self.oldest);
            if announced {
                dropped.push(key);
            }
        }
        dropped.reverse();
        dropped
    }

    /// Marks the key as known to readers. False if it is missing or was already marked.
    pub(crate) fn announce(&mut self, key: u64) -> bool {
        let Some(number) = self.find(key) else {
            return false;
        };
        !std::mem::replace(&mut self.slots[number as usize].announced, true)
    }

    /// Returns whether the key was present.
    pub(crate) fn remove(&mut self, key: u64) -> bool {
        let Some(number) = self.find(key) else {
            return false;
        };
        self.remove_slot(number);
        true
    }

    /// Whether [`Self::expire`] may find something.
    pub(crate) fn is_due(&self, until: u64) -> bool {
        self.due
            .first_key_value()
            .is_some_and(|(due_at, _)| *due_at <= until)
    }

    /// Drops and returns the keys that expire at or before `until`. They are sorted, the most
    /// recently used first, because the order within `due` is not replicated.
    pub(crate) fn expire(&mut self, until: u64) -> Vec<u64> {
        let mut expired = Vec::new();
        while let Some(due) = self.due.first_entry()
            && *due.key() <= until
        {
            for number in due.remove() {
                let slot = &mut self.slots[number as usize];
                slot.due_at = NEVER;
                let expires_at = slot.expires_at;
                if expires_at <= until {
                    expired.push((slot.used, slot.key));
                    self.remove_slot(number);
                } else {
                    self.schedule(number, expires_at);
                }
            }
        }

        expired.sort_unstable();
        expired.into_iter().rev().map(|(_, key)| key).collect()
    }

    /// `None` for [`NONE`].
    fn slot(&self, number: u32) -> Option<&RouteLruEntry> {
        self.slots.get(number as usize)
    }

    fn find(&self, key: u64) -> Option<u32> {
        let matches = |number| self.slots[number as usize].key == key;
        self.by_key.find(key, matches)
    }

    fn insert(&mut self, key: u64, expires_at: u64) {
        let slot = RouteLruEntry {
            key,
            used: 0,
            expires_at,
            due_at: NEVER,
            due_index: 0,
            older: NONE,
            newer: NONE,
            announced: false,
        };

        let number = if let Some(free) = self.slots.get_mut(self.free as usize) {
            let number = self.free;
            self.free = free.newer;
            *free = slot;
            number
        } else {
            self.slots.push(slot);
            // Limits keep tables far below 2^32 keys.
            u32::try_from(self.slots.len() - 1).unwrap_or(NONE)
        };

        let key_of = |number| self.slots[number as usize].key;
        self.by_key.insert(key, number, key_of);
        self.link_newest(number);
        self.schedule(number, expires_at);
    }

    /// Adds an unscheduled slot to `due` under `time`.
    fn schedule(&mut self, number: u32, time: u64) {
        if time == NEVER {
            return;
        }
        let listed = self.due.entry(time).or_default();
        let slot = &mut self.slots[number as usize];
        slot.due_at = time;
        slot.due_index = u32::try_from(listed.len()).unwrap_or(NONE);
        listed.push(number);
    }

    /// Takes the slot out of `due`.
    fn unschedule(&mut self, number: u32) {
        let RouteLruEntry {
            due_at, due_index, ..
        } = self.slots[number as usize];
        let Entry::Occupied(mut due) = self.due.entry(due_at) else {
            return;
        };

        let listed = due.get_mut();
        listed.swap_remove(due_index as usize);
        if let Some(moved) = listed.get(due_index as usize) {
            self.slots[*moved as usize].due_index = due_index;
        }
        if listed.is_empty() {
            due.remove();
        }
    }

    fn remove_slot(&mut self, number: u32) {
        let key = self.slots[number as usize].key;
        self.unlink(number);
        self.unschedule(number);
        self.by_key.remove(key, number);

        self.slots[number as usize].newer = self.free;
        self.free = number;
        self.expected = NONE;

        if self.by_key.len() == 0 {
            // Frees the memory that a burst took.
            *self = Self::default();
        }
    }

    fn link_newest(&mut self, number: u32) {
        let before = self.newest;
        self.uses += 1;
        let slot = &mut self.slots[number as usize];
        slot.used = self.uses;
        slot.older = before;
        slot.newer = NONE;

        match self.slots.get_mut(before as usize) {
            Some(before) => before.newer = number,
            None => self.oldest = number,
        }
        self.newest = number;
    }

    fn unlink(&mut self, number: u32) {
        let RouteLruEntry { older, newer, .. } = self.slots[number as usize];
        match self.slots.get_mut(older as usize) {
            Some(older) => older.newer = newer,
            None => self.oldest = newer,
        }
        match self.slots.get_mut(newer as usize) {
            Some(newer) => newer.older = older,
            None => self.newest = older,
        }
    }
}
