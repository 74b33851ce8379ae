//! Flow control: requests wait here while every endpoint that they may go to is saturated.
//!
//! ```text
//!  request ── there is room, queue is empty ───▶ scorers, pick
//!     │                                             ▲
//!     └──▶ queue ───────── its turn, and room ──────┘
//!            └── full, or too late ──▶ 429
//! ```
//! Engines have queues of their own, but serve them in order of arrival. A tenant that overloads
//! them would delay all others.

use std::collections::HashMap;
use std::convert::Infallible;
use std::num::NonZeroU32;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::time::Duration;

use router_cost::Policy;
use router_monitor::{AllowedClusters, Engine};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout};

use crate::admit::request_queue::{Queued, RequestQueue};
use crate::choose::ranks::Slot;
use crate::history::in_flight::InFlightTracker;
use crate::stable_hash;
use crate::{DecisionStats, FlowControlSettings, QueueOutcome, RouteRequest, Subset};
use router_openai::{Refused, RefusedKind};

/// How often the queue is checked. Saturated engines have a backlog, so none idles meanwhile.
const TICK: Duration = Duration::from_millis(10);

/// Names the tenant; the newer name first.
const FAIRNESS_ID: [&str; 2] = [
    "x-llm-d-inference-fairness-id",
    "x-gateway-inference-fairness-id",
];

pub(crate) struct FlowControl {
    settings: FlowControlSettings,
    state: Mutex<FlowState>,
    /// The waiting request that holds this permit runs the dispatch loop for the whole queue.
    dispatcher: Semaphore,
    stats: Arc<DecisionStats>,
}

#[derive(Default)]
struct FlowState {
    queue: RequestQueue<WaitingRequest>,
    /// Admitted requests that are not in flight yet: from the request's number to the
    /// [`Room::endpoints`] whose capacity it takes.
    admitted: HashMap<u64, u64>,
    /// Permits for the requests of each tenant that has any.
    tenants: HashMap<u64, Weak<Semaphore>>,
    last_number: u64,
}

struct WaitingRequest {
    destination: Destination,
    /// The hash of `destination`.
    hash: u64,
    tenant: Arc<Semaphore>,
    admit: oneshot::Sender<OwnedSemaphorePermit>,
}

/// What decides which endpoints a request may go to.
#[derive(Hash)]
pub(crate) struct Destination {
    pub(crate) pool: Option<usize>,
    pub(crate) model: String,
    pub(crate) subset: Subset,
    pub(crate) reach: AllowedClusters,
}

pub(crate) struct Arrival {
    pub(crate) priority: i32,
    pub(crate) tenant: u64,
    /// The size of the body.
    pub(crate) bytes: usize,
    pub(crate) destination: Destination,
}

/// The free capacity of a destination's endpoints.
#[derive(Clone, Copy)]
pub(crate) struct Room {
    /// A hash of their addresses.
    pub(crate) endpoints: u64,
    /// Requests until all of them are saturated.
    pub(crate) requests: usize,
}

/// Gets the number of requests up to which the room matters.
pub(crate) type RoomOf<'a> = dyn Fn(&Destination, usize) -> Room + Sync + 'a;

/// A queued or admitted request. Drop it when the request is in flight or has ended.
pub(crate) struct Admission<'a> {
    control: &'a FlowControl,
    number: u64,
    wait: Option<Wait>,
    /// Counts the request for its tenant. Keep it until the answer has ended.
    pub(crate) tenant_permit: Option<OwnedSemaphorePermit>,
}

struct Wait {
    admitted: oneshot::Receiver<OwnedSemaphorePermit>,
    since: Instant,
    bytes: usize,
}

impl FlowControl {
    pub(crate) fn new(settings: FlowControlSettings, stats: Arc<DecisionStats>) -> Self {
        Self {
            settings,
            state: Mutex::default(),
            dispatcher: Semaphore::new(1),
            stats,
        }
    }

