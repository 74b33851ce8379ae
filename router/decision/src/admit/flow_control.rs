//! Flow control: requests wait here while every endpoint that they may go to is saturated.
//!
//! ```text
//!  request ── capacity, and an empty queue ──▶ admitted
//!     │                                           ▲
//!     └──▶ queue ───── its turn, and capacity ────┘
//!            └── full, or too late ──▶ 429
//! ```
//! Engines have queues of their own, but serve them in order of arrival. A tenant that overloads
//! them would delay all others.

use std::collections::HashMap;
use std::convert::Infallible;
use std::num::NonZeroU32;
use std::sync::{Arc, Weak};
use std::time::Duration;

use parking_lot::Mutex;
use router_openai::{Refused, RefusedKind};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::request_queue::{Queued, RequestQueue};
use crate::request::Requirements;
use crate::{DecisionStats, FlowControlSettings, QueueOutcome, stable_hash};

/// How often the queue is checked. Saturated engines have a backlog, so none idles meanwhile.
const TICK: Duration = Duration::from_millis(10);

pub(super) struct FlowControl {
    settings: FlowControlSettings,
    state: Mutex<FlowState>,
    /// The waiting request that holds this permit runs the dispatch loop for the whole queue.
    dispatcher: Semaphore,
    stats: Arc<DecisionStats>,
}

pub(super) struct Arrival {
    pub(super) priority: i32,
    pub(super) tenant: u64,
    /// The size of the body.
    pub(super) bytes: usize,
    pub(super) requirements: Requirements,
}

/// The free capacity of the endpoints that meet some requirements.
#[derive(Clone, Copy)]
pub(crate) struct Capacity {
    /// A hash of their addresses. Requests with different requirements may compete for the same ones.
    pub(crate) endpoints: u64,
    /// Requests until all of them are saturated.
    pub(crate) requests: usize,
}

/// Counts the capacity for some requirements. It may stop at the given number of requests.
pub(crate) type CapacityOf<'a> = dyn Fn(&Requirements, usize) -> Capacity + Sync + 'a;

/// A queued or admitted request. Drop it when the request is in flight or has ended.
pub(super) struct Admission<'a> {
    control: &'a FlowControl,
    number: u64,
    wait: Option<Wait>,
    /// Counts the request for its tenant. Keep it until the answer has ended.
    pub(super) tenant_permit: Option<OwnedSemaphorePermit>,
}

struct Wait {
    admitted: oneshot::Receiver<OwnedSemaphorePermit>,
    since: Instant,
    bytes: usize,
}

#[derive(Default)]
struct FlowState {
    queue: RequestQueue<WaitingRequest>,
    /// Admitted requests that are not in flight yet: from the request's number to the
    /// [`Capacity::endpoints`] whose capacity it takes.
    admitted: HashMap<u64, u64>,
    /// Permits for the requests of each tenant that has any.
    tenants: HashMap<u64, Weak<Semaphore>>,
    last_number: u64,
}

struct WaitingRequest {
    requirements: Requirements,
    requirements_hash: u64,
    tenant_permits: Arc<Semaphore>,
    admit: oneshot::Sender<OwnedSemaphorePermit>,
}

impl FlowControl {
    pub(super) fn new(settings: FlowControlSettings, stats: Arc<DecisionStats>) -> Self {
        Self {
            settings,
            state: Mutex::default(),
            dispatcher: Semaphore::new(1),
            stats,
        }
    }

    /// Admits a request, queues it, or refuses it because the queue is full.
    pub(super) fn enter(
        &self,
        arrival: Arrival,
        capacity_of: &CapacityOf<'_>,
    ) -> Result<Admission<'_>, Refused> {
        let mut state = self.state.lock();
        state.last_number += 1;
        let number = state.last_number;

        let tenant_limit = self
            .settings
            .tenant_requests
            .map_or(u32::MAX, NonZeroU32::get);
        let tenant_permits = state.tenant_permits(arrival.tenant, tenant_limit as usize);

        // Requests for other endpoints may have filled the queue, and must not shut this one out. Those
        // that wait for the same endpoints still go first.
        let may_overtake = self.is_full(&state, arrival.bytes)
            && capacity_of(&arrival.requirements, 1).requests > 0;
        if may_overtake {
            state.admit_waiting(capacity_of);
        }

        let enough = state.admitted.len() + 1;
        if (may_overtake || state.queue.requests() == 0)
            && let Ok(permit) = Arc::clone(&tenant_permits).try_acquire_owned()
            && state.try_admit(number, capacity_of(&arrival.requirements, enough))
        {
            return Ok(Admission {
                control: self,
                number,
                wait: None,
                tenant_permit: Some(permit),
            });
        }

