//! The store at the far end of a link that fails.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use indexer_store::{AppendError, Appended, IndexWriter};
use parking_lot::Mutex;
use proto_model::{Batch, Command, Endpoint};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::simulation::network::{LATENCY, Machine, Network};
use crate::simulation::store::Store;

/// How long a writer waits for an answer. Its batch may still arrive later.
const APPEND_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum BatchKind {
    /// With an engine's message 0.
    FirstMessage,
    Messages,
    /// With a `Gap`, a `Reset` or a `Restart`.
    Downgrade,
    Removal,
}

/// The batches that arrive late, over all links.
#[derive(Default)]
pub(super) struct BatchDelaySchedule {
    /// The next batch of each kind takes this long, whatever becomes of its ingestor and its link.
    pub(super) delays: BTreeMap<BatchKind, Duration>,
    last_arrives_at: Option<Instant>,
    /// The endpoints for which a batch was delayed or has arrived late since the last check.
    pub(super) disturbed: Vec<Endpoint>,
}

/// One ingestor's way to the store.
pub(super) struct StoreLink {
    pub(super) store: Arc<Store>,
    pub(super) network: Arc<Network>,
    pub(super) late: Arc<Mutex<BatchDelaySchedule>>,
    pub(super) ingestor: Machine,
    /// Cancelled when the ingestor's process has ended.
    pub(super) ended: CancellationToken,
}

#[async_trait::async_trait]
impl IndexWriter for StoreLink {
    async fn append(&self, batch: &Batch) -> Result<Appended, AppendError> {
        if self.ended.is_cancelled() {
            let reason = "the process has ended".to_owned();
            return Err(AppendError::Closed { reason });
        }

        let store = Arc::clone(&self.store);
        let network = Arc::clone(&self.network);
        let (ingestor, batch) = (self.ingestor, batch.clone());
        let late = Arc::clone(&self.late);
        let exchange = tokio::spawn(async move {
            let sent_at = Instant::now();
            let delay = late.lock().take_delay(&batch);
            match delay {
                Some(delay) => sleep(delay).await,
                None => network.carry(ingestor, Machine::Store).await,
            }
            if sent_at.elapsed() > 2 * LATENCY {
                late.lock().note_arrival(&batch, delay.is_some());
            }

            let answer = store.apply(&batch);
            network.carry(Machine::Store, ingestor).await;
            answer
        });

        match timeout(APPEND_TIMEOUT, exchange).await {
            Ok(Ok(answer)) => answer,
            _ => Err(AppendError::Unavailable {
                reason: "no answer".to_owned(),
            }),
        }
    }
}

impl BatchDelaySchedule {
    /// Returns the time until the last delayed batch arrives.
    pub(super) fn stop_delaying(&mut self) -> Duration {
        self.delays.clear();
        self.last_arrives_at
            .map_or(Duration::ZERO, |time| time - Instant::now())
    }

    fn take_delay(&mut self, batch: &Batch) -> Option<Duration> {
        let mut kinds = batch.commands.iter().filter_map(kind_of);
        let delay = kinds.find_map(|kind| self.delays.remove(&kind))?;
        self.last_arrives_at = self.last_arrives_at.max(Some(Instant::now() + delay));

        for command in &batch.commands {
            if let Command::Events(events) = command {
                self.disturbed.push(events.publisher.endpoint.clone());
            }
        }
        Some(delay)
    }

    fn note_arrival(&mut self, batch: &Batch, was_delayed: bool) {
        for command in &batch.commands {
            match command {
                Command::EndpointRemoved { endpoint, .. } => self.disturbed.push(endpoint.clone()),
                Command::Gap { publisher, .. }
                | Command::Reset { publisher, .. }
                | Command::Restart { publisher, .. }
                    if was_delayed =>
                {
                    self.disturbed.push(publisher.endpoint.clone());
                }
                _ => {}
            }
        }
    }
}

fn kind_of(command: &Command) -> Option<BatchKind> {
    match command {
        Command::Events(events) => match events.messages.first()?.sequence {
            0 => Some(BatchKind::FirstMessage),
            _ => Some(BatchKind::Messages),
        },
        Command::Gap { .. } | Command::Reset { .. } | Command::Restart { .. } => {
            Some(BatchKind::Downgrade)
        }
        Command::EndpointRemoved { .. } => Some(BatchKind::Removal),
        _ => None,
    }
}
