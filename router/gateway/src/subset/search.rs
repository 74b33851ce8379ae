//! Asks engines whether they have a stored object.
//!
//! Any client can name an unknown id, and the search for it is work for every engine. So one
//! background task starts all searches of the fleet, within a budget, and requests only wait for them.
//! A search is paid for when it starts, and runs to its end even if its client leaves.

use std::collections::HashSet;
use std::hash::{Hash, Hasher};
use std::sync::Arc;
use std::time::Duration;

use common_engine::EngineApiKey;
use common_openai::{Refused, RefusedKind};
use futures::StreamExt;
use futures::stream::FuturesUnordered;
use http::{HeaderName, HeaderValue, StatusCode};
use pool_monitor::{AllowedClusters, Engine, EngineId};
use router_decision::{ISOLATION_HEADER, ISOLATION_NO_TENANT, RequestEvent, Routed};
use tokio::sync::{Mutex, OwnedSemaphorePermit, Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};

use crate::admit::loops::VIA_HEADER;
use crate::gateway::Gateway;

/// How long an engine may take to say whether it has an object.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(2);

/// A peer waits for its own engines.
const PEER_SEARCH_TIMEOUT: Duration = SEARCH_TIMEOUT.saturating_mul(2);

const GONE_AFTER: Duration = Duration::from_secs(60);

/// The budget of all searches. A lookup is one request to one engine.
const LOOKUPS_PER_SECOND: u32 = 2_000;

/// A search costs at least this many lookups, so that no engine of a small pool is searched more than
/// 100 times a second.
const SEARCH_LOOKUPS_MIN: u32 = 20;

/// The budget of this much time can be spent at once.
const BURST: Duration = Duration::from_secs(1);

/// Clients are hashed to this many lanes, which take turns. A client with many unknown ids therefore
/// delays mostly itself.
const LANES: usize = 64;

/// How long a request waits for its search.
const WAIT_MAX: Duration = Duration::from_secs(20);

/// Where a stored object is.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum ObjectLocation {
    At(EngineId),
    /// Every engine and peer that the request may go to has said that it lacks the object.
    Nowhere,
    /// An engine or peer that may have the object has given no clear answer.
    Unanswered,
    /// The request names no object that engines can be asked for.
    Unknown,
}

impl ObjectLocation {
    pub(crate) fn engine(self) -> Option<EngineId> {
        match self {
            Self::At(engine) => Some(engine),
            Self::Nowhere | Self::Unanswered | Self::Unknown => None,
        }
    }

    /// Refuses to pass on an engine's 404 while another engine may have the object, because the client would
    /// give the object up. The request is sent first, because a path that seems to have an id may be a route
    /// that any engine serves.
    pub(crate) fn check_answer(
        self,
        status: StatusCode,
        routed: &mut Routed,
    ) -> Result<(), Refused> {
        if self != Self::Unanswered || status != StatusCode::NOT_FOUND {
            return Ok(());
        }

        let kind = RefusedKind::NoEndpoint;
        routed.observer.on(RequestEvent::Failed(kind));
        let message = "an engine or a cluster that may have this object does not answer: try again";
        Err(Refused::new(kind, message))
    }
}

/// An object, and how one client may look for it.
pub(super) struct StoredObjectQuery {
    pub(super) id: String,
    /// An engine that has the object answers a `GET` for one of these.
    pub(super) paths: Vec<String>,
    pub(super) key: Option<HeaderValue>,
    pub(super) clusters: AllowedClusters,
    /// A client may poll for an object that is still being made. That miss must not count for the
    /// request that later continues the object.
    pub(super) is_poll: bool,
    /// A miss counts only while the engines stay the same.
    pub(super) generation: u64,
    /// The request's [`VIA_HEADER`]. An endpoint may be a gateway, which would search this one in turn.
    pub(super) via: Option<HeaderValue>,
}

/// Leaves `via` out, which differs for every request.
impl Hash for StoredObjectQuery {
    fn hash<H: Hasher>(&self, state: &mut H) {
        (&self.id, &self.paths, &self.key, &self.clusters).hash(state);
        (self.is_poll, self.generation).hash(state);
    }
}

