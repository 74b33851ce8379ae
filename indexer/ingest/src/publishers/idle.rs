//! Keeps idle engines in the lease after they reconnect, as all engines do when their ingestor stops.
//!
//! A new connection does not say which publisher it belongs to. Only its first message does, and an idle
//! engine sends none. Such a connection is *silent*.
//!
//! Silent connections are therefore matched to unheard publishers by IP address. An address must have at
//! least as many silent connections as unheard publishers. The lease lists a matched publisher as heard
//! once one of two checks shows that the store has all its messages:
//!
//! - With a replay socket: the engine's replay ends with the store's newest message.
//! - Without one: the previous ingestor heard the publisher in its final lease renewal, and the
//!   connections opened too soon after that for an engine restart. libzmq would have delivered any later
//!   message.
//!
//! The publisher then stays heard for as long as its cursor does not move.
//!
//! A match can be wrong, because the connections may belong to another engine at that address which has
//! never published. So the publisher is dropped from this lease if another ingestor's lease keeps
//! naming it.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures::future::BoxFuture;
use indexer_store::IndexWriter;
use proto_model::{Cursor, Publisher};
use tokio::time::Instant;

use super::connections::OpenConnection;
use super::{PendingCursorCheck, Publishers};
use crate::append::cursors;
use crate::lease::{HEARD_WITHIN, PublisherFreshness};
use crate::order::has_same_messages;
use crate::receive::queue::ConnectionId;
use crate::receive::resolver::{ip_of, replay_address};
use crate::zmtp::ConnectingSide;

/// How long a publisher waits for its next check after a failed one.
const RETRY_AFTER: Duration = Duration::from_secs(30);

/// The publishers that are matched to silent connections.
#[derive(Debug, Default)]
pub(super) struct IdleEngines {
    by_publisher: BTreeMap<Publisher, IdleEngine>,
}

#[derive(Debug)]
struct IdleEngine {
    /// The silent connections from the publisher's IP address. Which one is the publisher's is unknown.
    connections: Vec<ConnectionId>,
    /// When the match was made. It tells the current check's result from that of an earlier match.
    matched_at: Instant,
    /// The newest sign of life from before the cursor was last read.
    confirmed_at: Option<Instant>,
    phase: IdleCheckStatus,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum IdleCheckStatus {
    Checking,
    /// The check has passed. `undisputed_at` is the last time that no other lease named the publisher.
    Heard {
        undisputed_at: Instant,
        cursor: Cursor,
    },
    /// The check has failed, and is repeated after [`RETRY_AFTER`].
    Failed,
    /// Another ingestor's lease has named the publisher for longer than [`HEARD_WITHIN`].
    Disputed,
}

/// The result of a check: whether the store has all messages of an idle engine.
pub(crate) struct IdleCursorCheckResult {
    publisher: Publisher,
    matched_at: Instant,
    /// `None` unless the store is up to date.
    cursor: Option<Cursor>,
}

impl Publishers {
    /// Matches at most `limit` publishers to silent connections, and returns a check for each. The caller
    /// runs the checks, and passes their results to [`Self::finish_idle_check`].
    pub(crate) fn start_idle_checks(
        &mut self,
        store: &Arc<dyn IndexWriter>,
        limit: usize,
    ) -> Vec<BoxFuture<'static, IdleCursorCheckResult>> {
        let now = Instant::now();
        self.expire_idle_matches(now);

