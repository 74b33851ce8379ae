//! openraft's log storage traits, implemented for [`NodeDisk`].
//!
//! Recent entries stay in memory; older ones are read from the disk.

use std::fmt::Debug;
use std::io;
use std::ops::{Bound, Range, RangeBounds};

use openraft::storage::{IOFlushed, LogState, RaftLogStorage};
use openraft::{OptionalSend, RaftLogReader};
use tokio::time::Instant;

use super::NodeDisk;
use super::database::{Database, SledTreeId};
use super::error::{DatabaseError, DiskError};
use super::head::DurableLogView;
use super::index::EntryLocation;
use super::record::{LogEntryPiece, RECORD, decode};
use super::writer::DiskWriter;
use crate::runtime;
use crate::types::{Entry, LogId, TypeConfig, Vote, entry_weight, next_index};

/// Most bytes of entries that one read for replication returns, and so what a follower gets for
/// one fsync.
const READ_BYTES: usize = 4 << 20;

impl RaftLogReader<TypeConfig> for NodeDisk {
    async fn try_get_log_entries<RB: RangeBounds<u64> + Clone + Debug + OptionalSend>(
        &mut self,
        range: RB,
    ) -> io::Result<Vec<Entry>> {
        let from = match range.start_bound() {
            Bound::Included(from) => *from,
            Bound::Excluded(before) => before.saturating_add(1),
            Bound::Unbounded => 0,
        };
        let to = match range.end_bound() {
            Bound::Included(last) => last.saturating_add(1),
            Bound::Excluded(to) => *to,
            Bound::Unbounded => u64::MAX,
        };
        self.entries(from..to, usize::MAX)
            .await
            .map_err(io::Error::other)
    }

    async fn read_vote(&mut self) -> io::Result<Option<Vote>> {
        Ok(self.storage.memory.lock().head.vote)
    }

    /// Returns nothing if `start` has been purged, because openraft would send any later entries as
    /// if they began there.
    async fn limited_get_log_entries(&mut self, start: u64, end: u64) -> io::Result<Vec<Entry>> {
        let entries = self.entries(start..end, READ_BYTES).await;
        let mut entries = entries.map_err(io::Error::other)?;
        if entries
            .first()
            .is_some_and(|first| first.log_id.index != start)
        {
            entries.clear();
        }
        Ok(entries)
    }
}

impl RaftLogStorage<TypeConfig> for NodeDisk {
    type LogReader = Self;

    async fn get_log_state(&mut self) -> io::Result<LogState<TypeConfig>> {
        let memory = self.storage.memory.lock();
        Ok(LogState {
            last_purged_log_id: memory.head.purged,
            last_log_id: memory.head.last,
        })
    }

    async fn get_log_reader(&mut self) -> Self {
        self.clone()
    }

    async fn save_vote(&mut self, vote: &Vote) -> io::Result<()> {
        let vote = Some(*vote);
        *self.storage.latest_vote.lock() = vote;
        *self.storage.voted_at.lock() = Some(Instant::now());

        let change = move |writer: &mut DiskWriter| {
            writer.head.vote = vote;
            Ok(())
        };
        let saved = self.write(change).await;
        saved.map_err(io::Error::other)
    }

    /// Kept in memory and written with the next change, because it only speeds up the next start.
    async fn save_committed(&mut self, committed: Option<LogId>) -> io::Result<()> {
        self.storage.memory.lock().committed = committed;
        Ok(())
    }

    async fn read_committed(&mut self) -> io::Result<Option<LogId>> {
        Ok(self.storage.memory.lock().committed)
    }

    /// Returns only when the entries are durable, although openraft would allow it sooner. So a node
    /// with a hung disk falls silent, and no entry is replicated that its leader could lose.
    async fn append<I>(&mut self, entries: I, callback: IOFlushed<TypeConfig>) -> io::Result<()>
    where
        I: IntoIterator<Item = Entry> + OptionalSend,
        I::IntoIter: OptionalSend,
    {
        let entries: Vec<_> = entries.into_iter().collect();
        let written = self.write(move |writer| writer.append(entries)).await;
        written.map_err(io::Error::other)?;
        callback.io_completed(Ok(()));
        Ok(())
    }

    async fn truncate_after(&mut self, last: Option<LogId>) -> io::Result<()> {
        let end = next_index(last.as_ref());
        if end >= next_index(self.storage.memory.lock().head.last.as_ref()) {
            return Ok(());
        }

        let last = self.id_before(end).await.map_err(io::Error::other)?;
        let cut = self.write(move |writer| writer.truncate(last)).await;
        cut.map_err(io::Error::other)
    }

