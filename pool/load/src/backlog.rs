//! The load that waits before the engines.

use std::iter::Sum;
use std::ops::AddAssign;

/// Requests that wait in pickers, and that no engine shows.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PickerBacklog {
    /// Those that wait for an engine that is not saturated.
    pub queued: u32,
    /// The part of `queued` that waits for the limit of a tenant or key, which no further engine would raise.
    pub at_limit: u32,
    /// Those that wait for room in the caches, and the tokens that they need.
    pub held: u32,
    pub held_tokens: u64,
}

impl PickerBacklog {
    /// The requests that wait only for capacity.
    pub fn for_engines(&self) -> u32 {
        self.queued.saturating_sub(self.at_limit)
    }
}

impl AddAssign for PickerBacklog {
    fn add_assign(&mut self, more: Self) {
        self.queued = self.queued.saturating_add(more.queued);
        self.at_limit = self.at_limit.saturating_add(more.at_limit);
        self.held = self.held.saturating_add(more.held);
        self.held_tokens = self.held_tokens.saturating_add(more.held_tokens);
    }
}

impl Sum for PickerBacklog {
    fn sum<I: Iterator<Item = Self>>(backlogs: I) -> Self {
        let mut sum = Self::default();
        backlogs.for_each(|backlog| sum += backlog);
        sum
    }
}
