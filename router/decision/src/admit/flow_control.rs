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
//!
//! Each picker keeps its own waiting requests, but turns and tenants' counts are the cluster's.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use proto_api::v1::{PickerNews, QueueNews};
use router_openai::{Refused, RefusedKind};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout};

use super::dispatch::{CapacityOf, Dispatcher, WaitingRequest};
use super::request_queue::{FlowId, Queued};
use super::waiting::Waiting;
use crate::history::tenants::{TenantPermit, Tenants};
use crate::live::{ChangesLost, NewsBell, Origin, Topic};
use crate::request::Requirements;
use crate::{DecisionStats, FlowControlSettings, QueueOutcome, stable_hash};

/// How often the queue is checked. Saturated engines have a backlog, so none idles meanwhile.
const TICK: Duration = Duration::from_millis(10);

pub(super) struct FlowControl {
    settings: FlowControlSettings,
    dispatcher: Mutex<Dispatcher>,
    tenants: Arc<Tenants>,
    /// The waiting request that holds this permit runs the dispatch loop for the whole queue.
    dispatching: Semaphore,
    bell: Arc<NewsBell>,
    stats: Arc<DecisionStats>,
}

pub(super) struct Arrival {
    pub(super) priority: i32,
    pub(super) tenant: u64,
    /// The size of the body.
    pub(super) bytes: usize,
    pub(super) requirements: Requirements,
}

/// A queued or admitted request. Drop it when the request is in flight or has ended.
pub(super) struct Admission<'a> {
    control: &'a FlowControl,
    number: u64,
    wait: Option<Wait>,
    /// Counts the request for its tenant. Keep it until the answer has ended.
    pub(super) tenant_permit: Option<TenantPermit>,
}

struct Wait {
    admitted: oneshot::Receiver<TenantPermit>,
    since: Instant,
    bytes: usize,
}

/// Flow control as a topic of the live view.
pub(super) struct QueueTopic {
    control: Arc<FlowControl>,
    /// What all other pickers know of the queue, without its clock. `None` if they may know different states.
    told: Option<QueueNews>,
}

impl FlowControl {
    /// `picker` is this picker's id in the live view.
    pub(super) fn new(
        settings: FlowControlSettings,
        stats: Arc<DecisionStats>,
        picker: u64,
        bell: Arc<NewsBell>,
    ) -> Arc<Self> {
        let tenants = Tenants::new(&settings, Arc::clone(&bell));
        Arc::new(Self {
            settings,
            dispatcher: Mutex::new(Dispatcher::new(picker, Arc::clone(&tenants))),
            tenants,
            dispatching: Semaphore::new(1),
            bell,
            stats,
        })
    }

    /// Admits a request, queues it, or refuses it because the queue is full.
    pub(super) fn enter(
        &self,
        arrival: Arrival,
        capacity_of: &CapacityOf<'_>,
    ) -> Result<Admission<'_>, Refused> {
        let mut dispatcher = self.dispatcher.lock();
        let number = dispatcher.tick();

        // Requests for other endpoints may have filled the queue, and must not shut this one out. Those
        // that wait for the same endpoints still go first.
        let may_overtake = self.is_full(&dispatcher, arrival.bytes)
            && capacity_of(&arrival.requirements, 1).requests > 0;
        if may_overtake {
            dispatcher.admit_waiting(capacity_of);
        }

        if (may_overtake || dispatcher.queue.requests() == 0)
            && let Some(permit) =
                dispatcher.try_admit(number, arrival.tenant, &arrival.requirements, capacity_of)
        {
            return Ok(Admission {
                control: self,
                number,
                wait: None,
                tenant_permit: Some(permit),
            });
        }

