//! The embedded store's directory: snapshots, journals and a lock.
//!
//! ```text
//!  LOCK                        held while the store is open; not empty once the store has a journal
//!  snapshot-<revision>.kva     the whole state at that revision
//!  journal-<revision>.kva      the batches after that revision
//! ```
//!
//! The current state is the newest snapshot plus every journal from its revision on.
//! `frame` has the files' layout. A snapshot replaces a journal that exceeds both 256 MiB and the
//! newest snapshot. A journal of an older format is followed by a new one.
//!
//! An incomplete last group was never acknowledged, and is cut off when the directory opens.
//! Unfinished files end in `.tmp`, and are removed then. Damage is refused with an error that names
//! the file, and nothing is changed.

pub(crate) mod copy;
mod files;
mod frame;
mod journal;
pub(crate) mod snapshot;
mod thread;

use std::io;
use std::path::{Path, PathBuf};

use proto_model::{HistoryId, Revision};

use self::files::FileKind;
pub use self::frame::FORMAT;
use self::journal::Journal;
pub use self::snapshot::Backup;
pub(crate) use self::thread::JournalHandle;
use crate::agreement::{configuring, negotiate};
use crate::settings::{LoadProgress, StateSettings};
use crate::watched_state::WatchedState;

/// Why a store's directory could not be opened.
#[derive(Debug, thiserror::Error)]
pub enum OpenError {
    #[error(
        "{path} is locked: another process has this store open; stop it or use another directory"
    )]
    Locked { path: PathBuf },
    #[error("cannot {action} {path}")]
    Io {
        action: &'static str,
        path: PathBuf,
        #[source]
        source: io::Error,
    },
    /// A file is corrupt. Nothing is repaired: restore the directory from a copy, or remove it and
    /// let the engines refill it.
    #[error("{path} is damaged at byte {offset}: {what}; it was left as it is")]
    Damaged {
        path: PathBuf,
        offset: u64,
        what: String,
    },
    #[error("{path} has format {seen}; this version reads format {known}")]
    Format {
        path: PathBuf,
        seen: u32,
        known: u32,
    },
    #[error(
        "{path} has journals but no snapshot; restore the snapshot, or empty the directory and let the engines fill it anew"
    )]
    NoSnapshot { path: PathBuf },
    #[error(
        "{path} is this store's own snapshot, and the journal with the later blocks and drains is missing; put the journal back, or rename the snapshot to backup.kva to start without those changes"
    )]
    NoJournal { path: PathBuf },
    #[error("{path} is a file; put a backup into a directory of its own, and name the directory")]
    NotADirectory { path: PathBuf },
    #[error(
        "{path} is a store's own snapshot, not a backup; name the store's directory, which also has the later changes"
    )]
    OwnSnapshot { path: PathBuf },
    #[error(
        "{path} belongs to a node of `kvatlas store`; use another directory, empty or with a backup from the node's /v1/store/backup"
    )]
    RaftNode { path: PathBuf },
    #[error(
        "{path} begins after revision {found}, but revision {expected} was the last one read; a journal is missing"
    )]
    Hole {
        path: PathBuf,
        expected: u64,
        found: u64,
    },
}

/// Adds the action and the path to an I/O error.
pub(crate) fn io_error(
    action: &'static str,
    path: impl Into<PathBuf>,
) -> impl FnOnce(io::Error) -> OpenError {
    let path = path.into();
    move |source| OpenError::Io {
        action,
        path,
        source,
    }
}

struct RecoveredStateAndJournal {
    watched: WatchedState,
    journal: Journal,
}

/// Loads an embedded store's watched state without changing its files; `None` if there is no snapshot.
/// `source` is the store's directory, a backup, or a directory of backups.
///
/// # Errors
/// If the store is open in another process, or its files are unreadable or damaged.
pub fn read_directory(
    source: &Path,
    settings: &StateSettings,
) -> Result<Option<WatchedState>, OpenError> {
    if files::is_file(source)? {
        return read_backup(source, settings);
    }
    refuse_lost_journal(source)?;
    if !files::has_journal(source)? {
        return read_backup(source, settings);
    }

    let _lock = files::lock_for_reading(source)?;
    let read = read(source, settings, &LoadProgress::default())?;
    Ok(read.map(|(watched, _)| watched))
}

