//! Saves and loads snapshots: the state at one position of the log.
//!
//! ```text
//!  image piece ──▶ length | postcard ──▶ cut into chunks ──▶ the tree not in use
//!                                                               │ complete
//!                     head: points to that tree ◀── durable ◀───┘
//! ```
//!
//! Snapshots alternate between two trees. The active tree is not touched until the other one is
//! active, so a crash at any point leaves the old or the new snapshot.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::{Duration, Instant};

use indexer_state::{ImagePiece, Restorer, State};
use openraft::{LogId, Snapshot};

use super::database::Tree;
use super::error::{DiskError, OpenError};
use super::head::StoredSnapshot;
use super::record::{CHUNK, chunk, read_chunk};
use super::{Disk, DiskSettings};
use crate::host;
use crate::types::{NodeId, SnapshotImage, TypeConfig};

impl Disk {
    /// The active snapshot's metadata.
    #[must_use]
    pub fn snapshot(&self) -> Option<StoredSnapshot> {
        self.storage.memory.lock().head.snapshot.clone()
    }

    /// Reads the active snapshot; `None` if there is none yet. Blocks. Holds one piece at a time in
    /// addition to the state.
    ///
    /// # Errors
    /// If the snapshot is damaged. A retry cannot succeed.
    pub fn load_snapshot(&self) -> Result<Option<Snapshot<TypeConfig>>, OpenError> {
        // Keeps a new snapshot from overwriting the tree meanwhile.
        let _lock = self.storage.snapshot_lock.lock();
        let Some(stored) = self.snapshot() else {
            return Ok(None);
        };

        // sled reports some kinds of damage by panicking.
        let read = catch_unwind(AssertUnwindSafe(|| self.read_snapshot(&stored)));
        let image = read.unwrap_or_else(|_| Err(self.damaged("the snapshot cannot be read")))?;
        Ok(Some(Snapshot {
            meta: stored.meta,
            snapshot: Box::new(image),
        }))
    }

    fn read_snapshot(&self, stored: &StoredSnapshot) -> Result<SnapshotImage, OpenError> {
        let database = &self.storage.database;
        let tree = Tree::snapshot(stored.generation);
        let DiskSettings {
            limits, progress, ..
        } = &self.storage.settings;
        progress.plan(stored.bytes);

        let mut restorer = Restorer::new(limits.clone());
        let mut unread = Vec::new();
        for number in 0..stored.chunks {
            let value = database.get(tree, &number.to_be_bytes());
            let value = value.map_err(|error| self.damaged(error))?;
            let value = value.unwrap_or_default();
            let bytes = read_chunk(&value, stored.generation, number);
            let bytes = bytes.ok_or_else(|| {
                self.damaged(format!("chunk {number} of the snapshot is not as it was"))
            })?;
            progress.add(bytes.len() as u64);
            unread.extend_from_slice(bytes);

            // A piece may span chunks, so an incomplete one stays in `unread`.
            let mut rest = unread.as_slice();
            while let Some((piece, tail)) = split_piece(rest) {
                let piece: ImagePiece =
                    postcard::from_bytes(piece).map_err(|error| self.damaged(error))?;
                restorer.push(piece).map_err(OpenError::Restore)?;
                rest = tail;
            }
            unread.drain(..unread.len() - rest.len());
        }

        if !unread.is_empty() {
            return Err(self.damaged("the snapshot ends within a piece"));
        }
        Ok(SnapshotImage {
            cluster: stored.cluster,
            revision: stored.revision,
            state: restorer.finish().map_err(OpenError::Restore)?,
        })
    }

    fn damaged(&self, what: impl std::fmt::Display) -> OpenError {
        OpenError::Damaged {
            path: self.storage.directory.clone(),
            what: what.to_string(),
            node: self.node(),
        }
    }

    /// Durably writes the snapshot, at the rate of [`DiskSettings::snapshot_bytes_per_second`], and
    /// activates it. A snapshot older than the active one is skipped.
    ///
    /// # Errors
    /// If the disk has failed, or the image is of another cluster.
    pub async fn save_snapshot(&self, snapshot: Snapshot<TypeConfig>) -> Result<(), DiskError> {
        let disk = self.clone();
        let saved = host::spawn_blocking(async move { disk.write_snapshot(snapshot) }).await;
        saved.unwrap_or_else(|error| Err(failed(error)))
    }

