//! Writes routes to the stores. A route records that a picker has sent a prompt to an engine, so
//! that the prompt counts as cached there. The commands of `linking` and `sweeping` use the same
//! queue.
//!
//! ```text
//!  Record ─▶ names ─▶ queue of the store ─▶ batches, two in flight ─▶ append
//!                                  Expire ──────────────────────────────▲
//! ```
//! A route is appended to its endpoint's store, and reaches this and every other scorer through the
//! store's watch. This module keeps no routes. The store sets all timestamps, because scorers'
//! clocks differ.

mod error;
mod names;
mod queue;

use std::hash::{BuildHasher, RandomState};
use std::sync::Arc;
use std::time::Duration;

use common_live::DrainStore;
use common_server::http::error_code;
use error::RouteError;
use futures::future::{BoxFuture, join_all};
use indexer_store::IndexWriter;
use names::EndpointDirectoryLookup;
use proto_api::{Failure, InvalidRoute, RecordRoute, RemoveEndpoint, RouteKindWithLimit, limits};
use proto_model::{Ancestry, Batch, Command, Revision, RouteKind, RouteRecorded, Timestamp};
use queue::{QueueWorker, StoreCommandQueue};
use scorer_replica::{Replica, Replicas};
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::drains::Drains;
use crate::metrics::{REMOVAL, RouteMetrics, UNKNOWN_ROUTE};
use crate::scorer::Scorer;

/// Records routes. Shared by all front ends.
#[derive(Debug)]
pub struct Routes {
    replicas: Replicas,
    /// The cluster of requests that name none.
    cluster: String,
    /// In the order of the replicas; empty if routes are refused.
    queues: Vec<StoreCommandQueue>,
    /// Likewise.
    writers: StoreWriters,
    deadline: Duration,
    /// How long an estimated route stays valid after its last use.
    estimated_lifetime: Duration,
    drains: Arc<Drains>,
    metrics: RouteMetrics,
}

struct StoreWriters(Vec<Arc<dyn IndexWriter>>);

impl std::fmt::Debug for StoreWriters {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{} writers", self.0.len())
    }
}

/// The background work of [`Routes`]. Nothing is appended unless it runs.
pub struct RouteWriterTask {
    replicas: Replicas,
    stores: Vec<(Arc<dyn IndexWriter>, QueueWorker)>,
    metrics: RouteMetrics,
}

/// The lowest capacity, in keys, that a caller gets for an endpoint's estimated routes. All recorders share the
/// capacity, so one that asks for fewer keys must not evict the others' keys.
const CAPACITY_MIN: u32 = 1024;

/// The calls that may wait long for stores. Each store has an equal share, so that one store's outage
/// stops no routes to the others. That is enough for an election of 2 s at 500 routes a second, and
/// leaves `Score` half of one gRPC connection's streams.
pub(crate) const LONG_WAITS_MAX: usize = 1000;

impl Routes {
    /// `writers` belong to the stores that the scorer's replicas follow, in the same order.
    /// `cluster` is used for requests that name none.
    pub fn new(
        scorer: &Scorer,
        cluster: String,
        writers: Vec<Arc<dyn IndexWriter>>,
    ) -> (Arc<Self>, RouteWriterTask) {
        let metrics = scorer.metrics().routes.clone();
        let replicas = scorer.scoring().replicas().clone();
        let (queues, work): (Vec<_>, Vec<_>) = writers
            .iter()
            .map(|_| queue::queue(LONG_WAITS_MAX / writers.len(), metrics.clone()))
            .unzip();

        let routes = Self {
            drains: Arc::new(Drains::new(
                replicas.clone(),
                cluster.clone(),
                writers.clone(),
            )),
            replicas: replicas.clone(),
            cluster,
            queues,
            writers: StoreWriters(writers.clone()),
            deadline: scorer.settings().deadline,
            estimated_lifetime: scorer.settings().estimated_lifetime,
            metrics: metrics.clone(),
        };
        let writing = RouteWriterTask {
            replicas,
            stores: writers.into_iter().zip(work).collect(),
            metrics,
        };
        (Arc::new(routes), writing)
    }

    /// Routes that refuse every call, for a scorer that only reads its stores.
    pub fn refusing(scorer: &Scorer, cluster: String) -> Arc<Self> {
        Self::new(scorer, cluster, Vec::new()).0
    }

    pub(crate) fn are_accepted(&self) -> bool {
        !self.queues.is_empty()
    }

    /// Writes drains to the same stores.
    pub fn drains(&self) -> Arc<dyn DrainStore> {
        Arc::clone(&self.drains) as _
    }

