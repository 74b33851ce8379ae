//! The queue of flow control and of admission by cache.
//!
//! ```text
//!  request ── nothing to wait for ─────────────────────────▶ admitted
//!     └──▶ queue ── its limit, capacity and cache room allow ──┘
//!            └── full, or too late ──▶ 429
//! ```
//! Engines have queues of their own, but serve them in order of arrival. A tenant that overloads
//! them would delay all others.
//!
//! There are two points of entry, because only a scored request is known to need room in the caches. A
//! waiting request holds no permit and no reservation, so it blocks no request that could go on.

use std::sync::{Arc, Weak};
use std::time::Duration;

use arc_swap::ArcSwap;
use common_openai::{Refused, RefusedKind};
use parking_lot::Mutex;
use pool_monitor::Engines;
use router_cost::{ConversationHash, ConversationToAdmit};
use tokio::sync::{Notify, oneshot};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::cache_room::ages::RefusedRequestAges;
use super::cache_room::evictions::EvictionsTopic;
use super::dispatch::{AdmissionGrant, Dispatcher};
use super::entry::{Entry, WaitReason};
use super::request_queue::{FlowId, Position};
use super::supply::Supply;
use super::waiting::QueuedRequestSummary;
use crate::hash::RetriedRequestHash;
use crate::memory::PickerMemory;
use crate::memory::tenants::{TenantPermit, TenantRequestTracker};
use crate::objective::TtftObjective;
use crate::updates::UpdateNotifier;
use crate::{DecisionStats, FlowControlSettings, QueueOutcome, Scorers};

/// The events during a pause share the next pass. A pass visits every waiting request, so the pause grows
/// with their number.
const PAUSE_MIN: Duration = Duration::from_millis(2);
const PAUSE_PER_REQUEST: Duration = Duration::from_micros(2);

/// A request that is sent at the very time of a sample would count as a part of that sample.
const AFTER_SAMPLE: Duration = Duration::from_millis(1);

pub(super) struct Queue {
    pub(super) settings: ArcSwap<FlowControlSettings>,
    pub(super) dispatcher: Mutex<Dispatcher>,
    pub(super) tenants: Arc<TenantRequestTracker>,
    pub(super) ages: RefusedRequestAges,
    pub(super) evictions: EvictionsTopic,
    /// Notified when a request has come, made progress or ended, here or at another picker.
    pub(super) changes: Arc<Notify>,
    /// Starts the dispatcher's task, which ignores all other events while the queue is empty.
    arrivals: Notify,
    /// Weak, because a task of theirs holds the queue.
    scorers: Weak<Scorers>,
    notifier: Arc<UpdateNotifier>,
    stats: Arc<DecisionStats>,
}

/// What a new context does if the caches have no room for it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum FullCacheAction {
    Wait,
    GoToPeer,
    BeRefused,
}

/// A request's position in the queue, and then its reservation. Keep it until the request is in flight.
pub(super) struct QueueHandle<'a> {
    queue: &'a Queue,
    flow: FlowId,
    position: Position,
    wait: Option<PendingAdmission>,
    pub(super) permit: Option<TenantPermit>,
    /// Room in the caches is reserved.
    pub(super) has_room: bool,
    /// Set for a new context. A retry finds its earlier waiting time by this hash.
    new_context_hash: Option<RetriedRequestHash>,
}

struct PendingAdmission {
    granted: oneshot::Receiver<AdmissionGrant>,
    since: Instant,
    bytes: usize,
}

impl Queue {
    pub(super) fn new(
        settings: &FlowControlSettings,
        supply: Arc<dyn Supply>,
        memory: &PickerMemory,
        scorers: &Arc<Scorers>,
        stats: &Arc<DecisionStats>,
        notifier: &Arc<UpdateNotifier>,
    ) -> Self {
        let changes = Arc::clone(&memory.in_flight.changes);
        let tenants =
            TenantRequestTracker::new(settings, Arc::clone(notifier), Arc::clone(&changes));
        let picker = scorers.member().id();

        Self {
            settings: ArcSwap::from_pointee(settings.clone()),
            dispatcher: Mutex::new(Dispatcher::new(settings, picker, supply, &tenants)),
            tenants,
            ages: RefusedRequestAges::default(),
            evictions: EvictionsTopic::new(Arc::clone(&memory.in_flight)),
            changes,
            arrivals: Notify::new(),
            scorers: Arc::downgrade(scorers),
            notifier: Arc::clone(notifier),
            stats: Arc::clone(stats),
        }
    }

    pub(super) fn reload(&self, settings: &FlowControlSettings, supply: &Arc<dyn Supply>) {
        self.dispatcher.lock().reload(settings, supply);
        self.settings.store(Arc::new(settings.clone()));
        self.changes.notify_one();
    }

