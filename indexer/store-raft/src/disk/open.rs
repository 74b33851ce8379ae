//! Opens a directory, and checks its owner and its completeness.
//!
//! The whole log is read and checked at every start, the snapshot when it is loaded. Pieces
//! after the last entry of the head were never acknowledged and are removed, as are snapshot files
//! that the head does not name. A damaged database is refused.
//! Opening keeps about 40 bytes of memory per log entry, beside sled's cache.

use std::fs;
use std::io;
use std::os::unix::fs::MetadataExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use indexer_store::fsync::FsyncTimes;
use parking_lot::Mutex;
use tokio::sync::{Notify, watch};

use super::database::{Database, SNAPSHOTS, SledDatabase, SledTreeId};
use super::error::{OpenError, io_error};
use super::head::{self, DurableLogView, Head, StoredSnapshot};
use super::index::LogEntryIndex;
use super::marker::{self, MarkerFile, sync_directory};
use super::scan::LogScan;
use super::slots::LogSlotAllocator;
use super::writer::DiskWriter;
use super::{DiskSettings, SharedStorage};
use crate::types::NodeId;

/// Size of sled's segments: four times the largest page, so that no page is moved
/// into a file of its own.
const SEGMENT: usize = 2 << 20;

const DATABASE: &str = "sled";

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
        Some(_) => opening.existing(marker)?,
        None => opening.fresh(marker)?,
    };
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
        opening.first_head(&*database)?;
        database.sync(0).map_err(|error| opening.damaged(error))?;
    }
    opening.load(database, 0)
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
        fs::create_dir_all(directory).map_err(io_error("create", directory))?;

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

    /// Creates the database. Remains of an earlier attempt were never used and are removed.
    fn fresh(&self, marker: MarkerFile) -> Result<SledDatabase, OpenError> {
        if self.database.exists() {
            fs::remove_dir_all(&self.database).map_err(io_error("remove", &self.database))?;
        }

        let database = self.sled(marker)?;
        self.first_head(&database)?;
        let flushed = database.db.flush();
        flushed.map_err(|error| self.sled_error(&error))?;

        for name in ["conf", "db"] {
            let path = self.database.join(name);
            let synced = fs::File::open(&path).and_then(|file| file.sync_all());
            synced.map_err(io_error("sync", &path))?;
        }
        sync_directory(&self.database)?;
        sync_directory(self.directory)?;

        database.marker.finish()?;
        Ok(database)
    }

    fn first_head(&self, database: &dyn Database) -> Result<(), OpenError> {
        let head = Head::of(self.node).encode();
        let head = head.map_err(|error| self.damaged(error))?;
        let written = database.insert(SledTreeId::Node, head::KEY, head);
        written.map_err(|error| self.sled_error(&error))
    }

    fn existing(&self, marker: MarkerFile) -> Result<SledDatabase, OpenError> {
        for name in ["conf", "db"] {
            // sled would silently recreate a missing file.
            let length = fs::metadata(self.database.join(name)).map(|found| found.len());
            if length.unwrap_or(0) == 0 {
                return Err(self.damaged(format!("the file {name} is missing or empty")));
            }
        }
        self.sled(marker)
    }

    fn sled(&self, marker: MarkerFile) -> Result<SledDatabase, OpenError> {
        let begin = Instant::now();
        let config = sled::Config::new()
            .path(&self.database)
            .segment_size(SEGMENT)
            .cache_capacity(self.settings.cache_bytes)
            .flush_every_ms(None);
        let open = || -> sled::Result<(sled::Db, Vec<sled::Tree>)> {
            let db = config.open()?;
            let trees = SledTreeId::NAMES.iter().map(|name| db.open_tree(name));
            let trees = trees.collect::<Result<_, _>>()?;
            Ok((db, trees))
        };

        loop {
            match self.catching_panics(open)? {
                Ok((db, trees)) => {
                    let path = self.database.join("db");
                    let file = fs::OpenOptions::new().write(true).open(&path);
                    return Ok(SledDatabase {
                        directory: self.directory.to_owned(),
                        db,
                        trees,
                        file: file.map_err(io_error("open", &path))?,
                        marker,
                    });
                }
                // Threads of a database that was just closed may still hold its lock.
                Err(sled::Error::Io(error)) if is_lock(&error) => {
                    if begin.elapsed() > self.settings.lock_wait {
                        return Err(OpenError::Locked {
                            path: self.directory.to_owned(),
                            waited: self.settings.lock_wait,
                        });
                    }
                    std::thread::sleep(marker::LOCK_RETRY);
                }
                Err(error) => return Err(self.sled_error(&error)),
            }
        }
    }

    /// sled reports some kinds of damage by panicking.
    fn catching_panics<T>(&self, read: impl FnOnce() -> T) -> Result<T, OpenError> {
        catch_unwind(AssertUnwindSafe(read))
            .map_err(|_| self.damaged("the database cannot be read"))
    }

    fn head(&self, database: &dyn Database, acknowledged: u64) -> Result<Head, OpenError> {
        let read = self.catching_panics(|| database.get(SledTreeId::Node, head::KEY))?;
        let bytes = read.map_err(|error| self.sled_error(&error))?;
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
        let scan = self.catching_panics(|| LogScan::read(database, head))?;
        let scan = scan.map_err(|what| self.damaged(what))?;

        for slot in &scan.unacknowledged {
            let removed = database.remove(SledTreeId::Log, &slot.to_be_bytes());
            removed.map_err(|error| self.sled_error(&error))?;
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
            writer: Mutex::new(writer),
            failed: watch::Sender::new(None),
            snapshot_lock: Mutex::default(),
            snapshot_saved: Notify::new(),
        })
    }

    fn sled_error(&self, error: &sled::Error) -> OpenError {
        if is_full(error) {
            let path = self.directory.to_owned();
            return OpenError::Full { path };
        }
        self.damaged(error)
    }

    fn damaged(&self, what: impl std::fmt::Display) -> OpenError {
        OpenError::Damaged {
            path: self.database.clone(),
            what: what.to_string(),
            node: self.node,
        }
    }
}

