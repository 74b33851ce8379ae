//! Appends batches to the store, and retries each until the store has accepted it, or never will.

use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

use indexer_store::{AppendError, Appended, Backoff, IndexWriter};
use proto_model::{Batch, Command, Cursor, EventsCommand, Publisher};

use crate::metrics::CountersByKind;
use crate::random;

/// Estimated bytes of one batch, which a single message may exceed. Stores accept several times as
/// much.
const BATCH_BYTES: usize = 1 << 20;

/// Estimated bytes of a command without messages.
const CURSOR_CHECK_BYTES: usize = 256;

/// What one batch may hold.
#[derive(Debug, Clone, Copy)]
pub(crate) struct BatchLimits {
    pub(crate) messages: usize,
    pub(crate) bytes: usize,
}

impl BatchLimits {
    pub(crate) fn new(messages: usize) -> Self {
        Self {
            messages,
            bytes: BATCH_BYTES,
        }
    }

    pub(crate) fn cursor_checks(self) -> usize {
        self.bytes.div_ceil(CURSOR_CHECK_BYTES)
    }

    /// Called when the store has refused a batch as too large.
    pub(crate) fn halve(&mut self) {
        self.messages = (self.messages / 2).max(1);
        self.bytes = (self.bytes / 2).max(1);
    }
}

/// Whether the store takes batches.
#[derive(Debug, Default)]
pub(crate) struct StoreHealth {
    /// The store refuses everything: nothing more is appended.
    pub(crate) closed: AtomicBool,
    /// The batches that are being retried.
    pub(crate) retrying: AtomicUsize,
}

/// Appends the same batch again until the store accepts it, or never will. A batch whose outcome is
/// unknown may be there already, and duplicates are harmless.
pub(crate) async fn append_until_known(
    writer: &dyn IndexWriter,
    batch: &Batch,
    backoff: Backoff,
    health: &StoreHealth,
    appends: &CountersByKind,
) -> Result<Appended, AppendError> {
    let mut failures = 0_u32;
    loop {
        match writer.append(batch).await {
            // A leader of 0.6.0 refuses a lease until its store has agreed on its rules.
            Err(error) if error.retryable() || matches!(error, AppendError::Refused { .. }) => {
                failures = failures.saturating_add(1);
                appends.add("retried", 1);
                if failures == 1 {
                    let error = &error as &dyn std::error::Error;
                    tracing::warn!(error, "append failed; trying again");
                    health.retrying.fetch_add(1, Ordering::Relaxed);
                }

                tokio::time::sleep(random::delay(backoff, failures)).await;
            }
            result => {
                if failures > 0 {
                    health.retrying.fetch_sub(1, Ordering::Relaxed);
                }
                return result;
            }
        }
    }
}

/// Reads the publishers' cursors in the store by appending empty commands.
pub async fn cursors(
    publishers: Vec<Publisher>,
    store: &dyn IndexWriter,
) -> Result<Vec<Option<Cursor>>, AppendError> {
    let commands = publishers.into_iter().map(cursor_query).collect();

    let appended = store.append(&Batch { commands }).await?;
    Ok(appended
        .outcomes
        .iter()
        .map(|outcome| outcome.cursor)
        .collect())
}

/// A command that changes nothing, and whose outcome has the publisher's cursor.
pub(crate) fn cursor_query(publisher: Publisher) -> Command {
    Command::Events(EventsCommand {
        publisher,
        model: String::new(),
        spaces: Vec::new(),
        messages: Vec::new(),
    })
}

#[cfg(test)]
mod tests {
    use async_trait::async_trait;
    use indexer_store::{EmbeddedSettings, EmbeddedStore};

    use super::*;
    use crate::metrics::IngestMetrics;

    struct RefusingOnce(AtomicBool, EmbeddedStore);

    #[async_trait]
    impl IndexWriter for RefusingOnce {
        async fn append(&self, batch: &Batch) -> Result<Appended, AppendError> {
            if !self.0.swap(true, Ordering::Relaxed) {
                let reason = "the store keeps an older format".to_owned();
                return Err(AppendError::Refused { reason });
            }
            self.1.append(batch).await
        }
    }

    #[tokio::test(start_paused = true)]
    async fn refused_append_is_repeated_until_the_store_takes_it() {
        let store = EmbeddedStore::in_memory(EmbeddedSettings::default());
        let writer = RefusingOnce(AtomicBool::new(false), store);
        let backoff = crate::IngestSettings::default().backoff;
        let batch = Batch {
            commands: Vec::new(),
        };
        let (health, appends) = (
            StoreHealth::default(),
            IngestMetrics::register(&mut Default::default()).appends,
        );

        let answer = append_until_known(&writer, &batch, backoff, &health, &appends).await;

        assert!(answer.is_ok(), "{answer:?}");
    }
}
