//! The store at the far end of a link that fails.

use std::sync::Arc;
use std::time::Duration;

use indexer_store::{AppendError, Appended, IndexWriter};
use proto_model::Batch;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::simulation::network::{Machine, Network};
use crate::simulation::store::Store;

/// How long a writer waits for an answer. Its batch may still arrive later.
const APPEND_TIMEOUT: Duration = Duration::from_secs(3);

/// One ingestor's way to the store.
pub(super) struct StoreLink {
    pub(super) store: Arc<Store>,
    pub(super) network: Arc<Network>,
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
        let exchange = tokio::spawn(async move {
            network.carry(ingestor, Machine::Store).await;
            let answer = if store.watched.has_rules_for(&batch) {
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
