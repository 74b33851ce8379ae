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
//! | writing a snapshot | the old one; the unfinished file is removed |
//! | switching snapshots | the old or the new one; the other's file is removed |
//! | creating the directory | it is created again |

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use parking_lot::Mutex;

use super::NodeDisk;
use super::database::{Database, SledTreeId};
use super::error::DiskError;
use super::head::{self, DurableLogView, Head};
use super::index::EntrySlots;
use super::record::{encode, pieces};
use super::slots::LogSlotAllocator;
use crate::runtime;
use crate::types::{Entry, LogId, next_index};

#[derive(Debug)]
pub(super) struct DiskWriter {
    pub(super) database: Arc<dyn Database>,
    pub(super) head: Head,
    pub(super) slots: LogSlotAllocator,
    pub(super) memory: Arc<Mutex<DurableLogView>>,
    pub(super) tail_bytes: usize,
}

impl NodeDisk {
    /// As [`write_now`](Self::write_now), on a blocking thread. These are openraft's writes, which
    /// come one at a time.
    pub(super) async fn write(
        &self,
        change: impl FnOnce(&mut DiskWriter) -> Result<(), String> + Send + 'static,
    ) -> Result<(), DiskError> {
        let _timer = self.storage.fsyncs.start();
        #[cfg(test)]
        self.storage.database.simulated_latency().await;

        let disk = self.clone();
        let written = runtime::spawn_blocking(async move { disk.write_now(change) }).await;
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
        written.map_err(|reason| self.fail(reason))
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
        self.database.sync(self.head.write)?;

        let mut memory = self.memory.lock();
        memory.head.clone_from(&self.head);
        memory.index.shrink(self.tail_bytes);
        Ok(())
    }

    pub(super) fn append(&mut self, entries: Vec<Entry>) -> Result<(), String> {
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
                let written = self.slots.write(&*self.database, piece);
                used.push(written.map_err(|error| error.to_string())?);
            }

            self.head.last = Some(id);
            let mut memory = self.memory.lock();
            let index = &mut memory.index;
            index.push(id.index, used, bytes.len(), Some(entry));
        }
        Ok(())
    }

    /// Removes every entry after `last`.
    pub(super) fn truncate(&mut self, last: Option<LogId>) -> Result<(), String> {
        self.head.last = last;
        self.cut()
    }

    /// Removes every entry up to this one.
    pub(super) fn purge(&mut self, upto: LogId) -> Result<(), String> {
        let head = &mut self.head;
        if head.purged >= Some(upto) {
            return Ok(());
        }

        let end = next_index(Some(&upto));
        head.purged = Some(upto);
        if head.last <= head.purged {
            // Entries with higher indices go too, because their term is earlier.
            head.first = end;
            head.last = head.purged;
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

        let first = self.head.first;
        let end = next_index(self.head.last.as_ref());
        let [before, after] = self.memory.lock().index.cut(first, end);

        // Truncated indices will be reused, so their old pieces must be deleted.
        self.remove(&after)?;
        // Purged entries stay on disk until appends have taken as many new slots.
        for slot in before.into_iter().chain(after) {
            self.slots.release(slot);
        }

        let trimmed = self.slots.trim(&*self.database);
        trimmed.map_err(|error| error.to_string())
    }

    fn remove(&self, slots: &[u32]) -> Result<(), String> {
        for slot in slots {
            let removed = self.database.remove(SledTreeId::Log, &slot.to_be_bytes());
            removed.map_err(|error| error.to_string())?;
        }
        Ok(())
    }

    fn write_head(&self) -> Result<(), String> {
        let bytes = self.head.encode().map_err(|error| error.to_string())?;
        let written = self.database.insert(SledTreeId::Node, head::KEY, bytes);
        written.map_err(|error| error.to_string())
    }
}
