//! Subscribes to the KV event sockets that a pool's engines advertise, and disconnects from a
//! socket once it is not advertised.

mod plan;
mod unheard_ranks;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use common_server::finding::FindingKind;
use proto_model::Endpoint;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use self::plan::{Subscription, SubscriptionPlan, left_to_others, names};
use self::unheard_ranks::ranks_unheard;
use crate::findings::FindingText;
use crate::lease::EngineOwnerLeases;
use crate::monitor::IngestorMonitor;
use crate::pool_engine::{FollowedPool, ListedPool, PoolEngine};
use crate::random::{self, HashState};
use crate::receive::ReceiveContext;
use crate::receive::dial::Redialler;
use crate::receive::queue::ConnectionEvent;
use crate::receive::resolver::PublisherResolver;
use crate::settings::IngestSettings;

/// How often the ranks that engines have are compared with those that are heard.
const RANKS_INTERVAL: Duration = Duration::from_secs(2);

pub(crate) struct PoolFollower {
    context: Arc<ReceiveContext>,
    settings: Arc<IngestSettings>,
    /// The ingestor's own sockets.
    bound: Vec<SocketAddr>,
    monitor: IngestorMonitor,
    engines: Arc<[PoolEngine]>,
    connections: HashMap<Subscription, SubscriptionTaskHandle, HashState>,
    /// The findings that are currently reported, by their subjects.
    reported: BTreeMap<FindingKind, BTreeMap<String, FindingText>>,
    /// The engines that lacked ranks at the last check. Ranks connect one after the other.
    incomplete: BTreeSet<String>,
}

struct SubscriptionTaskHandle {
    /// Where the next attempt looks for the rank.
    sockets: watch::Sender<Vec<SocketAddr>>,
    remote: watch::Receiver<Option<SocketAddr>>,
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl SubscriptionTaskHandle {
    /// A node that has left the list may be another engine's.
    fn stays_within(&self, sockets: &[SocketAddr]) -> bool {
        let remote = *self.remote.borrow();
        remote.is_none_or(|remote| sockets.contains(&remote))
    }
}

impl PoolFollower {
    pub(crate) fn new(
        context: Arc<ReceiveContext>,
        settings: Arc<IngestSettings>,
        bound: Vec<SocketAddr>,
        monitor: IngestorMonitor,
    ) -> Self {
        Self {
            context,
            settings,
            bound,
            monitor,
            engines: Arc::default(),
            connections: HashMap::default(),
            reported: BTreeMap::new(),
            incomplete: BTreeSet::new(),
        }
    }

    /// Runs until the ingestor stops.
    pub(crate) async fn run(
        mut self,
        mut pool: watch::Receiver<Option<ListedPool>>,
        mut division: watch::Receiver<EngineOwnerLeases>,
        followed: watch::Sender<Arc<FollowedPool>>,
    ) {
        let mut configured = self.context.configured.subscribe();
        let stop = self.context.stop.clone();
        let mut tick = tokio::time::interval(RANKS_INTERVAL);
        tick.set_missed_tick_behavior(tokio::time::MissedTickBehavior::Delay);

        loop {
            random::select! {
                () = stop.cancelled() => return,
                _ = tick.tick() => {
                    self.check_ranks().await;
                    continue;
                }
                Ok(()) = pool.changed() => {}
                Ok(()) = division.changed() => {}
                Ok(()) = configured.changed() => {}
            }

            let Some(ListedPool {
                engines,
                is_in_doubt,
            }) = pool.borrow_and_update().clone()
            else {
                continue;
            };

            let taken = configured.borrow_and_update().clone();
            let is_taken = |socket| taken.contains(&socket) || self.is_own(socket);
            let cluster = &self.settings.cluster;
            let left_to_others = left_to_others(&engines, cluster, &division.borrow_and_update());
            let plan = SubscriptionPlan::new(&engines, cluster, &left_to_others, is_taken);

            let replayed = plan
                .subscriptions
                .keys()
                .filter(|subscription| subscription.replay.is_some())
                .map(|subscription| subscription.publisher.clone())
                .collect();
            self.apply(plan, Arc::clone(&engines)).await;
            followed.send_replace(Arc::new(FollowedPool {
                cluster: Some(self.settings.cluster.clone()),
                engines,
                is_in_doubt,
                replayed,
                left_to_others,
            }));
        }
    }

    /// An engine on this host that connects to the ingestor names the ingestor's socket.
    fn is_own(&self, socket: SocketAddr) -> bool {
        let is_local = || std::net::UdpSocket::bind((socket.ip(), 0)).is_ok();
        self.bound
            .iter()
            .filter(|own| own.port() == socket.port())
            .any(|own| own.ip() == socket.ip() || (own.ip().is_unspecified() && is_local()))
    }

