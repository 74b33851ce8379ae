//! The store traits, implemented on Redis.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use common_server::metrics::Registry;
use futures::future::BoxFuture;
use indexer_store::{
    AppendError, Appended, IndexWatch, IndexWriter, Position, WatchStream, batch_weight,
    needs_store_time, register_state_metrics, stamped,
};
use proto_model::{Batch, Command, Revision, Rules};
use tokio_util::sync::{CancellationToken, DropGuard};

use crate::commit::CommitQueueSender;
use crate::connection::check_tls;
use crate::epoch::open;
use crate::error::ConnectError;
use crate::expiry::ExpiryClock;
use crate::follow::{StreamFollower, start_watch};
use crate::leases;
use crate::link::{MasterLink, check_commands};
use crate::master::MasterTracker;
use crate::metrics::RedisMetrics;
use crate::negotiation::{ConfigurationNegotiator, rules_in_force};
use crate::settings::RedisSettings;
use crate::stored::RedisKeyNames;

/// An index store on Redis or Valkey.
///
/// Appending needs no local state. The first watch makes this process apply the stream to its own
/// state, which then serves all watches.
#[derive(Debug)]
pub struct RedisStore {
    committer: CommitQueueSender,
    /// The link for the server's clock, the negotiation and the leases. It is separate from the committer's,
    /// because `WAIT` needs a link that no other task reconnects.
    clock: MasterLink,
    expiry: ExpiryClock,
    keys: RedisKeyNames,
    follower: StreamFollower,
    metrics: RedisMetrics,
    batch_bytes_max: usize,
    closed: CancellationToken,
    /// Dropping the store ends its tasks.
    _closes: DropGuard,
}

impl RedisStore {
    /// Checks the server, and opens the history under the prefix, or
    /// begins one.
    ///
    /// # Errors
    /// If the server is unsuitable or unreachable.
    pub fn connect(settings: RedisSettings) -> BoxFuture<'static, Result<Arc<Self>, ConnectError>> {
        Box::pin(async move {
            check_tls(&settings).await?;
            let settings = Arc::new(settings);
            let keys = RedisKeyNames::new(&settings.prefix);

            let master = MasterTracker::follow(&settings);
            let new_link =
                || MasterLink::new(Arc::clone(&settings), master.clone(), Duration::ZERO);
            let link = new_link();
            let clock = new_link();

            check_commands(&link, &keys).await?;
            let opened = open(&link, &keys, Revision(0)).await?;
            if !link.server().await?.append_only_file {
                tracing::warn!(
                    "Redis has no append-only file: after a restart it is as old as its last snapshot, and the engines' latest events are asked for again or said to be lost; set appendonly yes"
                );
            }

            let closed = CancellationToken::new();
            let metrics = RedisMetrics::default();
            metrics.opened(&opened);
            metrics.stream(opened.total, opened.checkpoint.total);

            let follower = StreamFollower::new(
                Arc::clone(&settings),
                master,
                metrics.clone(),
                closed.clone(),
            );

            let mut negotiator = ConfigurationNegotiator::new(
                Arc::clone(&settings),
                clock.clone(),
                follower.clone(),
                metrics.clone(),
            );
            negotiator.negotiate().await;
            tokio::spawn(negotiator.run(closed.clone()));

            let committer = CommitQueueSender::start(
                Arc::clone(&settings),
                opened,
                link,
                follower.clone(),
                metrics.clone(),
                closed.clone(),
            );

            Ok(Arc::new(Self {
                committer,
                clock,
                expiry: ExpiryClock::default(),
                keys,
                follower,
                metrics,
                batch_bytes_max: settings.batch_bytes_max,
                _closes: closed.clone().drop_guard(),
                closed,
            }))
        })
    }

    /// Lists the store's metrics, named `kvatlas_store_*`.
    pub fn register(&self, registry: &mut Registry) {
        registry.include(&self.metrics.registry);

        let status = self.follower.status();
        register_state_metrics(registry, move || status.borrow().watched.clone());
    }

    /// Commits a batch that has the store's time.
    async fn commit(&self, batch: &Batch) -> Result<Appended, AppendError> {
        let mut appended = self.committer.append(batch).await?;
        if let Some(renewal) = batch.renewal() {
            appended.leases = Some(leases::renew(&self.clock, &self.keys, renewal).await?);
        }
        Ok(appended)
    }

    /// Refuses further batches and ends all watches. Returns at once, because acknowledged batches
    /// are already in Redis.
    pub fn close(&self) {
        self.closed.cancel();
    }
}

#[async_trait]
impl IndexWriter for RedisStore {
    async fn append(&self, batch: &Batch) -> Result<Appended, AppendError> {
        let bytes = batch_weight(batch);
        let limit = self.batch_bytes_max;
        if bytes > limit {
            return Err(AppendError::TooLarge { bytes, limit });
        }

        let needed = batch.rules_needed();
        if needed > Rules::FIRST && needed > rules_in_force(&self.clock, &self.keys).await? {
            return Err(AppendError::awaiting_rules());
        }

        let started_at = tokio::time::Instant::now();
        let appended = if needs_store_time(batch) {
            // Use the server's clock, because the writers' clocks differ.
            let mut now = self.clock.server().await?.now();
            if let [Command::Expire { .. }] = batch.commands[..] {
                now = self.expiry.until(now);
            }
            self.commit(&stamped(batch, || now)).await
        } else {
            self.commit(batch).await
        };

        let seconds = started_at.elapsed().as_secs_f64();
        self.metrics.append_seconds.observe(seconds);
        appended
    }
}

impl IndexWatch for RedisStore {
    fn watch_from(&self, after: Option<Position>) -> WatchStream {
        start_watch(self.follower.clone(), after)
    }

    fn is_loading(&self) -> bool {
        self.follower.is_loading()
    }
}