/// sled wraps some OS errors and keeps only their text.
fn is_full(error: &sled::Error) -> bool {
    match error {
        sled::Error::Io(error) => {
            error.kind() == io::ErrorKind::StorageFull
                || error.to_string().contains("No space left")
        }
        _ => false,
    }
}

fn is_lock(error: &io::Error) -> bool {
    error.kind() == io::ErrorKind::WouldBlock || error.to_string().contains("lock")
}

pub(crate) fn is_node(directory: &Path) -> bool {
    directory.join(marker::NAME).is_file()
}

/// Copies a stopped node's directory, which is only read. Opening it would write to it. Blocks.
pub(crate) fn copy(from: &Path, to: &Path, node: NodeId, wait: Duration) -> Result<(), OpenError> {
    let mut marker = MarkerFile::open_read_only(from, node)?;
    marker.lock(from, wait)?;
    marker.check()?;

    fs::create_dir_all(to).map_err(io_error("create", to))?;
    for name in [marker::NAME, DATABASE] {
        copy_all(&from.join(name), &to.join(name))?;
    }
    if from.join(SNAPSHOTS).exists() {
        copy_all(&from.join(SNAPSHOTS), &to.join(SNAPSHOTS))?;
    }
    Ok(())
}

/// The copies are writable, whatever the permissions of the originals.
fn copy_all(from: &Path, to: &Path) -> Result<(), OpenError> {
    if !from.is_dir() {
        let mut original = fs::File::open(from).map_err(io_error("open", from))?;
        let copied = fs::File::create(to).and_then(|mut copy| io::copy(&mut original, &mut copy));
        return copied.map(drop).map_err(io_error("write", to));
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
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
    }
    Ok(bytes)
}
