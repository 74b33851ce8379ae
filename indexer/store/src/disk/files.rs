//! File names, the directory lock, and directory syncs.

use std::fs::{self, File, TryLockError};
use std::io::ErrorKind::{NotADirectory, NotFound};
use std::path::{Path, PathBuf};

use common_server::private_files;
use proto_model::Revision;

use super::{OpenError, io_error};

const LOCK: &str = "LOCK";

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum FileKind {
    Snapshot,
    Journal,
}

impl FileKind {
    fn prefix(self) -> &'static str {
        match self {
            Self::Snapshot => "snapshot-",
            Self::Journal => "journal-",
        }
    }
}

/// `snapshot-00000000000000000042.kva`: the padding makes names sort by revision.
pub(super) fn path(directory: &Path, kind: FileKind, revision: Revision) -> PathBuf {
    directory.join(format!("{}{:020}.kva", kind.prefix(), revision.0))
}

/// The files of one kind, ascending by revision.
pub(super) fn list(
    directory: &Path,
    kind: FileKind,
) -> Result<Vec<(Revision, PathBuf)>, OpenError> {
    let mut found = Vec::new();
    for path in paths(directory)? {
        if let Some(revision) = revision_in_name(&path, kind) {
            found.push((revision, path));
        }
    }

    found.sort();
    Ok(found)
}

pub(super) fn revision_in_name(path: &Path, kind: FileKind) -> Option<Revision> {
    let rest = file_name(path).strip_prefix(kind.prefix())?;
    rest.strip_suffix(".kva")?.parse().ok().map(Revision)
}

pub(super) fn paths(directory: &Path) -> Result<Vec<PathBuf>, OpenError> {
    fs::read_dir(directory)
        .and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect())
        .map_err(io_error("list", directory))
}

/// Empty if the name is not UTF-8.
pub(super) fn file_name(path: &Path) -> &str {
    path.file_name()
        .and_then(|name| name.to_str())
        .unwrap_or_default()
}

pub(super) fn length(path: &Path) -> Result<u64, OpenError> {
    let metadata = fs::metadata(path).map_err(io_error("read the size of", path))?;
    Ok(metadata.len())
}

/// `None` if nothing is at the path. Unlike `Path::is_file`, this tells an error from absence.
fn file_type(path: &Path) -> Result<Option<fs::FileType>, OpenError> {
    match fs::metadata(path) {
        Ok(found) => Ok(Some(found.file_type())),
        Err(error) if matches!(error.kind(), NotFound | NotADirectory) => Ok(None),
        Err(error) => Err(io_error("find", path)(error)),
    }
}

pub(super) fn is_file(path: &Path) -> Result<bool, OpenError> {
    Ok(file_type(path)?.is_some_and(|found| found.is_file()))
}

/// Whether the file was still being written when its process ended.
pub(super) fn is_unfinished(path: &Path) -> bool {
    let name = file_name(path);
    let is_own = [FileKind::Snapshot, FileKind::Journal]
        .iter()
        .any(|kind| name.starts_with(kind.prefix()));
    is_own && name.ends_with(".tmp")
}

/// Releases up to 0.5.0 downloaded a copy to `.tmp` and six random characters. Another program's file
/// can have such a name too, so it is never removed.
pub(super) fn may_be_old_download(path: &Path) -> bool {
    let random = file_name(path).strip_prefix(".tmp").unwrap_or_default();
    random.len() == 6 && random.bytes().all(|byte| byte.is_ascii_alphanumeric())
}

/// Any entry of the directory that could be data. Locks and unfinished files are none.
pub(super) fn first_with_content(directory: &Path) -> Result<Option<PathBuf>, OpenError> {
    let holds_nothing = |path: &Path| {
        is_unfinished(path)
            || may_be_old_download(path)
            || [LOCK, "lost+found"].contains(&file_name(path))
    };
    Ok(paths(directory)?
        .into_iter()
        .find(|path| !holds_nothing(path)))
}

pub(super) fn remove_unfinished(directory: &Path) -> Result<(), OpenError> {
    for path in paths(directory)? {
        if is_unfinished(&path) {
            fs::remove_file(&path).map_err(io_error("remove", &path))?;
        }
    }
    Ok(())
}

fn refuse_file(directory: &Path) -> Result<(), OpenError> {
    if is_file(directory)? {
        let path = directory.to_owned();
        return Err(OpenError::NotADirectory { path });
    }
    Ok(())
}

pub(super) fn is_raft_node(directory: &Path) -> Result<bool, OpenError> {
    let database = file_type(&directory.join("sled"))?;
    Ok(database.is_some_and(|found| found.is_dir()) && is_file(&directory.join("marker"))?)
}

