//! Expires offloaded blocks whose eviction the engine never reports.
//!
//! Some engines report what they put into host memory, onto disks or into shared stores, but not
//! what they evict there. Such a block expires once it has not been announced on any medium for its
//! medium's lifetime, and at the latest after twice that. Time comes from the engine's messages,
//! and the removals are added to a message, so several ingestors remove the same blocks.

use std::collections::HashMap;
use std::iter::repeat_n;

use proto_model::{Change, EngineHash, Medium, MediumSet, Timestamp};

use crate::settings::MediumLifetimes;
use crate::zmtp::{Budget, Room};

/// The most blocks that one message removes.
const REMOVED_AT_ONCE: usize = 16_384;

/// Blocks that are tracked per MiB of the budget.
const PER_MIB: usize = 32_768;

/// The most copies of a block that are removed. The state counts no higher.
const COPIES: u32 = 2_047;

/// The limits that all publishers share.
#[derive(Debug, Clone)]
pub(crate) struct OffloadedLimits {
    pub(crate) lifetimes: MediumLifetimes,
    /// Budget for the hashes of blocks. Blocks beyond it stay until the engine restarts.
    pub(crate) memory: Budget,
}

/// One publisher's blocks off the GPU.
#[derive(Debug, Default)]
pub(super) struct OffloadedBlocks {
    tiers: Vec<Tier>,
    /// Media for which the engine reports evictions. Nothing expires there.
    reports_evictions: MediumSet,
}

/// The number of copies of each block.
type Copies = HashMap<EngineHash, u32>;

#[derive(Debug)]
struct Tier {
    medium: Medium,
    group: u16,
    since: Timestamp,
    /// Announced after `since`.
    recent: Copies,
    /// Announced within the lifetime before `since`.
    older: Copies,
    /// To be removed.
    expired: Copies,
    reservations: Vec<Room>,
}

impl OffloadedBlocks {
    /// The removals of expired blocks. They must precede the message's own changes.
    pub(super) fn expire(&mut self, now: Timestamp, limits: &OffloadedLimits) -> Vec<Change> {
        let expired = self.tiers.iter_mut().map(|tier| {
            let lifetime = limits.lifetimes.of(tier.medium).as_micros();
            if u128::from(now.0.saturating_sub(tier.since.0)) >= lifetime {
                let recent = std::mem::take(&mut tier.recent);
                tier.expired
                    .extend(std::mem::replace(&mut tier.older, recent));
                tier.since = now;
            }
            let expired = tier.expired.extract_if(|_, _| true).take(REMOVED_AT_ONCE);
            let copies =
                expired.flat_map(|(hash, copies)| repeat_n(hash, copies.min(COPIES) as usize));
            Change::Removed {
                medium: tier.medium,
                group: tier.group,
                hashes: copies.collect(),
            }
        });
        let is_empty =
            |change: &Change| matches!(change, Change::Removed { hashes, .. } if hashes.is_empty());
        expired.filter(|change| !is_empty(change)).collect()
    }

    /// Tracks the blocks that a message stores and clears.
    pub(super) fn follow(&mut self, changes: &[Change], now: Timestamp, limits: &OffloadedLimits) {
        for change in changes {
            match change {
                Change::Stored {
                    medium,
                    group,
                    blocks,
                    ..
                } => {
                    let hashes = blocks.iter().map(|block| block.hash);
                    self.stored(*medium, *group, hashes, now, limits);
                }
                Change::StoredByHash {
                    medium,
                    group,
                    hashes,
                    ..
                } => self.stored(*medium, *group, hashes.iter().copied(), now, limits),
                Change::Cleared { medium } => {
                    let is_kept = |tier: &Tier| medium.is_some_and(|medium| medium != tier.medium);
                    self.tiers.retain(is_kept);
                }
                Change::Removed { .. } | Change::GroupExcluded { .. } | Change::Unreadable => {}
            }
        }
    }

    /// Stops expiry on a medium for which the engine has reported an eviction.
    pub(super) fn taken_back(&mut self, medium: Medium) {
        if medium != Medium::Gpu && !self.reports_evictions.contains(medium) {
            self.reports_evictions = self.reports_evictions.with(medium);
            self.tiers.retain(|tier| tier.medium != medium);
        }
    }

    fn stored(
        &mut self,
        medium: Medium,
        group: u16,
        hashes: impl Iterator<Item = EngineHash> + Clone,
        now: Timestamp,
        limits: &OffloadedLimits,
    ) {
        for tier in &mut self.tiers {
            hashes.clone().for_each(|hash| tier.renew(hash));
        }
        let is_kept =
            limits.lifetimes.of(medium).is_zero() || self.reports_evictions.contains(medium);
        if medium == Medium::Gpu || is_kept {
            return;
        }
        let same = |tier: &Tier| tier.medium == medium && tier.group == group;
        let known = self.tiers.iter().position(same).unwrap_or_else(|| {
            self.tiers.push(Tier::new(medium, group, now));
            self.tiers.len() - 1
        });
        for hash in hashes {
            self.tiers[known].add(hash, &limits.memory);
        }
    }
}

