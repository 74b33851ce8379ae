//! Reads and checks the whole log when it is opened.

use std::collections::BTreeMap;

use super::database::{Database, SledTreeId};
use super::error::DatabaseError;
use super::head::Head;
use super::index::{EntrySlots, LogEntryIndex};
use super::log::read_slots;
use super::record::LogEntryPiece;
use super::slots::OccupiedLogSlot;
use crate::types::next_index;

/// What the slots hold.
#[derive(Debug, Default)]
pub(super) struct LogScan {
    pub(super) index: LogEntryIndex,
    /// Occupied slots, except the unacknowledged ones.
    pub(super) present: Vec<OccupiedLogSlot>,
    /// Slots of entries after the head's last entry.
    pub(super) unacknowledged: Vec<u32>,
}

/// The pieces of one entry, as found.
#[derive(Default)]
struct ScannedLogEntry {
    slots: BTreeMap<u32, u32>,
    count: u32,
    write: u64,
    length: usize,
}

impl LogScan {
    /// Reads every slot, and checks that every entry from the head's first to its last is complete.
    pub(super) fn read(database: &dyn Database, head: &Head) -> Result<Self, DatabaseError> {
        let mut scan = Self::default();
        let mut entries = BTreeMap::new();
        let end = next_index(head.last.as_ref());

        for item in database.records(SledTreeId::Log, &[]) {
            let (key, value) = item?;
            let slot = key.as_ref().try_into().map(u32::from_be_bytes);
            let slot = slot.map_err(|_| format!("a slot has the key {key:?}"))?;
            let piece = LogEntryPiece::read(&value)
                .ok_or_else(|| format!("the check of the log's slot {slot} is wrong"))?;

            if piece.index >= end && !piece.is_placeholder() {
                scan.unacknowledged.push(slot);
                continue;
            }

            let is_used = (head.first..end).contains(&piece.index);
            scan.present.push(OccupiedLogSlot {
                slot,
                bytes: value.len(),
                is_used,
            });
            if is_used {
                entries
                    .entry(piece.index)
                    .or_insert_with(ScannedLogEntry::default)
                    .add(slot, &piece)?;
            }
        }

        scan.index = index_of(entries, head)?;
        check_last(database, &scan.index, head)?;
        Ok(scan)
    }
}

impl ScannedLogEntry {
    fn add(&mut self, slot: u32, piece: &LogEntryPiece<'_>) -> Result<(), String> {
        let first = self.slots.is_empty();
        let agrees = (self.count, self.write) == (piece.count, piece.write);
        let twice = self.slots.insert(piece.number, slot).is_some();
        if twice || (!first && !agrees) {
            return Err(format!("log entry {} is there twice", piece.index));
        }

        self.count = piece.count;
        self.write = piece.write;
        self.length += piece.bytes.len();
        Ok(())
    }
}

fn index_of(entries: BTreeMap<u64, ScannedLogEntry>, head: &Head) -> Result<LogEntryIndex, String> {
    let mut index = LogEntryIndex::default();
    let mut next = head.first;
    for (log_index, found) in entries {
        if log_index != next {
            break;
        }
        if !found.slots.keys().copied().eq(0..found.count) {
            return Err(format!("log entry {log_index} is incomplete"));
        }
        let slots: EntrySlots = found.slots.into_values().collect();
        index.push(log_index, slots, found.length, None);
        next += 1;
    }

    if next < next_index(head.last.as_ref()) {
        return Err(format!("log entry {next} is missing"));
    }
    Ok(index)
}

/// Checks that the last entry has the log id that the head names.
fn check_last(
    database: &dyn Database,
    index: &LogEntryIndex,
    head: &Head,
) -> Result<(), DatabaseError> {
    let Some(last) = head.last else {
        return Ok(());
    };
    let Some(indexed) = index.get(last.index) else {
        return Ok(());
    };

    let found = read_slots(database, last.index, &indexed.slots)?.log_id;
    if found != last {
        return Err(format!("the last log entry is {found}, not {last}").into());
    }
    Ok(())
}
