//! Allocates slots, the sled keys under which the pieces of Raft log entries are stored. Their order
//! keeps write amplification low, because sled then writes each piece only once.
//!
//! sled appends a change of a page to its file. It writes the whole page again when the page splits,
//! at the page's tenth change, and when half of the data around the page has died. Ascending keys
//! fill pages of nine. So slots are used in *groups* of nine, of which only four get a piece:
//!
//! | step | what is written | why no piece is written again |
//! |---|---|---|
//! | prepare | nine placeholders | the page splits off before it has a piece |
//! | fill | four pieces | four changes |
//! | empty, after a purge | four removals | eight changes |
//! | remove, a few megabytes later | five removals | the pages around this one are empty too |
//!
//! Purged groups are emptied at the pace at which new ones are filled. A purge therefore takes no
//! time, and the file never is half free, which would make sled move the live data.
//!
//! Measured with sled alone, a byte of log costs 1.05 bytes of writes. It costs 2 if slots are
//! overwritten, and 3.8 while they are new. Only these costs depend on how sled works: any slot may
//! hold any piece, as in a directory of an older release.

use std::collections::{BTreeMap, VecDeque};
use std::ops::Range;

use super::database::{Database, SledTreeId};
use super::record::placeholder;

const GROUP_SLOTS: u32 = 9;

/// The slots at the beginning of a group that get a piece.
const GROUP_PIECES: u32 = 4;

/// A page splits off when the two groups after it exist.
const GROUPS_PREPARED: usize = 4;

/// Bytes of groups that are emptied before the oldest of them is removed: three of sled's segments.
const EMPTIED_BYTES: usize = 6 << 20;

/// About what sled writes for a group, besides the pieces.
const GROUP_OVERHEAD: usize = 2048;

/// Most groups that one purge empties, to keep it short.
const TRIM_MAX: usize = 64;

/// Most pages that one purge has sled move. Each costs about 400 bytes of writes.
const MOVES_MAX: usize = 4096;

/// Numbers of groups that are always used before numbers begin again at 0.
const NUMBERS_MIN: usize = 1024;

type GroupNumber = u32;

/// An occupied slot, as the start finds it.
#[derive(Debug, Clone, Copy)]
pub(super) struct OccupiedLogSlot {
    pub(super) slot: u32,
    pub(super) bytes: usize,
    /// Whether its entry is in the log.
    pub(super) is_used: bool,
}

#[derive(Debug, Clone, Copy, Default)]
struct LogSlotGroupUsage {
    /// Slots that are used, or will be.
    needed: u32,
    bytes: usize,
}

#[derive(Debug, Default)]
pub(super) struct LogSlotAllocator {
    /// All groups that have keys in the database.
    groups: BTreeMap<GroupNumber, LogSlotGroupUsage>,
    last_prepared: GroupNumber,
    prepared: VecDeque<GroupNumber>,
    /// The slots that the current group has left.
    open: Range<u32>,
    /// Groups without a needed slot that still have their pieces, oldest first.
    purged: VecDeque<GroupNumber>,
    /// Groups that have only placeholders, oldest first.
    emptied: VecDeque<GroupNumber>,
    emptied_bytes: usize,
    /// The needed groups before the last purge. Purged groups are kept up to this total.
    groups_to_keep: usize,
    /// The most groups that the database has had since the start.
    most_groups: usize,
}

impl LogSlotAllocator {
    pub(super) fn new(found: &[OccupiedLogSlot]) -> Self {
        let mut slots = Self::default();
        for found in found {
            let group = slots.groups.entry(found.slot / GROUP_SLOTS).or_default();
            group.needed += u32::from(found.is_used);
            group.bytes += found.bytes;
        }

        let purged = slots.groups.iter().filter(|(_, group)| group.needed == 0);
        slots.purged = purged.map(|(number, _)| *number).collect();
        slots.last_prepared = slots.groups.keys().next_back().copied().unwrap_or(0);
        slots.groups_to_keep = slots.filled();
        slots
    }

    /// Writes a piece, and returns its slot.
    pub(super) fn write(&mut self, database: &dyn Database, piece: Vec<u8>) -> sled::Result<u32> {
        if self.open.is_empty() {
            self.open_group(database)?;
        }
        let slot = self.open.start;
        self.open.start += 1;

        self.group(slot / GROUP_SLOTS).bytes += piece.len();
        database.insert(SledTreeId::Log, &slot.to_be_bytes(), piece)?;
        Ok(slot)
    }

