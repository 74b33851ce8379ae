//! Recognizes idle engines that have connected anew, as all do when their ingestor stops.
//!
//! Such an engine is named only by its next message. Until then, the silent connections from its IP
//! address stand for it, if they are enough for all unheard publishers with that address. The lease
//! lists the publisher as heard once one of these shows that the store is up to date:
//!
//! - The engine's replay ends with the store's newest message.
//! - Without a replay: its last ingestor's final renewal vouches for it, and the connections came sooner
//!   after that than an engine can restart. libzmq would have delivered any message since.
//!
//! The connections may yet be those of a neighbour that has never published. So the publisher is given
//! up if another ingestor keeps it in its lease.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use indexer_store::IndexWriter;
use proto_model::Publisher;
use tokio::time::Instant;

use super::Publishers;
use super::connections::OpenConnection;
use crate::append::cursors;
use crate::lease::{HEARD_WITHIN, Standing};
use crate::receive::queue::ConnectionId;
use crate::receive::resolver::{ip_of, replay_address};
use crate::zmtp::Dialler;

/// How long a publisher that was not recognized waits for its next check.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// The publishers that may be behind silent connections.
#[derive(Debug, Default)]
pub(super) struct IdleEngines {
    by_publisher: BTreeMap<Publisher, IdleEngine>,
}

#[derive(Debug)]
struct IdleEngine {
    /// One of them is the publisher's.
    connections: Vec<ConnectionId>,
    found_at: Instant,
    phase: IdlePhase,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum IdlePhase {
    Checking,
    /// No other ingestor's lease named the publisher at `undisputed_at`.
    Heard {
        undisputed_at: Instant,
    },
    Failed,
    Disputed,
}

/// Whether the store has all messages of an idle engine.
pub(crate) struct IdleCheck {
    publisher: Publisher,
    found_at: Instant,
    is_up_to_date: bool,
}

impl Publishers {
    /// Returns the checks to run, at most `limit`. Their results go to [`Self::idle_checked`].
    pub(crate) fn find_idle(
        &mut self,
        store: &Arc<dyn IndexWriter>,
        limit: usize,
    ) -> Vec<BoxFuture<'static, IdleCheck>> {
        let now = Instant::now();
        self.review_idle(now);