    fn state(&self) -> MutexGuard<'_, FlowState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Admits a request or queues it.
    pub(crate) fn enter(
        &self,
        arrival: Arrival,
        room_of: &RoomOf<'_>,
    ) -> Result<Admission<'_>, Refused> {
        let mut state = self.state();
        state.last_number += 1;
        let number = state.last_number;
        let limit = self
            .settings
            .tenant_requests
            .map_or(u32::MAX, NonZeroU32::get);
        let tenant = state.tenant(arrival.tenant, limit as usize);
        let is_full = |queue: &RequestQueue<_>| {
            queue.requests() >= self.settings.requests
                || queue.bytes() + arrival.bytes > self.settings.bytes
        };
        // Requests for other endpoints may have filled the queue. Those that wait for this one's
        // endpoints go first.
        let may_pass = is_full(&state.queue) && room_of(&arrival.destination, 1).requests > 0;
        if may_pass {
            state.admit_waiting(room_of);
        }
        let enough = state.admitted.len() + 1;
        if (may_pass || state.queue.requests() == 0)
            && let Ok(permit) = Arc::clone(&tenant).try_acquire_owned()
            && state.admit(number, room_of(&arrival.destination, enough))
        {
            return Ok(Admission {
                control: self,
                number,
                wait: None,
                tenant_permit: Some(permit),
            });
        }
        let queue = &mut state.queue;
        while is_full(queue) {
            // A displaced request is refused, so none makes room for one that can never fit.
            let can_fit = arrival.bytes <= self.settings.bytes;
            if !can_fit || queue.displace(arrival.priority, arrival.tenant).is_none() {
                self.stats.queue.entered(arrival.bytes);
                self.stats
                    .queue
                    .left(QueueOutcome::Full, arrival.bytes, Duration::ZERO);
                return Err(full());
            }
        }
        let (admit, admitted) = oneshot::channel();
        let waiting = WaitingRequest {
            hash: stable_hash(&arrival.destination),
            destination: arrival.destination,
            tenant,
            admit,
        };
        let queued = Queued {
            number,
            bytes: arrival.bytes,
            content: waiting,
        };
        queue.push(arrival.priority, arrival.tenant, queued);
        self.stats.queue.entered(arrival.bytes);
        Ok(Admission {
            control: self,
            number,
            tenant_permit: None,
            wait: Some(Wait {
                admitted,
                since: Instant::now(),
                bytes: arrival.bytes,
            }),
        })
    }

    /// Admits waiting requests for as long as it is polled.
    async fn dispatch(&self, room_of: &RoomOf<'_>) -> Infallible {
        let _permit = self.dispatcher.acquire().await;
        loop {
            self.state().admit_waiting(room_of);
            sleep(TICK).await;
        }
    }
}

impl FlowState {
    fn tenant(&mut self, id: u64, limit: usize) -> Arc<Semaphore> {
        if let Some(permits) = self.tenants.get(&id).and_then(Weak::upgrade) {
            return permits;
        }
        if self.tenants.len() == self.tenants.capacity() {
            self.tenants.retain(|_, permits| permits.strong_count() > 0);
        }
        let permits = Arc::new(Semaphore::new(limit));
        self.tenants.insert(id, Arc::downgrade(&permits));
        permits
    }

    /// Admits a request if there is room for it.
    fn admit(&mut self, number: u64, room: Room) -> bool {
        let has_room = room.minus_admitted(&self.admitted).requests > 0;
        if has_room {
            self.admitted.insert(number, room.endpoints);
        }
        has_room
    }

    /// Admits every waiting request for which there is room, in queue order.
    fn admit_waiting(&mut self, room_of: &RoomOf<'_>) {
        let Self {
            queue, admitted, ..
        } = self;
        let enough = admitted.len() + queue.requests();
        // By destination.
        let mut rooms: HashMap<u64, Room> = HashMap::new();
        loop {
            let next = queue.next(|waiting| {
                let room = rooms.entry(waiting.hash).or_insert_with(|| {
                    room_of(&waiting.destination, enough).minus_admitted(admitted)
                });
                room.requests > 0 && waiting.tenant.available_permits() > 0
            });
            let Some(next) = next else { return };
            let endpoints = rooms[&next.content.hash].endpoints;
            for room in rooms
                .values_mut()
                .filter(|room| room.endpoints == endpoints)
            {
                room.requests = room.requests.saturating_sub(1);
            }
            admitted.insert(next.number, endpoints);
            // Permits are only taken under the state's lock, so this one is still there.
            if let Ok(permit) = next.content.tenant.try_acquire_owned() {
                // Fails if the client has just left. Its admission is dropped next.
                let _ = next.content.admit.send(permit);
            }
        }
    }
}

impl Room {
    pub(crate) const NONE: Self = Self {
        endpoints: 0,
        requests: 0,
    };