    async fn apply(&mut self, plan: SubscriptionPlan, engines: Arc<[PoolEngine]>) {
        let mut replaced = self.restarted_endpoints(&engines);
        let ended: Vec<_> = self
            .connections
            .extract_if(|subscription, connection| {
                let sockets = plan.subscriptions.get(subscription);
                !sockets.is_some_and(|sockets| connection.stays_within(sockets))
            })
            .collect();
        for (subscription, SubscriptionTaskHandle { stop, task, .. }) in ended {
            stop.cancel();
            // The driver must learn of the end before anything that follows.
            task.await.ok();
            // The events from a contested socket may have been another engine's.
            if plan.contested.contains_key(&subscription.socket) {
                replaced.insert(subscription.publisher.endpoint, None);
            }
        }

        self.engines = engines;
        for (endpoint, earlier_run_seen_at) in replaced {
            let event = ConnectionEvent::Replaced {
                endpoint,
                earlier_run_seen_at,
            };
            self.context.queue.send(event).await;
        }

        for (subscription, sockets) in plan.subscriptions {
            if let Some(connection) = self.connections.get(&subscription) {
                connection.sockets.send_replace(sockets);
            } else {
                let connection = self.connect(&subscription, sockets);
                self.connections.insert(subscription, connection);
            }
        }

        self.report(FindingKind::SharedSocket, plan::findings(plan.contested));
    }

    /// The endpoints of those `engines` that have restarted since the pool was last applied, each with
    /// a time before its restart.
    fn restarted_endpoints(&self, engines: &[PoolEngine]) -> BTreeMap<Endpoint, Option<Instant>> {
        let runs: HashMap<_, _> = self
            .engines
            .iter()
            .map(|known| (known.address, known.run))
            .collect();

        let mut endpoints = BTreeMap::new();
        for engine in engines {
            let has_restarted = runs
                .get(&engine.address)
                .is_some_and(|run| *run < engine.run);
            if has_restarted && let Some(seen_at) = engine.earlier_run_seen_at {
                for name in names(engine, engines, &self.settings.cluster) {
                    endpoints.insert(name, Some(seen_at));
                }
            }
        }
        endpoints
    }

    fn connect(
        &self,
        subscription: &Subscription,
        sockets: Vec<SocketAddr>,
    ) -> SubscriptionTaskHandle {
        let Subscription {
            publisher,
            model,
            topic,
            replay,
            snapshot,
            is_first_rank,
            ..
        } = subscription.clone();
        tracing::info!(%publisher, ?sockets, replay, "connecting to the engine's events");

        let resolver = PublisherResolver::pooled(publisher, model, topic, replay, snapshot);
        let context = Arc::clone(&self.context);
        let (sockets, current) = watch::channel(sockets);
        let stop = context.stop.child_token();
        let dialler = Redialler {
            backoff: self.settings.backoff,
            stop: stop.clone(),
            // Further ranks may be on other nodes. One finding names all that are not heard.
            reports_failures: is_first_rank,
            remote: watch::Sender::default(),
        };
        let remote = dialler.remote.subscribe();

        let task = tokio::spawn(async move {
            let sockets = || current.borrow().clone();
            dialler.stay_connected(&context, &resolver, sockets).await;
        });
        SubscriptionTaskHandle {
            sockets,
            remote,
            stop,
            task,
        }
    }

    async fn check_ranks(&mut self) {
        // Behind a service, ranks that connect to us reach different ingestors.
        let is_checked = |engine: &PoolEngine| {
            engine.ranks.len() > 1 && (self.settings.is_alone || !engine.sockets.is_empty())
        };

        let mut found = BTreeMap::new();
        if self.engines.iter().any(is_checked) {
            let views = self.monitor.publishers().await;
            let silent = self.monitor.silent_peers().await;
            found = ranks_unheard(
                &self.engines,
                is_checked,
                &self.settings.cluster,
                &views,
                &silent,
            );
        }

        // Only an engine that lacks ranks at two checks in a row is reported.
        let before = std::mem::replace(&mut self.incomplete, found.keys().cloned().collect());
        found.retain(|subject, _| before.contains(subject));
        self.report(FindingKind::RanksUnheard, found);
    }

    /// Replaces the findings of one kind.
    fn report(&mut self, kind: FindingKind, found: BTreeMap<String, FindingText>) {
        let findings = &self.context.findings;
        let before = self.reported.remove(&kind).unwrap_or_default();

        for (subject, description) in &before {
            if found.get(subject) != Some(description) {
                findings.clear(kind, subject);
            }
        }
        for (subject, description) in &found {
            if before.get(subject) != Some(description) {
                findings.add(kind, subject, || description.clone());
            }
        }

        self.reported.insert(kind, found);
    }
}
