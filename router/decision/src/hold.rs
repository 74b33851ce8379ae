//! Step 4, with admission by cache only: holds a new or evicted conversation back while live contexts
//! fill the caches.
//!
//! ```text
//!  newcomer ── room, or a peer ──────────────▶ goes on
//!     └──▶ queue ── room, or waited enough ──▶ begins again at step 1, and passes this step
//!            └── full, or too late ──▶ 429; the next try keeps the time that it has waited
//! ```
//! `router/cost` has the rule. Only the scorer knows whether a context is still cached, so this step
//! cannot be part of flow control, which comes before any scoring.

mod queue;
mod waits;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use router_cost::{ADMISSION_INTERVAL, Demand, Newcomer};
use router_openai::{Refused, RefusedKind};
use tokio::sync::{Semaphore, oneshot};
use tokio::time::{Instant, sleep, timeout};

use self::queue::{HeldQueue, HeldRequest};
use self::waits::Waits;
use crate::admit::{Admitted, Waiting};
use crate::history::in_flight::InFlightTracker;
use crate::live::Topic;
use crate::prefix::Matched;
use crate::request::Requirements;
use crate::{DecisionStats, FlowControlSettings, QueueOutcome};

/// Sums up the engines that meet some requirements.
pub(crate) type DemandOf<'a> = dyn Fn(&Requirements) -> Demand + Sync + 'a;

pub(crate) struct Holder {
    settings: FlowControlSettings,
    in_flight: Arc<InFlightTracker>,
    queue: Mutex<HeldQueue>,
    waits: Waits,
    /// The waiting request that holds this permit runs the loop for the whole queue.
    dispatching: Semaphore,
    stats: Arc<DecisionStats>,
}

/// A newcomer's place in the queue, and then its room in the caches. Keep it until the request is in flight.
pub(crate) struct Hold<'a> {
    holder: &'a Holder,
    number: u64,
    conversation: u64,
    /// The first of the conversation's tries that has waited.
    first_held_at: Instant,
    wait: Option<Wait>,
    is_sent: bool,
}

struct Wait {
    released: oneshot::Receiver<()>,
    since: Instant,
    bytes: usize,
}

impl Holder {
    /// `None` without admission by cache.
    pub(crate) fn new(
        settings: &FlowControlSettings,
        in_flight: &Arc<InFlightTracker>,
        stats: &Arc<DecisionStats>,
    ) -> Option<Self> {
        settings.by_cache.then(|| Self {
            settings: settings.clone(),
            in_flight: Arc::clone(in_flight),
            queue: Mutex::default(),
            waits: Waits::default(),
            dispatching: Semaphore::new(1),
            stats: Arc::clone(stats),
        })
    }

    pub(crate) fn waits_topic(&self) -> Box<dyn Topic> {
        Box::new(self.waits.clone())
    }

    pub(crate) fn visit_waiting(&self, visit: &mut dyn FnMut(Waiting<'_>)) {
        self.queue.lock().waiting().for_each(visit);
    }

    /// Lets a newcomer pass, queues it, or refuses it because the queue is full. `None` if it needs no
    /// room here, as when only peers are left in `matched`.
    pub(crate) fn enter(
        &self,
        request: &Admitted<'_>,
        matched: &mut Matched,
        newcomer: Newcomer,
        demand_of: &DemandOf<'_>,
    ) -> Result<Option<Hold<'_>>, Refused> {
        let Some(conversation) = request.hashes.conversation else {
            return Ok(None);
        };
        let now = Instant::now();
        let first_held_at = self.waits.first_held_at(conversation).unwrap_or(now);
        let bytes = request.route.body.as_ref().map_or(0, |body| body.len());
        let (held, released) = HeldRequest::new(request, newcomer, first_held_at, bytes);

        // The demand is read under the lock, so that it has every request whose reservation has ended.
        let mut queue = self.queue.lock();
        let demand = demand_of(&request.requirements);
        let (number, wait) = if queue.may_pass(&held, &demand, now) {
            (queue.reserve(&held), None)
        } else if matched.eligible.keep_only_peers() {
            return Ok(None);
        } else {
            self.forget_context(matched, conversation);
            self.stats.queue.entered(bytes);
            let Some(number) = queue.push(held, &self.settings) else {
                let stats = &self.stats.queue;
                stats.left(QueueOutcome::Full, bytes, Duration::ZERO);
                self.waits.note_refused(conversation, first_held_at);
                return Err(full());
            };
            let wait = Wait {
                released,
                since: now,
                bytes,
            };
            (number, Some(wait))
        };

        Ok(Some(Hold {
            holder: self,
            number,
            conversation,
            first_held_at,
            wait,
            is_sent: false,
        }))
    }