    /// Makes a pass over the queue after every event that may let a request go on.
    pub(super) async fn dispatch(self: Arc<Self>, engines: Arc<Engines>) {
        loop {
            // Before the pass, so that no change during the pass is missed.
            let engines_changed = engines.changed();
            let (due_at, requests) = {
                let mut dispatcher = self.dispatcher.lock();
                (self.make_pass(&mut dispatcher), dispatcher.queue.requests())
            };
            if requests == 0 {
                self.arrivals.notified().await;
                continue;
            }

            sleep(PAUSE_MIN + PAUSE_PER_REQUEST * requests as u32).await;
            tokio::select! {
                biased;
                () = self.changes.notified() => {}
                () = engines_changed => sleep(AFTER_SAMPLE).await,
                () = sleep_until(due_at.unwrap_or_else(Instant::now)), if due_at.is_some() => {}
            }
        }
    }

    /// Admits a request, queues it, or refuses it because the queue is full.
    pub(super) fn enter(&self, mut entry: Entry) -> Result<QueueHandle<'_>, Refused> {
        let mut dispatcher = self.dispatcher.lock();
        let position = dispatcher.position(Instant::now());

        entry.awaited = dispatcher.check_arrival(&mut entry);
        if entry.awaited == WaitReason::Nothing && dispatcher.has_competitor(&entry) {
            entry.awaited = WaitReason::Competitors;

            // A full queue must not refuse a request for which its competitors leave capacity.
            if !dispatcher.queue.has_place_for(entry.bytes) {
                self.make_pass(&mut dispatcher);
                entry.awaited = dispatcher.check_arrival(&mut entry);
            }
        }

        if entry.awaited != WaitReason::Nothing {
            return self.enqueue(&mut dispatcher, position, entry);
        }

        let mut handle = self.handle(entry.flow, position);
        handle.permit = Some(dispatcher.admit_at_once(position, &entry));
        Ok(handle)
    }

    /// Reserves room for a new context, or does as `without_room` says. `None` if it is to go to a peer.
    pub(super) fn enter_new_context(
        &self,
        mut entry: Entry,
        new_context: ConversationToAdmit,
        request_hash: RetriedRequestHash,
        conversation: Option<ConversationHash>,
        without_room: FullCacheAction,
    ) -> Result<Option<QueueHandle<'_>>, Refused> {
        let earlier_try = self.ages.first_held_at(request_hash);
        let since = earlier_try.unwrap_or_else(Instant::now);
        entry.new_context = Some(new_context);
        entry.awaited = WaitReason::Room;

        let mut dispatcher = self.dispatcher.lock();
        let position = dispatcher.position(since);
        let has_room = dispatcher.room.try_reserve(position, &mut entry);
        let entered = match without_room {
            _ if has_room => Ok(self.handle(entry.flow, position)),
            FullCacheAction::GoToPeer => return Ok(None),
            FullCacheAction::Wait => self.enqueue(&mut dispatcher, position, entry),
            FullCacheAction::BeRefused => Err(self.refuse(&entry)),
        };
        drop(dispatcher);

        // A further try would forget another context of the conversation. A request that is refused at once
        // may be tried at other engines next, one of which has its context.
        let is_first_wait =
            !has_room && earlier_try.is_none() && without_room == FullCacheAction::Wait;
        if is_first_wait && let Some(conversation) = conversation {
            self.evictions.note(conversation, new_context.prompt_tokens);
            self.changes.notify_one();
        }

        let mut handle = entered.inspect_err(|_| self.ages.note_refused(request_hash, since))?;
        handle.has_room = has_room;
        handle.new_context_hash = Some(request_hash);
        Ok(Some(handle))
    }

    pub(super) fn visit_waiting(&self, visit: &mut dyn FnMut(QueuedRequestSummary<'_>)) {
        for (position, request) in self.dispatcher.lock().queue.contents() {
            let entry = &request.entry;
            let held = entry
                .new_context
                .filter(|_| entry.awaited == WaitReason::Room);
            visit(QueuedRequestSummary {
                requirements: &entry.requirements,
                since: position.since,
                is_at_limit: entry.awaited == WaitReason::Limit,
                held_tokens: held.map(|new_context| new_context.tokens()),
            });
        }
    }

    /// Returns when the next pass is due even without an event.
    fn make_pass(&self, dispatcher: &mut Dispatcher) -> Option<Instant> {
        let scorers = self.scorers.upgrade();
        let (_, answering_scorers) = scorers.as_deref().map_or((0, 0), Scorers::known_and_asked);
        let result = dispatcher.admit_waiting(answering_scorers > 0);
        if result.has_update {
            self.notifier.notify();
        }
        result.due_at
    }

    /// In a full queue, the request displaces less important ones or is refused.
    fn enqueue(
        &self,
        dispatcher: &mut Dispatcher,
        position: Position,
        entry: Entry,
    ) -> Result<QueueHandle<'_>, Refused> {
        let Entry { flow, bytes, .. } = entry;
        if !dispatcher.queue.make_place(flow, position, bytes) {
            return Err(self.refuse(&entry));
        }

        let mut handle = self.handle(flow, position);
        handle.wait = Some(PendingAdmission {
            granted: dispatcher.push(position, entry),
            since: Instant::now(),
            bytes,
        });

        self.stats.queue.entered(bytes);
        self.arrivals.notify_one();
        self.changes.notify_one();
        Ok(handle)
    }

    fn refuse(&self, entry: &Entry) -> Refused {
        let stats = &self.stats.queue;
        stats.entered(entry.bytes);
        stats.left(QueueOutcome::Full, entry.bytes, Duration::ZERO);
        full(entry.new_context.is_some())
    }

    /// Dropping the handle takes the dispatcher's lock.
    fn handle(&self, flow: FlowId, position: Position) -> QueueHandle<'_> {
        QueueHandle {
            queue: self,
            flow,
            position,
            wait: None,
            permit: None,
            has_room: false,
            new_context_hash: None,
        }
    }
}

