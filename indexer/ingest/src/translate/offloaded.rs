//! Expires offloaded blocks whose eviction the engine never reports.
//!
//! Some engines report what they put into host memory, onto disks or into shared stores, but not
//! what they evict there. Such a block expires once it has not been announced on any medium for its
//! medium's lifetime, and at the latest after twice that. Every tier has an equal share of the
//! memory, and beyond it the oldest blocks expire early. Time comes from the engine's messages, and
//! the removals are added to a message, so ingestors that hear the same, and have equal shares,
//! remove the same blocks.
//!
//! A tier does not announce a system prompt again while it uses it. So a store also renews its
//! ancestors on that tier.
//!
//! Copies that were announced before the ingestor started do not expire here.

use std::collections::hash_map::Entry;
use std::collections::{HashMap, VecDeque};
use std::iter::repeat_n;
use std::sync::{Arc, Weak};

use proto_model::engine::lmcache::unreduced_hashes;
use proto_model::{Change, EngineHash, Medium, MediumSet, StoredBlock, Timestamp};

use crate::settings::MediumLifetimes;

/// The most blocks that one message removes from a tier, besides as many as the last one added.
const REMOVED_AT_ONCE: usize = 16_384;

/// Memory for one block in a tier's map and queue: 41 bytes, and their usual spare capacity.
const BLOCK_BYTES: usize = 64;

/// The most copies of a block that are removed. The state counts no higher.
const COPIES: u16 = 2_047;

/// The most ancestors that one store renews: a million tokens in chunks of 256.
const ANCESTORS_MAX: usize = 4_096;

/// The limits that all publishers share.
#[derive(Debug, Clone)]
pub(crate) struct OffloadedLimits {
    lifetimes: MediumLifetimes,
    /// Blocks of all tiers together. Each tier holds a weak reference, which counts the tiers.
    blocks: Arc<usize>,
}

/// One publisher's blocks off the GPU.
#[derive(Debug, Default)]
pub(super) struct OffloadedBlocks {
    tiers: Vec<OffloadTierBlocks>,
    /// Media for which the engine reports evictions. Nothing expires there.
    reports_evictions: MediumSet,
    /// The sequence and time of the newest message.
    newest: Option<(u64, Timestamp)>,
}

#[derive(Debug)]
struct OffloadTierBlocks {
    medium: Medium,
    group: u16,
    blocks: HashMap<EngineHash, TrackedBlock>,
    /// Each block once, oldest first. A renewed block moves to the back when it reaches the front.
    queue: VecDeque<EngineHash>,
    /// Blocks added by the last message.
    added: usize,
    /// The tier's share, if the last block that expired did so early.
    exceeded_share: Option<usize>,
    _counted: Weak<usize>,
}

#[derive(Debug)]
struct TrackedBlock {
    announced: Timestamp,
    /// The block's own hash if no parent is known.
    parent: EngineHash,
    copies: u16,
    /// Whether it was announced again since it was queued.
    renewed: bool,
}

impl OffloadedLimits {
    pub(crate) fn new(lifetimes: MediumLifetimes, bytes: usize) -> Self {
        let blocks = Arc::new(bytes / BLOCK_BYTES);
        Self { lifetimes, blocks }
    }

    /// The blocks that one tier may keep.
    fn share(&self) -> usize {
        *self.blocks / Arc::weak_count(&self.blocks).max(1)
    }
}

impl OffloadedBlocks {
    /// The removals of expired blocks. They must precede the message's own changes. A repeated or
    /// late message gets none, because the store may drop it.
    pub(super) fn expire(
        &mut self,
        sequence: u64,
        now: Timestamp,
        limits: &OffloadedLimits,
    ) -> Vec<Change> {
        if let Some((newest_sequence, newest_time)) = self.newest
            && sequence <= newest_sequence
            && now <= newest_time
        {
            return Vec::new();
        }
        self.newest = Some((sequence, now));

        let mut removals = Vec::new();
        for tier in &mut self.tiers {
            let hashes = tier.expire(now, limits);
            if !hashes.is_empty() {
                removals.push(Change::Removed {
                    medium: tier.medium,
                    group: tier.group,
                    hashes,
                });
            }
        }

        self.tiers.retain(|tier| !tier.queue.is_empty());
        removals
    }

    /// A medium whose blocks expire early, and its share in blocks.
    pub(super) fn exceeded_share(&self) -> Option<(Medium, usize)> {
        self.tiers
            .iter()
            .find_map(|tier| Some((tier.medium, tier.exceeded_share?)))
    }

