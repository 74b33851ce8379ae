//! The journal thread: the only writer of a disk-backed store's directory and state.
//!
//! ```text
//!  append ──▶ queue ──▶ take all queued ──▶ one write, one fsync
//!                                              └─▶ apply, notify watchers, reply
//! ```
//!
//! A batch is applied only when it is durable, so no watcher or snapshot ever shows a revision that
//! a crash could undo.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};
use std::thread::JoinHandle;
use std::time::Duration;

use common_server::finding::FindingReporter;
use indexer_state::State;
use parking_lot::Mutex;
use proto_model::{Batch, Revision};
use tokio::sync::{mpsc, oneshot};

use super::journal::{Journal, WriteError};
use super::{OpenError, files, frame, io_error, load, snapshot};
use crate::fsync::{FsyncTimes, slow_disk};
use crate::seam::{AppendError, Appended};
use crate::settings::{EmbeddedSettings, JournalSettings};
use crate::watched_state::WatchedState;

/// Bytes after which a group takes no further batch.
const GROUP_BYTES: usize = 16 << 20;

const DISK_CHECK_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct JournalHandle {
    pub(crate) fsyncs: Arc<FsyncTimes>,
    jobs: mpsc::Sender<JournalJob>,
    thread: Arc<Mutex<Option<JoinHandle<()>>>>,
}

#[derive(Debug)]
enum JournalJob {
    Append {
        batch: Batch,
        encoded: Vec<u8>,
        answer: oneshot::Sender<Result<Appended, AppendError>>,
    },
    Close,
}

impl JournalHandle {
    pub(crate) fn open(
        directory: &Path,
        settings: EmbeddedSettings,
        disk: JournalSettings,
    ) -> Result<(WatchedState, Self), OpenError> {
        let lock = files::lock(directory)?;
        let loaded = load(directory, &settings.state, &disk.progress)?;
        let watched = loaded.watched;

        let (jobs, queue) = mpsc::channel(disk.queue.max(1));
        let fsyncs = Arc::<FsyncTimes>::default();
        let monitored = Arc::downgrade(&fsyncs);
        std::thread::Builder::new()
            .name("kva-disk-check".to_owned())
            .spawn(move || report_slow_disk(&monitored))
            .map_err(io_error("start the disk check of", directory))?;

        let mut writer = JournalWriter {
            directory: directory.to_owned(),
            watched: watched.clone(),
            journal: loaded.journal,
            compactor: Compactor::new(snapshot::newest_bytes(directory)?),
            journal_bytes: disk.journal_bytes,
            fsyncs: Arc::clone(&fsyncs),
        };
        let work = move || {
            writer.run(queue);
            drop(lock);
        };
        let thread = std::thread::Builder::new()
            .name("kva-journal".to_owned())
            .spawn(work)
            .map_err(io_error("start the journal thread of", directory))?;

        let handle = Self {
            fsyncs,
            jobs,
            thread: Arc::new(Mutex::new(Some(thread))),
        };
        Ok((watched, handle))
    }

    pub(crate) async fn append(&self, batch: &Batch) -> Result<Appended, AppendError> {
        let encoded = postcard::to_vec(batch).map_err(|error| AppendError::Closed {
            reason: format!("cannot encode: {error}"),
        })?;
        let (answer, answered) = oneshot::channel();
        let job = JournalJob::Append {
            batch: batch.clone(),
            encoded,
            answer,
        };

        let closed = || AppendError::Closed {
            reason: "the journal is closed".to_owned(),
        };
        self.jobs.send(job).await.map_err(|_| closed())?;
        answered.await.map_err(|_| closed())?
    }

    /// Waits until all queued appends are done and the directory is unlocked.
    pub(crate) async fn close(&self) {
        // An error means that the thread has already ended.
        let _ = self.jobs.send(JournalJob::Close).await;
        let thread = Arc::clone(&self.thread);
        let join = move || thread.lock().take().map(JoinHandle::join);
        if let Ok(Some(Err(_))) = tokio::task::spawn_blocking(join).await {
            tracing::error!("the store's journal thread failed");
        }
    }
}

/// Runs until the store is dropped. The journal's own thread could not report a write that hangs.
fn report_slow_disk(fsyncs: &Weak<FsyncTimes>) {
    let findings = FindingReporter::default();
    while let Some(typical) = fsyncs.upgrade().map(|fsyncs| fsyncs.typical()) {
        match slow_disk("the embedded store", typical) {
            Some(finding) => findings.set(vec![finding]),
            None => findings.clear(),
        }
        std::thread::sleep(DISK_CHECK_INTERVAL);
    }
}

struct JournalWriter {
    directory: PathBuf,
    watched: WatchedState,
    journal: Journal,
    compactor: Compactor,
    journal_bytes: u64,
    fsyncs: Arc<FsyncTimes>,
}

/// Batches that share one fsync.
#[derive(Default)]
struct CommitGroup {
    batches: Vec<Batch>,
    encoded: Vec<Vec<u8>>,
    answers: Vec<oneshot::Sender<Result<Appended, AppendError>>>,
    bytes: usize,
    /// Whether the store is to be closed after these batches.
    is_last: bool,
}

impl JournalWriter {
    fn run(&mut self, mut queue: mpsc::Receiver<JournalJob>) {
        loop {
            let group = CommitGroup::take_from(&mut queue);
            let is_last = group.is_last;
            if group.batches.is_empty() {
                break;
            }

            if let Err(reason) = self.commit(group) {
                self.watched.close(&reason);
                break;
            }
            if is_last {
                break;
            }
        }

        self.watched.close("the store was shut down");
        self.compactor.wait();
    }

