//! The embedded store keeps the index inside this process, without Raft or Redis. With a directory,
//! it writes each batch to a journal before applying it.
//!
//! ```text
//!  append ──▶ [journal thread: write, fsync] ──▶ watched state ──▶ watchers
//!                (only if on a disk)
//! ```

use std::path::Path;
use std::sync::Arc;

use async_trait::async_trait;
use common_server::metrics::Registry;
use proto_model::{Batch, Cursor, Lease, Publisher, Revision};
use tokio::sync::Mutex;

use crate::agreement::AgreementFindings;
use crate::batch::{batch_weight, stamped};
use crate::clocks::clock;
use crate::disk::{Backup, JournalHandle, OpenError};
use crate::seam::{AppendError, Appended, IndexWatch, IndexWriter, Position, WatchStream};
use crate::settings::{EmbeddedSettings, JournalSettings};
use crate::watched_state::{WatchedState, WatchedStateStats, register_state_metrics};

/// A batch up to this weight, about 17,000 block events, is applied on the caller's thread in about a
/// millisecond. Another thread would need a copy of the batch, and two wake-ups.
const INLINE_BYTES_MAX: usize = 256 << 10;

/// An index store in this process, in memory or on a disk.
///
/// In memory, all data is lost when the store is dropped. On disk, an acknowledged batch survives a
/// crash of the process or the machine.
#[derive(Debug)]
pub struct EmbeddedStore {
    watched: WatchedState,
    batch_bytes_max: usize,
    /// Set if batches go through a journal.
    journal: Option<JournalHandle>,
    /// Without a journal, appends wait here, where they block no thread.
    applying: Arc<Mutex<()>>,
    _findings: AgreementFindings,
}

impl EmbeddedStore {
    /// A store that keeps nothing after it is dropped.
    ///
    /// Its revisions start at a number taken from the clock, so that a watcher of an earlier store
    /// cannot resume in this one by mistake.
    #[must_use]
    pub fn in_memory(settings: EmbeddedSettings) -> Self {
        let watched = WatchedState::fresh(settings.state);
        Self::new(watched, settings.batch_bytes_max, None)
    }

    /// Opens the store in `directory`, which is created if it is missing. Blocks until all files
    /// are read, so call it off the async threads.
    ///
    /// # Errors
    /// If another process has it open, or the files are unreadable or damaged.
    pub fn open(
        directory: &Path,
        settings: EmbeddedSettings,
        disk: JournalSettings,
    ) -> Result<Self, OpenError> {
        let batch_bytes_max = settings.batch_bytes_max;
        let (watched, journal) = JournalHandle::open(directory, settings, disk)?;
        Ok(Self::new(watched, batch_bytes_max, Some(journal)))
    }

    fn new(watched: WatchedState, batch_bytes_max: usize, journal: Option<JournalHandle>) -> Self {
        let findings = AgreementFindings::new(watched.shared.settings.offer());
        findings.report(watched.configuration());

        Self {
            watched,
            batch_bytes_max,
            journal,
            applying: Arc::default(),
            _findings: findings,
        }
    }

    /// Adds the store's metrics, named `kvatlas_store_*`.
    pub fn register(&self, registry: &mut Registry) {
        let watched = self.watched.clone();
        register_state_metrics(registry, move || Some(watched.clone()));
        if let Some(journal) = &self.journal {
            journal.fsyncs.register(registry);
        }
    }

    /// A publisher's cursor; `None` if the publisher is not known.
    #[must_use]
    pub fn cursor(&self, publisher: &Publisher) -> Option<Cursor> {
        self.watched.cursor(publisher)
    }

    /// The publishers that are known by their events, in order.
    #[must_use]
    pub fn publishers(&self) -> Vec<Publisher> {
        let (_, state) = self.watched.state();
        state.publishers().cloned().collect()
    }

    /// The ingestors' leases, the lapsed ones included.
    #[must_use]
    pub fn leases(&self) -> Vec<Lease> {
        let (_, state) = self.watched.state();
        state.leases().cloned().collect()
    }

    /// The position of the last batch applied.
    #[must_use]
    pub fn revision(&self) -> Revision {
        self.watched.revision()
    }

    /// A snapshot of the whole state, which costs what changes while it is held.
    #[must_use]
    pub fn backup(&self) -> Backup {
        Backup::of(&self.watched)
    }

    #[must_use]
    pub fn stats(&self) -> WatchedStateStats {
        self.watched.stats()
    }

    /// Why batches are refused; `None` while the store is open. After a disk error the store must
    /// be reopened.
    #[must_use]
    pub fn closed(&self) -> Option<String> {
        self.watched.closed()
    }

    /// Refuses further batches, ends all watches, and waits until everything is durable and the
    /// directory is unlocked.
    pub async fn close(&self) {
        if let Some(journal) = &self.journal {
            journal.close().await;
        }
        self.watched.close("the store was shut down");
    }
}

#[async_trait]
impl IndexWriter for EmbeddedStore {
    async fn append(&self, batch: &Batch) -> Result<Appended, AppendError> {
        let bytes = batch_weight(batch);
        let limit = self.batch_bytes_max;
        if bytes > limit {
            return Err(AppendError::TooLarge { bytes, limit });
        }

        let batch = stamped(batch, clock);
        if let Some(journal) = &self.journal {
            return journal.append(&batch).await;
        }

        let applying = Arc::clone(&self.applying).lock_owned().await;
        if bytes <= INLINE_BYTES_MAX {
            return self.watched.apply(&batch);
        }

        let watched = self.watched.clone();
        let batch = batch.into_owned();
        let applied = tokio::task::spawn_blocking(move || {
            let _applying = applying;
            watched.apply(&batch)
        });
        applied.await.map_err(|error| AppendError::Unavailable {
            reason: error.to_string(),
        })?
    }
}

impl IndexWatch for EmbeddedStore {
    fn watch_from(&self, after: Option<Position>) -> WatchStream {
        self.watched.watch_from(after)
    }
}
