//! The queries to each engine: a scrape of its metrics several times a second, and a check of its
//! models and health every 2 s.
//!
//! Each engine has tasks and connections of its own, so that silent engines delay no others.
//!
//! A client's request never queries an engine through the monitor. It can only wake one of these
//! tasks, and each task keeps its own limit:
//!
//! | a request calls | the task | at most |
//! |---|---|---|
//! | [`Engines::relist`] | lists the models of all engines | 5 times and 1,000 engines a second |
//! | [`Engines::find_woken`], [`Engines::poll_sleeping`] | polls the sleeping engines | the same |
//! | [`Engine::check_soon`] | checks that engine | 5 times a second |
//! | [`Engine::rank_refused`], [`Engine::rank_may_be_refused`] | asks that engine for its identity and ranks | once in 5 s |
//! | [`Engine::refuses_fetches_at`] | probes that engine's P2P ports | once for each new port |

mod check;
mod connector;
mod generation;
mod p2p_ports;
mod pace;
mod rank_count;
mod reach;
mod relist;
mod scrape;
mod sharing;
mod tls;
mod waking;

use std::io::ErrorKind;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use common_engine::{EngineCallError, EngineClient, EngineResponse};
use futures::future::BoxFuture;
use hashbrown::HashMap;
use tokio::time::{Instant, sleep};
use tokio_util::task::AbortOnDropHandle;

pub(crate) use self::p2p_ports::P2pPortReachability;
pub use self::pace::InFlightLoadSource;
pub(crate) use self::pace::ScrapePace;
pub(crate) use self::rank_count::RankCount;
pub(crate) use self::relist::RelistQueue;
use self::scrape::Scraper;
pub use self::sharing::SampleExchange;
pub(crate) use self::sharing::ScrapeSharingState;
pub use self::waking::AsleepAwakeEngineCounts;
pub(crate) use self::waking::{EarlyPollTrigger, WakePollRoundCounters};
use crate::health::Health;
use crate::{Engine, Engines};

/// How often engines are judged without a new observation.
const JUDGE_INTERVAL: Duration = Duration::from_millis(250);
/// Changes within this time are published together.
const PUBLISH_GAP: Duration = Duration::from_millis(20);

/// The shortest time between two polls of one kind, however often requests ask for one.
const GAP_MIN: Duration = Duration::from_millis(200);
/// The gap grows with the engines that are polled together, so that they get at most a thousand polls a second.
const GAP_PER_ENGINE: Duration = Duration::from_millis(1);

/// Other failures to connect, such as a lack of file descriptors, say nothing about open connections.
const REMOTE_ERRORS: [ErrorKind; 5] = [
    ErrorKind::ConnectionRefused,
    ErrorKind::ConnectionReset,
    ErrorKind::TimedOut,
    ErrorKind::HostUnreachable,
    ErrorKind::NetworkUnreachable,
];

impl Engines {
    /// Queries the engines until the future is dropped. Continues with the last view if the pool's
    /// source stops.
    pub fn run(self: Arc<Self>) -> BoxFuture<'static, ()> {
        self.shared.is_polled.store(true, Relaxed);
        self.shared.next_generation();

        Box::pin(async move {
            tokio::join!(
                self.poll_each_engine(),
                self.judge_periodically(),
                self.publish_changes(),
                self.serve_relists(),
                self.serve_wake_rounds(),
                self.keep_verifying_reach(),
                self.keep_confirming_adapters(),
                self.report_findings(),
            );
        })
    }

    /// Keeps one task running for each engine of the pool. The task of an engine that has left runs
    /// until its last request ends.
    async fn poll_each_engine(&self) {
        let mut pool = self.pool.clone();
        let mut tasks = HashMap::<_, (Arc<Engine>, _)>::new();
        let mut departed = Vec::new();
        loop {
            let snapshot = self.current();
            let removed = tasks.extract_if(|_, (engine, _)| engine.is_removed.load(Relaxed));
            departed.extend(removed.map(|(_, polled)| polled));
            departed.retain(|(engine, _)| engine.needs_polling());

            for engine in snapshot.all() {
                tasks.entry(engine.id).or_insert_with(|| {
                    let task = tokio::spawn(Arc::clone(engine).poll());
                    (Arc::clone(engine), AbortOnDropHandle::new(task))
                });
            }

            tokio::select! {
                Ok(()) = pool.changed() => {}
                () = sleep(JUDGE_INTERVAL), if !departed.is_empty() => {}
                else => std::future::pending::<()>().await,
            }
        }
    }

    /// Time alone can change a verdict: an engine stalls, or a half-open probe becomes due.
    async fn judge_periodically(&self) {
        loop {
            sleep(JUDGE_INTERVAL).await;
            for engine in self.current().all() {
                engine.observe(|_, _| ());
            }
            self.judge_paths();
        }
    }

    async fn publish_changes(&self) {
        loop {
            self.shared.description_changes.notified().await;
            self.publish();
            sleep(PUBLISH_GAP).await;
        }
    }
}

impl Engine {
    async fn poll(self: Arc<Self>) {
        if let Some(peer) = self.peer() {
            return Box::pin(self.poll_peer(peer)).await;
        }

        // The first scrape comes alone, because the metrics tell the kind of engine, and so which
        // routes are checked.
        let mut scraper = Scraper::new(&self);
        scraper.scrape().await;

        tokio::join!(
            scraper.run(),
            self.keep_checking(),
            self.check_generation_when_asked(),
            self.keep_adapters_loaded(),
            self.watch_prompts_elsewhere(),
            self.watch_p2p_ports(),
            self.watch_connector()
        );
    }

    /// A `GET` whose outcome counts for whether the engine answers.
    pub(crate) async fn query(
        &self,
        client: &EngineClient,
        path: &str,
        timeout: Duration,
    ) -> Result<EngineResponse, EngineCallError> {
        // A URL cannot have the zone of an IPv6 address.
        if matches!(self.id.address, SocketAddr::V6(address) if address.scope_id() != 0) {
            return Err(EngineCallError::Address);
        }

        let sent_at = Instant::now();
        let delay = self.longest_delay();
        let answer = client.get(path, timeout).await;

        match &answer {
            Err(EngineCallError::Connect(error)) => {
                let is_refused = error.kind() == ErrorKind::ConnectionRefused;
                let mut process = self.process.lock();
                process.was_refused |= is_refused;
                process.identified_at = None;
                if is_refused {
                    process.forget_served_name();
                }
                drop(process);
                if is_refused {
                    self.outdate_list();
                }
                self.note_tls_error(error);

                // A gateway or a peer that has closed its port still finishes its requests.
                if is_refused && self.is_gateway.load(Relaxed) {
                    self.observe(Health::gateway_drains);
                } else if self.peer().is_none() && REMOTE_ERRORS.contains(&error.kind()) {
                    self.observe(|health, now| health.reachability.port_closed(now));
                } else {
                    self.observe(|health, _| health.reachability.unreachable());
                }
            }
            Err(EngineCallError::TimedOut { .. } | EngineCallError::Head(_)) => {
                self.observe(|health, _| health.reachability.unanswered(sent_at, delay));
            }
            _ => {}
        }
        answer
    }
}