    pub(crate) const UNLIMITED: Self = Self {
        endpoints: 0,
        requests: usize::MAX,
    };

    /// Counts the requests until each endpoint is saturated, assuming that all requests sent since
    /// the last load sample are waiting. Endpoints of unknown load do not count. If no load is
    /// known, there is no limit. A new endpoint has no room until its first scrape has ended.
    pub(crate) fn at(
        engines: &[&Arc<Engine>],
        in_flight: &Arc<InFlightTracker>,
        limits: &Policy,
    ) -> Self {
        let ids: Vec<_> = engines.iter().map(|engine| engine.id).collect();
        let mut in_flight = in_flight.lock();
        let rooms = engines.iter().filter_map(|engine| {
            if engine.is_pending() {
                return Some(0);
            }
            let (sample, slot) = (engine.load()?, Slot::whole(engine.id));
            let (load, own) = (
                sample.load,
                in_flight.in_flight(slot, Some(sample.sampled_at)),
            );
            let waiting_max = limits.saturated_waiting.saturating_add(1);
            let waiting_max = waiting_max.saturating_mul(sample.ranks.len().max(1) as u32);
            let waiting = load.waiting.saturating_add(own.requests);
            let waiting = waiting.saturating_sub(own.at_scrape);
            // Metrics change once a step, and a step with long prompts outlasts many samples.
            let not_running = own.requests.saturating_sub(load.running);
            let waiting = waiting.max(not_running.min(own.prefills));
            let has_memory = load.kv_usage <= limits.saturated_kv_usage;
            Some(match has_memory {
                true => waiting_max.saturating_sub(waiting) as usize,
                false => 0,
            })
        });
        Self {
            endpoints: stable_hash(&ids),
            requests: rooms.reduce(usize::saturating_add).unwrap_or(usize::MAX),
        }
    }

    /// Subtracts the admitted requests that are not in flight yet.
    fn minus_admitted(self, admitted: &HashMap<u64, u64>) -> Self {
        let taken = admitted.values().filter(|hash| **hash == self.endpoints);
        Self {
            requests: self.requests.saturating_sub(taken.count()),
            ..self
        }
    }
}

impl Admission<'_> {
    pub(crate) fn is_waiting(&self) -> bool {
        self.wait.is_some()
    }

    /// Waits for admission and returns the time spent in the queue.
    pub(crate) async fn wait(&mut self, room_of: &RoomOf<'_>) -> Result<Duration, Refused> {
        let Some(wait) = &mut self.wait else {
            return Ok(Duration::ZERO);
        };
        let admitted = async {
            tokio::select! {
                biased;
                admitted = &mut wait.admitted => admitted.map_err(|_| full()),
                never = self.control.dispatch(room_of) => match never {},
            }
        };
        let limit = self.control.settings.timeout;
        let (outcome, answer) = match timeout(limit, admitted).await {
            Ok(Ok(permit)) => {
                self.tenant_permit = Some(permit);
                (QueueOutcome::Admitted, Ok(wait.since.elapsed()))
            }
            Ok(Err(displaced)) => (QueueOutcome::Full, Err(displaced)),
            Err(_) => (QueueOutcome::Expired, Err(expired(limit))),
        };
        self.leave(outcome);
        answer
    }

    fn leave(&mut self, outcome: QueueOutcome) {
        if let Some(wait) = self.wait.take() {
            let stats = &self.control.stats.queue;
            stats.left(outcome, wait.bytes, wait.since.elapsed());
        }
    }
}

impl Drop for Admission<'_> {
    fn drop(&mut self) {
        let mut state = self.control.state();
        if state.admitted.remove(&self.number).is_none() {
            state.queue.remove(self.number);
        }
        drop(state);
        self.leave(QueueOutcome::ClientLeft);
    }
}

/// Requests without an id share one tenant.
pub(crate) fn tenant_of(request: &RouteRequest) -> u64 {
    let named = || stable_hash(&request.headers.first_of(&FAIRNESS_ID).unwrap_or_default());
    request.client.map_or_else(named, |client| client.tenant)
}

fn full() -> Refused {
    let message =
        "no endpoint has room for this tenant, and as many requests wait as may: try again later";
    Refused::new(RefusedKind::Saturated, message)
}

fn expired(limit: Duration) -> Refused {
    let message = format!("no endpoint had room for this tenant for {limit:?}: try again later");
    Refused::new(RefusedKind::Saturated, message)
}