    /// Writes, applies and replies. On a full disk the group is refused with a retryable error.
    ///
    /// # Errors
    /// If nothing more may be written.
    fn commit(&mut self, group: CommitGroup) -> Result<(), String> {
        let first = Revision(self.watched.revision().0 + 1);
        let encoded = group.encoded.iter().map(Vec::as_slice);
        let directory = self.directory.display();

        let timer = self.fsyncs.start();
        let written = self.journal.append(first, encoded);
        drop(timer);

        match written {
            Ok(()) => {}
            Err(WriteError::Full(error)) => {
                let reason = format!("there is no room in {directory}: {error}");
                refuse(group.answers, &AppendError::Unavailable { reason });
                return Ok(());
            }
            Err(WriteError::Failed(error)) => {
                let reason = format!("writing the journal in {directory} failed: {error}");
                let refusal = AppendError::Closed {
                    reason: reason.clone(),
                };
                refuse(group.answers, &refusal);
                return Err(reason);
            }
        }

        for (batch, answer) in group.batches.iter().zip(group.answers) {
            let _ = answer.send(self.watched.apply(batch));
        }
        self.compact_if_long()
    }

    /// If the journal is too long, starts a new one and replaces the old ones by a snapshot.
    ///
    /// The journal may grow to the size of the newest snapshot. With a fixed limit, a large store
    /// would write snapshots nearly all the time.
    fn compact_if_long(&mut self) -> Result<(), String> {
        let length = self.journal.length();
        if length < self.journal_bytes {
            return Ok(());
        }
        let Some(snapshot_bytes) = self.compactor.snapshot_bytes_if_idle() else {
            return Ok(());
        };
        if length < snapshot_bytes {
            return Ok(());
        }

        let (revision, state) = self.watched.state();
        let format = frame::format_of(state.configuration());
        self.journal = Journal::create(&self.directory, format, revision).map_err(|error| {
            format!(
                "beginning a journal in {} failed: {error}",
                self.directory.display()
            )
        })?;
        self.compactor
            .start(&self.directory, &self.watched, state, revision);
        Ok(())
    }
}

fn refuse(answers: Vec<oneshot::Sender<Result<Appended, AppendError>>>, error: &AppendError) {
    for answer in answers {
        // The caller may have dropped the receiver.
        let _ = answer.send(Err(error.clone()));
    }
}

impl CommitGroup {
    /// Waits for a job, and takes those that are queued behind it.
    fn take_from(queue: &mut mpsc::Receiver<JournalJob>) -> Self {
        let mut group = Self::default();
        let mut next = queue.blocking_recv();

        while let Some(job) = next {
            match job {
                JournalJob::Append {
                    batch,
                    encoded,
                    answer,
                } => group.push(batch, encoded, answer),
                JournalJob::Close => group.is_last = true,
            }
            if group.is_last || group.bytes >= GROUP_BYTES {
                break;
            }
            next = queue.try_recv().ok();
        }
        group
    }

    fn push(
        &mut self,
        batch: Batch,
        encoded: Vec<u8>,
        answer: oneshot::Sender<Result<Appended, AppendError>>,
    ) {
        self.bytes += encoded.len();
        self.batches.push(batch);
        self.encoded.push(encoded);
        self.answers.push(answer);
    }
}

/// Runs one compaction at a time, in its own thread.
#[derive(Debug)]
struct Compactor {
    /// Returns the size of its snapshot, or `None` if it failed.
    running: Option<JoinHandle<Option<u64>>>,
    snapshot_bytes: u64,
}

impl Compactor {
    fn new(snapshot_bytes: u64) -> Self {
        Self {
            running: None,
            snapshot_bytes,
        }
    }

    /// The size of the newest snapshot; `None` while the next one is being written.
    fn snapshot_bytes_if_idle(&mut self) -> Option<u64> {
        if !self.running.as_ref().is_none_or(JoinHandle::is_finished) {
            return None;
        }
        self.wait();
        Some(self.snapshot_bytes)
    }

    /// Writes `state` as it was at `revision`, then removes everything older.
    ///
    /// A failure costs only space: the old files stay valid.
    fn start(
        &mut self,
        directory: &Path,
        watched: &WatchedState,
        state: State,
        revision: Revision,
    ) {
        self.wait();

        let directory = directory.to_owned();
        let watched = watched.clone();
        let work = move || match compact(&directory, &state, revision) {
            Ok(snapshot_bytes) => {
                watched.shared.feed.lock().compactions += 1;
                Some(snapshot_bytes)
            }
            Err(reason) => {
                tracing::warn!(directory = %directory.display(), reason, "the store's snapshot failed");
                None
            }
        };
        self.running = std::thread::Builder::new()
            .name("kva-compact".to_owned())
            .spawn(work)
            .ok();
    }

    fn wait(&mut self) {
        match self.running.take().map(JoinHandle::join) {
            Some(Ok(Some(snapshot_bytes))) => self.snapshot_bytes = snapshot_bytes,
            Some(Err(_)) => tracing::error!("the thread that writes the store's snapshot failed"),
            Some(Ok(None)) | None => {}
        }
    }
}

/// Returns the size of the new snapshot.
fn compact(directory: &Path, state: &State, revision: Revision) -> Result<u64, String> {
    let bytes = snapshot::write(directory, state, revision).map_err(|error| error.to_string())?;
    files::remove_before(directory, revision).map_err(|error| error.to_string())?;
    files::sync_directory(directory).map_err(|error| error.to_string())?;
    Ok(bytes)
}
