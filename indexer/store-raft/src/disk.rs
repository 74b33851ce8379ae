//! A node's storage: log, vote and membership in one sled database, the snapshot in a file, and a
//! marker file that detects lost writes.
//!
//! ```text
//!  directory/
//!    marker      the owning node; the last acknowledged write
//!    sled/       the database
//!      node      one record, the head: vote, log ends, cluster, snapshot pointer
//!      log       slot -> piece of an entry
//!      snapshot-0, snapshot-1    the snapshot of formats up to 4
//!    snapshots/
//!      GENERATION.kva            the snapshot that the head names
//! ```
//!
//! All durable changes go through one writer, in order. `marker` and `record` have the formats.

mod chunked_snapshot;
mod database;
mod error;
mod head;
mod index;
mod log;
mod marker;
mod open;
mod record;
mod scan;
mod sled_database;
mod slots;
mod snapshot;
mod throttle;
mod writer;

use std::ops::Range;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use indexer_state::StateLimits;
use indexer_store::LoadProgress;
use indexer_store::fsync::FsyncTimes;
use parking_lot::Mutex;
use proto_model::Rules;
use tokio::sync::{Notify, watch};
use tokio::time::Instant;

pub(crate) use self::database::Database;
#[cfg(test)]
pub(crate) use self::database::{FileParts, Records, SledTreeId};
pub use self::error::{DiskError, OpenError};
use self::head::DurableLogView;
pub use self::head::StoredSnapshot;
pub use self::marker::FORMAT;
pub(crate) use self::open::{copy, is_node};
use self::writer::DiskWriter;
use crate::types::{ClusterId, DirectoryId, NodeId, Vote};

#[derive(Debug, Clone)]
pub struct DiskSettings {
    /// Bytes of recent entries kept in memory, so that replication does not read the disk. Entries
    /// that are not yet durable are always kept.
    pub tail_bytes: usize,
    /// Bytes of the database's pages kept in memory. sled evicts late, and keeps up to 50 MiB more
    /// while the log is written or read.
    pub cache_bytes: u64,
    /// Rate limit for writing a snapshot. A higher rate delays appends more.
    pub snapshot_bytes_per_second: u64,
    /// How long opening waits for another process to release the directory's lock.
    pub lock_wait: Duration,
    /// Limits of a state that has no configuration.
    pub limits: StateLimits,
    /// Counts the bytes read at start-up.
    pub progress: LoadProgress,
    /// Whether a purge waits for a snapshot that covers it. openraft's suite for storages purges
    /// without snapshots.
    pub purge_waits: bool,
}

impl Default for DiskSettings {
    fn default() -> Self {
        Self {
            tail_bytes: 16 << 20,
            cache_bytes: 1 << 20,
            snapshot_bytes_per_second: 64 << 20,
            lock_wait: Duration::from_secs(10),
            limits: StateLimits::default(),
            progress: LoadProgress::default(),
            purge_waits: true,
        }
    }
}

#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct DiskStats {
    pub log_entries: u64,
    /// Their size as stored, with a fixed overhead for each.
    pub log_bytes: u64,
    /// Size of the snapshot, 0 if there is none.
    pub snapshot_bytes: u64,
}

/// The storage of one node: openraft's log store, and the snapshot. Clones share one database,
/// which is closed when the last clone is dropped.
#[derive(Debug, Clone)]
pub struct NodeDisk {
    storage: Arc<SharedStorage>,
}

#[derive(Debug)]
struct SharedStorage {
    directory: PathBuf,
    settings: DiskSettings,
    database: Arc<dyn Database>,
    memory: Arc<Mutex<DurableLogView>>,
    writer: Mutex<DiskWriter>,
    fsyncs: FsyncTimes,
    /// The vote that is saved, or being saved.
    latest_vote: Mutex<Option<Vote>>,
    /// When that vote last changed in this process.
    voted_at: Mutex<Option<Instant>>,
    /// Set to the reason when the disk has failed.
    failed: watch::Sender<Option<String>>,
    /// Held while a snapshot is written or read.
    snapshot_lock: Mutex<()>,
    snapshot_saved: Notify,
}

/// Prefix of the id of a recovered node's first snapshot; the old Raft cluster's id follows, or
/// [`BACKUP`]. Ids of later snapshots end with both.
pub(crate) const RECOVERED_FROM: &str = "recovered-from-";

/// The origin of a Raft cluster that was made from a backup or a standalone without a configuration.
pub(crate) const BACKUP: &str = "backup";

impl NodeDisk {
    /// The id of the Raft cluster that this node's cluster was recovered from.
    pub(crate) fn recovered_from(&self) -> Option<String> {
        let saved = self.snapshot()?;
        let (_, cluster) = saved.meta.snapshot_id.rsplit_once(RECOVERED_FROM)?;
        Some(cluster.to_owned())
    }

