//! Saves and loads snapshots: the state at one position of the log.
//!
//! ```text
//!  image ──▶ a new file ──▶ durable ──▶ the head names it ──▶ durable ──▶ the old file is removed
//! ```
//!
//! A crash at any point leaves the old or the new snapshot.

use std::io::ErrorKind;
use std::path::PathBuf;

use indexer_state::State;
use indexer_store::snapshot_file;
use proto_model::Rules;

use super::database::snapshot_path;
use super::error::{DiskError, OpenError, io_error};
use super::head::StoredSnapshot;
use super::throttle::SnapshotWriteThrottle;
use super::{DiskSettings, NodeDisk, chunked_snapshot};
use crate::runtime;
use crate::types::{LogId, Snapshot, SnapshotImage};

impl NodeDisk {
    /// The active snapshot's metadata.
    #[must_use]
    pub fn snapshot(&self) -> Option<StoredSnapshot> {
        self.storage.memory.lock().head.snapshot.clone()
    }

    /// The last entry that the active snapshot covers.
    pub(crate) fn snapshot_last(&self) -> Option<LogId> {
        let memory = self.storage.memory.lock();
        memory.head.snapshot.as_ref()?.meta.last_log_id
    }

    /// The path of the active snapshot's file, if somebody has removed that file. Blocks.
    pub(crate) fn missing_snapshot_file(&self) -> Option<PathBuf> {
        // While a snapshot is being written, the old file is about to go.
        let _lock = self.storage.snapshot_lock.try_lock()?;
        let generation = self.snapshot()?.file()?;

        let error = self.storage.database.open_file(generation).err()?;
        let path = snapshot_path(&self.storage.directory, generation);
        (error.kind() == ErrorKind::NotFound).then_some(path)
    }

    /// Reads the active snapshot; `None` if there is none yet. Blocks. Holds one piece at a time in
    /// addition to the state.
    ///
    /// # Errors
    /// If the snapshot is unreadable or damaged.
    pub fn load_snapshot(&self) -> Result<Option<Snapshot>, OpenError> {
        // Keeps a new snapshot from removing this one meanwhile.
        let _lock = self.storage.snapshot_lock.lock();
        let Some(stored) = self.snapshot() else {
            return Ok(None);
        };

        let image = self.read_snapshot(&stored)?;
        Ok(Some(Snapshot {
            meta: stored.meta,
            snapshot: Box::new(image),
        }))
    }

    fn read_snapshot(&self, stored: &StoredSnapshot) -> Result<SnapshotImage, OpenError> {
        self.settings().progress.plan(stored.bytes);

        let state = if stored.file().is_some() {
            self.read_file(stored)?
        } else {
            chunked_snapshot::read_chunks(self, stored)?
        };
        Ok(SnapshotImage {
            cluster: stored.cluster,
            revision: stored.revision,
            state,
        })
    }

    fn read_file(&self, stored: &StoredSnapshot) -> Result<State, OpenError> {
        let path = snapshot_path(&self.storage.directory, stored.generation);
        let (file, length) = match self.storage.database.open_file(stored.generation) {
            Ok(opened) => opened,
            Err(error) if error.kind() == ErrorKind::NotFound => {
                return Err(self.damaged(format!("{} is missing", path.display())));
            }
            Err(error) => return Err(io_error("open", &path)(error)),
        };

        let DiskSettings {
            limits, progress, ..
        } = self.settings();
        let revision = stored.revision;
        let read = snapshot_file::decode(file, length, &path, revision, limits.clone(), progress);

        read.map_err(|error| match error {
            indexer_store::OpenError::Io {
                action,
                path,
                source,
            } => io_error(action, &path)(source),
            other => self.damaged(other),
        })
    }

    pub(super) fn damaged(&self, what: impl std::fmt::Display) -> OpenError {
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
    /// If the disk has failed, or the image is of another Raft cluster.
    pub async fn save_snapshot(&self, snapshot: Snapshot) -> Result<(), DiskError> {
        let disk = self.clone();
        let saved = runtime::spawn_blocking(async move { disk.write_snapshot(snapshot) }).await;
        saved.unwrap_or_else(|error| Err(failed(error)))
    }

    fn write_snapshot(&self, snapshot: Snapshot) -> Result<(), DiskError> {
        let meta = snapshot.meta;
        let image = snapshot.snapshot;
        let _lock = self.storage.snapshot_lock.lock();

        // After a failure, the head on the disk may name the file that would be written next.
        if let Some(reason) = self.storage.failed.borrow().clone() {
            return Err(DiskError::Failed { reason });
        }
        if let (Some(mine), Some(other)) = (self.cluster(), image.cluster)
            && mine != other
        {
            return Err(DiskError::Cluster { mine, other });
        }
        // Formats before that of the third rules have no snapshot in a file.
        self.raise_format(Rules::of(image.state.configuration()).max(Rules::THIRD))?;

        let current = self.snapshot();
        let newer = |stored: &StoredSnapshot| stored.meta.last_log_id > meta.last_log_id;
        if current.as_ref().is_some_and(newer) {
            return Ok(());
        }

        let generation = current.map_or(0, |stored| stored.generation + 1);
        let bytes = self.write_image(generation, &image)?;
        let stored = StoredSnapshot {
            meta,
            cluster: image.cluster,
            revision: image.revision,
            bytes,
            generation,
            chunks: 0,
        };

        self.write_now(|writer| {
            writer.head.cluster = writer.head.cluster.or(stored.cluster);
            writer.head.snapshot = Some(stored);
            Ok(())
        })?;
        self.storage.snapshot_saved.notify_waiters();

        let database = &*self.storage.database;
        database
            .remove_files_except(Some(generation))
            .map_err(failed)?;
        chunked_snapshot::remove_all_chunks(database).map_err(failed)
    }

    /// Returns the file's size in bytes.
    fn write_image(&self, generation: u64, image: &SnapshotImage) -> Result<u64, DiskError> {
        let database = &*self.storage.database;
        let mut throttle = SnapshotWriteThrottle::new(self.settings().snapshot_bytes_per_second);

        let mut parts = snapshot_file::encode(&image.state, image.revision).inspect(|part| {
            throttle.wait_for(part.as_ref().map_or(0, Vec::len));
        });
        database.write_file(generation, &mut parts).map_err(failed)
    }

    /// Waits until the active snapshot covers this entry, or the disk has failed.
    pub(super) async fn covered(&self, entry: LogId) {
        let covered = async {
            loop {
                let saved = self.storage.snapshot_saved.notified();
                if self.snapshot_last() >= Some(entry) {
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
}

fn failed(error: impl std::fmt::Display) -> DiskError {
    DiskError::Failed {
        reason: format!("writing the snapshot failed: {error}"),
    }
}
