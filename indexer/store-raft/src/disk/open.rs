//! Opens a directory, and checks its owner and its completeness.
//!
//! The whole log is read and checked at every start, the snapshot when it is loaded. Pieces
//! after the last entry of the head were never acknowledged and are removed, as are snapshot files
//! that the head does not name. A damaged database is refused.
//! Opening keeps about 40 bytes of memory per log entry, beside sled's cache.

use std::fs;
use std::io;
use std::io::ErrorKind::{NotADirectory, NotFound};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use common_server::private_files;
use indexer_store::fsync::FsyncTimes;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::database::{Database, SNAPSHOTS, SledTreeId};
use super::error::{DatabaseError, OpenError, io_error};
use super::head::{self, DurableLogView, Head, StoredSnapshot};
use super::index::LogEntryIndex;
use super::marker::{self, MarkerFile};
use super::scan::LogScan;
use super::sled_database::{DATABASE, SledDatabase, catching_panics};
use super::slots::LogSlotAllocator;
use super::writer::DiskWriter;
use super::{DiskSettings, SharedStorage};
use crate::types::NodeId;

pub(super) fn open(
    directory: &Path,
    settings: &DiskSettings,
    node: NodeId,
) -> Result<SharedStorage, OpenError> {
    let opening = DirectoryOpener {
        directory,
        database: directory.join(DATABASE),
        settings,
        node,
    };
    let (marker, acknowledged) = opening.marker()?;
    let database = match acknowledged {
        Some(_) => SledDatabase::open(directory, settings, marker)?,
        None => SledDatabase::create(directory, settings, marker, |new| first_head(new, node))?,
    };

    // The directory may be a volume of another owner, and sled creates its files for everybody.
    private_files::restrict(directory);
    for name in [marker::NAME, DATABASE, SNAPSHOTS] {
        private_files::restrict(&directory.join(name));
    }

    opening.load(Arc::new(database), acknowledged.unwrap_or(0))
}

#[cfg(test)]
pub(super) fn on(
    database: Arc<dyn Database>,
    settings: &DiskSettings,
    node: NodeId,
) -> Result<SharedStorage, OpenError> {
    let opening = DirectoryOpener {
        directory: Path::new(""),
        database: DATABASE.into(),
        settings,
        node,
    };
    if matches!(database.get(SledTreeId::Node, head::KEY), Ok(None)) {
        first_head(&*database, node).map_err(opening.failed("write"))?;
        database.sync(0).map_err(|error| opening.damaged(error))?;
    }
    opening.load(database, 0)
}

fn first_head(database: &dyn Database, node: NodeId) -> Result<(), DatabaseError> {
    let head = Head::of(node).encode().map_err(|error| error.to_string())?;
    Ok(database.insert(SledTreeId::Node, head::KEY, head)?)
}

/// The second step of opening, before which the log must be neither read nor written.
pub(super) fn scan_log(storage: &SharedStorage) -> Result<(), OpenError> {
    let mut writer = storage.writer.lock();
    let opening = DirectoryOpener {
        directory: &storage.directory,
        database: storage.directory.join(DATABASE),
        settings: &storage.settings,
        node: writer.head.node,
    };

    let (index, slots) = opening.log(&*storage.database, &writer.head)?;
    storage.memory.lock().index = index;
    writer.slots = slots;

    opening.remove_other_snapshots(&*storage.database, &writer.head)
}

struct DirectoryOpener<'a> {
    directory: &'a Path,
    database: PathBuf,
    settings: &'a DiskSettings,
    node: NodeId,
}