impl Tier {
    fn new(medium: Medium, group: u16, since: Timestamp) -> Self {
        Self {
            medium,
            group,
            since,
            recent: Copies::new(),
            older: Copies::new(),
            expired: Copies::new(),
            reservations: Vec::new(),
        }
    }

    /// Restarts the lifetime of a block that is in use.
    fn renew(&mut self, hash: EngineHash) {
        let copies = self.older.remove(&hash);
        if let Some(copies) = copies.or_else(|| self.expired.remove(&hash)) {
            self.recent.insert(hash, copies);
        }
    }

    fn add(&mut self, hash: EngineHash, memory: &Budget) {
        let blocks = self.recent.len() + self.older.len() + self.expired.len();
        if blocks >= self.reservations.len() * PER_MIB {
            let Some(reservation) = memory.try_take(1 << 20) else {
                // Another copy of a tracked block needs no memory. `renew` has made it recent.
                if let Some(copies) = self.recent.get_mut(&hash) {
                    *copies += 1;
                }
                return;
            };
            self.reservations.push(reservation);
        }
        *self.recent.entry(hash).or_default() += 1;
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    const HOUR: u64 = 3_600_000_000;

    fn stored(medium: Medium, hashes: &[u64]) -> [Change; 1] {
        [Change::StoredByHash {
            medium,
            group: 0,
            space: 0,
            hashes: hashes.iter().copied().map(EngineHash).collect(),
        }]
    }

    fn limits(bytes: usize) -> OffloadedLimits {
        let hour = Duration::from_secs(3600);
        OffloadedLimits {
            lifetimes: MediumLifetimes {
                cpu: hour,
                disk: hour,
                remote: Duration::ZERO,
            },
            memory: Budget::new(bytes),
        }
    }

    /// The hashes that are removed at this hour, ascending.
    fn removed(blocks: &mut OffloadedBlocks, hour: u64, limits: &OffloadedLimits) -> Vec<u64> {
        let changes = blocks.expire(Timestamp(hour * HOUR), limits);
        let hashes = changes.iter().flat_map(|change| match change {
            Change::Removed { hashes, .. } => hashes.iter().map(|hash| hash.0),
            other => panic!("unexpected {other:?}"),
        });
        let mut hashes: Vec<u64> = hashes.collect();
        hashes.sort_unstable();
        hashes
    }

    #[test]
    fn a_block_that_is_never_taken_back_ends_unless_it_is_in_use() {
        let (mut blocks, limits) = (OffloadedBlocks::default(), limits(1 << 20));
        let at = |hour| Timestamp(hour * HOUR);
        blocks.follow(&stored(Medium::Cpu, &[1, 2, 3, 3]), at(0), &limits);
        blocks.follow(&stored(Medium::Remote, &[4]), at(0), &limits);
        assert_eq!(removed(&mut blocks, 1, &limits), [0; 0]);
        blocks.follow(&stored(Medium::Gpu, &[2]), at(1), &limits);
        assert_eq!(removed(&mut blocks, 2, &limits), [1, 3, 3], "every copy");
        assert_eq!(removed(&mut blocks, 3, &limits), [2]);
        assert_eq!(removed(&mut blocks, 9, &limits), [0; 0]);
    }

    #[test]
    fn where_an_engine_says_what_it_drops_nothing_ends_by_age() {
        let (mut blocks, limits) = (OffloadedBlocks::default(), limits(2 << 20));
        let both = [stored(Medium::Cpu, &[1]), stored(Medium::Disk, &[2])].concat();
        blocks.follow(&both, Timestamp(0), &limits);
        blocks.taken_back(Medium::Cpu);
        blocks.follow(&stored(Medium::Cpu, &[3]), Timestamp(0), &limits);
        removed(&mut blocks, 1, &limits);
        assert_eq!(removed(&mut blocks, 2, &limits), [2]);
    }

    #[test]
    fn what_is_remembered_is_bounded() {
        let (mut blocks, limits) = (OffloadedBlocks::default(), limits(1 << 20));
        let many: Vec<u64> = (0..2 * PER_MIB as u64).collect();
        blocks.follow(&stored(Medium::Cpu, &many), Timestamp(0), &limits);
        removed(&mut blocks, 1, &limits);
        let mut expired = 0;
        while let count @ 1.. = removed(&mut blocks, 2, &limits).len() {
            assert!(count <= REMOVED_AT_ONCE);
            expired += count;
        }
        assert_eq!(expired, PER_MIB);
        drop(blocks);
        assert!(limits.memory.try_take(1 << 20).is_some());
    }

    #[test]
    fn copies_of_tracked_blocks_are_counted_when_the_budget_is_exhausted() {
        let (mut blocks, limits) = (OffloadedBlocks::default(), limits(1 << 20));
        let many: Vec<u64> = (0..PER_MIB as u64).collect();
        blocks.follow(&stored(Medium::Cpu, &many), Timestamp(0), &limits);
        blocks.follow(&stored(Medium::Cpu, &[7]), Timestamp(0), &limits);
        let expired = (1..10).flat_map(|hour| removed(&mut blocks, hour, &limits));
        assert_eq!(expired.filter(|hash| *hash == 7).count(), 2);
    }
}