    /// Opens or creates the storage of `node` in `directory`. Blocks while it reads and checks the
    /// whole log, and up to `settings.lock_wait` for the lock.
    ///
    /// # Errors
    /// If the directory is unusable, belongs to another node, is in use, or lacks acknowledged
    /// data. Nothing is repaired.
    pub fn open(directory: &Path, settings: DiskSettings, node: NodeId) -> Result<Self, OpenError> {
        let disk = Self::open_unscanned(directory, &settings, node)?;
        disk.scan_log()?;
        Ok(disk)
    }

    /// The first step of [`open`](Self::open). Only the snapshot may be loaded until
    /// [`scan_log`](Self::scan_log) has succeeded.
    pub(crate) fn open_unscanned(
        directory: &Path,
        settings: &DiskSettings,
        node: NodeId,
    ) -> Result<Self, OpenError> {
        let storage = Arc::new(open::open(directory, settings, node)?);
        Ok(Self { storage })
    }

    /// Reads and checks the whole log. Blocks.
    pub(crate) fn scan_log(&self) -> Result<(), OpenError> {
        open::scan_log(&self.storage)
    }

    /// As [`open_unscanned`](Self::open_unscanned), on another database than sled. It may be empty.
    #[cfg(test)]
    pub(crate) fn on(
        database: Arc<dyn Database>,
        settings: &DiskSettings,
        node: NodeId,
    ) -> Result<Self, OpenError> {
        let storage = Arc::new(open::on(database, settings, node)?);
        Ok(Self { storage })
    }

    pub(crate) fn settings(&self) -> &DiskSettings {
        &self.storage.settings
    }

    pub(crate) fn node(&self) -> NodeId {
        self.storage.memory.lock().head.node
    }

    pub(crate) fn identity(&self) -> DirectoryId {
        self.storage.memory.lock().head.identity
    }

    /// The Raft cluster that the directory belongs to, once it is known.
    #[must_use]
    pub fn cluster(&self) -> Option<ClusterId> {
        self.storage.memory.lock().head.cluster
    }

    /// The number of writes to the directory. It decreases only if an older copy is restored or the
    /// disk loses writes.
    pub(crate) fn writes(&self) -> u64 {
        self.storage.memory.lock().head.write
    }

    /// The times of the writes that openraft waits for.
    pub(crate) fn fsyncs(&self) -> &FsyncTimes {
        &self.storage.fsyncs
    }

    /// openraft's vote, which may not be durable yet. Its metrics stand still while it writes.
    pub(crate) fn latest_vote(&self) -> Option<Vote> {
        *self.storage.latest_vote.lock()
    }

    pub(crate) fn voted_at(&self) -> Option<Instant> {
        *self.storage.voted_at.lock()
    }

    /// Durably records the directory's Raft cluster. Idempotent. Blocks.
    ///
    /// # Errors
    /// If the directory belongs to another Raft cluster, or the disk has failed.
    pub fn set_cluster(&self, cluster: ClusterId) -> Result<(), DiskError> {
        match self.cluster() {
            Some(mine) if mine == cluster => Ok(()),
            Some(mine) => Err(DiskError::Cluster {
                mine,
                other: cluster,
            }),
            None => self.write_now(|writer| {
                writer.head.cluster = Some(cluster);
                Ok(())
            }),
        }
    }

    /// Durably marks the directory as one that releases without `rules` cannot read. Blocks.
    pub(crate) fn raise_format(&self, rules: Rules) -> Result<(), DiskError> {
        let raised = self.storage.database.raise_format(rules);
        raised.map_err(|reason| self.fail(reason))
    }

    /// Marks the disk as failed. Afterwards nothing is written or acknowledged.
    pub(crate) fn fail(&self, reason: String) -> DiskError {
        tracing::error!(reason, "the disk failed; nothing is acknowledged any more");
        self.storage.failed.send_replace(Some(reason.clone()));
        DiskError::Failed { reason }
    }

    /// Waits until the disk fails, and returns the reason. From then on nothing is acknowledged.
    pub async fn failed(&self) -> String {
        let mut failed = self.storage.failed.subscribe();
        // The sender lives as long as `self`, so waiting cannot fail.
        let reason = failed.wait_for(Option::is_some).await;
        reason
            .ok()
            .and_then(|reason| reason.clone())
            .unwrap_or_default()
    }

    #[must_use]
    pub fn stats(&self) -> DiskStats {
        let memory = self.storage.memory.lock();
        let snapshot = memory.head.snapshot.as_ref();
        DiskStats {
            log_entries: memory.index.len(),
            log_bytes: memory.index.bytes(),
            snapshot_bytes: snapshot.map_or(0, |stored| stored.bytes),
        }
    }

    /// The stored size of the log entries with these indexes.
    pub(crate) fn bytes_of_entries(&self, indexes: Range<u64>) -> u64 {
        let index = &self.storage.memory.lock().index;
        let entries = indexes.filter_map(|number| index.get(number));
        entries.map(|entry| u64::from(entry.bytes)).sum()
    }

    /// Bytes that the directory takes on disk. Blocks: lists the files.
    ///
    /// # Errors
    /// If the directory cannot be read.
    pub fn bytes_on_disk(&self) -> std::io::Result<u64> {
        open::bytes_of(&self.storage.directory)
    }
}