impl DirectoryOpener<'_> {
    /// Opens or creates the marker, and locks the directory.
    fn marker(&self) -> Result<(MarkerFile, Option<u64>), OpenError> {
        let directory = self.directory;
        private_files::create_directory(directory).map_err(io_error("create", directory))?;

        let mut found = Vec::new();
        for entry in fs::read_dir(directory).map_err(io_error("list", directory))? {
            let entry = entry.map_err(io_error("list", directory))?;
            found.push(entry.file_name().to_string_lossy().into_owned());
        }
        if !found.iter().any(|name| name == marker::NAME) {
            // A file system's root has `lost+found`; an interrupted start leaves `marker.new`.
            found.retain(|name| name != "lost+found" && name != "marker.new");
            if let Some(name) = found.first() {
                return Err(OpenError::Foreign {
                    path: directory.to_owned(),
                    found: format!("it has {name} and no {}", marker::NAME),
                });
            }
            drop(MarkerFile::create(directory, self.node)?);
        }

        let mut marker = MarkerFile::open(directory, self.node)?;
        marker.lock(directory, self.settings.lock_wait)?;
        let acknowledged = marker.read()?;
        Ok((marker, acknowledged))
    }

    fn head(&self, database: &dyn Database, acknowledged: u64) -> Result<Head, OpenError> {
        let read = catching_panics(|| Ok(database.get(SledTreeId::Node, head::KEY)?));
        let bytes = read.map_err(self.failed("read"))?;
        let bytes = bytes.ok_or_else(|| self.damaged("the head is missing"))?;
        let head =
            Head::decode(&bytes).ok_or_else(|| self.damaged("the check of the head is wrong"))?;

        if head.node != self.node {
            return Err(OpenError::Node {
                path: self.database.clone(),
                seen: head.node,
                expected: self.node,
            });
        }
        if head.write < acknowledged {
            return Err(OpenError::Behind {
                path: self.database.clone(),
                seen: head.write,
                acknowledged,
                node: self.node,
            });
        }

        // The snapshot must cover all purged entries.
        let purged = head.purged;
        let snapshot = head
            .snapshot
            .as_ref()
            .and_then(|stored| stored.meta.last_log_id);
        if purged > snapshot {
            return Err(self.damaged(format!(
                "the log begins after {purged:?}, the snapshot ends at {snapshot:?}"
            )));
        }
        Ok(head)
    }

    fn log(
        &self,
        database: &dyn Database,
        head: &Head,
    ) -> Result<(LogEntryIndex, LogSlotAllocator), OpenError> {
        let scan = catching_panics(|| LogScan::read(database, head));
        let scan = scan.map_err(self.failed("read"))?;

        for slot in &scan.unacknowledged {
            let removed = database.remove(SledTreeId::Log, &slot.to_be_bytes());
            removed.map_err(self.failed("write"))?;
        }
        if !scan.unacknowledged.is_empty() {
            tracing::info!(
                pieces = scan.unacknowledged.len(),
                "cut off what was being written when the process ended"
            );
        }

        Ok((scan.index, LogSlotAllocator::new(&scan.present)))
    }

    /// Removes the files that a crash has left beside the active snapshot. If the active file is
    /// missing, the others may be the last copies of the index, so they are kept.
    fn remove_other_snapshots(
        &self,
        database: &dyn Database,
        head: &Head,
    ) -> Result<(), OpenError> {
        let active_file = head.snapshot.as_ref().and_then(StoredSnapshot::file);
        if active_file.is_some_and(|generation| database.open_file(generation).is_err()) {
            return Ok(());
        }

        // A process that was killed may have left the head in the page cache only.
        let folder = self.directory.join(SNAPSHOTS);
        let synced = active_file.map_or(Ok(()), |_| database.sync(head.write));
        synced
            .map_err(io::Error::other)
            .and_then(|()| database.remove_files_except(active_file))
            .map_err(io_error("clean up", &folder))
    }

    fn load(
        self,
        database: Arc<dyn Database>,
        acknowledged: u64,
    ) -> Result<SharedStorage, OpenError> {
        let head = self.head(&*database, acknowledged)?;

        let memory = Arc::new(Mutex::new(DurableLogView {
            head: head.clone(),
            committed: head.committed,
            index: LogEntryIndex::default(),
        }));
        let writer = DiskWriter {
            database: Arc::clone(&database),
            head,
            slots: LogSlotAllocator::default(),
            memory: Arc::clone(&memory),
            tail_bytes: self.settings.tail_bytes,
        };

        Ok(SharedStorage {
            directory: self.directory.to_owned(),
            settings: self.settings.clone(),
            database,
            memory,
            fsyncs: FsyncTimes::default(),
            latest_vote: Mutex::new(writer.head.vote),
            voted_at: Mutex::default(),
            writer: Mutex::new(writer),
            failed: watch::Sender::new(None),
            snapshot_lock: Mutex::default(),
            snapshot_saved: Notify::new(),
        })
    }

    fn failed<E: Into<DatabaseError>>(&self, action: &'static str) -> impl FnOnce(E) -> OpenError {
        move |error| error.into().at(action, &self.database, self.node)
    }

    fn damaged(&self, what: impl std::fmt::Display) -> OpenError {
        OpenError::Damaged {
            path: self.database.clone(),
            what: what.to_string(),
            node: self.node,
        }
    }
}

pub(crate) fn is_node(directory: &Path) -> Result<bool, OpenError> {
    let path = directory.join(marker::NAME);
    match fs::metadata(&path) {
        Ok(found) => Ok(found.is_file()),
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(false),
        Err(error) => Err(io_error("find", &path)(error)),
    }
}

/// Copies a stopped node's directory, which is only read. Opening it would write to it. Blocks.
pub(crate) fn copy(from: &Path, to: &Path, node: NodeId, wait: Duration) -> Result<(), OpenError> {
    let mut marker = MarkerFile::open_read_only(from, node)?;
    marker.lock(from, wait)?;
    marker.check()?;

    private_files::create_directory(to).map_err(io_error("create", to))?;
    for name in [marker::NAME, DATABASE] {
        copy_all(&from.join(name), &to.join(name))?;
    }

    let snapshots = from.join(SNAPSHOTS);
    if snapshots
        .try_exists()
        .map_err(io_error("find", &snapshots))?
    {
        copy_all(&snapshots, &to.join(SNAPSHOTS))?;
    }
    Ok(())
}

/// The copies are writable, whatever the permissions of the originals.
fn copy_all(from: &Path, to: &Path) -> Result<(), OpenError> {
    if !fs::metadata(from).map_err(io_error("find", from))?.is_dir() {
        let mut original = fs::File::open(from).map_err(io_error("open", from))?;
        let copied =
            private_files::create(to).and_then(|mut copy| io::copy(&mut original, &mut copy));
        return copied.map(drop).map_err(|source| OpenError::Copy {
            from: from.to_owned(),
            to: to.to_owned(),
            source,
        });
    }

    fs::create_dir(to).map_err(io_error("create", to))?;
    for entry in fs::read_dir(from).map_err(io_error("list", from))? {
        let entry = entry.map_err(io_error("list", from))?;
        copy_all(&entry.path(), &to.join(entry.file_name()))?;
    }
    Ok(())
}

/// Bytes that the files of a directory take.
pub(super) fn bytes_of(directory: &Path) -> io::Result<u64> {
    let mut bytes = 0;
    for entry in fs::read_dir(directory)? {
        let entry = entry?;
        match entry.metadata() {
            Ok(metadata) if metadata.is_dir() => bytes += bytes_of(&entry.path())?,
            Ok(metadata) => bytes += metadata.blocks() * 512,
            // The file was removed after the listing.
            Err(error) if error.kind() == NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(bytes)
}
