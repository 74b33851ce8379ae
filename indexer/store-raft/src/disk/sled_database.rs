//! A node's [`Database`] on sled, with all workarounds for sled 0.34.

use std::fs::{self, File};
use std::io::{self, BufReader, ErrorKind, Read};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use common_server::private_files;
use indexer_store::snapshot_file;
use proto_model::Rules;
use sled::IVec;

use super::DiskSettings;
use super::database::{Database, FileParts, Records, SNAPSHOTS, SledTreeId, snapshot_path};
use super::error::{DatabaseError, OpenError, io_error};
use super::marker::{LOCK_RETRY, MarkerFile, sync_directory};

/// sled's folder in the node's directory.
pub(super) const DATABASE: &str = "sled";

/// The files that every database has.
const FILES: [&str; 2] = ["conf", "db"];

/// Size of sled's segments: four times the largest page, so that no page is moved
/// into a file of its own.
const SEGMENT: usize = 2 << 20;

/// The buffer of [`read_through`] fits into a CPU's cache.
const READ_BYTES: usize = 256 << 10;

/// sled writes a page whole at this change.
const CHANGES_UNTIL_REWRITE: usize = 10;

/// A value that is read costs one further access for so many of its bytes. See [`force_page_eviction`].
const BYTES_PER_ACCESS: usize = 1024;

#[derive(Debug)]
pub(super) struct SledDatabase {
    /// The node's directory.
    directory: PathBuf,
    db: sled::Db,
    /// By [`SledTreeId`].
    trees: Vec<sled::Tree>,
    /// The database's file, for `fdatasync`. sled's flush syncs neither the device's cache nor the
    /// file's length.
    file: File,
    /// The last field, so that the directory stays locked until the database is closed.
    marker: MarkerFile,
}

impl SledDatabase {
    /// Creates the database with the records that `fill` inserts. Remains of an earlier attempt were
    /// never used and are removed.
    pub(super) fn create(
        directory: &Path,
        settings: &DiskSettings,
        marker: MarkerFile,
        fill: impl FnOnce(&dyn Database) -> Result<(), DatabaseError>,
    ) -> Result<Self, OpenError> {
        let folder = directory.join(DATABASE);
        if folder.try_exists().map_err(io_error("find", &folder))? {
            fs::remove_dir_all(&folder).map_err(io_error("remove", &folder))?;
        }

        let database = Self::start(directory, settings, marker)?;
        let written = fill(&database).and_then(|()| Ok(database.db.flush()?));
        written.map_err(|error| error.at("write", &folder, database.marker.node()))?;

        for name in FILES {
            let path = folder.join(name);
            let synced = File::open(&path).and_then(|file| file.sync_all());
            synced.map_err(io_error("sync", &path))?;
        }
        sync_directory(&folder)?;
        sync_directory(directory)?;

        database.marker.finish()?;
        Ok(database)
    }

    /// Opens a database that has been created. `marker` must be locked.
    pub(super) fn open(
        directory: &Path,
        settings: &DiskSettings,
        marker: MarkerFile,
    ) -> Result<Self, OpenError> {
        let folder = directory.join(DATABASE);
        for name in FILES {
            let path = folder.join(name);
            require_content(&path).map_err(|error| error.at("find", &path, marker.node()))?;
        }

        remove_unfinished_snapshots(&folder).map_err(io_error("clean up", &folder))?;
        let log = folder.join("db");
        read_through(&log).map_err(io_error("read", &log))?;

        Self::start(directory, settings, marker)
    }

