//! A queue for a fixed number of slots, whose length is limited by the measured wait.
//!
//! Each size class waits in order of arrival, and the classes get equal shares of bytes (start-time
//! fair queuing). So a backlog of large queries hardly delays the small ones.

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use common_server::metrics::Histogram;
use parking_lot::Mutex;
use proto_api::SIZE_CLASSES;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::bytes::{ByteLimit, Reservation};
use super::overload::OverloadDetector;
use crate::error::OverloadCause;

/// A longer wait is too long. In an overload, a query that would wait longer is refused on arrival.
const WAIT_TARGET: Duration = Duration::from_millis(30);

/// In an overload, a query that has waited this long is refused too. This clears the backlog from
/// before the overload, and corrects wrong predictions.
const WAIT_MAX: Duration = Duration::from_millis(60);

/// A quarter of a caller's timeout is left for the way here and back, but no more than this.
const TRANSIT_MAX: Duration = Duration::from_millis(50);

/// The mean time in a slot follows about this many queries.
const MEAN_QUERIES: u32 = 16;

/// When a query arrived, and how long its caller waits from then on.
#[derive(Clone, Copy, Debug)]
pub(crate) struct QueryArrival {
    pub(crate) time: Instant,
    pub(crate) timeout: Option<Duration>,
}

impl QueryArrival {
    pub(crate) fn now(timeout: Option<Duration>) -> Self {
        let time = Instant::now();
        Self { time, timeout }
    }

    /// What is left of the timeout.
    pub(crate) fn time_left(self) -> Option<Duration> {
        Some(self.timeout?.saturating_sub(self.time.elapsed()))
    }

    /// The last moment at which work of this duration can begin and reach its caller in time.
    fn latest_start(self, work: Duration) -> Option<Instant> {
        let timeout = self.timeout?;
        let transit = TRANSIT_MAX.min(timeout / 4);
        self.time
            .checked_add(timeout.saturating_sub(transit + work))
    }
}

#[derive(Debug)]
pub(super) struct SizeFairQueryQueue {
    pub(super) bytes: Arc<ByteLimit>,
    state: Mutex<FairQueueState>,
    waits: Histogram,
}

impl SizeFairQueryQueue {
    pub(super) fn new(slots: usize, bytes_max: usize, waits: Histogram) -> Arc<Self> {
        let state = FairQueueState {
            slots,
            free_slots: slots,
            idle_since: Instant::now(),
            classes: Default::default(),
            virtual_time: 0,
            last_id: 0,
            load: OverloadDetector::default(),
        };
        Arc::new(Self {
            bytes: ByteLimit::new(bytes_max),
            state: Mutex::new(state),
            waits,
        })
    }

    /// Refuses if [`join`](Self::join) would refuse a new query of this size class.
    pub(super) fn refuse_if_full(&self, class: usize) -> Result<(), OverloadCause> {
        self.state.lock().refuse_if_full(class, Duration::ZERO)
    }

    /// Takes a free slot, or else a place in the queue.
    pub(super) fn join(
        self: &Arc<Self>,
        reservation: Reservation,
        arrival: QueryArrival,
    ) -> Result<PendingPermit, OverloadCause> {
        let class = reservation.class();
        let now = Instant::now();
        let (sender, verdict) = oneshot::channel();

        let mut state = self.state.lock();
        state.review_waits(now);
        state.refuse_if_full(class, now - arrival.time)?;
        let id = state.push(Waiter {
            arrived: arrival.time,
            reservation,
            verdict: sender,
        });
        state.grant_free_slot(now);

        Ok(PendingPermit {
            queue: Arc::clone(self),
            class,
            id,
            arrived: arrival.time,
            latest_start: arrival.latest_start(state.classes[class].slot_time),
            verdict,
        })
    }
}

/// When the query got its slot, or why it gets none.
type Verdict = Result<Instant, OverloadCause>;

/// A place in the queue, which is given up when this is dropped.
pub(super) struct PendingPermit {
    queue: Arc<SizeFairQueryQueue>,
    class: usize,
    id: u64,
    arrived: Instant,
    latest_start: Option<Instant>,
    verdict: oneshot::Receiver<Verdict>,
}

impl PendingPermit {
    pub(super) async fn into_slot(mut self) -> Result<ThreadPermit, OverloadCause> {
        let verdict = match self.latest_start {
            Some(latest) => timeout_at(latest, &mut self.verdict)
                .await
                .map_err(|_| OverloadCause::Deadline)?,
            None => (&mut self.verdict).await,
        };
        let granted = verdict.unwrap_or(Err(OverloadCause::Cpu))?;

        let wait = granted - self.arrived;
        self.queue.waits.observe(wait.as_secs_f64());
        Ok(ThreadPermit {
            queue: Arc::clone(&self.queue),
            class: self.class,
            granted,
        })
    }
}

impl Drop for PendingPermit {
    fn drop(&mut self) {
        if self.verdict.is_terminated() {
            return;
        }

        // Verdicts are sent under the lock, so none can come between these steps.
        let mut state = self.queue.state.lock();
        match self.verdict.try_recv() {
            Ok(Err(_refusal)) => {}
            Ok(Ok(_granted)) => {
                state.give_up(self.class, self.id);
                state.free_slot(Instant::now());
            }
            Err(_still_waiting) => state.give_up(self.class, self.id),
        }
    }
}

/// Permission to use a thread. It passes to the next query when this is dropped.
#[derive(Debug)]
pub(crate) struct ThreadPermit {
    queue: Arc<SizeFairQueryQueue>,
    class: usize,
    granted: Instant,
}

