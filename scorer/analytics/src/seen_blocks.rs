//! The blocks that one store's engines have had, so that an eviction can be told from a prefix that
//! no engine ever computed.
//!
//! A block has one slot, which a later block may take. Old blocks are therefore forgotten at random,
//! and a block that no engine had is practically never found. A key stands for its whole prefix, so
//! the last block that is remembered of a prompt proves all before it.
//!
//! | table | keys | blocks at most | memory |
//! |---|---|---|---|
//! | recent | all, with the time of their removal | 1 million | 2 to 8 MB |
//! | first sample | one in 16 | 4 million, which stand for 64 million | 1 to 16 MB |
//! | second sample | one in 256 | 4 million, which stand for a billion | 1 to 16 MB |

use std::collections::VecDeque;
use std::ops::{Index, IndexMut};
use std::time::{Duration, Instant};

use parking_lot::RwLock;
use proto_model::BlockKey;
use proto_model::processor::prefetch_to_write;

const SLOTS_MIN: usize = 1 << 18;
const RECENT_SLOTS_MAX: usize = 1 << 20;
const SAMPLE_SLOTS_MAX: usize = 1 << 22;

/// A key goes to the next sample for every so many trailing zeros.
const BITS_PER_SAMPLE: u32 = 4;

/// The keys whose slots are prefetched together.
const PREFETCH_KEYS: usize = 64;

/// A window ends after one write for every so many slots.
const SLOTS_PER_WRITE: usize = 8;

/// A table doubles while its windows are shorter than this.
const WINDOW_WANTED: Duration = Duration::from_secs(450);

/// A table that cannot grow is flooded while its windows are shorter than this.
const WINDOW_FLOODED: Duration = Duration::from_secs(30);

/// After this many windows, even the second sample has forgotten most.
const WINDOWS_MAX: usize = 8192;

/// A run of unknown blocks of this many mean gaps is the end of a known prefix.
const GAPS_MAX: usize = 8;

/// A search ends at this many unknown blocks in a row, of which the second sample would have had 8.
const UNKNOWN_MAX: usize = 2048;

/// A [`BlockFingerprint`] has the high bits of a key, and these two. An empty slot is 0.
const IS_USED: u32 = 2;
const IS_REMOVED: u32 = 1;

#[derive(Debug)]
pub struct SeenBlocks(RwLock<SeenBlockTables>);

#[derive(Debug)]
struct SeenBlockTables {
    recent: FingerprintTable<RecentBlock>,
    samples: [FingerprintTable<BlockFingerprint>; 2],
    began: Instant,
    /// When blocks last left the index without a removal of their own.
    lost_at: Option<Instant>,
}

#[derive(Debug)]
struct FingerprintTable<T> {
    slots: Vec<T>,
    slots_max: usize,
    window_began: Instant,
    writes_in_window: usize,
    /// The latest first.
    window_ends: VecDeque<Instant>,
    flooded_until: Option<Instant>,
}

/// A block's fingerprint, and whether its latest event is its removal.
#[derive(Debug, Clone, Copy, Default)]
struct BlockFingerprint(u32);

#[derive(Debug, Clone, Copy, Default)]
struct RecentBlock {
    mark: BlockFingerprint,
    /// The second of its latest removal, counted from 1, or 0.
    removed_at: u32,
}

/// The leading blocks of a list that engines have had.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct SeenPrefixLengths {
    pub stored: usize,
    /// Up to the last block whose latest event is its removal.
    pub removed: usize,
}

impl Default for SeenBlocks {
    fn default() -> Self {
        let now = Instant::now();
        Self(RwLock::new(SeenBlockTables {
            recent: FingerprintTable::new(RECENT_SLOTS_MAX, now),
            samples: std::array::from_fn(|_| FingerprintTable::new(SAMPLE_SLOTS_MAX, now)),
            began: now,
            lost_at: None,
        }))
    }
}

