//! Decides when to sweep stale entries out of the index. A lost eviction event leaves such an entry
//! behind, so the index comes to list more blocks than the engine's cache tier can hold. A sweep is
//! due at 5% more: above 10,500 entries for a cache of 10,000 blocks.
//!
//! A sweep cannot see hits, so it also drops blocks that are in use. That costs more than a few
//! stale entries do. Readers of the state decide this and append a [`Sweep`](crate::Sweep), so
//! another threshold needs no other stored format.
//!
//! The capacity is the size that the engine reports. Without a report, it is the most entries that
//! were listed before the first loss of events since the last sweep. That estimate is too low for a
//! cache that is still filling, and for a hybrid cache, whose entries vary with its traffic. For
//! those, a loss counts only if it is about 5% of the cache.
//!
//! A full GPU also seems to be filling if its first eviction was lost. So unless the model is
//! hybrid, the loss that ends the trust `exact` counts until the entries have doubled. Offload tiers
//! are exempt, because the blocks that a sweep drops there are not learned again.
//!
//! The index may hold only orphans, which are blocks with an unknown parent. A loss then counts once
//! a scorer has reproduced the engine's hashes, because linking will also list the orphans whose
//! removal was lost. Until then, orphans are nearly always dropped, and the index grows by new
//! blocks. A parent that is stored again may still release a few stale entries, which is accepted.

use crate::{Incarnation, Learning, LearningPhase, Medium, MediumSet, PublisherStatus, Trust};

/// How much more than fits may be listed.
const SLACK_PERCENT: u64 = 5;

/// A hybrid model's block can also be listed under the tail of a prompt.
const KEYS_PER_HYBRID_BLOCK: u64 = 2;

/// What a reader has seen of one holder's media.
#[derive(Debug, Clone, Default)]
pub struct CacheFillTracker {
    media: [MediumFill; Medium::ALL.len()],
    /// `None` before the first sample.
    incarnation: Option<Incarnation>,
    /// The received messages at the first sample.
    first_received: u64,
    /// The lost messages at the last sample.
    lost: u64,
}

/// A publisher after one command.
#[derive(Debug, Clone, Copy)]
pub struct FillSample<'a> {
    pub status: &'a PublisherStatus,
    pub learning: Option<Learning>,
    /// Blocks and markers, by medium.
    pub listed: [u64; Medium::ALL.len()],
    /// How many of them the command has removed.
    pub evicted: [u64; Medium::ALL.len()],
}

/// A medium that lists too much, and is not being swept.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct OverfullMedium {
    pub listed: u64,
    pub fits: u64,
    /// Since the last sweep began. A loss of unknown size counts as one message.
    pub lost_messages: u64,
    /// The reader has seen it grow beyond its size, and no event was lost meanwhile.
    pub is_without_loss: bool,
}

#[derive(Debug, Clone, Copy, Default)]
struct MediumFill {
    listed: u64,
    first_listed: u64,
    /// At the last sample with the trust `exact`.
    exact_listed: u64,
    /// Without what was listed after a loss.
    most_listed: u64,
    /// What the last sweep has left, if few messages were lost during it.
    swept_to: u64,
    has_markers: bool,
    /// Since the first sample.
    evicted: u64,
    /// The messages that are known to be lost since the last sweep began.
    counted_losses: u64,
    /// An unreadable message or a restored store loses no message, but begins a check.
    was_checked: bool,
    /// Whether blocks were listed at a loss or during its check, since the last sweep began.
    had_blocks_at_loss: bool,
    is_sweeping: bool,
}

