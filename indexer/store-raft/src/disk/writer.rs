//! The writer: makes all durable changes, one at a time.
//!
//! ```text
//!  write pieces ──▶ write the head ──▶ flush ──▶ fdatasync ──▶ marker ──▶ publish to readers
//! ```
//!
//! After the first error nothing more is written or acknowledged. What the disk holds
//! then is not known until the next start.
//!
//! sled's flush ends with `sync_file_range`, which reaches neither a device's cache nor the file's
//! length; the `fdatasync` after it does. No test can show that: it would take a loss of power.
//! sled reuses space before this `fdatasync`, so a device with a volatile cache that reorders
//! writes can damage pages that were durable. `open` refuses such a database.
//!
//! The head is written after the data that it refers to, and before obsolete data is removed:
//!
//! | crash while | afterwards |
//! |---|---|
//! | appending | entries up to the last acknowledged one, perhaps more |
//! | truncating, purging | before or after, never a part; free slots are found again |
//! | writing a snapshot | the old one; the next snapshot overwrites the unfinished chunks |
//! | switching snapshots | the old or the new one |
//! | creating the directory | it is created again |

use std::fs::File;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use openraft::{Entry, LogId};
use parking_lot::Mutex;

use super::error::DiskError;
use super::head::{self, Head, Memory};
use super::index::{EntrySlots, Slots};
use super::marker::Marker;
use super::record::{encode, pieces};
use super::{Disk, Trees};
use crate::types::{NodeId, TypeConfig, next_index};

#[derive(Debug)]
pub(super) struct DiskWriter {
    pub(super) trees: Trees,
    /// The database's file, for `fdatasync`. sled's flush syncs neither the device's cache nor the
    /// file's length.
    pub(super) file: File,
    pub(super) marker: Marker,
    pub(super) head: Head,
    pub(super) slots: Slots,
    pub(super) memory: Arc<Mutex<Memory>>,
    pub(super) tail_bytes: usize,
}

impl Disk {
    /// As [`write_now`](Self::write_now), on a blocking thread.
    pub(super) async fn write(
        &self,
        change: impl FnOnce(&mut DiskWriter) -> Result<(), String> + Send + 'static,
    ) -> Result<(), DiskError> {
        let disk = self.clone();
        let written = tokio::task::spawn_blocking(move || disk.write_now(change)).await;
        written.unwrap_or_else(|error| {
            Err(DiskError::Failed {
                reason: error.to_string(),
            })
        })
    }

    /// Makes a change durable. Blocks.
    pub(super) fn write_now(
        &self,
        change: impl FnOnce(&mut DiskWriter) -> Result<(), String>,
    ) -> Result<(), DiskError> {
        let mut writer = self.storage.writer.lock();
        let earlier = self.storage.failed.borrow().clone();
        if let Some(reason) = earlier {
            return Err(DiskError::Failed { reason });
        }
        // sled reports some kinds of damage by panicking.
        let written = catch_unwind(AssertUnwindSafe(|| writer.write(change)));
        let written = written.unwrap_or_else(|_| Err("the database panicked".to_owned()));
        written.map_err(|reason| {
            tracing::error!(reason, "the disk failed; nothing is acknowledged any more");
            self.storage.failed.send_replace(Some(reason.clone()));
            DiskError::Failed { reason }
        })
    }
}

impl DiskWriter {
    fn write(
        &mut self,
        change: impl FnOnce(&mut Self) -> Result<(), String>,
    ) -> Result<(), String> {
        self.head.write += 1;
        change(self)?;
        let committed = self.memory.lock().committed;
        self.head.committed = committed.filter(|committed| Some(*committed) <= self.head.last);
        self.write_head()?;
        self.trees.db.flush().map_err(|error| error.to_string())?;
        let synced = self.file.sync_data();
        synced.map_err(|error| format!("fdatasync: {error}"))?;
        let marked = self.marker.advance(self.head.write);
        marked.map_err(|error| format!("marker: {error}"))?;
        let mut memory = self.memory.lock();
        memory.head.clone_from(&self.head);
        memory.index.shrink(self.tail_bytes);
        Ok(())
    }

    pub(super) fn append(&mut self, entries: Vec<Entry<TypeConfig>>) -> Result<(), String> {
        for entry in entries {
            let id = entry.log_id;
            if id.index < next_index(self.head.purged.as_ref()) {
                // The snapshot already covers this entry.
                continue;
            }
            // Only the very first entry may have any index.
            if self.head.last.is_none() {
                self.head.first = id.index;
            } else if id.index != next_index(self.head.last.as_ref()) {
                return Err(format!("entry {id} after {:?}", self.head.last));
            }
            let bytes = encode(&entry)?;
            let mut used = EntrySlots::new();
            for piece in pieces(self.head.write, id.index, &bytes) {
                let slot = self.slots.take();
                let written = self.trees.log.insert(slot.to_be_bytes(), piece);
                written.map_err(|error| error.to_string())?;
                used.push(slot);
            }
            self.head.last = Some(id);
            let mut memory = self.memory.lock();
            let index = &mut memory.index;
            index.push(id.index, used, bytes.len(), Some(entry));
        }
        Ok(())
    }

    /// Removes every entry after `last`.
    pub(super) fn truncate(&mut self, last: Option<LogId<NodeId>>) -> Result<(), String> {
        self.head.last = last;
        self.cut()
    }

    /// Removes every entry up to this one.
    pub(super) fn purge(&mut self, upto: LogId<NodeId>) -> Result<(), String> {
        let head = &mut self.head;
        if head.purged >= Some(upto) {
            return Ok(());
        }
        let end = next_index(Some(&upto));
        head.purged = Some(upto);
        if head.last <= head.purged {
            // Entries with higher indices go too, because their term is earlier.
            (head.first, head.last) = (end, head.purged);
        } else {
            head.first = head.first.max(end);
        }
        self.cut()
    }

    /// Removes the entries outside the head's range. The head is written first, so that after a
    /// crash it never refers to removed entries.
    fn cut(&mut self) -> Result<(), String> {
        self.write_head()?;
        self.slots.note_peak();
        let (first, end) = (self.head.first, next_index(self.head.last.as_ref()));
        let [before, after] = self.memory.lock().index.cut(first, end);
        // Truncated indices will be reused, so their old pieces must be deleted.
        self.remove(&after)?;
        // Purged entries stay on disk until their slots are reused.
        for slot in before.into_iter().chain(after) {
            self.slots.release(slot);
        }
        let unused = self.slots.trim();
        self.remove(&unused)
    }

    fn remove(&self, slots: &[u32]) -> Result<(), String> {
        for slot in slots {
            let removed = self.trees.log.remove(slot.to_be_bytes());
            removed.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    fn write_head(&self) -> Result<(), String> {
        let bytes = self.head.encode().map_err(|error| error.to_string())?;
        let written = self.trees.node.insert(head::KEY, bytes);
        written.map(drop).map_err(|error| error.to_string())
    }
}
