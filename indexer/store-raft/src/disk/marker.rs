//! The marker file: the directory's owner, and its last acknowledged write.
//!
//! sled silently cuts off a damaged end of its log. The marker holds the number of the last
//! acknowledged write, which reveals such a loss. The number is written, without a sync, after the
//! write is durable and before it is acknowledged. A process crash loses nothing; after a power
//! loss the number may be too old, but never too new.
//!
//! ```text
//!  0     magic (8) | format LE (4) | node LE (8) | check LE (8)
//!  4096  check LE (8) | write LE (8)      written alternately; the greater one is valid
//!  8192  check LE (8) | write LE (8)      both zero: the database is being created
//! ```

use std::fs::{File, OpenOptions, TryLockError};
use std::io::{self, Read};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use proto_model::Rules;

use super::error::{OpenError, io_error};
use super::record::{CHECK, checked, checksum, record};
use super::sled_database::DATABASE;
use crate::types::NodeId;

/// The newest format, which a directory gets when the newest rules come into force.
pub const FORMAT: u32 = 7;
const FORMAT_WITHOUT_SWEEPS: u32 = 6;
/// The first format with its snapshot in a file.
const FORMAT_WITHOUT_LEARNING: u32 = 5;
const FORMAT_WITHOUT_DRAINS: u32 = 4;
const FORMAT_WITHOUT_CONFIGURATION: u32 = 3;
/// Raised on opening, because later writes may contain routes.
const FORMAT_WITHOUT_ROUTES: u32 = 2;
const MAGIC: &[u8; 8] = b"KVARAFT\n";
const HEADER: usize = 28;
const HEADER_SEED: u64 = 0x6b76_7261_6d61_726b;
const SLOT_SEED: u64 = 0x6b76_7261_736c_6f74;
const SLOTS: [usize; 2] = [4096, 8192];
const SLOT: usize = 16;
const LENGTH: usize = 12_288;

/// The pause between attempts to take a lock.
pub(super) const LOCK_RETRY: Duration = Duration::from_millis(20);

pub(super) const NAME: &str = "marker";

/// The open marker; holds the directory's lock.
#[derive(Debug)]
pub(super) struct MarkerFile {
    file: File,
    path: PathBuf,
    node: NodeId,
    /// Held while the format is raised, which both applying and snapshots do.
    raising: Mutex<()>,
}

impl MarkerFile {
    /// Creates the marker of a directory that has no database yet.
    pub(super) fn create(directory: &Path, node: NodeId) -> Result<Self, OpenError> {
        let path = directory.join(NAME);
        let mut bytes = vec![0; LENGTH];
        bytes[..HEADER].copy_from_slice(&header(FORMAT_WITHOUT_CONFIGURATION, node));

        // Write under a temporary name and rename, so that a marker is never partial.
        let unfinished = directory.join("marker.new");
        std::fs::write(&unfinished, &bytes).map_err(io_error("write", &unfinished))?;
        File::open(&unfinished)
            .and_then(|file| file.sync_all())
            .map_err(io_error("write", &unfinished))?;
        std::fs::rename(&unfinished, &path).map_err(io_error("write", &path))?;
        sync_directory(directory)?;

        Self::open(directory, node)
    }

    /// Opens the marker without validating it.
    pub(super) fn open(directory: &Path, node: NodeId) -> Result<Self, OpenError> {
        let path = directory.join(NAME);
        let file = OpenOptions::new()
            .read(true)
            .write(true)
            .open(&path)
            .map_err(io_error("open", &path))?;
        Ok(Self::of(file, path, node))
    }

    pub(super) fn open_read_only(directory: &Path, node: NodeId) -> Result<Self, OpenError> {
        let path = directory.join(NAME);
        let file = File::open(&path).map_err(io_error("open", &path))?;
        Ok(Self::of(file, path, node))
    }

    fn of(file: File, path: PathBuf, node: NodeId) -> Self {
        Self {
            file,
            path,
            node,
            raising: Mutex::new(()),
        }
    }

    pub(super) fn node(&self) -> NodeId {
        self.node
    }