impl CacheFillTracker {
    /// Returns whether a medium has just outgrown all that it listed before a loss.
    pub fn note(&mut self, sample: FillSample<'_>) -> bool {
        if self.incarnation != Some(sample.status.cursor.incarnation) {
            *self = Self::before(&sample);
        }

        let received = sample.received().saturating_sub(self.first_received);
        let newly_lost = sample.status.lost.saturating_sub(self.lost);
        self.lost = sample.status.lost;
        let is_checking_loss = sample.is_checking() && sample.sweeping().is_empty();

        let mut has_outgrown = false;
        for (medium, fill) in Medium::ALL.into_iter().zip(&mut self.media) {
            let had_excess = fill.excess(None).is_some();
            fill.listed = sample.listed[medium as usize];
            fill.evicted = fill.evicted.saturating_add(sample.evicted[medium as usize]);
            fill.has_markers = sample.status.markers[medium as usize] > 0;
            if sample.status.cursor.trust == Trust::Exact {
                fill.exact_listed = fill.listed;
            }

            let loss_affects_list = fill.had_blocks_at_loss || sample.can_link_orphans();
            let is_size_frozen =
                loss_affects_list && fill.may_grow_by_stale_entries(medium, received);
            if !fill.is_sweeping && !is_size_frozen {
                fill.most_listed = fill.most_listed.max(fill.listed);
            }
            fill.follow_sweep(sample.sweeping().contains(medium), received);

            // An orphan whose removal was lost becomes a stale entry when it is linked.
            if fill.listed > 0 || sample.status.parked > 0 {
                fill.counted_losses = fill.counted_losses.saturating_add(newly_lost);
                fill.was_checked |= is_checking_loss;
                fill.had_blocks_at_loss |= fill.listed > 0 && (newly_lost > 0 || is_checking_loss);
            }
            has_outgrown |= !had_excess && fill.excess(None).is_some();
        }
        has_outgrown
    }

    /// `reported` is the medium's size in blocks, if the engine tells it.
    #[must_use]
    pub fn excess(&self, medium: Medium, reported: Option<u64>) -> Option<OverfullMedium> {
        self.media[medium as usize].excess(reported)
    }

    /// Blocks and markers.
    #[must_use]
    pub fn listed(&self, medium: Medium) -> u64 {
        self.media[medium as usize].listed
    }

    /// The entries that were removed since the first sample.
    #[must_use]
    pub fn evicted(&self, medium: Medium) -> u64 {
        self.media[medium as usize].evicted
    }

    /// During a check, any of the earlier losses may be recent.
    fn before(first: &FillSample<'_>) -> Self {
        let lost = if first.is_checking() {
            0
        } else {
            first.status.lost
        };

        Self {
            media: Medium::ALL.map(|medium| MediumFill {
                first_listed: first.listed[medium as usize],
                is_sweeping: first.sweeping().contains(medium),
                ..MediumFill::default()
            }),
            incarnation: Some(first.status.cursor.incarnation),
            first_received: first.received(),
            lost,
        }
    }
}

impl FillSample<'_> {
    fn received(&self) -> u64 {
        self.status.cursor.next.saturating_sub(self.status.lost)
    }

    fn is_checking(&self) -> bool {
        let phase = self.learning.map(|learning| learning.phase);
        matches!(phase, Some(LearningPhase::Checking { .. }))
    }

    fn can_link_orphans(&self) -> bool {
        self.learning
            .is_some_and(|learning| learning.has_proven_hashes)
    }

    fn sweeping(&self) -> MediumSet {
        self.learning
            .map_or(MediumSet::EMPTY, |learning| learning.sweeping)
    }
}

impl OverfullMedium {
    /// The most that may be listed.
    #[must_use]
    pub fn limit(&self) -> u64 {
        with_slack(self.fits)
    }
}

impl MediumFill {
    fn excess(&self, reported: Option<u64>) -> Option<OverfullMedium> {
        let fits = match reported {
            // The metrics are wrong for this rank, which would be swept again and again.
            Some(size) if self.swept_to > with_slack(size) => self.swept_to,
            Some(size) if self.has_markers => {
                let keys_max = size.saturating_mul(KEYS_PER_HYBRID_BLOCK);
                self.most_listed.clamp(size, keys_max)
            }
            Some(size) => size,
            // Only evictions end a sweep, and a cache can take days to fill.
            None if self.evicted == 0 => return None,
            None => self.most_listed,
        };

        let limit = with_slack(fits);
        (self.listed > limit && !self.is_sweeping).then_some(OverfullMedium {
            listed: self.listed,
            fits,
            lost_messages: self.lost_messages(),
            is_without_loss: self.lost_messages() == 0 && self.first_listed <= limit,
        })
    }

    /// See [`OverfullMedium::lost_messages`].
    fn lost_messages(&self) -> u64 {
        self.counted_losses.max(self.was_checked.into())
    }