    fn start(
        directory: &Path,
        settings: &DiskSettings,
        marker: MarkerFile,
    ) -> Result<Self, OpenError> {
        let folder = directory.join(DATABASE);
        let config = sled::Config::new()
            .path(&folder)
            .segment_size(SEGMENT)
            .cache_capacity(settings.cache_bytes)
            .flush_every_ms(None);

        let (db, trees) = match open_trees(&config, settings.lock_wait) {
            Ok(opened) => opened,
            Err(error) if is_lock(&error) => {
                return Err(OpenError::Locked {
                    path: directory.to_owned(),
                    waited: settings.lock_wait,
                });
            }
            Err(error) => return Err(error.at("open the files in", &folder, marker.node())),
        };

        let path = folder.join("db");
        let file = fs::OpenOptions::new().write(true).open(&path);
        Ok(Self {
            directory: directory.to_owned(),
            db,
            trees,
            file: file.map_err(io_error("open", &path))?,
            marker,
        })
    }
}

/// sled would silently recreate a missing file.
fn require_content(path: &Path) -> Result<(), DatabaseError> {
    match fs::metadata(path) {
        Ok(found) if found.len() > 0 => Ok(()),
        Err(error) if error.kind() != ErrorKind::NotFound => Err(DatabaseError::System(error)),
        _ => {
            let name = path.file_name().unwrap_or_default().display();
            Err(DatabaseError::Damaged(format!(
                "the file {name} is missing or empty"
            )))
        }
    }
}

/// sled writes a snapshot of its page table at every start. It would take an unfinished one for its
/// newest, and report corruption. The previous snapshot stays until the new one has its name.
fn remove_unfinished_snapshots(folder: &Path) -> io::Result<()> {
    for entry in fs::read_dir(folder)? {
        let path = entry?.path();
        if path.extension().is_some_and(|end| end == "generating") {
            fs::remove_file(path)?;
        }
    }
    Ok(())
}

/// Meets a read error before sled does. At its start, sled takes a failed read for the end of its log,
/// and overwrites what follows. After this it reads from the page cache, as far as the file fits.
fn read_through(path: &Path) -> io::Result<()> {
    let mut file = BufReader::with_capacity(READ_BYTES, File::open(path)?);
    io::copy(&mut file, &mut io::sink()).map(drop)
}

/// Threads of a database that was just closed may still hold its lock, so this waits for them.
fn open_trees(
    config: &sled::Config,
    lock_wait: Duration,
) -> Result<(sled::Db, Vec<sled::Tree>), DatabaseError> {
    let begin = Instant::now();
    loop {
        let opened = catching_panics(|| {
            let db = config.open()?;
            let trees = SledTreeId::NAMES.iter().map(|name| db.open_tree(name));
            let trees = trees.collect::<Result<_, _>>()?;
            Ok((db, trees))
        });

        if !opened.as_ref().is_err_and(is_lock) || begin.elapsed() > lock_wait {
            return opened;
        }
        std::thread::sleep(LOCK_RETRY);
    }
}

/// sled keeps only the text of this error.
fn is_lock(error: &DatabaseError) -> bool {
    let DatabaseError::System(error) = error else {
        return false;
    };
    let text = error.to_string();
    text.contains("acquire lock") && text.contains("WouldBlock")
}

/// sled reports some kinds of damage by panicking.
pub(super) fn catching_panics<T>(
    read: impl FnOnce() -> Result<T, DatabaseError>,
) -> Result<T, DatabaseError> {
    catch_unwind(AssertUnwindSafe(read))
        .unwrap_or_else(|_| Err("the database cannot be read".to_owned().into()))
}

impl From<sled::Error> for DatabaseError {
    fn from(error: sled::Error) -> Self {
        match error {
            // A file that ends too early has been cut.
            sled::Error::Io(error) if error.kind() != ErrorKind::UnexpectedEof => {
                Self::System(error)
            }
            other => Self::Damaged(other.to_string()),
        }
    }
}

impl Database for SledDatabase {
    fn get(&self, tree: SledTreeId, key: &[u8]) -> sled::Result<Option<IVec>> {
        let tree = &self.trees[tree as usize];
        let value = tree.get(key)?;
        if let Some(value) = &value {
            force_page_eviction(tree, key, value)?;
        }
        Ok(value)
    }