/// An embedded store's directory has one, and a directory of backups has none.
pub(super) fn has_journal(directory: &Path) -> Result<bool, OpenError> {
    Ok(!list(directory, FileKind::Journal)?.is_empty())
}

/// Whether a store has had a journal in the directory.
pub(super) fn expects_journal(directory: &Path) -> Result<bool, OpenError> {
    let path = directory.join(LOCK);
    Ok(is_file(&path)? && length(&path)? > 0)
}

/// The lock file's length says so. That takes no space, so a store also opens on a full disk.
pub(super) fn set_expects_journal(directory: &Path, expects: bool) -> Result<(), OpenError> {
    if expects_journal(directory)? == expects {
        return Ok(());
    }

    let path = directory.join(LOCK);
    let written = File::options().write(true).open(&path).and_then(|file| {
        file.set_len(expects.into())?;
        file.sync_all()
    });
    written.map_err(io_error("write", path))
}

/// Whether the file is part of a Raft node or an embedded store, whose later changes it lacks.
pub(super) fn is_own_snapshot(file: &Path) -> Result<bool, OpenError> {
    let file = file.canonicalize().map_err(io_error("find", file))?;
    let Some(folder) = file.parent() else {
        return Ok(false);
    };
    if folder.ends_with("snapshots")
        && let Some(node) = folder.parent()
        && is_raft_node(node)?
    {
        return Ok(true);
    }

    let is_named_by_store = revision_in_name(&file, FileKind::Snapshot).is_some();
    Ok(is_named_by_store && has_journal(folder)?)
}

/// The lock of a directory. The system releases it when the process ends.
#[derive(Debug)]
pub(crate) struct DirectoryLock(File);

impl Drop for DirectoryLock {
    fn drop(&mut self) {
        // Closing is not enough: a child process that is being spawned shares the descriptor, and
        // so the lock, until it calls exec.
        if let Err(error) = self.0.unlock() {
            tracing::warn!(%error, "the store's lock file could not be unlocked");
        }
    }
}

/// Creates the directory if it is missing, and locks it.
pub(super) fn lock(directory: &Path) -> Result<DirectoryLock, OpenError> {
    refuse_file(directory)?;
    private_files::create_directory(directory).map_err(io_error("create", directory))?;
    restrict(directory)?;

    let path = directory.join(LOCK);
    let file = private_files::options()
        .create(true)
        .truncate(false)
        .write(true)
        .open(&path)
        .map_err(io_error("open", &path))?;
    locked(file.try_lock(), file, path)
}

/// Keeps other users from the store's files. A directory that also has other files, such as a home
/// directory, stays as it is.
fn restrict(directory: &Path) -> Result<(), OpenError> {
    let mut is_shared = false;
    for path in paths(directory)? {
        let name = file_name(&path);
        if name == LOCK
            || path.extension().is_some_and(|ending| ending == "kva")
            || is_unfinished(&path)
        {
            private_files::restrict(&path);
        } else if name != "lost+found" {
            is_shared = true;
        }
    }

    if !is_shared {
        private_files::restrict(directory);
    }
    Ok(())
}

/// Keeps a store from opening the directory, and writes nothing. A backup has no lock file.
pub(super) fn lock_for_reading(directory: &Path) -> Result<Option<DirectoryLock>, OpenError> {
    let path = directory.join(LOCK);
    if !is_file(&path)? {
        return Ok(None);
    }
    let file = File::open(&path).map_err(io_error("open", &path))?;
    locked(file.try_lock_shared(), file, path).map(Some)
}

fn locked(
    attempt: Result<(), TryLockError>,
    file: File,
    path: PathBuf,
) -> Result<DirectoryLock, OpenError> {
    match attempt {
        Ok(()) => Ok(DirectoryLock(file)),
        Err(TryLockError::WouldBlock) => Err(OpenError::Locked { path }),
        Err(TryLockError::Error(source)) => Err(OpenError::Io {
            action: "lock",
            path,
            source,
        }),
    }
}

/// Makes file creations, renames and removals durable.
pub(super) fn sync_directory(directory: &Path) -> std::io::Result<()> {
    File::open(directory)?.sync_all()
}

/// Removes all snapshots and journals older than `revision`.
pub(super) fn remove_before(directory: &Path, revision: Revision) -> Result<(), OpenError> {
    for kind in [FileKind::Journal, FileKind::Snapshot] {
        for (file_revision, path) in list(directory, kind)? {
            if file_revision < revision {
                fs::remove_file(&path).map_err(io_error("remove", &path))?;
            }
        }
    }
    Ok(())
}