impl Drop for ThreadPermit {
    fn drop(&mut self) {
        let now = Instant::now();
        let mut state = self.queue.state.lock();
        state.classes[self.class].note_slot_time(now - self.granted);
        state.free_slot(now);
    }
}

/// No query waits while a slot is free.
#[derive(Debug)]
struct FairQueueState {
    slots: usize,
    free_slots: usize,
    /// While a slot is free, the start of the idle time that `load` has not been told of.
    idle_since: Instant,
    classes: [SizeClassQueue; SIZE_CLASSES],
    /// The `served_bytes` at which the newest slot was granted.
    virtual_time: u64,
    last_id: u64,
    load: OverloadDetector,
}

#[derive(Debug, Default)]
struct SizeClassQueue {
    /// By id, which is the order of joining.
    waiters: BTreeMap<u64, Waiter>,
    /// The class with the lowest value is next.
    served_bytes: u64,
    /// How long a query holds its slot on average.
    slot_time: Duration,
}

#[derive(Debug)]
struct Waiter {
    arrived: Instant,
    reservation: Reservation,
    verdict: oneshot::Sender<Verdict>,
}

impl FairQueueState {
    /// Notes whether the wait is too long, and in an overload refuses those who have waited longest.
    fn review_waits(&mut self, now: Instant) {
        let slots = self.slots;
        let is_too_long = |class: &SizeClassQueue| class.excess_wait(slots, now) > WAIT_TARGET;
        self.load
            .note_wait(self.classes.iter().any(is_too_long), now);
        if !self.load.is_overload() {
            return;
        }

        for class in &mut self.classes {
            while class.excess_wait(slots, now) > WAIT_MAX
                && let Some((_, waiter)) = class.waiters.pop_first()
            {
                self.load.note_lost(class.time_per_query(slots));
                let _ = waiter.verdict.send(Err(OverloadCause::Cpu));
            }
        }
    }

    /// In an overload, refuses a query that has `waited` already if its whole wait would be too long.
    fn refuse_if_full(&mut self, class: usize, waited: Duration) -> Result<(), OverloadCause> {
        let class = &self.classes[class];
        let ahead = class.waiters.len();
        if !self.load.is_overload() || ahead < self.slots {
            return Ok(());
        }

        let time_per_query = class.time_per_query(self.slots);
        let sharing = self.classes.iter().filter(|class| class.has_waiters());
        let predicted = time_per_query * (ahead * sharing.count()) as u32;
        if waited + predicted <= WAIT_TARGET {
            return Ok(());
        }

        self.load.note_lost(time_per_query);
        Err(OverloadCause::Cpu)
    }

    /// Returns the waiter's id.
    fn push(&mut self, waiter: Waiter) -> u64 {
        let class = &mut self.classes[waiter.reservation.class()];
        // A class gets no credit for the time in which it had no queries.
        class.served_bytes = class.served_bytes.max(self.virtual_time);

        self.last_id += 1;
        class.waiters.insert(self.last_id, waiter);
        self.last_id
    }

    /// Removes a query that will not run, and counts it as lost.
    fn give_up(&mut self, class: usize, id: u64) {
        let class = &mut self.classes[class];
        class.waiters.remove(&id);
        self.load.note_lost(class.time_per_query(self.slots));
    }

    fn free_slot(&mut self, now: Instant) {
        self.review_waits(now);
        if self.grant_to_next(now) {
            return;
        }

        if self.free_slots == 0 {
            self.idle_since = now;
        }
        self.free_slots += 1;

        // Without a backlog, no class owes anything for earlier queries.
        for class in &mut self.classes {
            class.served_bytes = self.virtual_time;
        }
    }

    fn grant_free_slot(&mut self, now: Instant) {
        if self.free_slots > 0 && self.grant_to_next(now) {
            self.free_slots -= 1;
            self.load.note_idle(now - self.idle_since);
            self.idle_since = now;
        }
    }

    /// Returns `false` if no query waits.
    fn grant_to_next(&mut self, now: Instant) -> bool {
        let waiting = self.classes.iter_mut().filter(|class| class.has_waiters());
        if let Some(class) = waiting.min_by_key(|class| class.served_bytes)
            && let Some((_, waiter)) = class.waiters.pop_first()
        {
            self.virtual_time = class.served_bytes;
            class.served_bytes += waiter.reservation.bytes() as u64;
            // The receiver exists, because a `PendingPermit` removes its waiter before it goes.
            let _ = waiter.verdict.send(Ok(now));
            return true;
        }
        false
    }
}

impl SizeClassQueue {
    fn has_waiters(&self) -> bool {
        !self.waiters.is_empty()
    }

    /// The first query's wait, if more queries wait than there are slots. One successor for each slot
    /// is no backlog however long it waits, and refusing it would leave the slot idle.
    fn excess_wait(&self, slots: usize, now: Instant) -> Duration {
        match self.waiters.first_key_value() {
            Some((_, first)) if self.waiters.len() > slots => now - first.arrived,
            _ => Duration::ZERO,
        }
    }

    fn time_per_query(&self, slots: usize) -> Duration {
        self.slot_time / slots.max(1) as u32
    }

    fn note_slot_time(&mut self, time: Duration) {
        // A pause of the whole process says nothing about the next queries.
        let time = time.min(self.slot_time * 2 + WAIT_MAX);
        self.slot_time = (self.slot_time * (MEAN_QUERIES - 1) + time) / MEAN_QUERIES;
    }
}
