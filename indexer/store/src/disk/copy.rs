//! The copy of a predecessor's index, with which an empty directory starts.
//!
//! ```text
//!  download ──▶ snapshot-copy.tmp ──▶ loaded, and so checked ──▶ snapshot-<revision>.kva
//! ```
//!
//! The copy counts as unfinished until it has been loaded. So a copy that is incomplete, or of a newer
//! release, is removed like any unfinished file, wherever a start is interrupted.

use std::fs::{self, File};
use std::path::{Path, PathBuf};

use super::files::{self, DirectoryLock, FileKind};
use super::frame::{FILE_HEADER, header_revision};
use super::{OpenError, io_error, journal, snapshot};
use crate::settings::{LoadProgress, StateSettings};
use crate::watched_state::WatchedState;

pub(crate) fn path(directory: &Path) -> PathBuf {
    directory.join("snapshot-copy.tmp")
}

/// Locks the directory for a download; `None` if it has data.
pub(crate) fn lock_if_empty(directory: &Path) -> Result<Option<DirectoryLock>, OpenError> {
    let lock = files::lock(directory)?;

    // Releases up to 0.5.0 removed a copy after an error, and left its journal without a batch.
    journal::remove_orphan(directory, FILE_HEADER as u64)?;
    Ok(is_empty(directory)?.then_some(lock))
}

fn is_empty(directory: &Path) -> Result<bool, OpenError> {
    Ok(files::first_with_content(directory)?.is_none())
}

/// Loads the copy and makes it the directory's snapshot; `None` if there is no usable copy.
pub(super) fn adopt(
    directory: &Path,
    settings: &StateSettings,
    progress: &LoadProgress,
) -> Result<Option<WatchedState>, OpenError> {
    let copy = path(directory);
    if !files::is_file(&copy)? || !is_empty(directory)? {
        return Ok(None);
    }
    let Some(revision) = header_revision(&copy, snapshot::MAGIC)? else {
        return Ok(unusable("it does not begin as a backup does"));
    };

    progress.plan(files::length(&copy)?);
    let state = match snapshot::read(&copy, revision, settings.limits.clone(), progress) {
        Ok(state) => state,
        Err(OpenError::Damaged { what, .. }) => return Ok(unusable(&what)),
        Err(error @ OpenError::Format { .. }) => return Ok(unusable(&error.to_string())),
        Err(error) => return Err(error),
    };

    let snapshot = files::path(directory, FileKind::Snapshot, revision);
    File::open(&copy)
        .and_then(|file| file.sync_all())
        .and_then(|()| fs::rename(&copy, &snapshot))
        .and_then(|()| files::sync_directory(directory))
        .map_err(io_error("write", &snapshot))?;
    Ok(Some(WatchedState::new(state, revision, settings.clone())))
}

fn unusable(error: &str) -> Option<WatchedState> {
    tracing::warn!(error, "the copied index cannot be used; starting with none");
    None
}
