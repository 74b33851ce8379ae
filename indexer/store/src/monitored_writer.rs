//! Tracks whether the store accepts batches, even while there are none to append.

use std::sync::Arc;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use common_server::telemetry::SPANS;
use parking_lot::Mutex;
use proto_model::Batch;
use tracing::{Instrument, info_span};

use crate::batch::batch_weight;
use crate::seam::{AppendError, Appended, IndexWriter};

/// A writer that remembers the result of its last append.
pub struct MonitoredWriter {
    writer: Arc<dyn IndexWriter>,
    is_embedded: bool,
    last: Mutex<AppendStatus>,
}

struct AppendStatus {
    /// When the store last answered.
    answered: Option<Instant>,
    /// The error of the last append.
    error: Option<String>,
    /// When the pending append began.
    pending_since: Option<Instant>,
    /// The weight of the largest batch that an embedded store has lately had no room for, and when.
    /// A full disk may still take small batches, so their success does not end the error.
    too_heavy: Option<(usize, Instant)>,
}

/// The store counts as unavailable while an append takes longer than this.
const SLOW_APPEND: Duration = Duration::from_secs(5);

/// A batch that has failed and is not tried again within this time was given up.
const RETRY_PAUSE_MAX: Duration = Duration::from_secs(15);

impl MonitoredWriter {
    /// An embedded store counts as available from the start.
    pub fn new(writer: Arc<dyn IndexWriter>, is_embedded: bool) -> Arc<Self> {
        let last = AppendStatus {
            answered: is_embedded.then(Instant::now),
            error: None,
            pending_since: None,
            too_heavy: None,
        };
        Arc::new(Self {
            writer,
            is_embedded,
            last: Mutex::new(last),
        })
    }

    /// Why the store counts as unavailable; `None` if it accepts batches.
    pub fn unavailable_reason(&self) -> Option<String> {
        let last = self.last.lock();
        let is_slow = last
            .pending_since
            .is_some_and(|since| since.elapsed() > SLOW_APPEND);

        match (&last.error, last.answered) {
            (Some(reason), _) => Some(reason.clone()),
            (None, Some(_)) if is_slow => {
                Some(format!("the store has not answered within {SLOW_APPEND:?}"))
            }
            (None, None) => Some("the store has not answered yet".to_owned()),
            (None, Some(_)) => None,
        }
    }

    /// Appends an empty batch if the store has not answered for `quiet`, or if the last append
    /// failed.
    pub async fn probe(&self, quiet: Duration) {
        let is_known_available = {
            let last = self.last.lock();
            let is_recent = |answered_at: Instant| answered_at.elapsed() < quiet;
            last.error.is_none() && last.answered.is_some_and(is_recent)
        };

        if !is_known_available {
            // `append` records the result.
            let _ = self.append(&Batch::default()).await;
        }
    }

    fn record<T>(&self, batch: &Batch, result: &Result<T, AppendError>) {
        let mut last = self.last.lock();
        last.pending_since = None;

        let is_lighter = last.too_heavy.is_some_and(|(weight, failed_at)| {
            batch_weight(batch) < weight && failed_at.elapsed() < RETRY_PAUSE_MAX
        });
        if is_lighter {
            return;
        }

        match result {
            Ok(_) | Err(AppendError::TooLarge { .. } | AppendError::Refused { .. }) => {
                last.answered = Some(Instant::now());
                last.error = None;
                last.too_heavy = None;
            }
            Err(error) => {
                last.error = Some(error.to_string());
                if self.is_embedded {
                    last.too_heavy = Some((batch_weight(batch), Instant::now()));
                }
            }
        }
    }
}

#[async_trait]
impl IndexWriter for MonitoredWriter {
    async fn append(&self, batch: &Batch) -> Result<Appended, AppendError> {
        self.last
            .lock()
            .pending_since
            .get_or_insert_with(Instant::now);

        let span = info_span!(target: SPANS, "append", commands = batch.commands.len());
        let result = self.writer.append(batch).instrument(span).await;
        self.record(batch, &result);
        result
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};

    use proto_model::{Command, Timestamp};

    use super::*;

    #[derive(Default)]
    struct SwitchableWriter {
        away: AtomicBool,
        asked: AtomicUsize,
    }

    #[async_trait]
    impl IndexWriter for SwitchableWriter {
        async fn append(&self, _: &Batch) -> Result<Appended, AppendError> {
            self.asked.fetch_add(1, Ordering::Relaxed);
            if self.away.load(Ordering::Relaxed) {
                let reason = "gone fishing".to_owned();
                return Err(AppendError::Unavailable { reason });
            }
            Ok(Appended {
                history: None,
                revision: proto_model::Revision(1),
                outcomes: Vec::new(),
                leases: None,
            })
        }
    }

    #[tokio::test]
    async fn store_is_probed_only_when_idle_or_unavailable() {
        let store = Arc::new(SwitchableWriter::default());
        let writer = MonitoredWriter::new(Arc::clone(&store) as _, false);
        assert!(writer.unavailable_reason().is_some());

        writer.probe(Duration::MAX).await;
        assert_eq!(writer.unavailable_reason(), None);
        writer.probe(Duration::MAX).await;
        assert_eq!(store.asked.load(Ordering::Relaxed), 1);

        store.away.store(true, Ordering::Relaxed);
        writer.probe(Duration::ZERO).await;
        assert!(
            writer
                .unavailable_reason()
                .is_some_and(|why| why.contains("fishing"))
        );

        // Away: asked however short ago it was.
        store.away.store(false, Ordering::Relaxed);
        writer.probe(Duration::MAX).await;
        assert_eq!(writer.unavailable_reason(), None);
        assert_eq!(store.asked.load(Ordering::Relaxed), 3);
    }

    #[tokio::test]
    async fn store_stays_unavailable_until_a_batch_as_large_as_the_failed_one_succeeds() {
        let store = Arc::new(SwitchableWriter::default());
        let writer = MonitoredWriter::new(Arc::clone(&store) as _, true);
        let until = Timestamp(1);
        let large = Batch {
            commands: vec![Command::Expire { until }],
        };

        store.away.store(true, Ordering::Relaxed);
        assert!(writer.append(&large).await.is_err());
        store.away.store(false, Ordering::Relaxed);
        assert!(writer.append(&Batch::default()).await.is_ok());
        assert!(writer.unavailable_reason().is_some());

        assert!(writer.append(&large).await.is_ok());
        assert_eq!(writer.unavailable_reason(), None);
    }
}