    /// Locks the directory, waiting up to `wait`.
    pub(super) fn lock(&self, directory: &Path, wait: Duration) -> Result<(), OpenError> {
        let begin = Instant::now();
        loop {
            match self.file.try_lock() {
                Ok(()) => return Ok(()),
                Err(TryLockError::WouldBlock) if begin.elapsed() < wait => {
                    std::thread::sleep(LOCK_RETRY);
                }
                Err(TryLockError::WouldBlock) => {
                    return Err(OpenError::Locked {
                        path: directory.to_owned(),
                        waited: wait,
                    });
                }
                Err(TryLockError::Error(error)) => return Err(io_error("lock", &self.path)(error)),
            }
        }
    }

    /// Checks format and owner, and returns the format and the file's bytes.
    pub(super) fn check(&mut self) -> Result<(u32, Vec<u8>), OpenError> {
        let mut bytes = Vec::with_capacity(LENGTH);
        let read = (&self.file).take(LENGTH as u64 + 1).read_to_end(&mut bytes);
        read.map_err(io_error("read", &self.path))?;

        if !bytes.starts_with(MAGIC) {
            let directory = self.path.parent().unwrap_or(&self.path);
            if directory.join(DATABASE).is_dir() {
                return Err(self.damaged("it does not begin as a marker does".to_owned()));
            }
            return Err(OpenError::Foreign {
                path: directory.to_owned(),
                found: format!("its file {NAME} is another program's"),
            });
        }

        let format = bytes.get(8..12).and_then(|bytes| bytes.try_into().ok());
        let format = format.map_or(0, u32::from_le_bytes);
        if !(FORMAT_WITHOUT_ROUTES..=FORMAT).contains(&format) {
            return Err(OpenError::Format {
                path: self.path.clone(),
                seen: format,
                known: FORMAT,
            });
        }

        if bytes.len() != LENGTH {
            return Err(self.damaged(format!("it has {} bytes, not {LENGTH}", bytes.len())));
        }
        self.check_owner(&bytes, format)?;
        Ok((format, bytes))
    }

    /// The last write acknowledged; `None` if the database was never finished.
    pub(super) fn read(&mut self) -> Result<Option<u64>, OpenError> {
        let (format, bytes) = self.check()?;
        if format == FORMAT_WITHOUT_ROUTES {
            self.set_format(FORMAT_WITHOUT_CONFIGURATION)?;
        }

        let slots = SLOTS.map(|offset| &bytes[offset..offset + SLOT]);
        let blank = [0; SLOT].as_slice();
        if slots == [blank, blank] {
            return Ok(None);
        }

        // The process ended within `finish`, so the database is complete.
        if slots.contains(&blank) && slots.contains(&slot_of(0).as_slice()) {
            self.finish()?;
            return Ok(Some(0));
        }

        let mut last = 0;
        for slot in slots {
            let write = checked(SLOT_SEED, slot)
                .and_then(|rest| rest.try_into().ok())
                .map(u64::from_le_bytes)
                .ok_or_else(|| self.damaged("the check of a write number is wrong".to_owned()))?;
            last = last.max(write);
        }
        Ok(Some(last))
    }

    fn check_owner(&self, bytes: &[u8], format: u32) -> Result<(), OpenError> {
        let (checked, check) = bytes[..HEADER].split_at(HEADER - CHECK);
        if check != checksum(HEADER_SEED, checked) {
            return Err(self.damaged("the check of its header is wrong".to_owned()));
        }
        if bytes[..HEADER] == header(format, self.node) {
            return Ok(());
        }

        let seen = checked[12..].try_into().map_or(0, u64::from_le_bytes);
        Err(OpenError::Node {
            path: self.path.parent().unwrap_or(&self.path).to_owned(),
            seen,
            expected: self.node,
        })
    }

    /// Never lowers the format. A snapshot or a replayed entry may have older rules than the log.
    pub(super) fn raise_format(&self, rules: Rules) -> Result<(), OpenError> {
        let _raising = self.raising.lock();
        let mut current = [0; 4];
        let read = self.file.read_exact_at(&mut current, MAGIC.len() as u64);
        read.map_err(io_error("read", &self.path))?;

        let format = format_of(rules);
        if format <= u32::from_le_bytes(current) {
            return Ok(());
        }
        self.set_format(format)
    }

    /// The header lies within one sector, which a disk writes atomically.
    fn set_format(&self, format: u32) -> Result<(), OpenError> {
        let written = self.file.write_all_at(&header(format, self.node), 0);
        written
            .and_then(|()| self.file.sync_all())
            .map_err(io_error("write", &self.path))
    }

