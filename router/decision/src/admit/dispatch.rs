//! Decides which waiting requests are admitted, and tells the other pickers which are next.

use std::cmp::Reverse;
use std::sync::Arc;

use hashbrown::HashMap;
use proto_api::v1;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::other_queues::{Contender, OtherQueues};
use super::request_queue::{FlowId, Queued, RequestQueue, Turn};
use crate::history::tenants::{TenantPermit, Tenants};
use crate::request::Requirements;

/// The other pickers learn of this many waiting requests, and of half as many more whose tenants are at
/// their limit in the cluster. If more can be admitted at once, each picker admits some out of turn.
const LISTED_MAX: usize = 32;

/// The free capacity of the endpoints that meet some requirements.
#[derive(Clone, Copy)]
pub(crate) struct Capacity {
    /// A hash of their addresses. Requests with different requirements may compete for the same ones.
    pub(crate) endpoints: u64,
    /// Requests until all of them are saturated.
    pub(crate) requests: usize,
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
}

/// Counts the capacity for some requirements. It may stop at the given number of requests.
pub(crate) type CapacityOf<'a> = dyn Fn(&Requirements, usize) -> Capacity + Sync + 'a;

pub(super) struct WaitingRequest {
    pub(super) requirements: Requirements,
    pub(super) requirements_hash: u64,
    pub(super) since: Instant,
    pub(super) admit: oneshot::Sender<TenantPermit>,
}

pub(super) struct Dispatcher {
    picker: u64,
    pub(super) queue: RequestQueue<WaitingRequest>,
    tenants: Arc<Tenants>,
    /// Admitted requests that are not in flight yet: from the request's number to the
    /// [`Capacity::endpoints`] whose capacity it takes.
    admitted: HashMap<u64, u64>,
    /// The logical clock, which numbers arrivals and turns.
    clock: u64,
    others: OtherQueues,

    /// For the other pickers: the head of the queue at the last pass, and the flows served since the last
    /// news.
    listed: Vec<v1::WaitingRequest>,
    served: Vec<v1::FlowTurn>,
}

/// The capacities during one pass. Each is counted once, and then only reduced.
struct Capacities<'a> {
    count: &'a CapacityOf<'a>,
    enough: usize,
    /// By the hash of the requirements.
    counted: HashMap<u64, Capacity>,
    /// By the hash of the endpoints: requests that are admitted and not in flight yet.
    taken: HashMap<u64, usize>,
}

impl Dispatcher {
    pub(super) fn new(picker: u64, tenants: Arc<Tenants>) -> Self {
        Self {
            picker,
            queue: RequestQueue::default(),
            tenants,
            admitted: HashMap::new(),
            clock: 0,
            others: OtherQueues::default(),
            listed: Vec::new(),
            served: Vec::new(),
        }
    }

    /// A time that is later than all before it, here and as far as known at other pickers.
    pub(super) fn tick(&mut self) -> u64 {
        self.clock = self.clock.wrapping_add(1);
        self.clock
    }

    /// Admits a request that has not waited, if its tenant and the capacity allow it, and no request at another
    /// picker waits for the same engines.
    pub(super) fn try_admit(
        &mut self,
        number: u64,
        tenant: u64,
        requirements: &Requirements,
        capacity_of: &CapacityOf<'_>,
    ) -> Option<TenantPermit> {
        if self.tenants.allowance(tenant).requests() == 0 {
            return None;
        }

        let capacity = capacity_of(requirements, self.all_admitted().count() + 1);
        let taken = self
            .all_admitted()
            .filter(|endpoints| *endpoints == capacity.endpoints);
        if capacity.requests <= taken.count() {
            return None;
        }

        let competes = |other: &Contender| {
            other.endpoints == capacity.endpoints
                && self.tenants.allowance(other.turn.flow.tenant).in_cluster > 0
        };
        if self.others.waiting().any(competes) {
            return None;
        }

        self.admitted.insert(number, capacity.endpoints);
        Some(self.tenants.admit(tenant))
    }

    /// A tenant that already waits at another picker keeps its turn.
    pub(super) fn push(&mut self, flow: FlowId, request: Queued<WaitingRequest>) {
        let first_turn = self.others.turn_of(flow).unwrap_or(request.number);
        self.queue.push(flow, first_turn, request);
    }

    /// The request is in flight, or its client has left.
    pub(super) fn forget(&mut self, number: u64) {
        if self.admitted.remove(&number).is_none() {
            self.queue.remove(number);
        }
    }