impl SeenBlocks {
    /// `keys` are consecutive blocks of one prompt.
    pub fn find(&self, keys: &[BlockKey]) -> SeenPrefixLengths {
        let state = self.0.read();
        let mut past = SeenPrefixLengths::default();
        for (key, blocks) in keys.iter().zip(1..) {
            if let Some(mark) = state.mark(*key) {
                past.stored = blocks;
                if mark.is_removed() {
                    past.removed = blocks;
                }
            } else if blocks - past.stored >= UNKNOWN_MAX {
                break;
            }
        }
        past
    }

    /// Whether engines may have had the block after `keys` too. The blocks at their end that are not
    /// remembered must be no more than a few of the gaps between those that are.
    pub fn may_continue(&self, keys: &[BlockKey]) -> bool {
        let state = self.0.read();
        let is_remembered = |key: &BlockKey| state.mark(*key).is_some();
        let Some(last) = keys.iter().rposition(is_remembered) else {
            return false;
        };

        let known = &keys[..=last];
        let remembered = known.iter().filter(|key| is_remembered(key)).count();
        keys.len() - known.len() < GAPS_MAX * known.len() / remembered
    }

    /// Whether an engine has removed the block in the last `period`, even if one has stored it since.
    pub fn was_removed_within(&self, key: BlockKey, period: Duration, now: Instant) -> bool {
        let state = self.0.read();
        let first_second = u64::from(state.second(now))
            .saturating_sub(period.as_secs() + 1)
            .max(1);
        u64::from(state.removed_at(key)) >= first_second
    }

    /// Whether an engine has ended or cleared its cache, or a snapshot has replaced the index.
    pub fn has_losses(&self) -> bool {
        self.0.read().lost_at.is_some()
    }

    /// For this long, every block that has left the index had a removal of its own.
    pub fn intact_for(&self, now: Instant) -> Duration {
        let state = self.0.read();
        now - state.lost_at.unwrap_or(state.began)
    }

    /// How long ago the recent table's 1st, 2nd, 4th, 8th... last window ended. After `n` windows, about
    /// one block in `n / 2` is remembered.
    pub fn window_ages(&self, now: Instant) -> Vec<Duration> {
        let ends = &self.0.read().recent.window_ends;
        let numbers = std::iter::successors(Some(1), |number| Some(2 * number));
        numbers
            .map_while(|number: usize| Some(now - *ends.get(number - 1)?))
            .collect()
    }

    /// Announces that these blocks are about to be noted.
    pub(crate) fn prefetch(&self, keys: &[BlockKey]) {
        let state = self.0.read();
        state.recent.prefetch(keys);
        for &key in keys {
            if let Some(sample) = sample_of(key) {
                state.samples[sample].prefetch(&[key]);
            }
        }
    }

    pub(crate) fn note_stored(&self, keys: &[BlockKey], now: Instant) {
        let mut state = self.0.write();
        state.note_in_samples(keys, BlockFingerprint::stored, now);

        // A stored block is in the index, so its slot matters only if its engine ends. A flooded
        // table has forgotten it by then.
        let skipped = if state.recent.is_flooded(now) {
            keys.len().saturating_sub(1)
        } else {
            0
        };
        for keys in keys[skipped..].chunks(PREFETCH_KEYS) {
            state.recent.prefetch(keys);
            for &key in keys {
                state.recent[key] = RecentBlock {
                    mark: BlockFingerprint::stored(key),
                    removed_at: state.removed_at(key),
                };
            }
            state.recent.count_writes(keys.len(), now);
        }
    }

    pub(crate) fn note_removed(&self, keys: &[BlockKey], now: Instant) {
        let mut state = self.0.write();
        state.note_in_samples(keys, BlockFingerprint::removed, now);

        let removed_at = state.second(now);
        for keys in keys.chunks(PREFETCH_KEYS) {
            state.recent.prefetch(keys);
            for &key in keys {
                let mark = BlockFingerprint::removed(key);
                state.recent[key] = RecentBlock { mark, removed_at };
            }
            state.recent.count_writes(keys.len(), now);
        }
    }