    /// Records that the database has been created.
    pub(super) fn finish(&self) -> Result<(), OpenError> {
        let write = || -> io::Result<()> {
            self.write_slot(0, 0)?;
            self.write_slot(1, 0)?;
            self.file.sync_all()
        };
        write().map_err(io_error("write", &self.path))
    }

    /// Records that `write` is durable. Does not sync.
    pub(super) fn advance(&self, write: u64) -> io::Result<()> {
        self.write_slot((write % 2) as usize, write)
    }

    fn write_slot(&self, slot: usize, write: u64) -> io::Result<()> {
        self.file.write_all_at(&slot_of(write), SLOTS[slot] as u64)
    }

    fn damaged(&self, what: String) -> OpenError {
        OpenError::Damaged {
            path: self.path.clone(),
            what,
            node: self.node,
        }
    }
}

fn slot_of(write: u64) -> Vec<u8> {
    record(SLOT_SEED, &[&write.to_le_bytes()])
}

/// The oldest format that has `rules`.
fn format_of(rules: Rules) -> u32 {
    match rules {
        Rules::FIRST => FORMAT_WITHOUT_CONFIGURATION,
        Rules::SECOND => FORMAT_WITHOUT_DRAINS,
        Rules::THIRD => FORMAT_WITHOUT_LEARNING,
        Rules::FOURTH => FORMAT_WITHOUT_SWEEPS,
        _ => FORMAT,
    }
}

fn header(format: u32, node: NodeId) -> [u8; HEADER] {
    let mut bytes = [0; HEADER];
    bytes[..8].copy_from_slice(MAGIC);
    bytes[8..12].copy_from_slice(&format.to_le_bytes());
    bytes[12..20].copy_from_slice(&node.to_le_bytes());
    let check = checksum(HEADER_SEED, &bytes[..20]);
    bytes[20..].copy_from_slice(&check);
    bytes
}

/// Makes file creations and renames in the directory durable.
pub(super) fn sync_directory(directory: &Path) -> Result<(), OpenError> {
    File::open(directory)
        .and_then(|file| file.sync_all())
        .map_err(io_error("sync", directory))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with_format(format: u32) -> (tempfile::TempDir, MarkerFile) {
        let directory = tempfile::tempdir().expect("a directory");
        let marker = MarkerFile::create(directory.path(), 7).expect("made");
        marker.finish().expect("finished");
        marker.advance(5).expect("written");
        let header = header(format, 7);
        marker.file.write_all_at(&header, 0).expect("written");
        (directory, marker)
    }

    #[test]
    fn data_directory_format_without_routes_is_upgraded_on_read() {
        let (directory, mut marker) = with_format(FORMAT_WITHOUT_ROUTES);
        assert_eq!(marker.read().expect("read"), Some(5));
        let mut again = MarkerFile::open(directory.path(), 7).expect("opened");
        assert_eq!(again.read().expect("read"), Some(5));
        let bytes = std::fs::read(directory.path().join(NAME)).expect("read");
        assert_eq!(bytes[..HEADER], header(FORMAT_WITHOUT_CONFIGURATION, 7));
    }

    #[test]
    fn data_directory_format_is_upgraded_on_request_and_never_downgraded() {
        let (directory, marker) = with_format(FORMAT_WITHOUT_CONFIGURATION);
        for (rules, format) in [(1, 3), (2, 4), (3, 5), (2, 5), (4, 6), (3, 6)] {
            marker.raise_format(Rules(rules)).expect("written");
            let mut again = MarkerFile::open(directory.path(), 7).expect("opened");
            assert_eq!(again.read().expect("read"), Some(5));
            let bytes = std::fs::read(directory.path().join(NAME)).expect("read");
            assert_eq!(bytes[..HEADER], header(format, 7));
        }
    }

    #[test]
    fn unsupported_data_directory_format_is_refused_and_left_unchanged() {
        for seen in [1, FORMAT + 1] {
            let (directory, mut marker) = with_format(seen);
            let error = marker.read().expect_err("another format");
            assert!(
                matches!(error, OpenError::Format { seen: found, .. } if found == seen),
                "{error}"
            );
            let bytes = std::fs::read(directory.path().join(NAME)).expect("read");
            assert_eq!(bytes[..HEADER], header(seen, 7));
        }
    }
}