    fn write_snapshot(&self, snapshot: Snapshot<TypeConfig>) -> Result<(), DiskError> {
        let meta = snapshot.meta;
        let image = snapshot.snapshot;
        let _lock = self.storage.snapshot_lock.lock();

        if let (Some(mine), Some(other)) = (self.cluster(), image.cluster)
            && mine != other
        {
            return Err(DiskError::Cluster { mine, other });
        }
        if let Some(configuration) = image.state.configuration() {
            self.raise_format(configuration.rules)?;
        }

        let current = self.snapshot();
        let newer = |stored: &StoredSnapshot| stored.meta.last_log_id > meta.last_log_id;
        if current.as_ref().is_some_and(newer) {
            return Ok(());
        }

        let generation = current.map_or(0, |stored| stored.generation + 1);
        let (chunks, bytes) = self.write_chunks(generation, &image.state)?;
        let stored = StoredSnapshot {
            meta,
            cluster: image.cluster,
            revision: image.revision,
            bytes,
            generation,
            chunks,
        };

        self.write_now(|writer| {
            writer.head.cluster = writer.head.cluster.or(stored.cluster);
            writer.head.snapshot = Some(stored);
            Ok(())
        })?;
        self.storage.snapshot_saved.notify_waiters();
        Ok(())
    }

    /// Waits until the active snapshot covers this entry, or the disk has failed.
    pub(super) async fn covered(&self, entry: LogId<NodeId>) {
        let covered = async {
            loop {
                let saved = self.storage.snapshot_saved.notified();
                if self.snapshot().and_then(|active| active.meta.last_log_id) >= Some(entry) {
                    return;
                }
                saved.await;
            }
        };
        tokio::select! {
            biased;
            () = covered => {}
            _ = self.failed() => {}
        }
    }

    /// Writes a state's chunks, and removes the surplus chunks of an earlier, longer snapshot.
    /// Returns the number of chunks and their bytes.
    fn write_chunks(&self, generation: u64, state: &State) -> Result<(u32, u64), DiskError> {
        let database = &self.storage.database;
        let tree = Tree::snapshot(generation);
        let per_second = self.storage.settings.snapshot_bytes_per_second.max(1);

        let begin = Instant::now();
        let mut chunks = 0_u32;
        let mut written = 0_u64;
        let mut write = |bytes: &[u8]| -> Result<(), DiskError> {
            let chunk = chunk(generation, chunks, bytes);
            let put = database.insert(tree, &chunks.to_be_bytes(), chunk);
            put.map_err(failed)?;
            chunks = chunks.checked_add(1).ok_or_else(|| failed("too large"))?;
            written += bytes.len() as u64;

            // Throttle, because every append's flush also has to sync these chunks.
            let due = Duration::try_from_secs_f64(written as f64 / per_second as f64);
            let early = due.unwrap_or_default().saturating_sub(begin.elapsed());
            if early > Duration::from_millis(1) {
                std::thread::sleep(early);
            }
            Ok(())
        };

        let mut buffer = Vec::new();
        for piece in state.image() {
            let piece = postcard::to_stdvec(&piece).map_err(failed)?;
            let length = u32::try_from(piece.len()).map_err(failed)?;
            buffer.extend_from_slice(&length.to_le_bytes());
            buffer.extend_from_slice(&piece);
            let full = buffer.len() - buffer.len() % CHUNK;
            buffer[..full].chunks(CHUNK).try_for_each(&mut write)?;
            buffer.drain(..full);
        }
        if !buffer.is_empty() {
            write(&buffer)?;
        }

        for item in database.records(tree, &chunks.to_be_bytes()) {
            let (key, _) = item.map_err(failed)?;
            database.remove(tree, &key).map_err(failed)?;
        }
        Ok((chunks, written))
    }
}

/// The first piece, and what follows it; `None` if the piece is not complete.
fn split_piece(bytes: &[u8]) -> Option<(&[u8], &[u8])> {
    let (length, rest) = bytes.split_first_chunk()?;
    rest.split_at_checked(u32::from_le_bytes(*length) as usize)
}

fn failed(error: impl std::fmt::Display) -> DiskError {
    DiskError::Failed {
        reason: format!("writing the snapshot failed: {error}"),
    }
}