/// The searches that wait for the background task.
pub(crate) struct ObjectSearchQueue {
    /// Each lane has one permit, which a search holds until it starts.
    lanes: [Arc<Semaphore>; LANES],
    sender: mpsc::Sender<QueuedObjectSearch>,
    receiver: Mutex<mpsc::Receiver<QueuedObjectSearch>>,
}

struct QueuedObjectSearch {
    query: StoredObjectQuery,
    result: oneshot::Sender<ObjectLocation>,
    lane: OwnedSemaphorePermit,
}

impl Default for ObjectSearchQueue {
    fn default() -> Self {
        let (sender, receiver) = mpsc::channel(LANES);
        Self {
            lanes: std::array::from_fn(|_| Arc::new(Semaphore::new(1))),
            sender,
            receiver: Mutex::new(receiver),
        }
    }
}

impl ObjectSearchQueue {
    /// Waits for a search of the whole fleet. `client` is a hash of who asks.
    pub(super) async fn search(
        &self,
        query: StoredObjectQuery,
        client: u64,
    ) -> Result<ObjectLocation, Refused> {
        let searched = async {
            let lane = Arc::clone(&self.lanes[client as usize % LANES]);
            let lane = lane.acquire_owned().await.ok()?;

            let (result, location) = oneshot::channel();
            let search = QueuedObjectSearch {
                query,
                result,
                lane,
            };
            self.sender.send(search).await.ok()?;
            location.await.ok()
        };

        // To send the request to any engine would turn an object that exists into a 404.
        let Ok(Some(location)) = timeout(WAIT_MAX, searched).await else {
            let message = "too many stored objects are being searched for: try again";
            return Err(Refused::new(RefusedKind::Crowded, message));
        };
        Ok(location)
    }
}

impl Gateway {
    /// The background task. Dropping it ends all searches.
    pub(crate) async fn run_searches(self: Arc<Self>) {
        let mut queue = self.searches.receiver.lock().await;
        let mut budget = SearchRateLimit::new(Instant::now());
        let mut running = JoinSet::new();

        while let Some(search) = queue.recv().await {
            let delay = budget.delay(Instant::now());
            if !delay.is_zero() {
                sleep(delay).await;
            }
            drop(search.lane);

            // The client may have left by now, or another search may have had the answer.
            if search.result.is_closed() {
                continue;
            }
            let snapshot = self.engines.current();
            if let Some(location) = self.stored.remembered(&search.query, &snapshot) {
                let _ = search.result.send(location);
                continue;
            }

            let engines = snapshot.engines.len() + snapshot.peers.len();
            budget.spend(engines * search.query.paths.len(), Instant::now());

            while running.try_join_next().is_some() {}
            let gateway = Arc::clone(&self);
            running.spawn(async move {
                let location = gateway.search_fleet(&search.query).await;
                gateway.stored.remember(&search.query, location);
                let _ = search.result.send(location);
            });
        }
    }

    /// Peers are asked only for what no engine here has.
    async fn search_fleet(&self, query: &StoredObjectQuery) -> ObjectLocation {
        let snapshot = self.engines.current();

        let here = self.search_among(&snapshot.engines, query).await;
        if let ObjectLocation::At(_) = here {
            return here;
        }

        match self.search_among(&snapshot.peers, query).await {
            ObjectLocation::Nowhere => here,
            at_peers => at_peers,
        }
    }

    /// Asks all of `engines` at once, outside the budget.
    pub(super) async fn search_among(
        &self,
        engines: &[Arc<Engine>],
        query: &StoredObjectQuery,
    ) -> ObjectLocation {
        let mut location = ObjectLocation::Nowhere;

        for path in &query.paths {
            let mut lookups = FuturesUnordered::new();
            for engine in engines {
                if query.clusters.allows(engine) {
                    lookups.push(async move {
                        (
                            engine.candidate_id(),
                            self.look_up(engine, path, query).await,
                        )
                    });
                }
            }

            // One address of a peer answers for the whole cluster.
            let mut answered = HashSet::new();
            let mut unanswered = HashSet::new();
            while let Some((candidate, answer)) = lookups.next().await {
                match answer {
                    ObjectLocation::At(_) => return answer,
                    ObjectLocation::Unanswered | ObjectLocation::Unknown => {
                        unanswered.insert(candidate)
                    }
                    ObjectLocation::Nowhere => answered.insert(candidate),
                };
            }
            if !unanswered.is_subset(&answered) {
                location = ObjectLocation::Unanswered;
            }
        }
        location
    }