    /// A crash after a purge and before its snapshot is durable would leave neither the entries nor
    /// the snapshot. So the disk does not rely on the order of openraft's calls.
    async fn purge(&mut self, log_id: LogId) -> io::Result<()> {
        if self.settings().purge_waits {
            self.covered(log_id).await;
        }
        let cut = self.write(move |writer| writer.purge(log_id)).await;
        cut.map_err(io::Error::other)
    }
}

impl NodeDisk {
    /// The id of the entry before `index`.
    async fn id_before(&self, index: u64) -> Result<Option<LogId>, DiskError> {
        {
            let memory = self.storage.memory.lock();
            if index <= memory.head.first {
                return Ok(memory.head.purged);
            }
        }

        let found = self.entries(index - 1..index, usize::MAX).await?;
        match found.first() {
            Some(entry) => Ok(Some(entry.log_id)),
            None => Err(DiskError::Damaged {
                what: format!("there is no log entry before {index}"),
            }),
        }
    }

    /// The existing entries of the range, up to `bytes`; the first entry is returned regardless.
    async fn entries(&self, range: Range<u64>, bytes: usize) -> Result<Vec<Entry>, DiskError> {
        let (range, in_memory) = {
            let DurableLogView { head, index, .. } = &*self.storage.memory.lock();
            let range = range.start.max(head.first)..range.end.min(next_index(head.last.as_ref()));
            let first = index.get(range.start);
            let in_memory = first.is_none_or(|first| first.entry.is_some());
            (range, in_memory)
        };
        if in_memory {
            return self.read(range, bytes);
        }

        let disk = self.clone();
        let read = runtime::spawn_blocking(async move { disk.read(range, bytes) }).await;
        read.unwrap_or_else(|error| {
            Err(DiskError::Damaged {
                what: format!("reading the log failed: {error}"),
            })
        })
    }

    /// As [`entries`](Self::entries), but blocks if an entry is not cached. An entry may be evicted
    /// from the cache at any moment.
    fn read(&self, range: Range<u64>, bytes: usize) -> Result<Vec<Entry>, DiskError> {
        let mut found = Vec::new();
        let mut taken = 0_usize;
        for index in range {
            let Some(entry) = self.read_one(index)? else {
                if found.is_empty() {
                    // The first ones may have been purged meanwhile.
                    continue;
                }
                break;
            };

            taken = taken.saturating_add(entry_weight(&entry));
            if taken > bytes && !found.is_empty() {
                break;
            }
            found.push(entry);
        }
        Ok(found)
    }

    /// `None` if the entry is not in the log. Blocks if it is not cached.
    pub(crate) fn read_one(&self, index: u64) -> Result<Option<Entry>, DiskError> {
        let slots_of = || {
            let memory = self.storage.memory.lock();
            memory.index.get(index).map(|found| found.slots.clone())
        };
        let slots = match self.storage.memory.lock().index.get(index) {
            None => return Ok(None),
            Some(EntryLocation {
                entry: Some(entry), ..
            }) => return Ok(Some(Entry::clone(entry))),
            Some(found) => found.slots.clone(),
        };

        match read_slots(&*self.storage.database, index, &slots) {
            Ok(entry) => Ok(Some(entry)),
            // Another entry may have reused the slots meanwhile.
            Err(_) if slots_of().as_ref() != Some(&slots) => Ok(None),
            Err(DatabaseError::System(error)) => Err(DiskError::Failed {
                reason: format!("reading log entry {index}: {error}"),
            }),
            Err(DatabaseError::Damaged(what)) => Err(DiskError::Damaged {
                what: format!("log entry {index}: {what}"),
            }),
        }
    }
}

/// Reassembles an entry from its slots.
pub(super) fn read_slots(
    database: &dyn Database,
    index: u64,
    slots: &[u32],
) -> Result<Entry, DatabaseError> {
    let mut bytes = Vec::with_capacity(slots.len() * RECORD);
    for (slot, number) in slots.iter().zip(0..) {
        let value = database.get(SledTreeId::Log, &slot.to_be_bytes())?;
        let value = value.ok_or_else(|| format!("slot {slot} is empty"))?;
        let piece = LogEntryPiece::read(&value)
            .ok_or_else(|| format!("the check of slot {slot} is wrong"))?;
        if (piece.index, piece.number) != (index, number) || piece.count as usize != slots.len() {
            return Err(format!(
                "slot {slot} holds piece {} of entry {}",
                piece.number, piece.index
            )
            .into());
        }
        bytes.extend_from_slice(piece.bytes);
    }
    Ok(decode(&bytes)?)
}
