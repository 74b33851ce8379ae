//! The heads of the other pickers' queues.
//!
//! All pickers see capacity come free at the same moment. Each then goes through the requests that wait at
//! all of them, in the one order of the cluster, and admits only its own. It leaves the capacity for the
//! others' requests untouched, because their pickers are making the same pass.

use std::collections::BTreeMap;
use std::time::Duration;

use hashbrown::HashMap;
use proto_api::v1;
use tokio::time::Instant;

use super::request_queue::{FlowId, Turn};

/// A picker that leaves a request's turn unused for this long is passed over, until it admits requests
/// again. It may be frozen, or see less capacity than this one.
const TURN_TIMEOUT: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct OtherQueues {
    by_picker: BTreeMap<u64, OtherQueue>,
    /// The time of the last pass, if it has left capacity to another picker.
    granted_at: Option<Instant>,
}

#[derive(Default)]
struct OtherQueue {
    waiting: Vec<Contender>,
    /// The engines of each request that is admitted and not in flight yet.
    admitted: Vec<u64>,
    /// For how long capacity has been left to the picker in vain, and the arrival of the request that it was
    /// left for.
    unused: Duration,
    granted: Option<u64>,
}

/// A waiting request of any picker. Contenders compare in the order of admission.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Contender {
    pub(super) turn: Turn,
    pub(super) arrival: u64,
    pub(super) picker: u64,
    /// A hash of the engines that it waits for.
    pub(super) endpoints: u64,
}

/// The other pickers' requests during one pass over the queue.
#[derive(Default)]
pub(super) struct Pass {
    waiting: Vec<Contender>,
    /// The latest turn of each flow that waits elsewhere. It moves with each request that is served.
    turns: HashMap<FlowId, u64>,
    /// The requests that their pickers are expected to admit.
    granted: Vec<Contender>,
}

impl OtherQueues {
    pub(super) fn replace(&mut self, picker: u64, news: &v1::QueueNews) {
        let contender = |request: &v1::WaitingRequest| Contender {
            turn: request.flow.unwrap_or_default().into(),
            arrival: request.arrival,
            picker,
            endpoints: request.endpoints,
        };

        let queue = self.by_picker.entry(picker).or_default();
        queue.waiting = news.waiting.iter().map(contender).collect();
        queue.admitted.clone_from(&news.admitted);

        // A request whose client has left passes the time on to the next one.
        let is_waiting =
            |arrival: &u64| queue.waiting.iter().any(|other| other.arrival == *arrival);
        queue.granted = queue.granted.filter(is_waiting);
        if queue.granted.is_none() && (!news.served.is_empty() || queue.waiting.is_empty()) {
            queue.unused = Duration::ZERO;
        }
    }

    pub(super) fn remove(&mut self, picker: u64) {
        self.by_picker.remove(&picker);
    }

    /// Whether no other picker with flow control is heard.
    pub(super) fn is_alone(&self) -> bool {
        self.by_picker.is_empty()
    }

    pub(super) fn waiting(&self) -> impl Iterator<Item = &Contender> {
        let queues = self.by_picker.values();
        queues.flat_map(|queue| &queue.waiting)
    }

    /// The engines of each request that is admitted elsewhere and not in flight yet.
    pub(super) fn admitted(&self) -> impl Iterator<Item = u64> {
        let queues = self.by_picker.values();
        queues.flat_map(|queue| queue.admitted.iter().copied())
    }

    /// The turn of a flow that waits elsewhere.
    pub(super) fn turn_of(&self, flow: FlowId) -> Option<u64> {
        let of_flow = self.waiting().filter(|other| other.turn.flow == flow);
        of_flow.map(|other| other.turn.turn).max()
    }

    pub(super) fn begin_pass(&self) -> Pass {
        let mut pass = Pass::default();
        for queue in self.by_picker.values() {
            if queue.unused < TURN_TIMEOUT {
                pass.waiting.extend(&queue.waiting);
            }
        }

        for other in &pass.waiting {
            let turn = pass.turns.entry(other.turn.flow).or_default();
            *turn = other.turn.turn.max(*turn);
        }
        pass
    }

    pub(super) fn end_pass(&mut self, pass: &Pass, now: Instant) {
        let granted_for = self
            .granted_at
            .map(|granted_at| (now - granted_at).min(TURN_TIMEOUT / 2));
        self.granted_at = (!pass.granted.is_empty()).then_some(now);

        for (picker, queue) in &mut self.by_picker {
            if let Some(first) = pass.granted.iter().find(|other| other.picker == *picker) {
                queue.granted.get_or_insert(first.arrival);
                queue.unused += granted_for.unwrap_or_default();
            }
        }
    }
}

impl Pass {
    /// A flow's turn in the cluster, given its turn at one picker.
    pub(super) fn turn_of(&self, flow: FlowId, turn: u64) -> Turn {
        let elsewhere = self.turns.get(&flow).copied().unwrap_or(0);
        Turn {
            flow,
            turn: turn.max(elsewhere),
        }
    }

    /// The tenant's requests that other pickers are expected to admit.
    pub(super) fn granted_to(&self, tenant: u64) -> u32 {
        let granted = self.granted.iter();
        granted
            .filter(|other| other.turn.flow.tenant == tenant)
            .count() as u32
    }

    /// The position of the first request of another picker that can be admitted, if it goes before `own`.
    pub(super) fn first_before(
        &self,
        own: Contender,
        can_admit: impl Fn(&Contender) -> bool,
    ) -> Option<usize> {
        let mut first = own;
        let mut position = None;
        for (index, other) in self.waiting.iter().enumerate() {
            let mut turn = self.turn_of(other.turn.flow, other.turn.turn);
            if turn.flow == own.turn.flow {
                turn = own.turn;
            }

            let other = Contender { turn, ..*other };
            if other < first && can_admit(&other) {
                first = other;
                position = Some(index);
            }
        }
        position
    }

    /// Counts on another picker to admit the request at `position`, which gives its flow `new_turn`.
    pub(super) fn grant(&mut self, position: usize, new_turn: u64) {
        let other = self.waiting.swap_remove(position);
        self.granted.push(other);
        self.served(other.turn.flow, new_turn);
    }

    pub(super) fn served(&mut self, flow: FlowId, new_turn: u64) {
        if let Some(turn) = self.turns.get_mut(&flow) {
            *turn = new_turn;
        }
    }
}

impl From<v1::FlowTurn> for Turn {
    fn from(news: v1::FlowTurn) -> Self {
        let flow = FlowId {
            priority: news.priority,
            tenant: news.tenant,
        };
        Self {
            flow,
            turn: news.turn,
        }
    }
}

impl From<Turn> for v1::FlowTurn {
    fn from(turn: Turn) -> Self {
        Self {
            priority: turn.flow.priority,
            tenant: turn.flow.tenant,
            turn: turn.turn,
        }
    }
}