    fn may_grow_by_stale_entries(&self, medium: Medium, received: u64) -> bool {
        // A lost first eviction leaves at most as many stale entries as were listed then.
        let may_have_missed_first_eviction =
            medium == Medium::Gpu && self.listed <= with_slack(self.exact_listed.saturating_mul(2));
        let is_filling = self.evicted == 0 && !may_have_missed_first_eviction;

        let grows_by_itself = is_filling || self.has_markers;
        if grows_by_itself {
            self.has_lost_much(received)
        } else {
            self.lost_messages() > 0
        }
    }

    /// Whether the lost messages have left more stale entries than the slack, if they were like the
    /// `received` ones. It goes by stores, because a cache evicts only unknown blocks after a long
    /// outage.
    fn has_lost_much(&self, received: u64) -> bool {
        let stored = self
            .listed
            .saturating_add(self.evicted)
            .saturating_sub(self.first_listed);
        let stale_entries = self.lost_messages().saturating_mul(stored) / received.max(1);
        self.listed > with_slack(self.listed.saturating_sub(stale_entries))
    }

    fn follow_sweep(&mut self, is_sweeping: bool, received: u64) {
        let was_sweeping = std::mem::replace(&mut self.is_sweeping, is_sweeping);
        if is_sweeping && !was_sweeping {
            self.counted_losses = 0;
            self.was_checked = false;
            self.had_blocks_at_loss = false;
        }

        // Otherwise a steady trickle of losses would keep a size that is too small for ever.
        if was_sweeping && !is_sweeping && !self.has_lost_much(received) {
            self.swept_to = self.listed;
            self.most_listed = self.most_listed.max(self.listed);
        }
    }
}