        let wait = self.enqueue(&mut dispatcher, number, arrival)?;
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
        dispatcher: &mut Dispatcher,
        number: u64,
        arrival: Arrival,
    ) -> Result<Wait, Refused> {
        let Arrival {
            priority,
            tenant,
            bytes,
            requirements,
        } = arrival;
        let flow = FlowId { priority, tenant };
        self.stats.queue.entered(bytes);

        // A displaced request is refused, so none is displaced for one that can never fit.
        let can_fit = bytes <= self.settings.bytes;
        while self.is_full(dispatcher, bytes) {
            if !can_fit || dispatcher.queue.displace(flow).is_none() {
                self.stats
                    .queue
                    .left(QueueOutcome::Full, bytes, Duration::ZERO);
                return Err(full());
            }
        }

        let (admit, admitted) = oneshot::channel();
        let content = WaitingRequest {
            requirements_hash: stable_hash(&requirements),
            since: Instant::now(),
            requirements,
            admit,
        };
        dispatcher.push(
            flow,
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

    pub(super) fn visit_waiting(&self, visit: &mut dyn FnMut(Waiting<'_>)) {
        for request in self.dispatcher.lock().queue.contents() {
            visit(Waiting {
                requirements: &request.requirements,
                since: request.since,
                held_tokens: None,
            });
        }
    }

    /// Whether the queue has no place for one more request of this size.
    fn is_full(&self, dispatcher: &Dispatcher, bytes: usize) -> bool {
        let queue = &dispatcher.queue;
        queue.requests() >= self.settings.requests || queue.bytes() + bytes > self.settings.bytes
    }

    /// Admits waiting requests for as long as it is polled.
    async fn dispatch(&self, capacity_of: &CapacityOf<'_>) -> Infallible {
        let _permit = self.dispatching.acquire().await;
        loop {
            let has_news = self.dispatcher.lock().admit_waiting(capacity_of);
            if has_news {
                self.bell.ring();
            }
            sleep(TICK).await;
        }
    }
}

impl Admission<'_> {
    pub(super) fn is_waiting(&self) -> bool {
        self.wait.is_some()
    }

    /// Waits for admission, and returns the time that this took. The time for which the request has been
    /// `queued` before counts towards the timeout.
    pub(super) async fn wait(
        &mut self,
        queued: Duration,
        capacity_of: &CapacityOf<'_>,
    ) -> Result<Duration, Refused> {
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
        let (outcome, answer) = match timeout(limit.saturating_sub(queued), admitted).await {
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
        self.control.dispatcher.lock().forget(self.number);
        self.leave(QueueOutcome::ClientLeft);
    }
}

impl QueueTopic {
    pub(super) fn new(control: Arc<FlowControl>) -> Self {
        Self {
            control,
            told: None,
        }
    }
}

impl Topic for QueueTopic {
    fn write_changes(&mut self, news: &mut PickerNews) -> Result<(), ChangesLost> {
        // Under one lock, so that an admitted request is either in the queue or in its tenant's count.
        let mut dispatcher = self.control.dispatcher.lock();
        let queue = dispatcher.take_news();
        news.tenants = self.control.tenants.take_changes();
        drop(dispatcher);

        let state = QueueNews {
            clock: 0,
            ..queue.clone()
        };
        if self.told.as_ref() != Some(&state) {
            self.told = Some(state);
            news.queue = Some(queue);
        }
        Ok(())
    }

    fn discard_changes(&mut self) {
        let _ = self.write_changes(&mut PickerNews::default());
    }

    fn write_whole(&mut self, news: &mut PickerNews) {
        news.queue = Some(self.control.dispatcher.lock().state_news());
        news.tenants = self.control.tenants.whole();
        self.told = None;
    }

    fn read(&mut self, news: &PickerNews, origin: Origin) {
        if news.queue.is_none() && news.tenants.is_empty() {
            return;
        }

        let mut dispatcher = self.control.dispatcher.lock();
        if let Some(queue) = &news.queue {
            dispatcher.read(origin.picker, queue);
        }
        self.control.tenants.read(&news.tenants, origin);
    }

    fn end_part(&mut self, picker: u64) {
        self.control.dispatcher.lock().end_part(picker);
        self.control.tenants.end_part(picker);
    }
}

fn full() -> Refused {
    let message = "no endpoint has room for this tenant, and the queue is full: try again later";
    Refused::new(RefusedKind::Saturated, message)
}

fn expired(limit: Duration) -> Refused {
    let message = format!("no endpoint had room for this tenant for {limit:?}: try again later");
    Refused::new(RefusedKind::Saturated, message)
}