/// A backup can have a snapshot's name, and a first start may end before it has created its journal. So a
/// journal counts as lost only if the lock file says that there was one.
fn refuse_lost_journal(directory: &Path) -> Result<(), OpenError> {
    let Some((revision, path)) = files::list(directory, FileKind::Snapshot)?.pop() else {
        return Ok(());
    };
    let journals = files::list(directory, FileKind::Journal)?;

    if journals.iter().all(|(base, _)| *base < revision) && files::expects_journal(directory)? {
        return Err(OpenError::NoJournal { path });
    }
    Ok(())
}

/// Reads a backup of any name. A Raft node's own data goes before a backup that lies beside it.
fn read_backup(source: &Path, settings: &StateSettings) -> Result<Option<WatchedState>, OpenError> {
    if files::is_raft_node(source)? {
        return Ok(None);
    }
    let Some((revision, path)) = snapshot::find_backup(source)? else {
        return Ok(None);
    };
    if files::is_own_snapshot(&path)? {
        return Err(OpenError::OwnSnapshot { path });
    }

    let progress = LoadProgress::default();
    let state = snapshot::read(&path, revision, settings.limits.clone(), &progress)?;
    Ok(Some(WatchedState::new(state, revision, settings.clone())))
}

/// Gives a directory without a store the first snapshot from its newest backup.
fn restore_backup(directory: &Path, settings: &StateSettings) -> Result<(), OpenError> {
    if files::has_journal(directory)? {
        return Ok(());
    }
    let Some((newest, _)) = snapshot::find_backup(directory)? else {
        return Ok(());
    };

    // A backup that has a snapshot's name is read in place.
    let snapshots = files::list(directory, FileKind::Snapshot)?;
    if snapshots.iter().any(|(revision, _)| *revision >= newest) {
        return Ok(());
    }

    if let Some(watched) = read_backup(directory, settings)? {
        let (revision, state) = watched.state();
        snapshot::write(directory, &state, revision)
            .map_err(io_error("restore the backup in", directory))?;
        tracing::info!(
            directory = %directory.display(), revision = revision.0,
            "the directory had no store, so its newest backup was restored"
        );
    }
    Ok(())
}

/// The last journal: its base revision, its path, and how far it was read.
type LastJournal = (Revision, PathBuf, journal::ReadableJournalExtent);

/// Reads the directory, opens the last journal for appending, and puts the settings in force.
fn load(
    directory: &Path,
    settings: &StateSettings,
    progress: &LoadProgress,
) -> Result<RecoveredStateAndJournal, OpenError> {
    refuse_lost_journal(directory)?;
    if files::list(directory, FileKind::Snapshot)?.is_empty() {
        files::set_expects_journal(directory, false)?;
    }

    let recovered = recover(directory, settings, progress)?;
    files::set_expects_journal(directory, true)?;
    Ok(recovered)
}

fn recover(
    directory: &Path,
    settings: &StateSettings,
    progress: &LoadProgress,
) -> Result<RecoveredStateAndJournal, OpenError> {
    let copied = copy::adopt(directory, settings, progress)?;
    files::remove_unfinished(directory)?;
    journal::remove_orphan(directory, frame::FILE_HEADER as u64 - 1)?;
    restore_backup(directory, settings)?;

    let found = match copied {
        Some(watched) => Some((watched, None)),
        None => read(directory, settings, progress)?,
    };
    let Some((watched, last)) = found else {
        return initialise(directory, settings);
    };

    // Only a backup has no journal. A restored store begins a history of its own.
    let is_restored = last.is_none();
    let current = watched.configuration();
    let id = match current {
        Some(current) if !is_restored => current.history,
        _ => HistoryId(rand::random()),
    };
    let agreed = negotiate(id, current, &[settings.offer()], Some(watched.blocks()));

    let format = frame::format_of(agreed.or(current));
    let head = watched.revision();
    let Some(batch) = agreed.map(|agreed| configuring(agreed, is_restored)) else {
        let journal = last_journal(directory, head, format, last)?;
        return Ok(RecoveredStateAndJournal { watched, journal });
    };

    // With a journal that lacks this batch, the next start would not take the directory for a backup.
    let journal = if is_restored {
        Journal::create_with(directory, format, head, &batch)?
    } else {
        let mut journal = last_journal(directory, head, format, last)?;
        let written = journal.append_one(Revision(head.0 + 1), &batch);
        written.map_err(io_error("write the journal in", directory))?;
        journal
    };

    // Nobody has closed this watched state, so applying cannot fail.
    let _ = watched.apply(&batch);
    Ok(RecoveredStateAndJournal { watched, journal })
}

