//! Step 4, with admission by cache only: holds a new or evicted conversation back while live contexts
//! fill the caches.
//!
//! ```text
//!  newcomer ── room, or a peer ──────────────▶ goes on
//!     └──▶ queue ── room, or waited enough ──▶ steps 1 to 3 again, and goes on
//!            └── full, or too late ──▶ 429; the next try keeps its age
//! ```
//! `router/cost` has the rule. Only the scorer knows whether a context is still cached, so this step
//! cannot be part of flow control, which comes before any scoring.

mod ages;
mod evictions;
mod queue;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use router_cost::Newcomer;
use router_openai::{Refused, RefusedKind};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use self::ages::Ages;
use self::evictions::Evictions;
use self::queue::{HeldQueue, HeldRequest};
use crate::admit::{Admitted, Waiting};
use crate::filter::Filter;
use crate::history::History;
use crate::live::Topic;
use crate::{DecisionStats, FlowControlSettings, QueueOutcome};

pub(crate) struct CacheGate {
    settings: FlowControlSettings,
    queue: Mutex<HeldQueue>,
    ages: Ages,
    evictions: Evictions,
    /// The waiting request that has this permit runs the loop for the whole queue.
    dispatching: Semaphore,
    stats: Arc<DecisionStats>,
}

/// What a newcomer does if there is no room for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum WithoutRoom {
    Wait,
    GoToPeer,
    BeRefused,
}

/// A newcomer's position in the queue, and then its room in the caches. Keep it until the request is in
/// flight.
pub(crate) struct Reservation<'a> {
    gate: &'a CacheGate,
    number: u64,
    request_hash: u64,
    /// When the first of the request's tries came.
    first_held_at: Instant,
    wait: Option<Wait>,
    is_used: bool,
}

struct Wait {
    released: oneshot::Receiver<()>,
    since: Instant,
    bytes: usize,
}

impl CacheGate {
    /// `None` without admission by cache.
    pub(crate) fn new(
        settings: &FlowControlSettings,
        history: &History,
        stats: &Arc<DecisionStats>,
    ) -> Option<Self> {
        settings.by_cache.then(|| Self {
            settings: settings.clone(),
            queue: Mutex::new(HeldQueue::new()),
            ages: Ages::default(),
            evictions: Evictions::new(Arc::clone(&history.in_flight)),
            dispatching: Semaphore::new(1),
            stats: Arc::clone(stats),
        })
    }

    pub(crate) fn topics(&self) -> [Box<dyn Topic>; 2] {
        [
            Box::new(self.ages.clone()),
            Box::new(self.evictions.clone()),
        ]
    }

    pub(crate) fn visit_waiting(&self, visit: &mut dyn FnMut(Waiting<'_>)) {
        self.queue.lock().waiting().for_each(visit);
    }

    /// Reserves room for a newcomer, or does as `without_room` says. `None` if it is to go to a peer.
    pub(crate) fn enter(
        &self,
        request: &Admitted<'_>,
        newcomer: Newcomer,
        without_room: WithoutRoom,
        filter: &Filter,
    ) -> Result<Option<Reservation<'_>>, Refused> {
        let now = Instant::now();
        let request_hash = request.hashes.of_request();
        let earlier_try = self.ages.first_held_at(request_hash);
        let first_held_at = earlier_try.unwrap_or(now);
        let reservation = |number, wait| Reservation {
            gate: self,
            number,
            request_hash,
            first_held_at,
            wait,
            is_used: false,
        };

        let caches = filter.caches(&request.requirements);
        let (held, released) = HeldRequest::new(request, newcomer, &caches, first_held_at);

        // The demand is read under the lock, so that it has every request whose reservation has ended.
        let mut queue = self.queue.lock();
        if queue.may_pass(&held, &caches.demand(), now) {
            return Ok(Some(reservation(queue.reserve(&held), None)));
        }
        if without_room == WithoutRoom::GoToPeer {
            return Ok(None);
        }

        // A further try would forget another context of the conversation. A request that is refused at once
        // may be tried at other engines next, one of which has its context.
        let is_first_wait = earlier_try.is_none() && without_room == WithoutRoom::Wait;
        if is_first_wait && let Some(conversation) = request.hashes.conversation {
            self.evictions.note(conversation, newcomer.prompt_tokens);
        }

        let bytes = held.bytes;
        self.stats.queue.entered(bytes);
        if without_room == WithoutRoom::Wait
            && let Some(number) = queue.push(held, &self.settings)
        {
            let wait = Wait {
                released,
                since: now,
                bytes,
            };
            return Ok(Some(reservation(number, Some(wait))));
        }

        let stats = &self.stats.queue;
        stats.left(QueueOutcome::Full, bytes, Duration::ZERO);
        self.ages.note_refused(request_hash, first_held_at);
        Err(full())
    }

    /// Releases waiting requests for as long as it is polled.
    async fn dispatch(&self, filter: &Filter) -> Infallible {
        let _permit = self.dispatching.acquire().await;
        loop {
            let next_pass_at = self.queue.lock().next_pass_at;
            sleep_until(next_pass_at).await;
            self.queue.lock().release(filter, Instant::now());
        }
    }
}

impl Reservation<'_> {
    pub(crate) fn is_waiting(&self) -> bool {
        self.wait.is_some()
    }

    /// Waits for room, and returns the time that this took. The request has already been `queued` by flow
    /// control, whose timeout is for both waits together.
    pub(crate) async fn wait(
        &mut self,
        queued: Duration,
        filter: &Filter,
    ) -> Result<Duration, Refused> {
        let Some(wait) = &mut self.wait else {
            return Ok(Duration::ZERO);
        };

        // The queue drops the sender of a request that it displaces.
        let released = async {
            tokio::select! {
                biased;
                released = &mut wait.released => released,
                never = self.gate.dispatch(filter) => match never {},
            }
        };

        let limit = self.gate.settings.timeout;
        let (outcome, answer) = match timeout(limit.saturating_sub(queued), released).await {
            Ok(Ok(())) => (QueueOutcome::Admitted, Ok(wait.since.elapsed())),
            Ok(Err(_)) => (QueueOutcome::Full, Err(full())),
            Err(_) => (QueueOutcome::Expired, Err(expired(limit))),
        };

        self.leave(outcome);
        answer
    }

    /// The request is in flight, and takes its room itself.
    pub(crate) fn end(mut self) {
        self.is_used = true;
    }

    fn leave(&mut self, outcome: QueueOutcome) {
        if let Some(wait) = self.wait.take() {
            let stats = &self.gate.stats.queue;
            stats.left(outcome, wait.bytes, wait.since.elapsed());
        }
    }
}

impl Drop for Reservation<'_> {
    fn drop(&mut self) {
        self.gate.queue.lock().forget(self.number);
        self.leave(QueueOutcome::ClientLeft);

        let ages = &self.gate.ages;
        if self.is_used {
            ages.note_admitted(self.request_hash);
        } else {
            ages.note_refused(self.request_hash, self.first_held_at);
        }
    }
}

fn full() -> Refused {
    let message = "the engines' caches are full of other conversations, and this request cannot \
                   wait here: try again; the time already waited counts toward admission";
    Refused::new(RefusedKind::Saturated, message)
}

fn expired(limit: Duration) -> Refused {
    let message = format!(
        "the engines' caches had no room for another conversation for {limit:?}: try again; the \
         time already waited counts toward admission"
    );
    Refused::new(RefusedKind::Saturated, message)
}
