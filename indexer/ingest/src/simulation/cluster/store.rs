//! A store at the far end of links that fail, with a clock of its own.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use indexer_state::{State, StateLimits};
use indexer_store::{
    AppendError, Appended, IndexWriter, StateSettings, WatchedState, configuring, stamped,
};
use parking_lot::Mutex;
use proto_model::{Batch, Configuration, HistoryId, Revision, Rules, Timestamp};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::simulation::network::{Machine, Network};

/// How long a writer waits for an answer. Its batch may still arrive later.
const APPEND_TIMEOUT: Duration = Duration::from_secs(3);

pub(super) struct Store {
    pub(super) history: WatchedState,
    began: Instant,
    /// The store's clock at `began`, in microseconds. It jumps when another node leads.
    pub(super) epoch: Mutex<u64>,
    applied_at: Mutex<BTreeMap<Revision, Instant>>,
}

/// One ingestor's way to the store.
pub(super) struct StoreLink {
    pub(super) store: Arc<Store>,
    pub(super) network: Arc<Network>,
    pub(super) ingestor: Machine,
    /// Cancelled when the ingestor's process has ended.
    pub(super) ended: CancellationToken,
}

impl Store {
    pub(super) fn new(rules: Rules) -> Arc<Self> {
        let state = State::new(StateLimits::default());
        let store = Self {
            history: WatchedState::new(state, Revision(1), StateSettings::default()),
            began: Instant::now(),
            epoch: Mutex::new(1 << 50),
            applied_at: Mutex::default(),
        };

        let configuration = Configuration {
            history: HistoryId(1),
            rules,
            blocks: 1 << 20,
        };
        let configured = store.apply(&configuring(configuration, false));
        configured.expect("the store is open");
        Arc::new(store)
    }

    pub(super) fn applied_at(&self, revision: Revision) -> Instant {
        self.applied_at.lock()[&revision]
    }

    fn apply(&self, batch: &Batch) -> Result<Appended, AppendError> {
        let now = || Timestamp(*self.epoch.lock() + self.began.elapsed().as_micros() as u64);
        let appended = self.history.apply(&stamped(batch, now))?;
        self.applied_at
            .lock()
            .insert(appended.revision, Instant::now());
        Ok(appended)
    }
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
        let exchange = tokio::spawn(async move {
            network.carry(ingestor, Machine::Store).await;
            let answer = if store.history.has_rules_for(&batch) {
                store.apply(&batch)
            } else {
                Err(AppendError::older_format())
            };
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
