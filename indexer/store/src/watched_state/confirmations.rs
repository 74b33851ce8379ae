//! When a copy of the state was last known to have everything that its store had committed.
//!
//! A Raft node or a follower of Redis may apply a batch long after its commit. So the time of
//! applying says nothing about a revision's age, and only the store can confirm one.

use std::collections::VecDeque;

/// Further confirmations are dropped, which only overstates ages.
const PENDING_MAX: usize = 4096;

/// Confirmations of positions `P`, such as revisions or log indexes, at times `T`.
#[derive(Debug)]
pub struct FreshnessConfirmations<P, T> {
    newest_reached: Option<T>,
    /// Those whose positions are not applied yet, oldest first.
    pending: VecDeque<(P, T)>,
}

impl<P, T> Default for FreshnessConfirmations<P, T> {
    fn default() -> Self {
        Self {
            newest_reached: None,
            pending: VecDeque::new(),
        }
    }
}

impl<P: Copy + Ord, T: Copy + Ord> FreshnessConfirmations<P, T> {
    /// The store had committed nothing beyond `position` at `time`. The copy stands at `applied`.
    pub fn add(&mut self, position: P, time: T, applied: P) {
        if position <= applied {
            self.newest_reached = self.newest_reached.max(Some(time));
            return;
        }

        // A later confirmation of the same position says more. So does that of a lower one, which
        // follows a truncated log.
        while self
            .pending
            .back()
            .is_some_and(|(last, _)| *last >= position)
        {
            self.pending.pop_back();
        }
        if self.pending.len() < PENDING_MAX {
            self.pending.push_back((position, time));
        }
    }

    pub fn applied_to(&mut self, applied: P) {
        while let Some(&(position, time)) = self.pending.front()
            && position <= applied
        {
            self.newest_reached = self.newest_reached.max(Some(time));
            self.pending.pop_front();
        }
    }

    /// The copy has everything that was committed until this time.
    #[must_use]
    pub fn caught_up_at(&self) -> Option<T> {
        self.newest_reached
    }
}
