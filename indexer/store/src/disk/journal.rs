//! The journal: groups of batches, each group one frame and one fsync.
//!
//! ```text
//!  payload = first revision LE (8) | (length LE (4) | batch)*      batch: postcard
//! ```

use std::fs::{self, File, OpenOptions};
use std::io::{self, Write};
use std::path::Path;

use common_server::private_files;
use proto_model::{Batch, Revision};

use super::files::{self, FileKind};
use super::frame::{FILE_HEADER, FORMAT, FrameReadResult, FrameReader, file_header, write_frame};
use super::{OpenError, io_error, snapshot};
use crate::settings::LoadProgress;

pub(super) const MAGIC: &[u8; 8] = b"KVAJRNL\n";

/// The journal that is being written.
#[derive(Debug)]
pub(super) struct Journal {
    file: File,
    length: u64,
    frame: Vec<u8>,
}

/// Why a group was not written.
#[derive(Debug)]
pub(super) enum WriteError {
    /// The disk is full. The journal is unchanged.
    Full(io::Error),
    /// The file's content is unknown, so nothing more may be written.
    Failed(io::Error),
}

impl From<io::Error> for WriteError {
    fn from(error: io::Error) -> Self {
        Self::Failed(error)
    }
}

impl Journal {
    /// Durably creates a journal for the batches after `revision`.
    pub(super) fn create(directory: &Path, format: u32, revision: Revision) -> io::Result<Self> {
        let path = files::path(directory, FileKind::Journal, revision);
        let mut file = private_files::options()
            .create_new(true)
            .append(true)
            .open(path)?;

        let header = file_header(MAGIC, format, revision);
        file.write_all(&header)?;
        file.sync_data()?;
        files::sync_directory(directory)?;
        Ok(Self {
            file,
            length: header.len() as u64,
            frame: Vec::new(),
        })
    }

    /// Durably creates a journal with the batch after `revision`. No crash leaves it without that batch.
    pub(super) fn create_with(
        directory: &Path,
        format: u32,
        revision: Revision,
        batch: &Batch,
    ) -> Result<Self, OpenError> {
        let path = files::path(directory, FileKind::Journal, revision);
        let content = || {
            let encoded = postcard::to_vec(batch).map_err(io::Error::other)?;
            let mut bytes = file_header(MAGIC, format, revision);
            write_group(
                &mut bytes,
                Revision(revision.0 + 1),
                std::iter::once(&encoded[..]),
            )?;
            Ok(bytes)
        };

        let written = snapshot::write_durably(&path, std::iter::once_with(content));
        let length = written.map_err(io_error("create", &path))?;
        Self::resume(&path, length)
    }

    /// Continues a journal of `length` undamaged bytes. The torn frame after them is cut
    /// off.
    pub(super) fn resume(path: &Path, length: u64) -> Result<Self, OpenError> {
        let file = OpenOptions::new()
            .append(true)
            .open(path)
            .map_err(io_error("open", path))?;
        if files::length(path)? > length {
            file.set_len(length)
                .map_err(io_error("cut the torn end off", path))?;
            file.sync_all().map_err(io_error("flush", path))?;
        }
        Ok(Self {
            file,
            length,
            frame: Vec::new(),
        })
    }

    /// Writes one batch as `revision`, durably.
    pub(super) fn append_one(&mut self, revision: Revision, batch: &Batch) -> io::Result<()> {
        let encoded = postcard::to_vec(batch).map_err(io::Error::other)?;
        let written = self.append(revision, std::iter::once(&encoded[..]));
        written.map_err(|(WriteError::Full(error) | WriteError::Failed(error))| error)
    }

    pub(super) fn length(&self) -> u64 {
        self.length
    }

    /// Writes one group of encoded batches, durably.
    pub(super) fn append<'a>(
        &mut self,
        first: Revision,
        batches: impl Iterator<Item = &'a [u8]>,
    ) -> Result<(), WriteError> {
        self.frame.clear();
        write_group(&mut self.frame, first, batches)?;

        if let Err(error) = self.file.write_all(&self.frame) {
            if !is_full(&error) {
                return Err(error.into());
            }
            self.file.set_len(self.length)?;
            return Err(WriteError::Full(error));
        }

        self.file.sync_data()?;
        self.length += self.frame.len() as u64;
        Ok(())
    }
}