    /// Records where a request was sent. Returns once the store has the route, at the latest after
    /// `timeout` or the scorer's deadline.
    pub async fn record(
        &self,
        mut route: Result<RecordRoute, InvalidRoute>,
        timeout: Option<Duration>,
    ) -> Result<Revision, Failure> {
        if let Ok(route) = &mut route
            && let RouteKindWithLimit::Estimated { capacity } = &mut route.claim
        {
            *capacity = CAPACITY_MIN.max(*capacity);
        }
        self.record_with_any_capacity(route, timeout).await
    }

    /// For a capacity that this scorer has measured, and that may be below [`CAPACITY_MIN`].
    pub(crate) async fn record_with_any_capacity(
        &self,
        route: Result<RecordRoute, InvalidRoute>,
        timeout: Option<Duration>,
    ) -> Result<Revision, Failure> {
        let kind = route
            .as_ref()
            .map_or(UNKNOWN_ROUTE, |route| route.claim.as_str());
        let recorded = match route {
            Ok(route) => self.try_record(route, timeout).await,
            Err(error) => Err(error.into()),
        };
        self.count_result(kind, recorded)
    }

    /// Removes an endpoint permanently. Returns once the store has applied the removal.
    pub async fn remove(
        &self,
        removed: Result<RemoveEndpoint, InvalidRoute>,
        timeout: Option<Duration>,
    ) -> Result<Revision, Failure> {
        let removed = match removed {
            Ok(removed) => self.try_remove(removed, timeout).await,
            Err(error) => Err(error.into()),
        };
        self.count_result(REMOVAL, removed)
    }

    /// Appends an answer to the questions of the store with this index. The error is for a finding.
    pub(crate) async fn answer(
        &self,
        store: usize,
        ancestry: Ancestry,
    ) -> Result<Revision, String> {
        let queue = self
            .queues
            .get(store)
            .ok_or("scorer.accept_routes is false")?;
        let appended = queue.append(Command::Answer(ancestry), self.deadline_for(None));
        appended.await.map_err(|error| match error {
            RouteError::StoreFailed(reason) => reason,
            other => other.to_string(),
        })
    }

    /// Appends commands as a batch of their own, so that their failure costs no routes.
    /// The error is for a finding.
    pub(crate) async fn append_apart(
        &self,
        store: usize,
        commands: Vec<Command>,
    ) -> Result<(), String> {
        let writer = self
            .writers
            .0
            .get(store)
            .ok_or("scorer.accept_routes is false")?;
        let batch = Batch { commands };

        match tokio::time::timeout_at(self.deadline_for(None), writer.append(&batch)).await {
            Ok(appended) => appended.map(drop).map_err(|error| error.to_string()),
            Err(_) => Err(RouteError::Timeout.to_string()),
        }
    }

    fn count_result(
        &self,
        kind: &'static str,
        result: Result<Revision, RouteError>,
    ) -> Result<Revision, Failure> {
        let result = result.map_err(Failure::from);
        let label = result
            .as_ref()
            .map_or_else(|failure| error_code(failure.kind.http_status()), |_| "ok");
        self.metrics.answered(kind, label);
        result
    }

    async fn try_record(
        &self,
        route: RecordRoute,
        timeout: Option<Duration>,
    ) -> Result<Revision, RouteError> {
        let store = names::store_of_route(self.writable()?, &self.cluster, &route.endpoint)?;
        let (replica, queue) = self.store(store)?;
        let publisher = {
            let content = replica.content();
            let directory = content.directory();
            EndpointDirectoryLookup::new(&directory, replica, &self.cluster, &route.endpoint)?
                .publisher(route.rank)
        };

        let (kind, lifetime, capacity) = match route.claim {
            RouteKindWithLimit::Speculative { lifetime } => {
                (RouteKind::Speculative, lifetime, limits::ROUTE_CAPACITY)
            }
            RouteKindWithLimit::Estimated { capacity } => {
                (RouteKind::Estimated, self.estimated_lifetime, capacity)
            }
        };
        let micros = u64::try_from(lifetime.as_micros()).unwrap_or(u64::MAX);
        let command = Command::RouteRecorded(RouteRecorded {
            publisher,
            kind,
            recorded_at: RouteRecorded::BY_STORE,
            expires_at: Some(Timestamp(micros)),
            capacity,
            keys: route.keys,
        });

        queue
            .append_for_caller(command, self.deadline_for(timeout))
            .await
    }