/// The journal for the batches after `head`, of at least `format`.
fn last_journal(
    directory: &Path,
    head: Revision,
    format: u32,
    last: Option<LastJournal>,
) -> Result<Journal, OpenError> {
    if let Some((base, path, read)) = last {
        // Without a length not even the header was finished, so nothing was acknowledged in it.
        if read.length > 0 {
            let journal = Journal::resume(&path, read.length)?;
            // New batches may not fit an older format, so they go into a new journal.
            if read.format >= format {
                return Ok(journal);
            }
        }
        if read.length == 0 || base == head {
            files::set_expects_journal(directory, false)?;
            std::fs::remove_file(&path).map_err(io_error("remove", &path))?;
        }
    }

    let path = files::path(directory, FileKind::Journal, head);
    Journal::create(directory, format, head).map_err(io_error("create", path))
}

/// Reads the newest snapshot and the journals after it; `None` if the directory has neither.
fn read(
    directory: &Path,
    settings: &StateSettings,
    progress: &LoadProgress,
) -> Result<Option<(WatchedState, Option<LastJournal>)>, OpenError> {
    let newest = files::list(directory, FileKind::Snapshot)?.pop();
    let mut journals = files::list(directory, FileKind::Journal)?;
    let Some((revision, path)) = newest else {
        if !journals.is_empty() {
            return Err(OpenError::NoSnapshot {
                path: directory.to_owned(),
            });
        }
        return Ok(None);
    };

    journals.retain(|(base, _)| *base >= revision);
    for path in journals.iter().map(|(_, path)| path).chain([&path]) {
        progress.plan(files::length(path)?);
    }

    let state = snapshot::read(&path, revision, settings.limits.clone(), progress)?;
    let watched = WatchedState::new(state, revision, settings.clone());

    let mut last = None;
    let count = journals.len();
    for (index, (base, path)) in journals.into_iter().enumerate() {
        let read = journal::read(&path, base, watched.revision(), progress, |batch| {
            // Nobody has closed this watched state, so applying cannot fail.
            let _ = watched.apply(batch);
            watched.revision()
        })?;

        if read.torn && index + 1 < count {
            let what = "the file ends within a group, and a later journal exists".to_owned();
            return Err(OpenError::Damaged {
                path,
                offset: read.length,
                what,
            });
        }
        if read.torn {
            tracing::warn!(
                file = %path.display(), offset = read.length,
                "the journal ends within a group, as after a crash during a write; cutting that group off"
            );
        }
        last = Some((base, path, read));
    }

    watched.shared.feed.lock().batches = 0;
    Ok(Some((watched, last)))
}

/// Initialises a new store with an empty snapshot, so that a journal without a snapshot always
/// indicates data loss.
fn initialise(
    directory: &Path,
    settings: &StateSettings,
) -> Result<RecoveredStateAndJournal, OpenError> {
    // Do not silently start empty when the operator meant to open existing data.
    if files::is_raft_node(directory)? {
        let path = directory.to_owned();
        return Err(OpenError::RaftNode { path });
    }

    if let Some(path) = files::first_with_content(directory)? {
        tracing::warn!(
            path = %path.display(),
            "this is no backup, so the store starts empty; to restore one, stop the process, \
             and leave only the uncompressed backup in the directory"
        );
    }

    let watched = WatchedState::fresh(settings.clone());
    let (revision, state) = watched.state();
    snapshot::write(directory, &state, revision)
        .map_err(io_error("write the first snapshot in", directory))?;

    let format = frame::format_of(state.configuration());
    let journal = last_journal(directory, revision, format, None)?;
    Ok(RecoveredStateAndJournal { watched, journal })
}
