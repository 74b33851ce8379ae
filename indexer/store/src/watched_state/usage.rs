//! Tracks how full the index is, and warns operators when it nears or reaches its limit on blocks.

use common_server::finding::{Finding, FindingKind, FindingReporter, Level};
use indexer_state::{Counters, State};

use crate::agreement::INCIDENT_SHOWN;
use crate::capacity::{MemoryCapacity, WARNING_PERCENT};
use crate::settings::StateSettings;

const STORE_FULL: &str = "blocks of the store";

/// How long that finding stays after blocks have given way, which frees much capacity at once.
pub(super) const GAVE_WAY_MS: u64 = INCIDENT_SHOWN.as_secs() * 1000;

const RAISE_SETTING: &str =
    "raise store.blocks in all processes of this store, and restart one at a time";

#[derive(Debug, Default)]
pub(super) struct BlockUsage {
    pub(super) blocks: u64,
    pub(super) limit: u64,
    pub(super) capacity: Option<MemoryCapacity>,
    /// The highest default limit; `None` if `store.blocks` is set.
    default_max: Option<u64>,
    /// Until when it is reported that blocks have given way.
    gave_way_until_ms: u64,
    reported: ReachedThresholds,
    reporter: FindingReporter,
}

/// Which thresholds the blocks have reached.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
struct ReachedThresholds {
    is_full: bool,
    is_near_limit: bool,
    is_near_capacity: bool,
}

impl BlockUsage {
    pub(super) fn new(state: &State, settings: &StateSettings) -> Self {
        let asked = settings.limits.blocks as u64;
        let mut usage = Self {
            capacity: (settings.read_capacity)(),
            default_max: settings.has_default_blocks.then_some(asked),
            ..Self::default()
        };
        usage.update(state, state.counters(), 0);
        usage
    }

    /// `before` are the state's counters at the last update.
    pub(super) fn update(&mut self, state: &State, before: &Counters, now_ms: u64) {
        let left_out = |counters: &Counters| {
            counters
                .blocks_refused
                .saturating_sub(counters.blocks_without_space)
        };
        let (blocks, limit) = state.blocks_and_limit();
        if left_out(state.counters()) > left_out(before) && blocks < limit {
            self.gave_way_until_ms = now_ms + GAVE_WAY_MS;
        }

        self.record(blocks as u64, limit as u64, now_ms);
    }

    fn record(&mut self, blocks: u64, limit: u64, now_ms: u64) {
        let has_other_limit = limit != self.limit;
        if limit > self.limit {
            self.gave_way_until_ms = 0;
        }
        self.blocks = blocks;
        self.limit = limit;

        let before = self.reported;
        self.reported = ReachedThresholds {
            is_full: now_ms < self.gave_way_until_ms
                || self.has_reached(100, limit, before.is_full),
            is_near_limit: self.has_reached(WARNING_PERCENT, limit, before.is_near_limit),
            is_near_capacity: self.is_near_capacity(),
        };
        if self.reported != before || has_other_limit {
            self.reporter.set(self.findings());
        }
    }

    pub(super) fn set_capacity(&mut self, capacity: Option<MemoryCapacity>) {
        self.capacity = capacity;
        self.reported.is_near_capacity = self.is_near_capacity();
        self.reporter.set(self.findings());
    }

    fn is_near_capacity(&self) -> bool {
        let was_near = self.reported.is_near_capacity;
        self.capacity
            .is_some_and(|capacity| self.has_reached(WARNING_PERCENT, capacity.blocks, was_near))
    }

    /// A finding stays until a tenth of `whole` has become free, because the blocks dip with each removal.
    fn has_reached(&self, percent: u64, whole: u64, had_reached: bool) -> bool {
        let percent = if had_reached { percent - 10 } else { percent };
        self.blocks * 100 >= whole.saturating_mul(percent)
    }

    fn findings(&self) -> Vec<Finding> {
        let Self { blocks, limit, .. } = *self;
        let expected = || "room for everything that engines hold".to_owned();
        let mut found = Vec::new();

        if self.reported.is_full {
            found.push(Finding {
                level: Level::Error,
                kind: FindingKind::StoreFull,
                subject: STORE_FULL.to_owned(),
                seen: format!("the limit of {limit}, or that of one publisher, is reached; blocks are left out"),
                expected: expected(),
                fix: self.fix_of_limit(),
            });
        }

        if let Some(capacity) = self.capacity
            && self.reported.is_near_capacity
        {
            let risk = if limit > capacity.blocks {
                format!("The limit is {limit} blocks, so the memory may run out")
            } else {
                "At its limit the store leaves blocks out".to_owned()
            };
            found.push(Finding {
                level: Level::Warning,
                kind: FindingKind::StoreNearlyFull,
                subject: "memory of the store".to_owned(),
                seen: format!(
                    "memory is short: the index has reached {blocks} blocks, and {} MiB fit {}. {risk}",
                    capacity.bytes >> 20,
                    capacity.blocks
                ),
                expected: format!("less than {WARNING_PERCENT} % of the blocks that fit"),
                fix: capacity.advice.to_owned(),
            });
        }

        if self.reported.is_near_limit && found.is_empty() {
            found.push(Finding {
                level: Level::Warning,
                kind: FindingKind::StoreNearlyFull,
                subject: "block limit of the store".to_owned(),
                seen: format!("the index has reached {blocks} of at most {limit} blocks"),
                expected: expected(),
                fix: self.fix_of_limit(),
            });
        }
        found
    }

    fn fix_of_limit(&self) -> String {
        let follows_memory = self.default_max.is_some_and(|most| self.limit < most);
        match self.capacity {
            Some(capacity) if follows_memory => {
                format!(
                    "{}; the limit on blocks follows the memory",
                    capacity.advice
                )
            }
            _ => RAISE_SETTING.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn usage(capacity: u64, default_max: Option<u64>) -> BlockUsage {
        BlockUsage {
            capacity: Some(MemoryCapacity {
                blocks: capacity,
                ..MemoryCapacity::of_node(1 << 30)
            }),
            default_max,
            ..BlockUsage::default()
        }
    }

    #[test]
    fn memory_finding_comes_before_the_store_is_full_and_outlasts_a_dip() {
        let memory = "memory of the store";
        let mut usage = usage(100, Some(1000));

        for (blocks, expected) in [
            (79, vec![]),
            (80, vec![memory]),
            (100, vec![STORE_FULL, memory]),
            (90, vec![STORE_FULL, memory]),
            (70, vec![memory]),
            (69, vec![]),
        ] {
            usage.record(blocks, 100, 0);
            let subjects = Vec::from_iter(usage.findings().into_iter().map(|found| found.subject));
            assert_eq!(subjects, expected, "{blocks} blocks");
        }
    }

    #[test]
    fn finding_of_a_filling_store_advises_what_would_give_it_room() {
        for (capacity, default_max, limit, fix) in [
            (5000, Some(1000), 100, "memory limit"),
            (5000, Some(100), 100, "store.blocks"),
            (5000, None, 100, "store.blocks"),
            (100, None, 5000, "memory limit"),
        ] {
            let mut usage = usage(capacity, default_max);

            usage.record(85, limit, 0);

            let found = usage.findings();
            assert!(found.len() == 1 && found[0].fix.contains(fix), "{found:?}");
        }
    }
}