impl QueueHandle<'_> {
    pub(super) fn is_waiting(&self) -> bool {
        self.wait.is_some()
    }

    /// See [`Dispatcher::ahead_of`].
    pub(super) fn ahead(&self) -> Option<usize> {
        let dispatcher = self.queue.dispatcher.lock();
        dispatcher.ahead_of(self.flow, self.position)
    }

    /// Whether the request has entered the queue to get room for a new context.
    pub(super) fn is_new_context(&self) -> bool {
        self.new_context_hash.is_some()
    }

    /// Waits for admission, and returns the time that this took. The time for which the request has been
    /// `queued` before counts towards the timeout.
    pub(super) async fn wait(
        &mut self,
        queued: Duration,
        objective: Option<TtftObjective>,
    ) -> Result<Duration, Refused> {
        let is_new_context = self.is_new_context();
        let Some(wait) = &mut self.wait else {
            return Ok(Duration::ZERO);
        };

        let limit = self.queue.settings.load().timeout;
        let until_timeout = limit.saturating_sub(queued);
        let objective = objective.filter(|objective| objective.time_left() < until_timeout);
        let longest = objective.map_or(until_timeout, TtftObjective::time_left);

        let granted = timeout(longest, &mut wait.granted).await;
        let (outcome, answer) = match granted {
            Ok(Ok(grant)) => {
                self.permit = Some(grant.permit);
                self.has_room = grant.has_room;
                (QueueOutcome::Admitted, Ok(wait.since.elapsed()))
            }
            // The queue drops the sender of a request that it displaces.
            Ok(Err(_)) => (QueueOutcome::Full, Err(full(is_new_context))),
            Err(_) => {
                let refused =
                    objective.map_or_else(|| expired(limit, is_new_context), TtftObjective::expiry);
                (QueueOutcome::Expired, Err(refused))
            }
        };

        self.leave(outcome);
        answer
    }

    /// The request is in flight, where it takes its capacity and its room itself.
    pub(super) fn into_permit(mut self) -> Option<TenantPermit> {
        if let Some(request_hash) = self.new_context_hash.take() {
            self.queue.ages.note_admitted(request_hash);
        }
        self.permit.take()
    }

    /// Lets the request's next entry into the queue find its age.
    pub(super) fn save_age(&self) {
        if let Some(request_hash) = self.new_context_hash {
            self.queue
                .ages
                .note_refused(request_hash, self.position.since);
        }
    }

    pub(super) fn leave(&mut self, outcome: QueueOutcome) {
        if let Some(wait) = self.wait.take() {
            let stats = &self.queue.stats.queue;
            stats.left(outcome, wait.bytes, wait.since.elapsed());
        }
    }
}

impl Drop for QueueHandle<'_> {
    fn drop(&mut self) {
        self.queue
            .dispatcher
            .lock()
            .forget(self.flow, self.position);
        self.queue.changes.notify_one();

        self.leave(QueueOutcome::ClientLeft);
        self.save_age();
    }
}

fn full(is_new_context: bool) -> Refused {
    let message = if is_new_context {
        "the engines' caches are full of other conversations, and this request cannot wait here: \
         try again; the time already waited counts toward admission"
    } else {
        "no endpoint has room for this tenant, and the queue is full: try again later"
    };
    Refused::new(RefusedKind::Saturated, message)
}

fn expired(limit: Duration, is_new_context: bool) -> Refused {
    let message = if is_new_context {
        format!(
            "the engines' caches had no room for another conversation for {limit:?}: try again; \
             the time already waited counts toward admission"
        )
    } else {
        format!("no endpoint had room for this tenant for {limit:?}: try again later")
    };
    Refused::new(RefusedKind::Saturated, message)
}