    fn records(&self, tree: SledTreeId, from: &[u8]) -> Records {
        let tree = self.trees[tree as usize].clone();
        Box::new(tree.range(from..).map(move |record| {
            let (key, value) = record?;
            force_page_eviction(&tree, &key, &value)?;
            Ok((key, value))
        }))
    }

    fn insert(&self, tree: SledTreeId, key: &[u8], value: Vec<u8>) -> sled::Result<()> {
        self.trees[tree as usize].insert(key, value).map(drop)
    }

    fn remove(&self, tree: SledTreeId, key: &[u8]) -> sled::Result<()> {
        self.trees[tree as usize].remove(key).map(drop)
    }

    fn write_file(&self, generation: u64, parts: FileParts<'_>) -> io::Result<u64> {
        let path = snapshot_path(&self.directory, generation);
        let with_path =
            |error: io::Error| io::Error::new(error.kind(), format!("{}: {error}", path.display()));

        private_files::create_directory(&self.directory.join(SNAPSHOTS)).map_err(with_path)?;
        sync_directory(&self.directory).map_err(io::Error::other)?;
        snapshot_file::write_durably(&path, parts).map_err(with_path)
    }

    fn open_file(&self, generation: u64) -> io::Result<(Box<dyn Read>, u64)> {
        let file = File::open(snapshot_path(&self.directory, generation))?;
        let length = file.metadata()?.len();
        Ok((Box::new(file), length))
    }

    fn remove_files_except(&self, kept: Option<u64>) -> io::Result<()> {
        let folder = self.directory.join(SNAPSHOTS);
        if !folder.try_exists()? {
            return Ok(());
        }

        let kept = kept.map(|generation| snapshot_path(&self.directory, generation));
        for entry in fs::read_dir(folder)? {
            let path = entry?.path();
            if is_snapshot_file(&path) && Some(&path) != kept.as_ref() {
                tracing::info!(path = %path.display(), "removing an obsolete snapshot file");
                fs::remove_file(path)?;
            }
        }
        Ok(())
    }

    /// sled has no call for this, but moves one page whenever it writes another one whole. So a key
    /// is changed in its default tree, which holds nothing else.
    fn move_pages(&self, pages: usize) -> sled::Result<()> {
        for change in 0..pages * CHANGES_UNTIL_REWRITE {
            self.db.insert([], &[(change % 2) as u8])?;
        }
        Ok(())
    }

    fn raise_format(&self, rules: Rules) -> Result<(), String> {
        let raised = self.marker.raise_format(rules);
        raised.map_err(|error| error.to_string())
    }

    fn sync(&self, write: u64) -> Result<(), String> {
        self.db.flush().map_err(|error| error.to_string())?;
        let synced = self.file.sync_data();
        synced.map_err(|error| format!("fdatasync: {error}"))?;
        let marked = self.marker.advance(write);
        marked.map_err(|error| format!("marker: {error}"))
    }
}

/// Makes sled evict the pages that were read before this value.
///
/// Whatever the size of its cache, sled evicts from each of its 256 shards only at every 64th
/// access. Pages that are read only once would pile up to a gibibyte. With an access for each KiB,
/// a shard evicts after 64 KiB.
fn force_page_eviction(tree: &sled::Tree, key: &[u8], value: &[u8]) -> sled::Result<()> {
    for _ in 0..value.len() / BYTES_PER_ACCESS {
        tree.contains_key(key)?;
    }
    Ok(())
}

/// Whether a node gave the file its name. An operator may have put others beside it.
fn is_snapshot_file(path: &Path) -> bool {
    let name = path.file_name().unwrap_or_default().to_string_lossy();
    let (generation, extension) = name.split_once('.').unwrap_or_default();
    generation.parse::<u64>().is_ok() && matches!(extension, "kva" | "tmp") && !path.is_dir()
}