fn with_slack(blocks: u64) -> u64 {
    blocks.saturating_add(blocks.saturating_mul(SLACK_PERCENT) / 100)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{Cursor, Endpoint, Incarnation, Publisher, Rank, Timestamp};

    /// One medium of an engine that publishes ten messages between two samples.
    struct SampledMedium {
        medium: Medium,
        fill: CacheFillTracker,
        status: PublisherStatus,
        phase: LearningPhase,
        has_proven_hashes: bool,
        sweeping: MediumSet,
        listed: u64,
    }

    impl SampledMedium {
        fn new(medium: Medium) -> Self {
            let status = PublisherStatus {
                publisher: Publisher {
                    endpoint: Endpoint::new("c", "a").unwrap(),
                    rank: Rank(0),
                },
                model: String::new(),
                cursor: Cursor {
                    incarnation: Incarnation(1),
                    next: 0,
                    timestamp: Timestamp(0),
                    trust: Trust::Partial,
                },
                parked: 0,
                lost: 0,
                markers: [0; 4],
                has_split_groups: false,
            };
            Self {
                medium,
                fill: CacheFillTracker::default(),
                status,
                phase: LearningPhase::Linking,
                has_proven_hashes: true,
                sweeping: MediumSet::EMPTY,
                listed: 0,
            }
        }

        /// It lists 1,000 blocks. A message stores five on average, and one has evicted 150.
        fn full_hybrid() -> Self {
            let mut gpu = Self::new(Medium::Gpu);
            gpu.status.markers[Medium::Gpu as usize] = 1;
            gpu.grows_to(1000).lists(850).grows_to(1000);
            gpu
        }

        fn grows_to(&mut self, blocks: u64) -> &mut Self {
            while self.listed < blocks {
                self.lists(self.listed + 50);
            }
            self
        }

        fn lists(&mut self, blocks: u64) -> &mut Self {
            let mut listed = [0; 4];
            listed[self.medium as usize] = blocks;
            let evicted = std::mem::replace(&mut self.listed, blocks).saturating_sub(blocks);
            self.status.cursor.next += 10;

            self.fill.note(FillSample {
                status: &self.status,
                learning: Some(Learning {
                    phase: self.phase,
                    has_proven_hashes: self.has_proven_hashes,
                    sweeping: self.sweeping,
                }),
                listed,
                evicted: [evicted; 4],
            });
            self
        }

        fn loses(&mut self, messages: u64) -> &mut Self {
            self.status.lost += messages;
            self.status.cursor.next += messages;
            self.lists(self.listed)
        }

        fn is_swept_to(&mut self, blocks: u64, lost_meanwhile: u64) -> &mut Self {
            self.sweeping = MediumSet::EMPTY.with(self.medium);
            self.lists(self.listed).loses(lost_meanwhile);
            assert_eq!(self.exceeded_size(None), None, "one sweep is enough");

            self.sweeping = MediumSet::EMPTY;
            self.lists(blocks)
        }

        fn exceeded_size(&self, reported: Option<u64>) -> Option<u64> {
            Some(self.fill.excess(self.medium, reported)?.fits)
        }
    }

    #[test]
    fn cache_of_unknown_size_is_overfull_5_percent_above_its_peak_before_a_loss() {
        let mut gpu = SampledMedium::new(Medium::Gpu);
        assert_eq!(
            gpu.lists(500).lists(1000).lists(990).exceeded_size(None),
            None
        );
        assert_eq!(gpu.loses(1).lists(1050).exceeded_size(None), None);
        assert_eq!(gpu.lists(1051).exceeded_size(None), Some(1000));
        assert_eq!(gpu.exceeded_size(Some(2000)), None);
    }

    #[test]
    fn reported_capacity_reveals_stale_blocks_without_event_loss() {
        let is_without_loss = |gpu: &mut SampledMedium| {
            let excess = gpu.lists(1051).fill.excess(Medium::Gpu, Some(1000));
            excess.unwrap().is_without_loss
        };

        assert!(is_without_loss(SampledMedium::new(Medium::Gpu).lists(10)));
        assert!(!is_without_loss(
            SampledMedium::new(Medium::Gpu).lists(10).loses(1)
        ));
        assert!(!is_without_loss(&mut SampledMedium::new(Medium::Gpu)));
    }

    #[test]
    fn sweep_corrects_capacity_unless_many_events_were_lost_meanwhile() {
        for (lost_meanwhile, expected) in [(0, None), (1, None), (20, Some(100))] {
            let mut gpu = SampledMedium::new(Medium::Gpu);
            gpu.lists(100).loses(50).lists(901);
            assert_eq!(gpu.lists(900).exceeded_size(None), Some(100));
            assert_eq!(
                gpu.is_swept_to(1000, lost_meanwhile).exceeded_size(None),
                expected
            );
        }
    }

    #[test]
    fn reader_joining_during_a_sweep_takes_capacity_from_its_result() {
        let mut gpu = SampledMedium::new(Medium::Gpu);
        gpu.listed = 2000;
        gpu.is_swept_to(1000, 0);

        assert_eq!(gpu.loses(50).lists(1100).exceeded_size(None), Some(1000));
    }

    #[test]
    fn growth_after_long_outage_is_not_mistaken_for_cache_warm_up() {
        let mut cpu = SampledMedium::new(Medium::Cpu);
        assert_eq!(
            cpu.lists(100).loses(50).lists(200).exceeded_size(None),
            None
        );
        assert_eq!(cpu.lists(199).exceeded_size(None), Some(100));
    }

    #[test]
    fn sweep_result_overrides_reported_capacity() {
        let mut gpu = SampledMedium::new(Medium::Gpu);
        assert_eq!(gpu.lists(600).exceeded_size(Some(500)), Some(500));
        assert_eq!(gpu.is_swept_to(1000, 0).exceeded_size(Some(500)), None);
        assert_eq!(gpu.lists(1051).exceeded_size(Some(500)), Some(1000));
    }

    #[test]
    fn a_hybrid_model_may_list_two_keys_for_a_block() {
        let mut gpu = SampledMedium::new(Medium::Gpu);
        gpu.status.markers[Medium::Gpu as usize] = 1;

        assert_eq!(gpu.lists(2000).exceeded_size(Some(1000)), None);
        assert_eq!(gpu.lists(2101).exceeded_size(Some(1000)), Some(2000));
    }

    #[test]
    fn a_hybrid_cache_is_swept_only_if_the_loss_explains_its_growth() {
        for (lost, expected) in [(1, None), (8, None), (20, Some(1000))] {
            let mut gpu = SampledMedium::full_hybrid();

            gpu.loses(lost).grows_to(1300);

            assert_eq!(gpu.exceeded_size(None), expected, "{lost} lost");
            assert_eq!(gpu.exceeded_size(Some(900)), expected, "{lost} lost");
        }
    }

    #[test]
    fn sweep_of_a_hybrid_cache_begins_once_small_losses_add_up() {
        let mut gpu = SampledMedium::full_hybrid();
        for _ in 0..30 {
            let listed = gpu.listed;
            gpu.loses(1).lists(listed - 145).lists(listed + 5);
        }

        assert!(gpu.exceeded_size(None).is_some());
    }

    #[test]
    fn sweep_of_a_hybrid_cache_needs_more_than_an_unreadable_message() {
        let mut gpu = SampledMedium::full_hybrid();
        gpu.phase = LearningPhase::Checking { percent: 0 };

        assert_eq!(gpu.grows_to(1300).exceeded_size(None), None);
    }

    #[test]
    fn sweep_follows_a_loss_while_all_blocks_were_orphans() {
        let mut gpu = SampledMedium::new(Medium::Gpu);
        gpu.status.parked = 1000;
        gpu.lists(0).loses(50);

        assert!(gpu.lists(1500).lists(1490).exceeded_size(None).is_some());
    }

    #[test]
    fn loss_among_orphans_causes_a_sweep_only_once_they_can_be_linked() {
        let mut gpu = SampledMedium::new(Medium::Gpu);
        gpu.has_proven_hashes = false;
        gpu.status.parked = 1000;
        gpu.lists(0).loses(50);

        gpu.lists(300).lists(290).lists(600);
        assert_eq!(gpu.exceeded_size(None), None);

        gpu.has_proven_hashes = true;
        assert_eq!(gpu.lists(1500).exceeded_size(None), Some(600));
    }

    #[test]
    fn loss_among_unlinkable_orphans_counts_if_blocks_are_listed_during_its_check() {
        for (listed_during_check, is_swept) in [(0, false), (100, true)] {
            let mut gpu = SampledMedium::new(Medium::Gpu);
            gpu.has_proven_hashes = false;
            gpu.status.parked = 1000;
            gpu.phase = LearningPhase::Checking { percent: 0 };
            gpu.lists(0).loses(50).lists(listed_during_check);

            gpu.phase = LearningPhase::Linking;
            gpu.lists(1500).lists(1490);

            assert_eq!(gpu.exceeded_size(None).is_some(), is_swept);
        }
    }

    #[test]
    fn sweep_does_not_follow_a_loss_among_the_first_messages() {
        let mut gpu = SampledMedium::new(Medium::Gpu);
        gpu.lists(50).loses(5);

        assert_eq!(gpu.lists(100).exceeded_size(None), None);
        assert_eq!(gpu.grows_to(1000).lists(990).exceeded_size(None), None);
    }

    #[test]
    fn sweep_does_not_follow_a_loss_right_after_engine_restart() {
        let mut gpu = SampledMedium::new(Medium::Gpu);
        gpu.lists(100).loses(50);

        gpu.status.cursor.incarnation = Incarnation(2);
        assert_eq!(
            gpu.lists(0)
                .loses(50)
                .lists(1000)
                .lists(999)
                .exceeded_size(None),
            None
        );
    }

    #[test]
    fn sweep_follows_a_loss_that_may_have_hidden_the_first_eviction_of_an_exact_gpu() {
        for (medium, trust, first_eviction_at, expected) in [
            (Medium::Gpu, Trust::Exact, 1200, Some(1000)),
            (Medium::Gpu, Trust::Exact, 2000, Some(1000)),
            (Medium::Gpu, Trust::Exact, 2200, None),
            (Medium::Gpu, Trust::Partial, 1200, None),
            (Medium::Cpu, Trust::Exact, 1200, None),
        ] {
            let mut cache = SampledMedium::new(medium);
            cache.status.cursor.trust = trust;
            cache.grows_to(1000);

            cache.status.cursor.trust = Trust::Suspect;
            cache.loses(1).grows_to(first_eviction_at);
            cache.lists(first_eviction_at - 10);

            let case = (medium, trust, first_eviction_at);
            assert_eq!(cache.exceeded_size(None), expected, "{case:?}");
        }
    }

    #[test]
    fn a_cache_that_still_fills_is_not_swept() {
        for medium in [Medium::Gpu, Medium::Cpu] {
            let mut cache = SampledMedium::new(medium);
            assert_eq!(
                cache.lists(100).loses(1).lists(1000).exceeded_size(None),
                None
            );
            assert_eq!(cache.lists(999).lists(1100).exceeded_size(None), Some(1000));
        }
    }
}
