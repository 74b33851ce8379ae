//! Finds publishers (sources of KV events) that are in no ingestor's lease, and makes an ingestor
//! adopt them. Otherwise the index entries of such an engine would not expire after it has stopped.
//!
//! A batch that arrives late can leave such a publisher behind. Only scorers can see it, because an
//! ingestor has no copy of the index.

use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use proto_api::ReplicaState;
use proto_model::Command;
use tokio::time::{Instant, sleep};

use crate::routes::Routes;
use crate::scorer::Scorer;

const INTERVAL: Duration = Duration::from_secs(5);

/// Runs until the future is dropped.
pub fn report_unleased(scorer: &Scorer, routes: Arc<Routes>) -> BoxFuture<'static, ()> {
    let engines = Arc::clone(scorer.scoring().engines());

    Box::pin(async move {
        loop {
            sleep(INTERVAL).await;

            for (store, replica) in engines.replicas.iter().enumerate() {
                // A scorer that lags may lack the lease that names them.
                if replica.state() != ReplicaState::Live {
                    continue;
                }
                let lease = replica
                    .content()
                    .directory()
                    .lease_for_adoption(Instant::now());
                let Some(lease) = lease else {
                    continue;
                };

                let publishers = lease.publishers.as_ref().map_or(0, |list| list.len());
                let commands = vec![Command::RenewLease(lease)];
                match routes.append_apart(store, commands).await {
                    Ok(()) => tracing::info!(
                        publishers,
                        "asked the ingestors to adopt engines that no lease names"
                    ),
                    // A scorer need not have the right to write. Its answers name them as unheard.
                    Err(error) => tracing::debug!(
                        publishers,
                        error,
                        "cannot report engines that no lease names"
                    ),
                }
            }
        }
    })
}
