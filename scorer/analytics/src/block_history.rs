//! The blocks that one store's engines have had, so that an eviction can be told from a prefix that
//! no engine ever computed.
//!
//! A block has one slot, which a later block may take. Old blocks are therefore forgotten at random,
//! and a block that no engine had is practically never found. A key stands for its whole prefix, so
//! the last block that is remembered of a prompt proves all before it. One key in 16 and one in 256
//! have tables of their own, and last that many times as long. After 4 million block events the history
//! has one block in three, and after 40 million one in 30.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use parking_lot::RwLock;
use proto_model::BlockKey;

const TABLES: usize = 3;

/// A key goes to the next table for every so many trailing zeros.
const BITS_PER_TABLE: u32 = 4;

/// A table takes from 2 MB to 32 MB.
const SLOTS_MIN: usize = 1 << 18;
const SLOTS_MAX: usize = 1 << 22;

/// A window ends after one write for every so many slots.
const SLOTS_PER_WRITE: usize = 8;

/// A table doubles while its windows are shorter than this.
const WINDOW_WANTED: Duration = Duration::from_secs(450);

/// After this many windows, even the last table has forgotten most.
const WINDOWS_MAX: usize = 4096;

/// A run of unknown blocks of this many mean gaps is the end of a known prefix.
const GAPS_MAX: usize = 8;

/// A search ends at this many unknown blocks in a row, of which the last table would have had 8.
const UNKNOWN_MAX: usize = 2048;

/// A slot has the high bits of a key, and an [`Entry`] in the others. An empty slot is 0.
const IS_USED: u64 = 1 << 29;
const IS_REMOVED: u64 = 1 << 28;
const REMOVED_AT: u64 = IS_REMOVED - 1;

#[derive(Debug)]
pub struct BlockHistory(RwLock<State>);

#[derive(Debug)]
struct State {
    tables: [Table; TABLES],
    began: Instant,
    /// When blocks last left the index without a removal of their own.
    lost_at: Option<Instant>,
}

#[derive(Debug)]
struct Table {
    slots: Vec<u64>,
    window_began: Instant,
    writes_in_window: usize,
    /// The latest first.
    window_ends: VecDeque<Instant>,
}

#[derive(Debug, Clone, Copy, Default)]
struct Entry {
    /// The block's latest event is its removal.
    is_removed: bool,
    /// The second of its latest removal, counted from 1, or 0.
    removed_at: u64,
}

/// The leading blocks of a list that engines have had.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct PastBlocks {
    pub stored: usize,
    /// Up to the last block whose latest event is its removal.
    pub removed: usize,
}

impl Default for BlockHistory {
    fn default() -> Self {
        let now = Instant::now();
        Self(RwLock::new(State {
            tables: std::array::from_fn(|_| Table::new(now)),
            began: now,
            lost_at: None,
        }))
    }
}