    pub(crate) fn note_loss(&self, now: Instant) {
        self.0.write().lost_at = Some(now);
    }
}

impl SeenBlockTables {
    fn second(&self, now: Instant) -> u32 {
        (now - self.began).as_secs() as u32 + 1
    }

    /// A sample goes first, because it has seen every event of its keys.
    fn mark(&self, key: BlockKey) -> Option<BlockFingerprint> {
        let is_own = |mark: &BlockFingerprint| mark.is_of(key);
        let sampled = sample_of(key).map(|sample| self.samples[sample][key]);
        let recent = Some(self.recent[key].mark).filter(is_own);
        sampled.filter(is_own).or(recent)
    }

    fn removed_at(&self, key: BlockKey) -> u32 {
        let block = self.recent[key];
        if block.mark.is_of(key) {
            block.removed_at
        } else {
            0
        }
    }

    fn note_in_samples(
        &mut self,
        keys: &[BlockKey],
        mark: impl Fn(BlockKey) -> BlockFingerprint,
        now: Instant,
    ) {
        for &key in keys {
            if let Some(sample) = sample_of(key) {
                let table = &mut self.samples[sample];
                // Stores wait for memory one at a time, whereas prefetches overlap.
                table.prefetch(&[key]);
                table[key] = mark(key);
                table.count_writes(1, now);
            }
        }
    }
}

impl<T: Copy + Default> FingerprintTable<T> {
    fn new(slots_max: usize, now: Instant) -> Self {
        Self {
            slots: vec![T::default(); SLOTS_MIN],
            slots_max,
            window_began: now,
            writes_in_window: 0,
            window_ends: VecDeque::new(),
            flooded_until: None,
        }
    }

    fn is_flooded(&self, now: Instant) -> bool {
        self.flooded_until.is_some_and(|until| now < until)
    }

    fn prefetch(&self, keys: &[BlockKey]) {
        for key in keys {
            prefetch_to_write(&self[*key]);
        }
    }

    fn count_writes(&mut self, writes: usize, now: Instant) {
        self.writes_in_window += writes;
        if self.writes_in_window >= self.slots.len() / SLOTS_PER_WRITE {
            self.end_window(now);
        }
    }

    #[cold]
    fn end_window(&mut self, now: Instant) {
        let window = now - self.window_began;
        self.window_ends.truncate(WINDOWS_MAX - 1);
        self.window_ends.push_front(now);
        self.window_began = now;
        self.writes_in_window = 0;

        if window < WINDOW_WANTED && self.slots.len() < self.slots_max {
            // One more bit of a key chooses its slot then, and both halves have its entry.
            self.slots.extend_from_within(..);
        } else if window < WINDOW_FLOODED {
            self.flooded_until = Some(now + WINDOW_FLOODED);
        }
    }
}

impl<T> Index<BlockKey> for FingerprintTable<T> {
    type Output = T;

    fn index(&self, key: BlockKey) -> &T {
        &self.slots[slot_of(key, self.slots.len())]
    }
}

impl<T> IndexMut<BlockKey> for FingerprintTable<T> {
    fn index_mut(&mut self, key: BlockKey) -> &mut T {
        let slot = slot_of(key, self.slots.len());
        &mut self.slots[slot]
    }
}

impl BlockFingerprint {
    fn stored(key: BlockKey) -> Self {
        Self(((key.0 >> 32) as u32 | IS_USED) & !IS_REMOVED)
    }

    fn removed(key: BlockKey) -> Self {
        Self(Self::stored(key).0 | IS_REMOVED)
    }

    fn is_of(self, key: BlockKey) -> bool {
        self.0 & !IS_REMOVED == Self::stored(key).0
    }

    fn is_removed(self) -> bool {
        self.0 & IS_REMOVED != 0
    }
}

/// Takes the bits between those that choose a sample and those of the fingerprint.
fn slot_of(key: BlockKey, slots: usize) -> usize {
    (key.0 >> (2 * BITS_PER_SAMPLE)) as usize & (slots - 1)
}

