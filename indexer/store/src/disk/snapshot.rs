//! Snapshot files: an image, one piece per frame. A standalone's snapshot, a Raft node's snapshot
//! and a backup are such files. Writing or reading one holds a megabyte of it at a time.

use std::fs::{self, File};
use std::io::{self, Read, Write};
use std::path::{Path, PathBuf};

use common_server::private_files;
use indexer_state::{ImagePiece, Restorer, State, StateLimits};
use proto_model::Revision;

use super::files::{self, FileKind};
use super::frame::{
    FrameReadResult, FrameReader, file_header, format_of, header_revision, write_frame,
};
use super::{OpenError, io_error};
use crate::settings::LoadProgress;
use crate::watched_state::WatchedState;

pub(super) const MAGIC: &[u8; 8] = b"KVASNAP\n";

/// Bytes collected before they are written.
const BUFFER: usize = 1 << 20;

/// Bytes after which a file that is being written is synced. An append's sync may have to wait for
/// all unsynced data of its file system, which must therefore not pile up.
const SYNC_BYTES: usize = 8 << 20;

/// Writes the state at `revision` into a standalone's directory. Returns the file's size in bytes.
pub(super) fn write(directory: &Path, state: &State, revision: Revision) -> io::Result<u64> {
    let path = files::path(directory, FileKind::Snapshot, revision);
    write_durably(&path, encode(state, revision))
}

/// Writes the parts to a file with the extension `tmp`, and renames the file to `path` once it is
/// durable. Returns its size in bytes.
///
/// # Errors
/// Those of the parts and of the disk. The unfinished file is removed.
pub fn write_durably(
    path: &Path,
    parts: impl Iterator<Item = io::Result<Vec<u8>>>,
) -> io::Result<u64> {
    let unfinished = path.with_extension("tmp");
    let length = write_parts(&unfinished, parts).inspect_err(|_| {
        // The disk may be full. If the removal fails too, the next start repeats it.
        let _ = fs::remove_file(&unfinished);
    })?;

    fs::rename(&unfinished, path)?;
    if let Some(directory) = path.parent() {
        files::sync_directory(directory)?;
    }
    Ok(length)
}

fn write_parts(path: &Path, parts: impl Iterator<Item = io::Result<Vec<u8>>>) -> io::Result<u64> {
    let mut file = private_files::create(path)?;
    let mut unsynced = 0;

    for part in parts {
        let part = part?;
        file.write_all(&part)?;

        unsynced += part.len();
        if unsynced >= SYNC_BYTES {
            file.sync_data()?;
            unsynced = 0;
        }
    }

    file.sync_all()?;
    Ok(file.metadata()?.len())
}

/// The bytes of a snapshot file, about a megabyte at a time. Discard all of them after an error.
pub fn encode(state: &State, revision: Revision) -> impl Iterator<Item = io::Result<Vec<u8>>> {
    let mut buffer = file_header(MAGIC, format_of(state.configuration()), revision);
    let mut pieces = state.image();

    std::iter::from_fn(move || {
        while buffer.len() < BUFFER
            && let Some(piece) = pieces.next()
        {
            let payload = postcard::to_vec(&piece).map_err(io::Error::other);
            if let Err(error) = payload.and_then(|payload| write_frame(&mut buffer, &payload)) {
                return Some(Err(error));
            }
        }

        let full = std::mem::take(&mut buffer);
        (!full.is_empty()).then_some(Ok(full))
    })
}

/// A copy of a watched state, encoded as a snapshot file. A directory with only that file is a valid
/// embedded store.
#[derive(Debug)]
pub struct Backup {
    revision: Revision,
    state: State,
}

impl Backup {
    #[must_use]
    pub fn of(watched: &WatchedState) -> Self {
        let (revision, state) = watched.state();
        Self { revision, state }
    }

    /// The name that the file has in a store's directory.
    #[must_use]
    pub fn file_name(&self) -> String {
        let path = files::path(Path::new(""), FileKind::Snapshot, self.revision);
        path.display().to_string()
    }

    /// The bytes, about a megabyte at a time. Discard all of them after an error.
    pub fn bytes(&self) -> impl Iterator<Item = io::Result<Vec<u8>>> {
        encode(&self.state, self.revision)
    }
}

pub(super) fn read(
    path: &Path,
    revision: Revision,
    limits: StateLimits,
    progress: &LoadProgress,
) -> Result<State, OpenError> {
    let file = File::open(path).map_err(io_error("open", path))?;
    let length = files::length(path)?;
    decode(Box::new(file), length, path, revision, limits, progress)
}

/// Reads the snapshot of `revision` from a file of `length` bytes. `path` names the file in errors.
///
/// # Errors
/// If the file is unreadable, damaged, of another revision or of a newer format. A snapshot gets its
/// name only when it is complete, so a torn frame is damage.
pub fn decode(
    file: Box<dyn Read>,
    length: u64,
    path: &Path,
    revision: Revision,
    limits: StateLimits,
    progress: &LoadProgress,
) -> Result<State, OpenError> {
    let mut frames = FrameReader::over(file, length, path, MAGIC, revision)?;
    let mut restorer = Restorer::new(limits);

    loop {
        let begin = frames.offset();
        let damaged = |what: String| OpenError::Damaged {
            path: path.to_owned(),
            offset: begin,
            what,
        };

        match frames.next()? {
            FrameReadResult::Payload(payload) => {
                progress.add(frames.offset() - begin);
                let piece: ImagePiece = postcard::from_bytes(&payload)
                    .map_err(|error| damaged(format!("a piece cannot be read: {error}")))?;
                restorer
                    .push(piece)
                    .map_err(|error| damaged(error.to_string()))?;
            }
            FrameReadResult::Torn => return Err(damaged("the file is cut off".to_owned())),
            FrameReadResult::End => {
                return restorer
                    .finish()
                    .map_err(|error| damaged(error.to_string()));
            }
        }
    }
}

/// The size of the newest snapshot in bytes; 0 if there is none.
pub(super) fn newest_bytes(directory: &Path) -> Result<u64, OpenError> {
    match files::list(directory, FileKind::Snapshot)?.last() {
        Some((_, path)) => files::length(path),
        None => Ok(0),
    }
}

/// The backup that `source` is, or the newest one in that directory. A backup is recognised by its
/// header, so it can have any name.
pub(super) fn find_backup(source: &Path) -> Result<Option<(Revision, PathBuf)>, OpenError> {
    if files::is_file(source)? {
        return Ok(backup_revision(source)?.map(|revision| (revision, source.to_owned())));
    }

    let mut backups = Vec::new();
    for path in files::paths(source)? {
        if files::may_be_old_download(&path) {
            tracing::warn!(
                path = %path.display(),
                "ignoring what may be an unfinished download; rename it if it is a backup"
            );
        } else if !files::is_unfinished(&path)
            && files::is_file(&path)?
            && let Some(revision) = backup_revision(&path)?
        {
            backups.push((revision, path));
        }
    }
    Ok(backups.into_iter().max())
}

/// A file with a snapshot's name counts even without a header, so that its damage is reported.
fn backup_revision(path: &Path) -> Result<Option<Revision>, OpenError> {
    let in_header = header_revision(path, MAGIC)?;
    Ok(in_header.or_else(|| files::revision_in_name(path, FileKind::Snapshot)))
}