    /// Admits every waiting request for which there is capacity, in the order of the cluster. Returns
    /// whether there is news for the other pickers.
    pub(super) fn admit_waiting(&mut self, capacity_of: &CapacityOf<'_>) -> bool {
        let mut pass = self.others.begin_pass();
        let mut capacities = self.capacities(capacity_of);
        let tenants = Arc::clone(&self.tenants);

        loop {
            let fits_cluster =
                |tenant| tenants.allowance(tenant).in_cluster > pass.granted_to(tenant);
            let can_admit = |flow: FlowId, waiting: &WaitingRequest| {
                capacities.of(waiting).requests > 0
                    && tenants.allowance(flow.tenant).at_picker > 0
                    && fits_cluster(flow.tenant)
            };
            let turn_of = |flow, turn| pass.turn_of(flow, turn);
            let Some((turn, first)) = self.queue.first(turn_of, can_admit) else {
                break;
            };

            let own = Contender {
                turn,
                arrival: first.number,
                picker: self.picker,
                endpoints: capacities.of(&first.content).endpoints,
            };
            let competes = |other: &Contender| {
                other.endpoints == own.endpoints && fits_cluster(other.turn.flow.tenant)
            };
            let earlier = pass.first_before(own, competes);

            let new_turn = self.tick();
            *capacities.taken.entry(own.endpoints).or_default() += 1;
            match earlier {
                Some(position) => pass.grant(position, new_turn),
                None => {
                    pass.served(turn.flow, new_turn);
                    self.admit(own, new_turn);
                }
            }
        }
        self.others.end_pass(&pass, Instant::now());

        if self.others.is_alone() {
            return false;
        }
        let listed = self.head(&mut capacities);
        let is_news = listed != self.listed || !self.served.is_empty();
        self.listed = listed;
        is_news
    }

    /// The state for the other pickers, with the flows that were served since the last call.
    pub(super) fn take_news(&mut self) -> v1::QueueNews {
        let served = std::mem::take(&mut self.served);
        v1::QueueNews {
            served,
            ..self.state_news()
        }
    }

    pub(super) fn state_news(&mut self) -> v1::QueueNews {
        // No pass follows the last request that leaves the queue.
        if self.queue.requests() == 0 {
            self.listed.clear();
        }

        v1::QueueNews {
            clock: self.clock,
            waiting: self.listed.clone(),
            served: Vec::new(),
            admitted: self.admitted.values().copied().collect(),
        }
    }

    pub(super) fn read(&mut self, picker: u64, news: &v1::QueueNews) {
        self.clock = self.clock.max(news.clock);
        self.others.replace(picker, news);
        for served in &news.served {
            self.queue.move_back(Turn::from(*served));
        }
    }

    pub(super) fn end_part(&mut self, picker: u64) {
        self.others.remove(picker);
    }

    fn admit(&mut self, request: Contender, new_turn: u64) {
        let flow = request.turn.flow;
        let Some(queued) = self.queue.serve(flow, request.arrival, new_turn) else {
            return;
        };
        self.admitted.insert(queued.number, request.endpoints);

        let served = Turn {
            flow,
            turn: new_turn,
        };
        self.served.push(served.into());

        // This fails if the client has just left. Its admission is dropped next.
        let _ = queued.content.admit.send(self.tenants.admit(flow.tenant));
    }

    /// The requests that this picker would admit next, if it had the capacity.
    fn head(&self, capacities: &mut Capacities<'_>) -> Vec<v1::WaitingRequest> {
        // Each with the round in which its flow gets to it.
        let mut ready = Vec::new();
        let mut at_limit = Vec::new();
        for (turn, requests) in self.queue.flows() {
            let allowance = self.tenants.allowance(turn.flow.tenant);
            let listed = LISTED_MAX.min(allowance.at_picker as usize);

            for (round, request) in requests.iter().take(listed).enumerate() {
                match round.checked_sub(allowance.in_cluster as usize) {
                    None => ready.push((round, turn, request)),
                    Some(later_round) => at_limit.push((later_round, turn, request)),
                }
            }
        }

        let mut head = Vec::new();
        for (mut requests, most) in [(ready, LISTED_MAX), (at_limit, LISTED_MAX / 2)] {
            requests.sort_unstable_by_key(|(round, turn, _)| {
                (Reverse(turn.flow.priority), *round, *turn)
            });
            for (_, turn, request) in requests.into_iter().take(most) {
                head.push(v1::WaitingRequest {
                    flow: Some(turn.into()),
                    arrival: request.number,
                    endpoints: capacities.of(&request.content).endpoints,
                });
            }
        }
        head
    }

    fn capacities<'a>(&self, count: &'a CapacityOf<'a>) -> Capacities<'a> {
        let mut taken = HashMap::new();
        for endpoints in self.all_admitted() {
            *taken.entry(endpoints).or_default() += 1;
        }

        let waiting = self.queue.requests() + self.others.waiting().count();
        Capacities {
            count,
            enough: self.all_admitted().count() + waiting,
            counted: HashMap::new(),
            taken,
        }
    }

    /// The endpoints of each request that is admitted at any picker, and not in flight yet.
    fn all_admitted(&self) -> impl Iterator<Item = u64> {
        let own = self.admitted.values().copied();
        own.chain(self.others.admitted())
    }
}

impl Capacities<'_> {
    /// What is left for a request.
    fn of(&mut self, waiting: &WaitingRequest) -> Capacity {
        let counted = self
            .counted
            .entry(waiting.requirements_hash)
            .or_insert_with(|| (self.count)(&waiting.requirements, self.enough));

        let taken = self.taken.get(&counted.endpoints).copied().unwrap_or(0);
        Capacity {
            requests: counted.requests.saturating_sub(taken),
            ..*counted
        }
    }
}
