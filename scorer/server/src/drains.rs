//! Writes operators' commands to drain engines to the stores, and reads the drains from the
//! replicas.
//!
//! A drain is not batched with recorded routes, because it needs a different permission at the
//! store.

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use common_live::DrainStore;
use futures::future::BoxFuture;
use indexer_store::{AppendError, IndexWriter};
use proto_api::{Failure, FailureKind, ReplicaState, v1};
use proto_model::{Batch, Command, DrainChange};
use scorer_replica::{Replica, Replicas};

/// The time for the append and for the replica to show it. It covers an election in the store.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(5);

/// The drains of the stores that a scorer follows.
pub(crate) struct Drains {
    replicas: Replicas,
    /// The cluster of requests that name none.
    cluster: String,
    /// In the order of the replicas; empty if this scorer only reads.
    writers: Vec<Arc<dyn IndexWriter>>,
}

impl Drains {
    pub(crate) fn new(
        replicas: Replicas,
        cluster: String,
        writers: Vec<Arc<dyn IndexWriter>>,
    ) -> Self {
        Self {
            replicas,
            cluster,
            writers,
        }
    }

    async fn append(&self, request: v1::ChangeDrainsRequest) -> Result<v1::DrainSet, Failure> {
        let change = DrainChange::try_from(request.change.unwrap_or_default())
            .map_err(|error| Failure::new(FailureKind::InvalidArgument, error.to_string()))?;
        let batch = Batch {
            commands: vec![Command::ChangeDrains(change)],
        };

        let Some((store, replica)) = self.store_of(&request.cluster) else {
            let names: Vec<_> = self.replicas.iter().map(|replica| replica.name()).collect();
            let text = format!(
                "this scorer follows no store of the picker's epp.cluster: set that to one of {}, or \
                 leave it out if the picker's engines are in several stores",
                names.join(", ")
            );
            return Err(Failure::new(FailureKind::FailedPrecondition, text));
        };
        let Some(writer) = self.writers.get(store) else {
            let text = "this scorer only reads its store, because scorer.accept_routes is false";
            return Err(Failure::new(FailureKind::FailedPrecondition, text));
        };

        let changed = async {
            let appended = writer.append(&batch).await.map_err(failure)?;
            replica.reached(appended.revision).await;
            Ok(drain_set(replica, &request.cluster))
        };
        let in_time = tokio::time::timeout(CHANGE_TIMEOUT, changed).await;
        in_time.unwrap_or_else(|_| {
            let text = format!("the store has not answered within {CHANGE_TIMEOUT:?}");
            Err(Failure::new(FailureKind::DeadlineExceeded, text))
        })
    }

    /// The position and the replica of the store that has the drains of a cluster's pools: the store
    /// with that label, or else the first without one, or else the only one. Pools without a cluster
    /// have the scorer's, or else the first store.
    fn store_of(&self, cluster: &str) -> Option<(usize, &Arc<Replica>)> {
        let takes_first = cluster.is_empty() || !self.replicas.are_several();
        let cluster = if cluster.is_empty() {
            &self.cluster
        } else {
            cluster
        };

        let stores = || self.replicas.iter().enumerate();
        let with_label = |label| stores().find(|(_, replica)| replica.label() == label);
        with_label(Some(cluster))
            .or_else(|| with_label(None))
            .or_else(|| stores().next().filter(|_| takes_first))
    }
}

impl DrainStore for Drains {
    fn read(&self, cluster: &str) -> Option<v1::DrainSet> {
        let (_, replica) = self.store_of(cluster)?;
        replica.is_complete().then(|| drain_set(replica, cluster))
    }

    fn change(
        &self,
        request: v1::ChangeDrainsRequest,
    ) -> BoxFuture<'_, Result<v1::DrainSet, Failure>> {
        Box::pin(self.append(request))
    }
}

impl fmt::Debug for Drains {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Drains").finish_non_exhaustive()
    }
}

fn drain_set(replica: &Replica, cluster: &str) -> v1::DrainSet {
    let content = replica.content();
    let (revision, records) = content.drains();
    let of_cluster = records.iter().filter(|record| record.cluster == cluster);
    v1::DrainSet {
        history: Some(content.history().map_or(0, |history| history.0)),
        revision: revision.0,
        is_live: replica.state() == ReplicaState::Live,
        drains: of_cluster.map(Into::into).collect(),
    }
}

fn failure(error: AppendError) -> Failure {
    let kind = match error {
        AppendError::Refused { .. } | AppendError::TooLarge { .. } => {
            FailureKind::FailedPrecondition
        }
        AppendError::NotLeader { .. }
        | AppendError::Unavailable { .. }
        | AppendError::Closed { .. } => FailureKind::Unavailable,
    };
    Failure::new(kind, error.to_string())
}