    /// An evicted context takes no room, and the wait that begins now is no part of its pause.
    fn forget_context(&self, matched: &Matched, conversation: u64) {
        let eligible = &matched.eligible;
        let mut records = self.in_flight.lock();
        for engine in eligible.decode.iter().chain(&eligible.prefill) {
            records.resume(engine, conversation, matched.prompt.prompt_tokens);
        }
    }

    /// Releases waiting requests for as long as it is polled.
    async fn dispatch(&self, demand_of: &DemandOf<'_>) -> Infallible {
        let _permit = self.dispatching.acquire().await;
        loop {
            sleep(ADMISSION_INTERVAL).await;
            self.queue.lock().release(demand_of, Instant::now());
        }
    }
}

impl Hold<'_> {
    pub(crate) fn is_waiting(&self) -> bool {
        self.wait.is_some()
    }

    /// Waits for room, and returns the time that this took. The request has already been `queued` by flow
    /// control, whose timeout is for both waits together.
    pub(crate) async fn wait(
        &mut self,
        queued: Duration,
        demand_of: &DemandOf<'_>,
    ) -> Result<Duration, Refused> {
        let Some(wait) = &mut self.wait else {
            return Ok(Duration::ZERO);
        };

        // The queue drops the sender of a request that it displaces.
        let released = async {
            tokio::select! {
                biased;
                released = &mut wait.released => released,
                never = self.holder.dispatch(demand_of) => match never {},
            }
        };

        let limit = self.holder.settings.timeout;
        let (outcome, answer) = match timeout(limit.saturating_sub(queued), released).await {
            Ok(Ok(())) => (QueueOutcome::Admitted, Ok(wait.since.elapsed())),
            Ok(Err(_)) => (QueueOutcome::Full, Err(full())),
            Err(_) => (QueueOutcome::Expired, Err(expired(limit))),
        };

        self.leave(outcome);
        answer
    }

    /// The request is in flight, so the conversation's wait is over.
    pub(crate) fn end(mut self) {
        self.is_sent = true;
    }

    fn leave(&mut self, outcome: QueueOutcome) {
        if let Some(wait) = self.wait.take() {
            let stats = &self.holder.stats.queue;
            stats.left(outcome, wait.bytes, wait.since.elapsed());
        }
    }
}

impl Drop for Hold<'_> {
    fn drop(&mut self) {
        self.holder.queue.lock().forget(self.number);
        self.leave(QueueOutcome::ClientLeft);

        let waits = &self.holder.waits;
        if self.is_sent {
            waits.note_admitted(self.conversation);
        } else {
            waits.note_refused(self.conversation, self.first_held_at);
        }
    }
}

fn full() -> Refused {
    let message = "the engines' caches are full of other conversations, and as many requests wait as \
                   may: try again, which keeps this conversation's place";
    Refused::new(RefusedKind::Saturated, message)
}

fn expired(limit: Duration) -> Refused {
    let message = format!(
        "the engines' caches had no room for another conversation for {limit:?}: try again, which \
         keeps this conversation's place"
    );
    Refused::new(RefusedKind::Saturated, message)
}