    /// Tracks the blocks that a message stores and clears.
    pub(super) fn follow(&mut self, changes: &[Change], now: Timestamp, limits: &OffloadedLimits) {
        for change in changes {
            match change {
                Change::Stored {
                    medium,
                    group,
                    parent,
                    blocks,
                    ..
                } => {
                    let hashes = blocks.iter().map(|block| block.hash);
                    self.stored(*medium, *group, hashes, now, limits);

                    let is_same = |tier: &&mut OffloadTierBlocks| {
                        tier.medium == *medium && tier.group == *group
                    };
                    if let Some(tier) = self.tiers.iter_mut().find(is_same) {
                        tier.link(*parent, blocks, now);
                    }
                }
                Change::StoredByHash {
                    medium,
                    group,
                    hashes,
                    ..
                } => self.stored(*medium, *group, hashes.iter().copied(), now, limits),
                Change::Cleared { medium } => {
                    let is_kept = |tier: &OffloadTierBlocks| {
                        medium.is_some_and(|medium| medium != tier.medium)
                    };
                    self.tiers.retain(is_kept);
                }
                Change::StoredInGroup(_)
                | Change::Removed { .. }
                | Change::GroupExcluded { .. }
                | Change::Unreadable => {}
            }
        }
    }

    /// Stops expiry on a medium for which the engine has reported an eviction.
    pub(super) fn note_eviction(&mut self, medium: Medium) {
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
            for hash in hashes.clone() {
                tier.renew(hash, now);
            }
        }

        let is_kept =
            limits.lifetimes.of(medium).is_zero() || self.reports_evictions.contains(medium);
        if medium == Medium::Gpu || is_kept {
            return;
        }

        let is_same = |tier: &OffloadTierBlocks| tier.medium == medium && tier.group == group;
        let index = self.tiers.iter().position(is_same).unwrap_or_else(|| {
            self.tiers
                .push(OffloadTierBlocks::new(medium, group, limits));
            self.tiers.len() - 1
        });
        for hash in hashes {
            self.tiers[index].add(hash, now);
        }
    }
}

impl OffloadTierBlocks {
    fn new(medium: Medium, group: u16, limits: &OffloadedLimits) -> Self {
        Self {
            medium,
            group,
            blocks: HashMap::new(),
            queue: VecDeque::new(),
            added: 0,
            exceeded_share: None,
            _counted: Arc::downgrade(&limits.blocks),
        }
    }

    /// Restarts the lifetime of a block that is in use.
    fn renew(&mut self, hash: EngineHash, now: Timestamp) {
        if let Some(block) = self.blocks.get_mut(&hash) {
            block.announced = now;
            block.renewed = true;
        }
    }

    /// Records the parents of a store's blocks, and renews their ancestors.
    fn link(&mut self, parent: Option<EngineHash>, blocks: &[StoredBlock], now: Timestamp) {
        let mut candidates = parent.into_iter().flat_map(unreduced_hashes);
        let mut parent = candidates.find(|hash| self.blocks.contains_key(hash));
        if let Some(parent) = parent {
            self.renew_chain(parent, now);
        }

        for block in blocks {
            if let Some(parent) = parent.replace(block.hash)
                && let Some(tracked) = self.blocks.get_mut(&block.hash)
            {
                tracked.parent = parent;
            }
        }
    }

    fn renew_chain(&mut self, mut hash: EngineHash, now: Timestamp) {
        for _ in 0..ANCESTORS_MAX {
            let block = self.blocks.get_mut(&hash);
            let Some(block) = block.filter(|block| block.announced != now) else {
                return;
            };
            block.announced = now;
            block.renewed = true;
            hash = block.parent;
        }
    }

    fn add(&mut self, hash: EngineHash, now: Timestamp) {
        let block = self.blocks.entry(hash).or_insert_with(|| {
            self.queue.push_back(hash);
            self.added += 1;
            TrackedBlock {
                announced: now,
                parent: hash,
                copies: 0,
                renewed: false,
            }
        });
        block.copies = COPIES.min(block.copies + 1);
    }

