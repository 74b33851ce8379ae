//! Decides when an index that has dropped blocks for lack of memory is loaded again. Only a snapshot
//! brings those blocks back, and until then every answer is `suspect`.

use std::time::Duration;

use tokio::time::Instant;

/// How long the index must have dropped nothing.
const QUIET: Duration = Duration::from_secs(60);

#[derive(Debug, Default)]
pub(crate) struct OverflowReloadTrigger {
    dropped: u64,
    dropped_at: Option<Instant>,
    /// The most memberships that were seen while the index was full.
    capacity: u64,
}

impl OverflowReloadTrigger {
    /// Takes the index's counts, and returns whether a snapshot is likely to fit.
    pub(crate) fn has_room(&mut self, dropped: u64, memberships: u64, now: Instant) -> bool {
        if dropped != self.dropped {
            self.dropped = dropped;
            self.dropped_at = Some(now);
            self.capacity = self.capacity.max(memberships);
        }
        self.dropped_at.is_some_and(|at| now >= at + QUIET) && memberships < self.capacity / 4 * 3
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overflowed_index_reloads_only_when_quiet_and_shrunk() {
        let mut watch = OverflowReloadTrigger::default();
        let start = Instant::now();
        assert!(!watch.has_room(5, 1000, start));
        assert!(!watch.has_room(5, 500, start + QUIET / 2));
        assert!(!watch.has_room(5, 1000, start + QUIET));
        assert!(watch.has_room(5, 500, start + QUIET));
        assert!(!watch.has_room(6, 500, start + QUIET));
    }
}
