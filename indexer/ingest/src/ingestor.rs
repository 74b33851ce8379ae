//! Starting, watching and stopping an ingestor.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use common_server::config::ValidationErrors;
use common_server::metrics::Registry;
use futures::future::BoxFuture;
use indexer_store::IndexWriter;
use proto_model::{EndpointError, IngestorId};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::address::{AddressError, TcpAddress};
use crate::append::StoreHealth;
use crate::driver::{DriverReceivers, IngestDriver};
use crate::findings::Findings;
use crate::lease::EngineOwnerLeases;
use crate::metrics::IngestMetrics;
use crate::monitor::IngestorMonitor;
use crate::pool::PoolFollower;
use crate::publishers::{PublisherStatusSnapshot, Publishers};
use crate::receive::dial::{DialTarget, dial_engines};
use crate::receive::queue::QueueSender;
use crate::receive::resolver::PublisherResolver;
use crate::receive::senders::Senders;
use crate::receive::{ReceiveContext, accept_engines};
use crate::replay::Replayer;
use crate::settings::IngestSettings;
use crate::translate::models::hash_rules;
use crate::translate::{
    HashSettingsProbe, OffloadedLimits, PayloadDecodeSettings, TranslateContext,
};
use crate::zmtp::{MessageLimits, SharedMemoryBudget};
use crate::{decode, random};

/// Capacity of the channel from monitors to the driver.
const MONITOR_REQUESTS: usize = 16;

/// How long an ingestor that stops goes on hearing its engines, while others take them over.
const HANDOVER_TIME: Duration = Duration::from_secs(5);