impl BlockHistory {
    /// `keys` are consecutive blocks of one prompt.
    pub fn find(&self, keys: &[BlockKey]) -> PastBlocks {
        let state = self.0.read();
        let mut past = PastBlocks::default();
        for (key, blocks) in keys.iter().zip(1..) {
            if let Some(entry) = state.entry(*key) {
                past.stored = blocks;
                if entry.is_removed {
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
        let is_remembered = |key: &BlockKey| state.entry(*key).is_some();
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
        let first_second = state
            .second(now)
            .saturating_sub(period.as_secs() + 1)
            .max(1);
        state
            .entry(key)
            .is_some_and(|entry| entry.removed_at >= first_second)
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

    /// How long ago the first table's 1st, 2nd, 4th, 8th... last window ended. After `n` windows, about
    /// one block in `n / 2` is remembered.
    pub fn window_ages(&self, now: Instant) -> Vec<Duration> {
        let ends = &self.0.read().tables[0].window_ends;
        let numbers = std::iter::successors(Some(1), |number| Some(2 * number));
        numbers
            .map_while(|number: usize| Some(now - *ends.get(number - 1)?))
            .collect()
    }

    pub(crate) fn note_stored(&self, keys: &[BlockKey], now: Instant) {
        self.note(keys, false, now);
    }

    pub(crate) fn note_removed(&self, keys: &[BlockKey], now: Instant) {
        self.note(keys, true, now);
    }

    pub(crate) fn note_loss(&self, now: Instant) {
        self.0.write().lost_at = Some(now);
    }

    fn note(&self, keys: &[BlockKey], is_removed: bool, now: Instant) {
        let mut state = self.0.write();
        let second = state.second(now);
        for key in keys {
            let before = state.entry(*key).unwrap_or_default();
            let entry = Entry {
                is_removed,
                removed_at: if is_removed {
                    second
                } else {
                    before.removed_at
                },
            };
            state.tables[table_of(*key)].write(*key, entry, now);
        }
    }
}

impl State {
    fn second(&self, now: Instant) -> u64 {
        ((now - self.began).as_secs() + 1) & REMOVED_AT
    }

    fn entry(&self, key: BlockKey) -> Option<Entry> {
        let table = &self.tables[table_of(key)];
        let slot = table.slots[table.slot_of(key)];
        (slot & !(IS_REMOVED | REMOVED_AT) == fingerprint(key)).then_some(Entry {
            is_removed: slot & IS_REMOVED != 0,
            removed_at: slot & REMOVED_AT,
        })
    }
}

impl Table {
    fn new(now: Instant) -> Self {
        Self {
            slots: vec![0; SLOTS_MIN],
            window_began: now,
            writes_in_window: 0,
            window_ends: VecDeque::new(),
        }
    }

    fn slot_of(&self, key: BlockKey) -> usize {
        let table_bits = BITS_PER_TABLE * (TABLES as u32 - 1);
        (key.0 >> table_bits) as usize & (self.slots.len() - 1)
    }

    fn write(&mut self, key: BlockKey, entry: Entry, now: Instant) {
        let slot = self.slot_of(key);
        let removed = if entry.is_removed { IS_REMOVED } else { 0 };
        self.slots[slot] = fingerprint(key) | removed | entry.removed_at;

        self.writes_in_window += 1;
        if self.writes_in_window >= self.slots.len() / SLOTS_PER_WRITE {
            self.end_window(now);
        }
    }

    fn end_window(&mut self, now: Instant) {
        let is_too_short = now - self.window_began < WINDOW_WANTED;
        self.window_ends.truncate(WINDOWS_MAX - 1);
        self.window_ends.push_front(now);
        self.window_began = now;
        self.writes_in_window = 0;

        // One more bit of a key chooses its slot then, and both halves have its entry.
        if is_too_short && self.slots.len() < SLOTS_MAX {
            self.slots.extend_from_within(..);
        }
    }
}

fn table_of(key: BlockKey) -> usize {
    let table = key.0.trailing_zeros() / BITS_PER_TABLE;
    (table as usize).min(TABLES - 1)
}

fn fingerprint(key: BlockKey) -> u64 {
    (key.0 & !(IS_REMOVED | REMOVED_AT)) | IS_USED
}

#[cfg(test)]
mod tests {
    use rand::rngs::SmallRng;
    use rand::{Rng, SeedableRng};

    use super::*;

    fn keys(seed: u64, count: usize) -> Vec<BlockKey> {
        let mut random = SmallRng::seed_from_u64(seed);
        (0..count).map(|_| BlockKey(random.random())).collect()
    }

    #[test]
    fn a_removal_is_known_after_the_block_was_computed_again() {
        let history = BlockHistory::default();
        let now = Instant::now();
        let prompt = keys(1, 10);
        let found = || {
            let past = history.find(&prompt);
            (past.stored, past.removed)
        };

        history.note_stored(&prompt[..8], now);
        assert_eq!(found(), (8, 0));
        history.note_removed(&prompt[5..8], now);
        assert_eq!(found(), (8, 8));
        history.note_stored(&prompt[5..], now);
        assert_eq!(found(), (10, 0));

        let minute = Duration::from_secs(60);
        let is_recent = |block: usize, now| history.was_removed_within(prompt[block], minute, now);
        assert_eq!(
            [4, 7, 8].map(|block| is_recent(block, now + minute)),
            [false, true, false]
        );
        assert!(!is_recent(7, now + 2 * minute));
    }

    #[test]
    fn an_old_prefix_is_found_nearly_whole_and_an_unknown_one_never() {
        // Only the fast writes make the tables grow.
        for (window, slots) in [(2 * WINDOW_WANTED, SLOTS_MIN), (Duration::ZERO, SLOTS_MAX)] {
            let history = BlockHistory::default();
            let began = Instant::now();
            let old = keys(0, 1_000);
            history.note_removed(&old, began);
            for number in 1..=32_u32 {
                let others = keys(number.into(), SLOTS_MIN / SLOTS_PER_WRITE);
                history.note_removed(&others, began + window * number);
            }

            assert_eq!(history.0.read().tables[0].slots.len(), slots);
            assert!(history.find(&old).removed >= 950);
            assert!(history.may_continue(&old[..500]));
            assert!(!history.may_continue(&[old, keys(99, 200)].concat()));
            assert!(
                keys(99, 100_000)
                    .iter()
                    .all(|key| history.find(&[*key]).stored == 0)
            );
        }
    }
}