        let mut checks = Vec::new();
        for (publisher, connections) in self.idle_candidates(limit) {
            let checking = self.check_idle(&publisher, &connections, store);
            let engine = IdleEngine {
                confirmed_at: alive_at(&connections, &self.connections),
                connections,
                matched_at: now,
                phase: IdleCheckStatus::Checking,
            };
            self.idle.by_publisher.insert(publisher.clone(), engine);

            let check: BoxFuture<'static, IdleCursorCheckResult> = Box::pin(async move {
                IdleCursorCheckResult {
                    publisher,
                    matched_at: now,
                    cursor: checking.await,
                }
            });
            checks.push(check);
        }
        checks
    }

    pub(crate) fn finish_idle_check(&mut self, check: &IdleCursorCheckResult) {
        let engine = self.idle.by_publisher.get_mut(&check.publisher);
        let Some(engine) = engine.filter(|engine| engine.matched_at == check.matched_at) else {
            return;
        };

        if let Some(cursor) = check.cursor {
            engine.phase = IdleCheckStatus::Heard {
                undisputed_at: Instant::now(),
                cursor,
            };
            self.want_renewal();
        } else {
            engine.phase = IdleCheckStatus::Failed;
        }
    }

    /// Takes the cursor that the store has for a matched publisher.
    pub(super) fn confirm_idle_match(
        &mut self,
        check: &PendingCursorCheck,
        stored: Option<Cursor>,
    ) {
        let Some(engine) = self.idle.by_publisher.get_mut(&*check.publisher) else {
            return;
        };

        if has_same_messages(stored, engine.cursor()) {
            engine.confirmed_at = engine.confirmed_at.max(Some(check.alive_at));
        } else {
            engine.phase = IdleCheckStatus::Failed;
            engine.matched_at = Instant::now();
            self.lease.stop_hearing(&check.publisher, Instant::now());
            self.want_renewal();
        }
    }

    /// The publishers that are heard through silent connections.
    pub(crate) fn heard_idle_publishers(&self) -> Vec<Publisher> {
        let statuses = self.idle.statuses(&self.connections);
        statuses.map(|status| status.publisher.clone()).collect()
    }

    /// Drops the idle engines for which `has_ended` is true. They can be matched again.
    pub(super) fn drop_idle_matches(
        &mut self,
        has_ended: impl Fn(&Publisher, &[ConnectionId]) -> bool,
    ) {
        self.idle.by_publisher.retain(|publisher, engine| {
            let ends = has_ended(publisher, &engine.connections);
            if ends && engine.is_heard() {
                self.lease.stop_hearing(publisher, Instant::now());
                self.wants_renewal = true;
            }
            !ends
        });
    }

    /// Removes a connection from all matches, because its first message has named its publisher.
    /// Returns the time up to which that publisher was heard while it was idle.
    pub(super) fn identify_connection(
        &mut self,
        connection: ConnectionId,
        publisher: &Publisher,
    ) -> Option<Instant> {
        let named = self.idle.by_publisher.remove(publisher);
        for engine in self.idle.by_publisher.values_mut() {
            engine.connections.retain(|other| *other != connection);
        }
        self.drop_idle_matches(|_, connections| connections.is_empty());

        named.filter(IdleEngine::is_heard)?.confirmed_at
    }

    /// Forgets failed checks that are due again, and stops hearing disputed publishers.
    fn expire_idle_matches(&mut self, now: Instant) {
        let engines = &mut self.idle.by_publisher;
        engines.retain(|_, engine| {
            engine.phase != IdleCheckStatus::Failed || now - engine.matched_at < RETRY_AFTER
        });

        for (publisher, engine) in engines {
            let IdleCheckStatus::Heard { undisputed_at, .. } = &mut engine.phase else {
                continue;
            };

            // An ingestor that has only adopted the publisher releases it within a few renewals.
            if !self.lease.is_named_elsewhere(publisher) {
                *undisputed_at = now;
            } else if now - *undisputed_at > HEARD_WITHIN {
                engine.phase = IdleCheckStatus::Disputed;
                self.lease.stop_hearing(publisher, now);
            }
        }
    }

    /// Unheard publishers that have had no check, each with the silent connections from its host.
    fn idle_candidates(&self, limit: usize) -> Vec<(Publisher, Vec<ConnectionId>)> {
        let mut silent: HashMap<IpAddr, Vec<ConnectionId>> = HashMap::new();
        for (connection, open) in &self.connections {
            if connection.dialler == ConnectingSide::Engine && open.publishers.is_empty() {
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
    ) -> BoxFuture<'static, Option<Cursor>> {
        let port = self.settings.replay_port;
        let replay =
            port.and_then(|port| replay_address(&publisher.endpoint, port, publisher.rank.0));
        if replay.is_none() && !self.all_opened_after_handover(publisher, connections) {
            return Box::pin(std::future::ready(None));
        }

        let replayer = self.replayer.clone();
        let publisher = publisher.clone();
        let store = Arc::clone(store);
        Box::pin(async move {
            let read = cursors(vec![publisher.clone()], &*store).await;
            let cursor = read.ok()?.pop()??;

            let Some(address) = replay else {
                return Some(cursor);
            };
            let is_up_to_date = replayer
                .ends_at(Arc::new(publisher), &address, cursor)
                .await;
            is_up_to_date.then_some(cursor)
        })
    }

    /// Whether all these connections opened right after the publisher's previous ingestor stopped.
    fn all_opened_after_handover(
        &self,
        publisher: &Publisher,
        connections: &[ConnectionId],
    ) -> bool {
        let follows = |connection: &ConnectionId| {
            let open = self.connections.get(connection);
            let opened_at = open.and_then(|open| open.opened_at);
            opened_at.is_some_and(|time| self.lease.follows_handover(publisher, time))
        };
        !self.known.contains_key(publisher) && connections.iter().all(follows)
    }
}

impl IdleEngines {
    pub(super) fn hears(&self, publisher: &Publisher) -> bool {
        self.by_publisher
            .get(publisher)
            .is_some_and(IdleEngine::is_heard)
    }

    pub(super) fn cursor_checks(
        &self,
        open: &HashMap<ConnectionId, OpenConnection>,
    ) -> impl Iterator<Item = PendingCursorCheck> {
        self.by_publisher
            .iter()
            .filter_map(move |(publisher, engine)| {
                Some(PendingCursorCheck {
                    expected: Some(engine.cursor()?),
                    alive_at: alive_at(&engine.connections, open)?,
                    confirmed_at: engine.confirmed_at,
                    publisher: Arc::new(publisher.clone()),
                })
            })
    }

    pub(super) fn statuses<'a>(
        &'a self,
        open: &'a HashMap<ConnectionId, OpenConnection>,
    ) -> impl Iterator<Item = PublisherFreshness<'a>> {
        let heard = self
            .by_publisher
            .iter()
            .filter(|(_, engine)| engine.is_heard());
        heard.map(move |(publisher, engine)| PublisherFreshness {
            publisher,
            heard_at: engine.confirmed_at,
            caught_up_at: alive_at(&engine.connections, open),
            is_connected: true,
            is_dialled: false,
        })
    }
}

impl IdleEngine {
    /// The cursor at which it is heard.
    fn cursor(&self) -> Option<Cursor> {
        match self.phase {
            IdleCheckStatus::Heard { cursor, .. } => Some(cursor),
            _ => None,
        }
    }

    fn is_heard(&self) -> bool {
        matches!(self.phase, IdleCheckStatus::Heard { .. })
    }
}

/// The oldest of the connections' last signs of life, because any connection may be the engine's.
fn alive_at(
    connections: &[ConnectionId],
    open: &HashMap<ConnectionId, OpenConnection>,
) -> Option<Instant> {
    let signs = connections
        .iter()
        .map(|connection| open.get(connection)?.alive_at);
    signs.min().flatten()
}