fn sample_of(key: BlockKey) -> Option<usize> {
    let zeros = key.0.trailing_zeros();
    (zeros >= BITS_PER_SAMPLE).then_some(usize::from(zeros >= 2 * BITS_PER_SAMPLE))
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{RngExt, SeedableRng};

    use super::*;

    fn keys(seed: u64, count: usize) -> Vec<BlockKey> {
        let mut random = SmallRng::seed_from_u64(seed);
        (0..count).map(|_| BlockKey(random.random())).collect()
    }

    #[test]
    fn block_removal_is_remembered_after_recomputation() {
        let seen_blocks = SeenBlocks::default();
        let now = Instant::now();
        let prompt = keys(1, 10);
        let found = || {
            let past = seen_blocks.find(&prompt);
            (past.stored, past.removed)
        };

        seen_blocks.note_stored(&prompt[..8], now);
        assert_eq!(found(), (8, 0));
        seen_blocks.note_removed(&prompt[5..8], now);
        assert_eq!(found(), (8, 8));
        seen_blocks.note_stored(&prompt[5..], now);
        assert_eq!(found(), (10, 0));

        let minute = Duration::from_secs(60);
        let is_recent =
            |block: usize, now| seen_blocks.was_removed_within(prompt[block], minute, now);
        assert_eq!(
            [4, 7, 8].map(|block| is_recent(block, now + minute)),
            [false, true, false]
        );
        assert!(!is_recent(7, now + 2 * minute));
    }

    #[test]
    fn write_flood_keeps_removals_exact_and_stored_prefixes_nearly_exact() {
        let seen_blocks = SeenBlocks::default();
        let now = Instant::now();
        seen_blocks.note_removed(&keys(0, RECENT_SLOTS_MAX / 4), now);
        assert!(seen_blocks.0.read().recent.is_flooded(now));

        let mut found_of_halves = 0;
        for seed in 1..=20 {
            let prompt = keys(seed, 1_000);
            seen_blocks.note_stored(&prompt, now);
            assert_eq!(seen_blocks.find(&prompt).stored, 1_000);
            found_of_halves += seen_blocks.find(&prompt[..500]).stored;

            seen_blocks.note_removed(&prompt[300..], now);
            assert_eq!(seen_blocks.find(&prompt[..500]).removed, 500);
            assert!(seen_blocks.was_removed_within(prompt[499], Duration::ZERO, now));
        }
        assert!(found_of_halves >= 20 * 475, "{found_of_halves}");

        let after_flood = keys(21, 10);
        seen_blocks.note_stored(&after_flood, now + WINDOW_FLOODED);
        assert!((1..10).all(|end| seen_blocks.find(&after_flood[..end]).stored == end));
    }

    #[test]
    fn seen_blocks_find_most_of_an_old_prefix_and_no_unknown_block() {
        // Only the fast writes make the tables grow.
        for (window, slots) in [
            (2 * WINDOW_WANTED, SLOTS_MIN),
            (Duration::ZERO, RECENT_SLOTS_MAX),
        ] {
            let seen_blocks = SeenBlocks::default();
            let began = Instant::now();
            let old = keys(0, 1_000);
            seen_blocks.note_removed(&old, began);
            for number in 1..=32_u32 {
                let others = keys(number.into(), SLOTS_MIN / SLOTS_PER_WRITE);
                seen_blocks.note_removed(&others, began + window * number);
            }

            assert_eq!(seen_blocks.0.read().recent.slots.len(), slots);
            assert!(seen_blocks.find(&old).removed >= 950);
            assert!(seen_blocks.may_continue(&old[..500]));
            assert!(!seen_blocks.may_continue(&[old, keys(99, 200)].concat()));
            assert!(
                keys(99, 100_000)
                    .iter()
                    .all(|key| seen_blocks.find(&[*key]).stored == 0)
            );
        }
    }
}