    /// Notes that the slot's entry has left the log.
    pub(super) fn release(&mut self, slot: u32) {
        let number = slot / GROUP_SLOTS;
        let group = self.group(number);
        group.needed -= 1;
        if group.needed == 0 {
            self.purged.push_back(number);
        }
    }

    /// Records how long the log has become. Call it before a purge.
    pub(super) fn note_peak(&mut self) {
        self.groups_to_keep = self.filled() - self.purged.len();
        self.most_groups = self.most_groups.max(self.groups.len());
    }

    /// Gives some space back if the log has become shorter.
    ///
    /// sled keeps a record of each removed page, and moves these records like live pages, beginning
    /// at the front of the file. At its own pace it may never reach the end, where the file is cut.
    /// The records stay for good, so every later purge moves them.
    pub(super) fn trim(&mut self, database: &dyn Database) -> sled::Result<()> {
        self.empty_surplus(database, TRIM_MAX)?;

        let removed_pages = self.most_groups.saturating_sub(self.groups.len());
        database.move_pages((2 * removed_pages).min(MOVES_MAX))
    }

    /// The groups that are needed or purged.
    fn filled(&self) -> usize {
        self.groups.len() - self.emptied.len()
    }

    fn group(&mut self, number: GroupNumber) -> &mut LogSlotGroupUsage {
        self.groups.entry(number).or_default()
    }

    fn open_group(&mut self, database: &dyn Database) -> sled::Result<()> {
        while self.prepared.len() < GROUPS_PREPARED {
            self.prepare_group(database)?;
        }
        if let Some(number) = self.prepared.pop_front() {
            self.open = slots_of(number, 0..GROUP_PIECES);
        }

        // Emptying one group would only make up for the new one. With two the database shrinks.
        self.empty_surplus(database, 2)
    }

    fn prepare_group(&mut self, database: &dyn Database) -> sled::Result<()> {
        // Numbers begin again long after those groups were removed, and so stay small.
        let is_high = self.last_prepared as usize > NUMBERS_MIN + 4 * self.groups.len();
        let mut number = if is_high { 0 } else { self.last_prepared + 1 };
        while self.groups.contains_key(&number) {
            number += 1;
        }

        for slot in slots_of(number, 0..GROUP_SLOTS) {
            database.insert(SledTreeId::Log, &slot.to_be_bytes(), placeholder())?;
        }

        self.group(number).needed = GROUP_PIECES;
        self.last_prepared = number;
        self.prepared.push_back(number);
        Ok(())
    }

    /// Empties at most `most` of the purged groups that exceed `groups_to_keep`.
    fn empty_surplus(&mut self, database: &dyn Database, most: usize) -> sled::Result<()> {
        let surplus = self.filled().saturating_sub(self.groups_to_keep);
        for _ in 0..surplus.min(most) {
            let Some(number) = self.purged.pop_front() else {
                break;
            };
            remove(database, slots_of(number, 0..GROUP_PIECES))?;
            self.emptied_bytes += self.group(number).bytes + GROUP_OVERHEAD;
            self.emptied.push_back(number);
        }

        // A large group outweighs many small ones, which must not all go within one append.
        for _ in 0..2 * most {
            if self.emptied_bytes <= EMPTIED_BYTES {
                break;
            }
            self.remove_oldest_emptied(database)?;
        }
        Ok(())
    }

    fn remove_oldest_emptied(&mut self, database: &dyn Database) -> sled::Result<()> {
        let Some(number) = self.emptied.pop_front() else {
            return Ok(());
        };

        let group = self.groups.remove(&number).unwrap_or_default();
        self.emptied_bytes -= group.bytes + GROUP_OVERHEAD;
        remove(database, slots_of(number, GROUP_PIECES..GROUP_SLOTS))
    }
}

fn slots_of(group: GroupNumber, positions: Range<u32>) -> Range<u32> {
    let first = group * GROUP_SLOTS;
    first + positions.start..first + positions.end
}

fn remove(database: &dyn Database, slots: Range<u32>) -> sled::Result<()> {
    for slot in slots {
        database.remove(SledTreeId::Log, &slot.to_be_bytes())?;
    }
    Ok(())
}