/// Why an ingestor did not start.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    #[error(transparent)]
    Settings(#[from] ValidationErrors),
    #[error(transparent)]
    Address(#[from] AddressError),
    #[error(transparent)]
    Endpoint(#[from] EndpointError),
    #[error("cannot bind {address}; is the port taken by another process?")]
    Bind {
        address: TcpAddress,
        #[source]
        source: std::io::Error,
    },
}

/// A running ingestor. Dropping it stops it without draining; see
/// [`Ingestor::shutdown`].
#[derive(Debug)]
pub struct Ingestor {
    bound: Vec<SocketAddr>,
    monitor: IngestorMonitor,
    health: Arc<StoreHealth>,
    stop: CancellationToken,
    driver: JoinHandle<()>,
    tasks: TaskTracker,
}

impl Ingestor {
    /// Binds all sockets, then starts receiving. An unreachable engine is not an error: the
    /// ingestor keeps reconnecting.
    pub fn start(
        config: IngestSettings,
        writer: Arc<dyn IndexWriter>,
        registry: &mut Registry,
    ) -> BoxFuture<'_, Result<Self, StartError>> {
        Box::pin(async move {
            let mut errors = ValidationErrors::new();
            errors.below("ingest", |errors| config.validate(true, errors));
            errors.into_result()?;

            let metrics = IngestMetrics::register(registry);
            let findings = Findings::new(config.findings_per_kind(), metrics.findings.clone());
            let stop = CancellationToken::new();
            let tasks = TaskTracker::new();

            // The connections' tasks fill the queue.
            let (queue, inbound) = QueueSender::new(&config, &metrics);
            let payloads = payload_settings(&config);
            let keep_originals = Arc::clone(&payloads.keep_originals);
            let (following, followed) = watch::channel(Arc::default());
            let receive = Arc::new(ReceiveContext {
                queue,
                senders: Senders::new(&config, followed.clone()),
                metrics: metrics.clone(),
                findings: findings.clone(),
                payloads: payloads.clone(),
                limits: MessageLimits::new(config.message_bytes),
                receiving: SharedMemoryBudget::new(config.queue_budget()),
                stop: stop.clone(),
                connections: AtomicU64::new(0),
                configured: watch::Sender::default(),
            });
            let bound = listen(&config, &receive, &tasks).await?;
            dial(&config, &receive, &tasks)?;

            // The driver empties the queue into the store.
            let (replayer, replayed) =
                Replayer::new(&config, payloads, tasks.clone(), stop.clone());
            let (requests, monitor) = mpsc::channel(MONITOR_REQUESTS);
            let health = Arc::new(StoreHealth::default());
            let context = translate_context(&config, &findings, &metrics);
            let config = Arc::new(config);
            let (division, divided) = watch::channel(EngineOwnerLeases::default());
            let id = IngestorId::from_random(random::number());
            let driver = IngestDriver::new(
                Arc::clone(&config),
                writer,
                metrics,
                Arc::clone(&health),
                stop.clone(),
                Publishers::new(id, Arc::clone(&config), context, replayer),
                division,
            );
            let driver = tokio::spawn(driver.run(DriverReceivers {
                inbound,
                replayed,
                monitor,
            }));

            // The pool's follower connects to the engines that `IngestorMonitor::follow` names.
            let (listed, pool) = watch::channel(None);
            let monitor = IngestorMonitor {
                findings,
                requests,
                listed,
                followed,
                division: divided.clone(),
                keep_originals,
            };
            let follower = PoolFollower::new(receive, config, bound.clone(), monitor.clone());
            tasks.spawn(follower.run(pool, divided, following));

            Ok(Self {
                bound,
                monitor,
                health,
                stop,
                driver,
                tasks,
            })
        })
    }

    /// The addresses of the bound sockets, in the order of the configuration and its ranks. Port 0
    /// is replaced by the port that the system chose.
    #[must_use]
    pub fn bound_addresses(&self) -> &[SocketAddr] {
        &self.bound
    }

    /// Whether the ingestor receives messages and the store accepts batches.
    #[must_use]
    pub fn ready(&self) -> bool {
        !self.driver.is_finished()
            && !self.stop.is_cancelled()
            && !self.health.closed.load(Ordering::Relaxed)
            && self.health.retrying.load(Ordering::Relaxed) == 0
    }

    #[must_use]
    pub fn monitor(&self) -> IngestorMonitor {
        self.monitor.clone()
    }

    #[must_use]
    pub fn findings(&self) -> &Findings {
        self.monitor.findings()
    }

    /// As [`IngestorMonitor::publishers`].
    pub async fn publishers(&self) -> Vec<PublisherStatusSnapshot> {
        self.monitor.publishers().await
    }

    /// Whether the driver ended without being stopped. That is a bug, and nothing is ingested any
    /// more.
    #[must_use]
    pub fn broken(&self) -> bool {
        self.driver.is_finished() && !self.stop.is_cancelled()
    }

    /// Lets other ingestors take over, stops reading, and appends the messages already read. Messages
    /// that are not appended within `limit` are dropped; the engines can still replay them. Returns
    /// whether everything was appended.
    pub async fn shutdown(mut self, limit: Duration) -> bool {
        let began = tokio::time::Instant::now();
        if self.ready() {
            let handover = self.monitor.hand_over();
            let handover_limit = HANDOVER_TIME.min(limit / 2);
            tokio::time::timeout(handover_limit, handover).await.ok();
        }

        let limit = limit.saturating_sub(began.elapsed());
        self.stop.cancel();
        self.tasks.close();
        let ended = tokio::time::timeout(limit, &mut self.driver).await;
        self.driver.abort();
        // A driver that panicked has drained nothing.
        matches!(ended, Ok(Ok(()))) && !self.health.closed.load(Ordering::Relaxed)
    }
}

impl Drop for Ingestor {
    fn drop(&mut self) {
        self.stop.cancel();
        self.driver.abort();
    }
}

fn payload_settings(config: &IngestSettings) -> PayloadDecodeSettings {
    PayloadDecodeSettings {
        limits: decode::DecodeLimits {
            payload_bytes: config.message_bytes,
            ..Default::default()
        },
        keep_originals: Arc::new(AtomicBool::new(!hash_rules(&config.models).is_empty())),
    }
}

fn translate_context(
    config: &IngestSettings,
    findings: &Findings,
    metrics: &IngestMetrics,
) -> TranslateContext {
    let probe = HashSettingsProbe::new(hash_rules(&config.models));
    let offloaded = OffloadedLimits::new(config.medium_lifetimes, config.offloaded_budget());
    let mut context = TranslateContext::new(findings.clone(), metrics.clone(), probe, offloaded);
    context.is_cpu_tier_shared = config.is_cpu_tier_shared;
    context
}

async fn listen(
    config: &IngestSettings,
    context: &Arc<ReceiveContext>,
    tasks: &TaskTracker,
) -> Result<Vec<SocketAddr>, StartError> {
    let mut bound = Vec::new();
    for bind in &config.bind {
        for rank in 0..bind.ranks {
            let address = bind.address.parse::<TcpAddress>()?.for_rank(rank)?;
            let failed = |source| StartError::Bind {
                address: address.clone(),
                source,
            };
            let listener = address.bind().await.map_err(failed)?;
            bound.push(listener.local_addr().map_err(failed)?);

            let resolver = PublisherResolver::bound(bind, config, rank)?;
            tasks.spawn(accept_engines(
                Arc::clone(context),
                listener,
                Arc::new(resolver),
                config.connections,
                tasks.clone(),
            ));
        }
    }
    Ok(bound)
}

fn dial(
    config: &IngestSettings,
    context: &Arc<ReceiveContext>,
    tasks: &TaskTracker,
) -> Result<(), StartError> {
    for connect in &config.connect {
        for rank in 0..connect.ranks {
            let of_rank = |text: &str| text.parse::<TcpAddress>()?.for_rank(rank);
            let address = of_rank(&connect.address)?;
            let replay = connect.replay.as_deref().map(of_rank).transpose()?;

            let target = DialTarget {
                address,
                resolver: PublisherResolver::connected(connect, config, rank, replay)?,
                backoff: config.backoff,
            };
            tasks.spawn(dial_engines(Arc::clone(context), target, tasks.clone()));
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use indexer_store::{EmbeddedSettings, EmbeddedStore};

    use super::*;
    use crate::BindSettings;

    #[tokio::test]
    async fn ingestor_with_dead_driver_is_broken_and_fails_shutdown() {
        let config = IngestSettings {
            bind: vec![BindSettings::new("tcp://127.0.0.1:0")],
            ..IngestSettings::default()
        };
        let store = Arc::new(EmbeddedStore::in_memory(EmbeddedSettings::default()));
        let started = Ingestor::start(config, store, &mut Registry::default()).await;
        let ingestor = started.expect("starts");
        assert!(ingestor.ready() && !ingestor.broken());

        ingestor.driver.abort();
        while !ingestor.driver.is_finished() {
            tokio::task::yield_now().await;
        }

        assert!(ingestor.broken() && !ingestor.ready());
        assert!(ingestor.publishers().await.is_empty());
        assert!(!ingestor.shutdown(Duration::from_secs(60)).await);
    }
}
