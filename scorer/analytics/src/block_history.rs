//! The blocks that one store's engines have had, so that an eviction can be told from a prefix that
//! no engine ever computed.
//!
//! A block has one slot, which a later block may take. Old blocks are therefore forgotten at random,
//! and a block that no engine had is practically never found. A key stands for its whole prefix, so
//! the last block that is remembered of a prompt proves all before it. One key in 16 and one in 256
//! have tables of their own, and last that many times as long.

use std::time::{Duration, Instant};

use parking_lot::RwLock;
use proto_model::BlockKey;

const TABLES: usize = 3;

/// A key goes to the next table for every so many trailing zeros.
const BITS_PER_TABLE: u32 = 4;

/// A table takes from 1 MB to 16 MB.
const SLOTS_MIN: usize = 1 << 18;
const SLOTS_MAX: usize = 1 << 22;

/// A table doubles while its [turnover](BlockHistory::turnover) is shorter than this.
const TURNOVER_WANTED: Duration = Duration::from_secs(3600);

/// The turnover is measured this many times in each turnover.
const WINDOWS: u32 = 8;

/// A run of unknown blocks of this many mean gaps is the end of a known prefix.
const GAPS_MAX: usize = 4;

/// A slot has the high bits of a key, and a [`LastEvent`] in these bits. An empty slot is 0.
const EVENT_MASK: u32 = 0b11;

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
    slots: Vec<u32>,
    window_began: Instant,
    writes_in_window: usize,
    /// As the last whole window has shown it.
    turnover: Duration,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum LastEvent {
    Stored = 1,
    Removed = 2,
    StoredAgain = 3,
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
        let stored = keys
            .iter()
            .rposition(|key| state.last_event(*key).is_some())
            .map_or(0, |last| last + 1);
        let removed = keys[..stored]
            .iter()
            .rposition(|key| state.last_event(*key) == Some(LastEvent::Removed))
            .map_or(0, |last| last + 1);

        PastBlocks { stored, removed }
    }

    /// Whether engines may have had the block after `keys` too. The blocks at their end that are not
    /// remembered must be no more than a few of the gaps between those that are.
    pub fn may_continue(&self, keys: &[BlockKey]) -> bool {
        let state = self.0.read();
        let is_remembered = |key: &BlockKey| state.last_event(*key).is_some();
        let Some(last) = keys.iter().rposition(is_remembered) else {
            return false;
        };

        let known = &keys[..=last];
        let mean_gap = known.len() / known.iter().filter(|key| is_remembered(key)).count();
        keys.len() - known.len() < GAPS_MAX * mean_gap
    }

    /// Whether an engine has removed the block, even if one has stored it again since.
    pub fn was_removed(&self, key: BlockKey) -> bool {
        let event = self.0.read().last_event(key);
        event.is_some_and(|event| event != LastEvent::Stored)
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

    /// The time in which the first table gets as many writes as it has slots. After `n` turnovers,
    /// about one block in `4 n` is remembered.
    pub fn turnover(&self, now: Instant) -> Duration {
        let table = &self.0.read().tables[0];
        table.turnover.max((now - table.window_began) * WINDOWS)
    }

    pub(crate) fn note_stored(&self, keys: &[BlockKey], now: Instant) {
        let mut state = self.0.write();
        for key in keys {
            let event = match state.last_event(*key) {
                None | Some(LastEvent::Stored) => LastEvent::Stored,
                Some(_) => LastEvent::StoredAgain,
            };
            state.tables[table_of(*key)].write(*key, event, now);
        }
    }

    pub(crate) fn note_removed(&self, keys: &[BlockKey], now: Instant) {
        let mut state = self.0.write();
        for key in keys {
            state.tables[table_of(*key)].write(*key, LastEvent::Removed, now);
        }
    }

    pub(crate) fn note_loss(&self, now: Instant) {
        self.0.write().lost_at = Some(now);
    }
}

impl State {
    fn last_event(&self, key: BlockKey) -> Option<LastEvent> {
        let table = &self.tables[table_of(key)];
        match table.slots[table.slot_of(key)] ^ fingerprint(key) {
            1 => Some(LastEvent::Stored),
            2 => Some(LastEvent::Removed),
            3 => Some(LastEvent::StoredAgain),
            _ => None,
        }
    }
}

impl Table {
    fn new(now: Instant) -> Self {
        Self {
            slots: vec![0; SLOTS_MIN],
            window_began: now,
            writes_in_window: 0,
            turnover: Duration::MAX,
        }
    }

    fn slot_of(&self, key: BlockKey) -> usize {
        let table_bits = BITS_PER_TABLE * (TABLES as u32 - 1);
        (key.0 >> table_bits) as usize & (self.slots.len() - 1)
    }

    fn write(&mut self, key: BlockKey, event: LastEvent, now: Instant) {
        let slot = self.slot_of(key);
        self.slots[slot] = fingerprint(key) | event as u32;

        self.writes_in_window += 1;
        if self.writes_in_window >= self.slots.len() / WINDOWS as usize {
            self.end_window(now);
        }
    }

    fn end_window(&mut self, now: Instant) {
        self.turnover = (now - self.window_began) * WINDOWS;
        self.window_began = now;
        self.writes_in_window = 0;

        // One more bit of a key chooses its slot then, and both halves have its entry.
        if self.turnover < TURNOVER_WANTED && self.slots.len() < SLOTS_MAX {
            self.slots.extend_from_within(..);
        }
    }
}

fn table_of(key: BlockKey) -> usize {
    let table = key.0.trailing_zeros() / BITS_PER_TABLE;
    (table as usize).min(TABLES - 1)
}

fn fingerprint(key: BlockKey) -> u32 {
    (key.0 >> 32) as u32 & !EVENT_MASK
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

        assert!(history.was_removed(prompt[7]));
        assert!(!history.was_removed(prompt[4]) && !history.was_removed(prompt[8]));
    }

    #[test]
    fn an_old_prefix_is_found_nearly_whole_and_an_unknown_one_never() {
        // Only the fast writes make the tables grow.
        for (window, slots) in [(TURNOVER_WANTED, SLOTS_MIN), (Duration::ZERO, SLOTS_MAX)] {
            let history = BlockHistory::default();
            let began = Instant::now();
            let old = keys(0, 1_000);
            history.note_removed(&old, began);
            for number in 1..=4 * WINDOWS {
                let others = keys(number.into(), SLOTS_MIN / WINDOWS as usize);
                history.note_removed(&others, began + window * number);
            }

            assert_eq!(history.0.read().tables[0].slots.len(), slots);
            assert!(history.find(&old).removed >= 950);
            assert!(history.may_continue(&old[..500]));
            assert!(!history.may_continue(&[old, keys(99, 100)].concat()));
            assert_eq!(history.find(&keys(99, 100_000)), PastBlocks::default());
        }
    }
}
