//! Records for which groups of engines new conversations wait for room in the KV caches, and since when.
//!
//! A *hold* begins when the first request waits for a group, and ends when none does. The admission rule reads
//! the hold's age for hysteresis: it continues a hold more readily than it begins one.

use hashbrown::HashMap;
use tokio::time::Instant;

use crate::admit::entry::{Entry, WaitReason};
use crate::hash::EnginesHash;

#[derive(Default)]
pub(in crate::admit) struct AdmissionHolds(HashMap<EnginesHash, AdmissionHoldPeriod>);

struct AdmissionHoldPeriod {
    since: Instant,
    /// Among the new contexts that lack room. `None` if all wait for something else.
    highest_priority: Option<i32>,
}

impl AdmissionHolds {
    /// A request has begun to wait.
    pub(in crate::admit) fn add(&mut self, entry: &Entry) {
        self.add_since(entry, Instant::now());
    }

    /// Takes all requests that still wait, and ends the holds that have none of them.
    pub(in crate::admit) fn recount<'a>(&mut self, entries: impl Iterator<Item = &'a Entry>) {
        let now = Instant::now();
        let before = std::mem::take(self);

        for entry in entries {
            self.add_since(entry, before.since(entry.caches).unwrap_or(now));
        }
    }

    /// Moves a waiting request to the caches of its present engines. A change of engines is no break in the hold.
    pub(super) fn follow_engines(&mut self, entry: &mut Entry, caches: EnginesHash, now: Instant) {
        if entry.caches == caches {
            return;
        }

        let since = self.since(entry.caches).unwrap_or(now);
        entry.caches = caches;
        self.add_since(entry, since);
    }

    /// `None` if no new context waits for these caches.
    pub(super) fn since(&self, caches: EnginesHash) -> Option<Instant> {
        self.0.get(&caches).map(|hold| hold.since)
    }

    /// Whether a new context of a higher priority lacks room in these caches.
    pub(super) fn has_priority_above(&self, caches: EnginesHash, priority: i32) -> bool {
        let highest = self.0.get(&caches).and_then(|hold| hold.highest_priority);
        highest.is_some_and(|highest| highest > priority)
    }

    /// `since` counts only if the request begins a hold.
    fn add_since(&mut self, entry: &Entry, since: Instant) {
        if entry.new_context.is_none() {
            return;
        }

        let hold = self.0.entry(entry.caches).or_insert(AdmissionHoldPeriod {
            since,
            highest_priority: None,
        });
        if entry.awaited == WaitReason::Room {
            hold.highest_priority = hold.highest_priority.max(Some(entry.flow.priority));
        }
    }
}