        let mut checks = Vec::new();
        for (publisher, connections) in self.idle_candidates(limit) {
            let checking = self.check_idle(&publisher, &connections, store);
            let engine = IdleEngine {
                connections,
                found_at: now,
                phase: IdlePhase::Checking,
            };
            self.idle.by_publisher.insert(publisher.clone(), engine);

            let check: BoxFuture<'static, IdleCheck> = Box::pin(async move {
                IdleCheck {
                    publisher,
                    found_at: now,
                    is_up_to_date: checking.await,
                }
            });
            checks.push(check);
        }
        checks
    }

    pub(crate) fn idle_checked(&mut self, check: &IdleCheck) {
        let engine = self.idle.by_publisher.get_mut(&check.publisher);
        let Some(engine) = engine.filter(|engine| engine.found_at == check.found_at) else {
            return;
        };

        if check.is_up_to_date {
            engine.phase = IdlePhase::Heard {
                undisputed_at: Instant::now(),
            };
            self.want_renewal();
        } else {
            engine.phase = IdlePhase::Failed;
        }
    }

    /// The publishers that are heard through silent connections.
    pub(crate) fn heard_idle(&self) -> Vec<Publisher> {
        let standings = self.idle.standings(&self.connections);
        standings
            .map(|standing| standing.publisher.clone())
            .collect()
    }

    /// Drops the idle engines for which `has_ended` is true. They can be found again.
    pub(super) fn end_idle(&mut self, has_ended: impl Fn(&Publisher, &[ConnectionId]) -> bool) {
        self.idle.by_publisher.retain(|publisher, engine| {
            let ends = has_ended(publisher, &engine.connections);
            if ends && engine.is_heard() {
                self.lease.stop_hearing(publisher, Instant::now());
                self.wants_renewal = true;
            }
            !ends
        });
    }

    /// The connection has named its publisher, so it stands for no other. Returns the time up to which
    /// the publisher was heard while it was idle.
    pub(super) fn identified(
        &mut self,
        connection: ConnectionId,
        publisher: &Publisher,
    ) -> Option<Instant> {
        let named = self.idle.by_publisher.remove(publisher);
        for engine in self.idle.by_publisher.values_mut() {
            engine.connections.retain(|other| *other != connection);
        }
        self.end_idle(|_, connections| connections.is_empty());

        named
            .filter(IdleEngine::is_heard)?
            .heard_at(&self.connections)
    }

    fn review_idle(&mut self, now: Instant) {
        let engines = &mut self.idle.by_publisher;
        engines.retain(|_, engine| {
            engine.phase != IdlePhase::Failed || now - engine.found_at < RETRY_AFTER
        });

        for (publisher, engine) in engines {
            let IdlePhase::Heard { undisputed_at } = &mut engine.phase else {
                continue;
            };

            // An ingestor that has only adopted the publisher releases it within a few renewals.
            if !self.lease.is_named_elsewhere(publisher) {
                *undisputed_at = now;
            } else if now - *undisputed_at > HEARD_WITHIN {
                engine.phase = IdlePhase::Disputed;
                self.lease.stop_hearing(publisher, now);
            }
        }
    }

    /// Unheard publishers that have had no check, each with the silent connections from its host.
    fn idle_candidates(&self, limit: usize) -> Vec<(Publisher, Vec<ConnectionId>)> {
        let mut silent: HashMap<IpAddr, Vec<ConnectionId>> = HashMap::new();
        for (connection, open) in &self.connections {
            if connection.dialler == Dialler::Engine && open.publishers.is_empty() {
                silent
                    .entry(connection.remote)
                    .or_default()
                    .push(*connection);
            }
        }
        if silent.is_empty() {
            return Vec::new();
        }

        let mut unheard: BTreeMap<IpAddr, BTreeSet<&Publisher>> = BTreeMap::new();
        for publisher in self.lease.abandoned().chain(self.idle.by_publisher.keys()) {
            let known = self.known.get(publisher);
            let is_connected = known.is_some_and(|known| !known.connections.is_empty());
            if !is_connected && let Some(host) = ip_of(&publisher.endpoint) {
                unheard.entry(host).or_default().insert(publisher);
            }
        }

        let mut candidates = Vec::new();
        for (host, publishers) in unheard {
            let Some(connections) = silent
                .get(&host)
                .filter(|all| all.len() >= publishers.len())
            else {
                continue;
            };
            for publisher in publishers {
                if candidates.len() < limit && !self.idle.by_publisher.contains_key(publisher) {
                    candidates.push((publisher.clone(), connections.clone()));
                }
            }
        }
        candidates
    }

    fn check_idle(
        &self,
        publisher: &Publisher,
        connections: &[ConnectionId],
        store: &Arc<dyn IndexWriter>,
    ) -> BoxFuture<'static, bool> {
        let port = self.settings.replay_port;
        let Some(address) =
            port.and_then(|port| replay_address(&publisher.endpoint, port, publisher.rank.0))
        else {
            let follows_handover = |connection: &ConnectionId| {
                let opened_at = self
                    .connections
                    .get(connection)
                    .and_then(|open| open.opened_at);
                opened_at.is_some_and(|time| self.lease.follows_handover(publisher, time))
            };
            let is_up_to_date =
                !self.known.contains_key(publisher) && connections.iter().all(follows_handover);
            return Box::pin(std::future::ready(is_up_to_date));
        };

        let replayer = self.replayer.clone();
        let publisher = publisher.clone();
        let store = Arc::clone(store);
        Box::pin(async move {
            let read = cursors(vec![publisher.clone()], &*store).await;
            let Some(cursor) = read.ok().and_then(|mut all| all.pop()).flatten() else {
                return false;
            };
            replayer
                .ends_at(Arc::new(publisher), &address, cursor)
                .await
        })
    }
}

impl IdleEngines {
    pub(super) fn hears(&self, publisher: &Publisher) -> bool {
        self.by_publisher
            .get(publisher)
            .is_some_and(IdleEngine::is_heard)
    }

    pub(super) fn standings<'a>(
        &'a self,
        open: &'a HashMap<ConnectionId, OpenConnection>,
    ) -> impl Iterator<Item = Standing<'a>> {
        let heard = self
            .by_publisher
            .iter()
            .filter(|(_, engine)| engine.is_heard());
        heard.map(move |(publisher, engine)| Standing {
            publisher,
            heard_at: engine.heard_at(open),
            is_connected: true,
            is_dialled: false,
        })
    }
}

impl IdleEngine {
    /// The oldest sign of life of its connections.
    fn heard_at(&self, open: &HashMap<ConnectionId, OpenConnection>) -> Option<Instant> {
        let signs = self
            .connections
            .iter()
            .map(|connection| open.get(connection)?.alive_at);
        signs.min().flatten()
    }

    fn is_heard(&self) -> bool {
        matches!(self.phase, IdlePhase::Heard { .. })
    }
}