    async fn try_remove(
        &self,
        removed: RemoveEndpoint,
        timeout: Option<Duration>,
    ) -> Result<Revision, RouteError> {
        let mut endpoints = Vec::new();
        for store in names::stores_of_removal(self.writable()?, &self.cluster, &removed.endpoint)? {
            let (replica, queue) = self.store(store)?;
            let content = replica.content();
            let directory = content.directory();
            let named = EndpointDirectoryLookup::new(
                &directory,
                replica,
                &self.cluster,
                &removed.endpoint,
            )?;
            for endpoint in named.endpoints(removed.rank) {
                endpoints.push((queue, endpoint));
            }
        }

        let until = self.deadline_for(timeout);
        let rank = removed.rank;
        let mut appends = Vec::new();
        for (queue, endpoint) in endpoints {
            appends
                .push(queue.append_for_caller(Command::EndpointRemoved { endpoint, rank }, until));
        }

        let mut last = Revision(0);
        for appended in join_all(appends).await {
            last = last.max(appended?);
        }
        Ok(last)
    }

    fn writable(&self) -> Result<&Replicas, RouteError> {
        if !self.are_accepted() {
            return Err(RouteError::Refusing);
        }
        Ok(&self.replicas)
    }

    /// The replica and the queue of the store at this position.
    fn store(&self, store: usize) -> Result<(&Replica, &StoreCommandQueue), RouteError> {
        let mut stores = self.replicas.iter().zip(&self.queues);
        let (replica, queue) = stores.nth(store).ok_or(RouteError::Refusing)?;
        Ok((replica, queue))
    }

    fn deadline_for(&self, timeout: Option<Duration>) -> Instant {
        Instant::now() + timeout.unwrap_or(self.deadline).min(self.deadline)
    }
}

impl RouteWriterTask {
    /// Appends queued routes and expires old ones until `stop`. Routes that were queued before
    /// `stop` are appended before this returns.
    pub fn run(self, stop: CancellationToken) -> BoxFuture<'static, ()> {
        Box::pin(async move {
            let stores = self.stores.into_iter().zip(self.replicas.iter());
            let each = stores.map(|((writer, work), replica)| {
                let expiring = expire(
                    Arc::clone(replica),
                    Arc::clone(&writer),
                    self.metrics.clone(),
                );
                let stop = stop.clone();
                async move {
                    let expiring = stop.clone().run_until_cancelled_owned(expiring);
                    futures::join!(work.run(writer, stop), expiring);
                }
            });
            join_all(each).await;
        })
    }
}

/// The average interval at which expired speculative routes are dropped. A route outlives its
/// expiry by up to about this long.
const EXPIRE_EVERY_MS: u64 = 1000;

/// Jitter spreads the scorers' commands, so that usually one of them suffices.
const EXPIRE_JITTER_MS: u64 = 500;

/// Without speculative routes, only every n-th check appends a command. Estimated routes last long,
/// and the store keeps empty route lists for a while.
const EXPIRE_IDLE_EVERY: u32 = 60;

/// How long one append may delay the next check.
const EXPIRE_TIMEOUT: Duration = Duration::from_secs(10);

/// Makes the store drop expired routes, until the future is dropped. Several scorers can safely do
/// this at once.
async fn expire(replica: Arc<Replica>, writer: Arc<dyn IndexWriter>, metrics: RouteMetrics) {
    let mut idle_checks = 0;
    loop {
        let jitter_ms = RandomState::new().hash_one(idle_checks) % EXPIRE_JITTER_MS;
        let pause_ms = EXPIRE_EVERY_MS - EXPIRE_JITTER_MS / 2 + jitter_ms;
        sleep(Duration::from_millis(pause_ms)).await;

        let routed = replica.content().routed();
        let is_due = if routed.speculative > 0 {
            idle_checks = 0;
            true
        } else {
            idle_checks += 1;
            routed.holders > 0 && idle_checks % EXPIRE_IDLE_EVERY == 0
        };
        if is_due {
            append_expiry(writer.as_ref(), &metrics).await;
        }
    }
}

/// A failure is not retried, because the next command drops the same routes.
async fn append_expiry(writer: &dyn IndexWriter, metrics: &RouteMetrics) {
    // The store's clock decides. A wrong clock here would expire the routes of all scorers.
    let until = RouteRecorded::BY_STORE;
    let commands = vec![Command::Expire { until }];
    let batch = Batch { commands };

    let result = match timeout(EXPIRE_TIMEOUT, writer.append(&batch)).await {
        Ok(Ok(_)) => "ok",
        Ok(Err(error)) => {
            tracing::debug!(%error, "routes could not be expired; tried again");
            "failed"
        }
        Err(_) => "late",
    };
    metrics.expired(result);
}