/// Adds the frame of one group to `out`.
fn write_group<'a>(
    out: &mut Vec<u8>,
    first: Revision,
    batches: impl Iterator<Item = &'a [u8]>,
) -> io::Result<()> {
    let mut payload = first.0.to_le_bytes().to_vec();
    for batch in batches {
        let length = u32::try_from(batch.len()).map_err(io::Error::other)?;
        payload.extend_from_slice(&length.to_le_bytes());
        payload.extend_from_slice(batch);
    }
    write_frame(out, &payload)
}

/// Removes the only journal of a directory without a snapshot, if it has at most `bytes_max` bytes.
pub(super) fn remove_orphan(directory: &Path, bytes_max: u64) -> Result<(), OpenError> {
    if let [(_, path)] = &files::list(directory, FileKind::Journal)?[..]
        && files::length(path)? <= bytes_max
        && files::list(directory, FileKind::Snapshot)?.is_empty()
    {
        tracing::warn!(path = %path.display(), "removing a journal without a batch or a snapshot");
        fs::remove_file(path).map_err(io_error("remove", path))?;
    }
    Ok(())
}

fn is_full(error: &io::Error) -> bool {
    use io::ErrorKind::{FileTooLarge, QuotaExceeded, StorageFull};
    matches!(error.kind(), StorageFull | QuotaExceeded | FileTooLarge)
}

/// How far a journal could be read.
pub(super) struct ReadableJournalExtent {
    /// The format of its header.
    pub(super) format: u32,
    /// Bytes up to the end of the last whole frame.
    pub(super) length: u64,
    /// Whether a torn frame follows.
    pub(super) torn: bool,
}

/// Passes every batch of the journal to `apply`, which returns the batch's revision.
pub(super) fn read(
    path: &Path,
    base: Revision,
    expected: Revision,
    progress: &LoadProgress,
    mut apply: impl FnMut(&Batch) -> Revision,
) -> Result<ReadableJournalExtent, OpenError> {
    // A crash may come between a journal's creation and the write of its header.
    if files::length(path)? < FILE_HEADER as u64 {
        return Ok(ReadableJournalExtent {
            format: FORMAT,
            length: 0,
            torn: true,
        });
    }

    let mut frames = FrameReader::open(path, MAGIC, base)?;
    let format = frames.format();
    let read = |length, torn| ReadableJournalExtent {
        format,
        length,
        torn,
    };
    if base != expected {
        return Err(OpenError::Hole {
            path: path.to_owned(),
            expected: expected.0,
            found: base.0,
        });
    }

    let mut revision = base;
    loop {
        let begin = frames.offset();
        match frames.next()? {
            FrameReadResult::Payload(payload) => {
                progress.add(frames.offset() - begin);
                revision = read_group(&payload, revision, &mut apply).map_err(|what| {
                    OpenError::Damaged {
                        path: path.to_owned(),
                        offset: begin,
                        what,
                    }
                })?;
            }
            FrameReadResult::End => return Ok(read(begin, false)),
            FrameReadResult::Torn => return Ok(read(begin, true)),
        }
    }
}

fn read_group(
    payload: &[u8],
    mut revision: Revision,
    apply: &mut impl FnMut(&Batch) -> Revision,
) -> Result<Revision, String> {
    let (first, mut rest) = payload
        .split_first_chunk::<8>()
        .ok_or_else(|| "a group has no revision".to_owned())?;
    let first = u64::from_le_bytes(*first);
    if first != revision.0 + 1 {
        return Err(format!(
            "a group begins with revision {first} after revision {}",
            revision.0
        ));
    }

    while let Some((length, tail)) = rest.split_first_chunk::<4>() {
        let length = u32::from_le_bytes(*length) as usize;
        let (bytes, tail) = tail
            .split_at_checked(length)
            .ok_or_else(|| "a batch is longer than its group".to_owned())?;
        let batch: Batch = postcard::from_bytes(bytes)
            .map_err(|error| format!("a batch cannot be read: {error}"))?;
        revision = apply(&batch);
        rest = tail;
    }

    if rest.is_empty() {
        Ok(revision)
    } else {
        Err("a group ends within a length".to_owned())
    }
}
