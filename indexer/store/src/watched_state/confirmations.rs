//! When a copy of the state was last known to have everything that its store had committed.
//!
//! A Raft node or a follower of Redis may apply a batch long after its commit. So the time of
//! applying says nothing about a revision's age, and only the store can confirm one.

use std::collections::VecDeque;

use proto_model::Revision;

/// Further confirmations are dropped, which only overstates ages.
const PENDING_MAX: usize = 1024;

#[derive(Debug, Default)]
pub(crate) struct Confirmations {
    /// The time of the newest confirmation whose revision is applied; 0 before the first.
    at_ms: u64,
    /// Those whose revisions are not applied yet, oldest first.
    pending: VecDeque<(Revision, u64)>,
}

impl Confirmations {
    /// The store had committed nothing beyond `revision` at `at_ms`. The copy stands at `head`.
    pub(crate) fn add(&mut self, revision: Revision, at_ms: u64, head: Revision) {
        if revision <= head {
            self.at_ms = self.at_ms.max(at_ms);
        } else if self.pending.len() < PENDING_MAX {
            self.pending.push_back((revision, at_ms));
        }
    }

    /// The time for the items at `head`.
    pub(crate) fn reach(&mut self, head: Revision) -> u64 {
        while let Some(&(revision, at_ms)) = self.pending.front()
            && revision <= head
        {
            self.at_ms = self.at_ms.max(at_ms);
            self.pending.pop_front();
        }
        self.at_ms
    }
}