    /// Forgets the blocks that are too old or too many. Returns a hash for each of their copies.
    fn expire(&mut self, now: Timestamp, limits: &OffloadedLimits) -> Vec<EngineHash> {
        let lifetime = limits.lifetimes.of(self.medium);
        let share = limits.share();
        let most = REMOVED_AT_ONCE + std::mem::take(&mut self.added);

        let mut hashes = Vec::new();
        while hashes.len() < most
            && let Some(&hash) = self.queue.front()
            && let Entry::Occupied(mut block) = self.blocks.entry(hash)
        {
            if std::mem::take(&mut block.get_mut().renewed) {
                self.queue.rotate_left(1);
                continue;
            }

            let age = now.0.saturating_sub(block.get().announced.0);
            let is_early = u128::from(age) < lifetime.as_micros();
            if is_early && self.queue.len() <= share {
                break;
            }

            self.exceeded_share = is_early.then_some(share);
            hashes.extend(repeat_n(hash, block.remove().copies.into()));
            self.queue.pop_front();
        }

        if self.queue.len() < self.queue.capacity() / 4 {
            self.queue.shrink_to_fit();
            self.blocks.shrink_to_fit();
        }
        hashes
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

    fn limits(blocks: usize) -> OffloadedLimits {
        let two_hours = Duration::from_secs(7200);
        let lifetimes = MediumLifetimes {
            cpu: two_hours,
            disk: two_hours,
            remote: Duration::ZERO,
        };
        OffloadedLimits::new(lifetimes, blocks * BLOCK_BYTES)
    }

    fn holding(hashes: std::ops::Range<u64>, limits: &OffloadedLimits) -> OffloadedBlocks {
        let (mut blocks, hashes) = (OffloadedBlocks::default(), Vec::from_iter(hashes));
        blocks.follow(&stored(Medium::Cpu, &hashes), Timestamp(0), limits);
        blocks
    }

    /// The hashes that are removed at this hour, ascending.
    fn removed(blocks: &mut OffloadedBlocks, hour: u64, limits: &OffloadedLimits) -> Vec<u64> {
        let sequence = blocks.newest.map_or(0, |(sequence, _)| sequence + 1);
        let changes = blocks.expire(sequence, Timestamp(hour * HOUR), limits);
        let hashes = changes.iter().flat_map(|change| match change {
            Change::Removed { hashes, .. } => hashes.iter().map(|hash| hash.0),
            other => panic!("unexpected {other:?}"),
        });
        let mut hashes: Vec<u64> = hashes.collect();
        hashes.sort_unstable();
        hashes
    }

    #[test]
    fn offloaded_block_expires_unless_it_is_reused() {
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
    fn tier_that_reports_evictions_has_no_expiry_by_age() {
        let (mut blocks, limits) = (OffloadedBlocks::default(), limits(2 << 20));
        let both = [stored(Medium::Cpu, &[1]), stored(Medium::Disk, &[2])].concat();
        blocks.follow(&both, Timestamp(0), &limits);
        blocks.note_eviction(Medium::Cpu);
        blocks.follow(&stored(Medium::Cpu, &[3]), Timestamp(0), &limits);
        assert_eq!(removed(&mut blocks, 2, &limits), [2]);
    }

    #[test]
    fn offload_tier_over_its_quota_drops_only_its_own_oldest_blocks() {
        let limits = limits(10);
        let (mut large, mut small) = (holding(0..8, &limits), holding(0..3, &limits));
        large.follow(&stored(Medium::Gpu, &[1]), Timestamp(0), &limits);
        assert_eq!(removed(&mut large, 0, &limits), [0, 2, 3]);
        assert_eq!(large.exceeded_share(), Some((Medium::Cpu, 5)));
        assert_eq!(removed(&mut small, 0, &limits), [0; 0]);
        assert_eq!(small.exceeded_share(), None);

        // An empty tier has no share.
        assert_eq!(removed(&mut small, 2, &limits), [0, 1, 2]);
        large.follow(&stored(Medium::Cpu, &[8, 9]), Timestamp(HOUR), &limits);
        assert_eq!(removed(&mut large, 1, &limits), [0; 0]);
        assert_eq!(removed(&mut large, 2, &limits), [1, 4, 5, 6, 7]);
        assert_eq!(large.exceeded_share(), None);
    }

    #[test]
    fn blocks_of_any_number_of_publishers_expire() {
        let limits = limits(2_000);
        let mut all: Vec<_> = (0..1_000).map(|_| holding(0..2, &limits)).collect();
        for blocks in &mut all {
            assert_eq!(removed(blocks, 1, &limits), [0; 0]);
            assert_eq!(removed(blocks, 2, &limits), [0, 1]);
        }
    }

    #[test]
    fn offloaded_block_expiry_is_batched_but_keeps_up_with_new_blocks() {
        let step = REMOVED_AT_ONCE as u64;
        let (ample, scarce) = (limits(1 << 20), limits(1));
        let mut blocks = holding(0..2 * step, &ample);
        removed(&mut blocks, 1, &ample);
        assert_eq!(removed(&mut blocks, 2, &ample), Vec::from_iter(0..step));
        assert_eq!(removed(&mut blocks, 2, &ample).len(), REMOVED_AT_ONCE);
        let mut blocks = holding(0..2 * step + 1, &scarce);
        assert_eq!(removed(&mut blocks, 0, &scarce).len(), 2 * REMOVED_AT_ONCE);
    }
}