    async fn look_up(
        &self,
        engine: &Engine,
        path: &str,
        query: &StoredObjectQuery,
    ) -> ObjectLocation {
        if engine.is_lost_peer() {
            return ObjectLocation::Unanswered;
        }

        let has_own_key = engine.peer().is_some_and(|peer| self.has_other_key(peer));
        let mut client = match &query.key {
            _ if has_own_key => engine.client().clone(),
            Some(key) => engine.client().with_key(EngineApiKey::Header(key.clone())),
            None => engine.client().with_key(EngineApiKey::None),
        };
        if let Some(via) = &query.via {
            client = client.with_header(VIA_HEADER, via.clone());
        }
        if engine.peer().is_some() && self.isolates_tenants() {
            let name = HeaderName::from_static(ISOLATION_HEADER);
            client = client.with_header(name, HeaderValue::from_static(ISOLATION_NO_TENANT));
        }
        let limit = match engine.peer() {
            Some(_) => PEER_SEARCH_TIMEOUT,
            None => SEARCH_TIMEOUT,
        };

        let answer = client.with_long_answers().get(path, limit).await;
        match answer.map(|answer| answer.status) {
            Ok(StatusCode::OK) => ObjectLocation::At(engine.id),
            Ok(StatusCode::TOO_MANY_REQUESTS) => ObjectLocation::Unanswered,
            // A peer that refuses this gateway's key has not looked.
            Ok(StatusCode::UNAUTHORIZED) if has_own_key => ObjectLocation::Unanswered,
            // An engine without the route stores no such objects.
            Ok(StatusCode::NOT_IMPLEMENTED) => ObjectLocation::Nowhere,
            Ok(status) if status.is_client_error() => ObjectLocation::Nowhere,
            // An engine that has been gone for so long has lost its objects with its process.
            Err(_) if engine.peer().is_none() && engine.unheard_for() >= GONE_AFTER => {
                ObjectLocation::Nowhere
            }
            _ => ObjectLocation::Unanswered,
        }
    }
}

/// A token bucket that may run into debt, because one search of a large fleet costs more than the
/// bucket holds.
struct SearchRateLimit {
    /// When the searches so far will have been paid for.
    paid_at: Instant,
}

impl SearchRateLimit {
    fn new(now: Instant) -> Self {
        Self { paid_at: now }
    }

    /// How long the next search has to wait.
    fn delay(&self, now: Instant) -> Duration {
        let debt = self.paid_at.saturating_duration_since(now);
        debt.saturating_sub(BURST)
    }

    fn spend(&mut self, lookups: usize, now: Instant) {
        let lookups = u32::try_from(lookups).unwrap_or(u32::MAX);
        let cost = Duration::from_secs(1) * lookups.max(SEARCH_LOOKUPS_MIN) / LOOKUPS_PER_SECOND;
        self.paid_at = self.paid_at.max(now) + cost;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_budget_limits_the_lookups_of_a_large_pool_and_the_searches_of_a_small_one() {
        // Ten seconds and the burst pay for 22,000 lookups, and one more search runs into debt.
        for (engines, expected) in [(2, 1_101), (40, 551), (10_000, 3)] {
            let began = Instant::now();
            let mut budget = SearchRateLimit::new(began);

            // A long pause saves no more than the burst.
            let mut now = began + Duration::from_secs(100);
            let end = now + Duration::from_secs(10);
            let mut searches = 0;
            while now <= end {
                budget.spend(engines, now);
                searches += 1;
                now += budget.delay(now);
            }

            assert_eq!(searches, expected, "{engines} engines");
        }
    }
}