        let wait = self.enqueue(&mut state, number, arrival, tenant_permits)?;
        Ok(Admission {
            control: self,
            number,
            wait: Some(wait),
            tenant_permit: None,
        })
    }

    /// In a full queue, the request displaces less important ones or is refused.
    fn enqueue(
        &self,
        state: &mut FlowState,
        number: u64,
        arrival: Arrival,
        tenant_permits: Arc<Semaphore>,
    ) -> Result<Wait, Refused> {
        let Arrival {
            priority,
            tenant,
            bytes,
            requirements,
        } = arrival;
        self.stats.queue.entered(bytes);

        // A displaced request is refused, so none is displaced for one that can never fit.
        let can_fit = bytes <= self.settings.bytes;
        while self.is_full(state, bytes) {
            if !can_fit || state.queue.displace(priority, tenant).is_none() {
                self.stats
                    .queue
                    .left(QueueOutcome::Full, bytes, Duration::ZERO);
                return Err(full());
            }
        }

        let (admit, admitted) = oneshot::channel();
        let content = WaitingRequest {
            requirements_hash: stable_hash(&requirements),
            requirements,
            tenant_permits,
            admit,
        };
        state.queue.push(
            priority,
            tenant,
            Queued {
                number,
                bytes,
                content,
            },
        );

        Ok(Wait {
            admitted,
            since: Instant::now(),
            bytes,
        })
    }

    /// Whether the queue has no place for one more request of this size.
    fn is_full(&self, state: &FlowState, bytes: usize) -> bool {
        state.queue.requests() >= self.settings.requests
            || state.queue.bytes() + bytes > self.settings.bytes
    }

    /// Admits waiting requests for as long as it is polled.
    async fn dispatch(&self, capacity_of: &CapacityOf<'_>) -> Infallible {
        let _permit = self.dispatcher.acquire().await;
        loop {
            self.state.lock().admit_waiting(capacity_of);
            sleep(TICK).await;
        }
    }
}

impl FlowState {
    fn tenant_permits(&mut self, tenant: u64, limit: usize) -> Arc<Semaphore> {
        if let Some(permits) = self.tenants.get(&tenant).and_then(Weak::upgrade) {
            return permits;
        }

        // Tenants without requests are forgotten just before the table would grow.
        if self.tenants.len() == self.tenants.capacity() {
            self.tenants.retain(|_, permits| permits.strong_count() > 0);
        }

        let permits = Arc::new(Semaphore::new(limit));
        self.tenants.insert(tenant, Arc::downgrade(&permits));
        permits
    }

    /// Admits a request if there is capacity for it.
    fn try_admit(&mut self, number: u64, capacity: Capacity) -> bool {
        let has_capacity = capacity.minus_admitted(&self.admitted).requests > 0;
        if has_capacity {
            self.admitted.insert(number, capacity.endpoints);
        }
        has_capacity
    }

    /// Admits every waiting request for which there is capacity, in the order of the queue.
    fn admit_waiting(&mut self, capacity_of: &CapacityOf<'_>) {
        let enough = self.admitted.len() + self.queue.requests();

        // By the hash of the requirements. Each is counted once, and then only reduced.
        let mut capacities: HashMap<u64, Capacity> = HashMap::new();
        loop {
            let can_admit = |waiting: &WaitingRequest| {
                let count =
                    || capacity_of(&waiting.requirements, enough).minus_admitted(&self.admitted);
                let capacity = capacities
                    .entry(waiting.requirements_hash)
                    .or_insert_with(count);
                capacity.requests > 0 && waiting.tenant_permits.available_permits() > 0
            };
            let Some(Queued {
                number,
                content: waiting,
                ..
            }) = self.queue.next(can_admit)
            else {
                return;
            };

            let endpoints = capacities[&waiting.requirements_hash].endpoints;
            for capacity in capacities.values_mut() {
                if capacity.endpoints == endpoints {
                    capacity.requests = capacity.requests.saturating_sub(1);
                }
            }
            self.admitted.insert(number, endpoints);

            // Permits are only taken under the state's lock, so this one is still there.
            if let Ok(permit) = waiting.tenant_permits.try_acquire_owned() {
                // This fails if the client has just left. Its admission is dropped next.
                let _ = waiting.admit.send(permit);
            }
        }
    }
}

impl Capacity {
    pub(crate) const NONE: Self = Self {
        endpoints: 0,
        requests: 0,
    };

    pub(crate) const UNLIMITED: Self = Self {
        endpoints: 0,
        requests: usize::MAX,
    };

    /// Subtracts the admitted requests that are not in flight yet.
    fn minus_admitted(self, admitted: &HashMap<u64, u64>) -> Self {
        let taken = admitted
            .values()
            .filter(|endpoints| **endpoints == self.endpoints);
        Self {
            requests: self.requests.saturating_sub(taken.count()),
            ..self
        }
    }
}

impl Admission<'_> {
    pub(super) fn is_waiting(&self) -> bool {
        self.wait.is_some()
    }

    /// Waits for admission and returns the time spent in the queue.
    pub(super) async fn wait(&mut self, capacity_of: &CapacityOf<'_>) -> Result<Duration, Refused> {
        let Some(wait) = &mut self.wait else {
            return Ok(Duration::ZERO);
        };

        // The queue drops the sender of a request that it displaces.
        let admitted = async {
            tokio::select! {
                biased;
                admitted = &mut wait.admitted => admitted.map_err(|_| full()),
                never = self.control.dispatch(capacity_of) => match never {},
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
        let mut state = self.control.state.lock();
        if state.admitted.remove(&self.number).is_none() {
            state.queue.remove(self.number);
        }
        drop(state);

        self.leave(QueueOutcome::ClientLeft);
    }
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
