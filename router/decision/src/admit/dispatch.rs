//! Decides which requests are admitted, and tells the other pickers which are next.

use std::cmp::Reverse;
use std::mem::take;
use std::ops::RangeBounds;
use std::sync::Arc;

use hashbrown::{HashMap, HashSet};
use proto_api::v1;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::cache_room::{CacheAdmission, CacheRoomSearchPass, RoomLocation};
use super::entry::{Entry, WaitReason};
use super::fair_shares::FairQueuingClocks;
use super::flow_lengths;
use super::other_queues::{CompetingRequest, OtherPickerQueues, OtherQueuesInPass};
use super::ready_flows::ReadyFlows;
use super::request_queue::{FlowId, Position, RequestQueue};
use super::supply::{FreeCapacity, Supply};
use crate::hash::{EnginesHash, RequirementsHash};
use crate::memory::tenants::{LimitAccount, TenantAllowance, TenantPermit, TenantRequestTracker};
use crate::{FlowControlSettings, stable_hash};

/// The other pickers learn of this many waiting requests, and of half as many more whose tenants are at
/// their limit in the cluster. If more can be admitted at once, each picker admits some out of order.
const LISTED_MAX: usize = 32;

pub(super) struct Dispatcher {
    picker: u64,
    /// `None` without flow control, where no request waits for capacity.
    supply: Option<Arc<dyn Supply>>,
    pub(super) queue: RequestQueue<WaitingRequest>,
    pub(super) room: CacheAdmission,
    tenants: Arc<TenantRequestTracker>,
    shares: FairQueuingClocks,
    contested: AwaitedResources,
    /// Admitted requests that are not in flight yet: from the request's number to the
    /// [`FreeCapacity::endpoints`] whose capacity it takes.
    admitted: HashMap<u64, EnginesHash>,
    /// The logical clock, which numbers arrivals and gives flows their timestamps.
    clock: u64,
    others: OtherPickerQueues,
    /// For the other pickers: the head and the lengths of the queue at the last pass, and the flows served
    /// since the last update.
    update: v1::QueueNews,
}

pub(super) struct WaitingRequest {
    pub(super) entry: Entry,
    requirements_hash: RequirementsHash,
    grant: oneshot::Sender<AdmissionGrant>,
}

pub(super) struct AdmissionGrant {
    pub(super) permit: TenantPermit,
    /// Room in the caches is reserved.
    pub(super) has_room: bool,
}

pub(super) struct DispatchPassFollowUp {
    pub(super) has_update: bool,
    /// When a request may go on even if nothing happens until then.
    pub(super) due_at: Option<Instant>,
}

/// What the waiting requests would take as soon as it came free. With this an arrival need not visit them.
#[derive(Default)]
struct AwaitedResources {
    accounts: HashSet<LimitAccount>,
    /// The highest priority that waits for some endpoints.
    endpoints: HashMap<EnginesHash, i32>,
}

/// What one pass has read. Each capacity and allowance is read once, and then only reduced.
struct DispatchPass {
    others: OtherQueuesInPass,
    room: CacheRoomSearchPass,
    enough: usize,
    /// By requirements and priority.
    capacities: HashMap<(RequirementsHash, i32), FreeCapacity>,
    /// Requests that are admitted and not in flight yet.
    taken: HashMap<EnginesHash, usize>,
    allowances: HashMap<LimitAccount, TenantAllowance>,
    ready: ReadyFlows,
}

/// A request of this picker that has nothing to wait for.
struct ReadyRequest {
    contender: CompetingRequest,
    position: Position,
    room: RoomLocation,
}

impl Dispatcher {
    pub(super) fn new(
        settings: &FlowControlSettings,
        picker: u64,
        supply: Arc<dyn Supply>,
        tenants: &Arc<TenantRequestTracker>,
    ) -> Self {
        Self {
            picker,
            supply: settings.enabled.then(|| Arc::clone(&supply)),
            queue: RequestQueue::new(settings.requests, settings.bytes),
            room: CacheAdmission::new(supply),
            tenants: Arc::clone(tenants),
            shares: FairQueuingClocks::new(),
            contested: AwaitedResources::default(),
            admitted: HashMap::new(),
            clock: 0,
            others: OtherPickerQueues::default(),
            update: v1::QueueNews::default(),
        }
    }

    pub(super) fn reload(&mut self, settings: &FlowControlSettings, supply: &Arc<dyn Supply>) {
        self.supply = settings.enabled.then(|| Arc::clone(supply));
        self.queue.set_limits(settings.requests, settings.bytes);
        self.tenants.set_limits(settings);
    }

    /// For a request whose first try came at `since`.
    pub(super) fn position(&mut self, since: Instant) -> Position {
        Position {
            since,
            number: self.tick(),
        }
    }

    /// What a request that has just come must wait for, apart from the requests that wait at this picker.
    pub(super) fn check_arrival(&self, entry: &mut Entry) -> WaitReason {
        if self.tenants.allowance(entry.account).requests() == 0 {
            return WaitReason::Limit;
        }

        let enough = self.all_admitted().count() + 1;
        let capacity = capacity_for(entry, self.supply.as_deref(), enough);
        entry.endpoints = capacity.endpoints;

        let taken = self
            .all_admitted()
            .filter(|endpoints| *endpoints == capacity.endpoints);
        let competes = |other: &CompetingRequest| {
            other.endpoints == capacity.endpoints
                && other.flow.priority >= entry.flow.priority
                && self.tenants.allowance(other.account).in_cluster > 0
        };
        if capacity.requests <= taken.count() {
            WaitReason::Capacity
        } else if self.others.waiting().any(competes) {
            WaitReason::Competitors
        } else {
            WaitReason::Nothing
        }
    }

    /// Whether a request at this picker waits for what the arrival would take.
    pub(super) fn has_competitor(&self, entry: &Entry) -> bool {
        let AwaitedResources {
            accounts,
            endpoints,
        } = &self.contested;
        accounts.contains(&entry.account)
            || endpoints.get(&entry.endpoints) >= Some(&entry.flow.priority)
    }

    /// The requests at all pickers that get capacity before one that has just begun to wait for it. `None` if
    /// it waits for something else.
    pub(super) fn ahead_of(&self, own: FlowId, position: Position) -> Option<usize> {
        let entry = &self.queue.get(own, position)?.entry;
        if entry.awaited != WaitReason::Capacity {
            return None;
        }

        let mut lengths = self.lengths(|other, other_position| {
            other.endpoints == entry.endpoints
                && other.flow.priority >= own.priority
                && (other.flow != own || other_position < position)
        });
        lengths.extend(self.others.lengths());
        Some(flow_lengths::ahead_of(own, entry.endpoints, lengths))
    }

    /// Counts those of the requests that wait for capacity which `counts` accepts.
    fn lengths(&self, counts: impl Fn(&Entry, Position) -> bool) -> Vec<v1::FlowLength> {
        flow_lengths::count(self.queue.contents().filter_map(|(position, request)| {
            let entry = &request.entry;
            let is_counted = entry.awaited == WaitReason::Capacity && counts(entry, position);
            is_counted.then_some((entry.flow, entry.endpoints))
        }))
    }

    pub(super) fn admit_at_once(&mut self, position: Position, entry: &Entry) -> TenantPermit {
        self.admitted.insert(position.number, entry.endpoints);
        self.tenants
            .admit(entry.flow.tenant, entry.account, entry.endpoints)
    }

    /// The receiver completes when the request is admitted, and fails when it is displaced.
    pub(super) fn push(
        &mut self,
        position: Position,
        entry: Entry,
    ) -> oneshot::Receiver<AdmissionGrant> {
        self.contested.add(&entry);
        self.room.holds.add(&entry);

        // A tenant that already waits at another picker keeps its timestamp.
        let Entry { flow, bytes, .. } = entry;
        let first_timestamp = self.others.timestamp_of(flow).unwrap_or(position.number);

        let (grant, granted) = oneshot::channel();
        let request = WaitingRequest {
            requirements_hash: RequirementsHash(stable_hash(&entry.requirements)),
            entry,
            grant,
        };
        self.queue
            .push(flow, first_timestamp, position, bytes, request);
        granted
    }

    /// The request is in flight, or its client has left.
    pub(super) fn forget(&mut self, flow: FlowId, position: Position) {
        self.admitted.remove(&position.number);
        self.room.release(position);
        self.queue.remove(flow, position);
    }

    /// Admits every request that has nothing to wait for, in the order of the cluster.
    pub(super) fn admit_waiting(&mut self, has_scorers: bool) -> DispatchPassFollowUp {
        let mut pass = self.begin_pass(has_scorers);
        for flow in Vec::from_iter(self.queue.flows().map(|(id, _)| id)) {
            self.add_if_ready(&mut pass, flow, ..);
        }

        while let Some(ready) = self.first_ready(&mut pass) {
            let own = ready.contender;
            let competes = |other: &CompetingRequest| {
                other.endpoints == own.endpoints
                    && allowance_in(&mut pass.allowances, &self.tenants, other.account).in_cluster
                        > 0
            };
            let earlier = pass.others.first_before(&own, &self.shares, competes);

            let new_timestamp = self.tick();
            *pass.taken.entry(own.endpoints).or_default() += 1;
            if let Some(index) = earlier {
                let account = pass.others.grant(index, new_timestamp);
                allowance_in(&mut pass.allowances, &self.tenants, account).in_cluster -= 1;
            } else {
                let allowance = allowance_in(&mut pass.allowances, &self.tenants, own.account);
                allowance.in_cluster -= 1;
                allowance.at_picker -= 1;

                pass.others.served(own.flow, new_timestamp);
                self.admit(&ready, new_timestamp, &pass.others);

                pass.ready.pop(&own, &pass.others);
                self.add_if_ready(&mut pass, own.flow, ready.position..);
            }
        }
        self.end_pass(&pass)
    }

    /// The state for the other pickers, with the flows that were served since the last call.
    pub(super) fn take_update(&mut self) -> v1::QueueNews {
        v1::QueueNews {
            served: take(&mut self.update.served),
            shares: take(&mut self.update.shares),
            ..self.state_update()
        }
    }

    pub(super) fn state_update(&self) -> v1::QueueNews {
        v1::QueueNews {
            clock: self.clock,
            waiting: self.update.waiting.clone(),
            lengths: self.update.lengths.clone(),
            admitted: self
                .admitted
                .values()
                .map(|endpoints| endpoints.0)
                .collect(),
            ..v1::QueueNews::default()
        }
    }

    pub(super) fn read(&mut self, picker: u64, update: &v1::QueueNews) {
        self.clock = self.clock.max(update.clock);
        self.others.replace(picker, update);

        for served in &update.served {
            self.queue.move_back(FlowId::from(*served), served.turn);
        }
        for share in &update.shares {
            self.shares.merge(share);
        }
    }

    pub(super) fn end_part(&mut self, picker: u64) {
        self.others.remove(picker);
    }

    fn begin_pass(&self, has_scorers: bool) -> DispatchPass {
        let mut taken = HashMap::new();
        for endpoints in self.all_admitted() {
            *taken.entry(endpoints).or_default() += 1;
        }

        let waiting = self.queue.requests() + self.others.waiting().count();
        DispatchPass {
            others: self.others.begin_pass(),
            room: CacheRoomSearchPass::new(has_scorers),
            enough: self.all_admitted().count() + waiting,
            capacities: HashMap::new(),
            taken,
            allowances: HashMap::with_capacity(self.queue.flows().len()),
            ready: ReadyFlows::default(),
        }
    }

    /// This picker's next request. If there is none, every entry says what it waits for.
    fn first_ready(&mut self, pass: &mut DispatchPass) -> Option<ReadyRequest> {
        loop {
            let firsts = pass.ready.firsts(&self.shares).into_iter();
            let still_ready: Option<Vec<ReadyRequest>> = firsts
                .map(|(flow, position)| self.find_ready(pass, flow, position..=position))
                .collect();
            if let Some(ready) = still_ready {
                let order =
                    |ready: &ReadyRequest| pass.others.order_of(&ready.contender, &self.shares);
                return ready.into_iter().min_by_key(order);
            }

            // A capacity, a limit or the room in some caches has run out, which may stop many flows.
            for (flow, position) in pass.ready.take_all() {
                self.add_if_ready(pass, flow, position..);
            }
        }
    }

    fn add_if_ready(
        &mut self,
        pass: &mut DispatchPass,
        flow: FlowId,
        among: impl RangeBounds<Position>,
    ) {
        if let Some(ready) = self.find_ready(pass, flow, among) {
            pass.ready
                .push(&ready.contender, ready.position, &pass.others, &self.shares);
        }
    }

    /// The first of some requests of a flow that has nothing to wait for. Those before it wait for the rest
    /// of the pass, and their entries say for what.
    fn find_ready(
        &mut self,
        pass: &mut DispatchPass,
        flow: FlowId,
        among: impl RangeBounds<Position>,
    ) -> Option<ReadyRequest> {
        let flow = self.queue.flow_mut(flow)?;
        let timestamp = flow.timestamp();

        flow.requests_in(among).find_map(|(position, request)| {
            let hash = request.requirements_hash;
            let room = self
                .room
                .find(&mut pass.room, position, &mut request.entry, hash);
            request.entry.awaited = match room {
                Some(_) => pass.check(request, self.supply.as_deref(), &self.tenants),
                None => WaitReason::Room,
            };

            let room = room.filter(|_| request.entry.awaited == WaitReason::Nothing)?;
            Some(ReadyRequest {
                contender: CompetingRequest::own(self.picker, timestamp, position, &request.entry),
                position,
                room,
            })
        })
    }

    fn admit(&mut self, ready: &ReadyRequest, new_timestamp: u64, others: &OtherQueuesInPass) {
        let flow = ready.contender.flow;
        let flows = self.queue.flows().len();
        self.queue.move_back(flow, new_timestamp);
        let Some(WaitingRequest { entry, grant, .. }) = self.queue.remove(flow, ready.position)
        else {
            return;
        };

        let tokens = if entry.is_charged {
            0
        } else {
            entry.expected_tokens(&self.tenants)
        };
        let overtakes = others.is_overtaken_by(&ready.contender);
        let share = self
            .shares
            .charge(flow, entry.endpoints, tokens.into(), flows, overtakes);
        if !self.others.is_alone() {
            self.update.served.push(flow.with_timestamp(new_timestamp));
            self.update.shares.push(share);
        }

        self.room.take(ready.room, ready.position, &entry);

        // This fails if the client has just left. Its handle is dropped next.
        let _ = grant.send(AdmissionGrant {
            permit: self.admit_at_once(ready.position, &entry),
            has_room: entry.new_context.is_some() && ready.room == RoomLocation::Here,
        });
    }

    fn end_pass(&mut self, pass: &DispatchPass) -> DispatchPassFollowUp {
        let entries = || self.queue.contents().map(|(_, request)| &request.entry);
        self.room.holds.recount(entries());
        self.contested = AwaitedResources::default();
        for entry in entries() {
            self.contested.add(entry);
        }

        // A picker whose request is next may not know yet that capacity has come free.
        let grant_due_at = self.others.end_pass(&pass.others, Instant::now());
        let (head, lengths) = if self.others.is_alone() {
            (Vec::new(), Vec::new())
        } else {
            (self.head(), self.lengths(|_, _| true))
        };
        let has_update =
            grant_due_at.is_some() || head != self.update.waiting || !self.update.served.is_empty();
        self.update.waiting = head;
        self.update.lengths = flow_lengths::summarize(lengths);

        DispatchPassFollowUp {
            has_update,
            due_at: grant_due_at.into_iter().chain(pass.room.due_at).min(),
        }
    }

    /// The requests that this picker would admit next, if it had the capacity.
    fn head(&self) -> Vec<v1::WaitingRequest> {
        let mut ready = Vec::new();
        let mut at_limit = Vec::new();

        for (_, flow) in self.queue.flows() {
            let entries = flow
                .requests()
                .map(|(position, request)| (position, &request.entry));
            let with_room = entries.filter(|(_, entry)| entry.awaited != WaitReason::Room);

            for (depth, (position, entry)) in (0_u32..).zip(with_room.take(LISTED_MAX)) {
                let allowance = self.tenants.allowance(entry.account);
                if depth >= allowance.at_picker {
                    continue;
                }

                let contender = CompetingRequest {
                    tokens: entry.expected_tokens(&self.tenants),
                    ..CompetingRequest::own(self.picker, flow.timestamp(), position, entry)
                };
                match depth.checked_sub(allowance.in_cluster) {
                    None => ready.push((depth, contender)),
                    Some(later_depth) => at_limit.push((later_depth, contender)),
                }
            }
        }

        let mut head = Vec::new();
        for (mut requests, most) in [(ready, LISTED_MAX), (at_limit, LISTED_MAX / 2)] {
            requests.sort_by_cached_key(|(depth, request)| {
                let lead = self.shares.lead(request.flow, request.endpoints);
                (
                    Reverse(request.flow.priority),
                    *depth,
                    lead,
                    request.timestamp,
                )
            });
            head.extend(
                requests
                    .iter()
                    .take(most)
                    .map(|(_, request)| request.as_update()),
            );
        }
        head
    }

    /// A time that is later than all before it, here and as far as known at other pickers.
    fn tick(&mut self) -> u64 {
        self.clock = self.clock.wrapping_add(1);
        self.clock
    }

    /// The endpoints of each request that is admitted at any picker, and not in flight yet.
    fn all_admitted(&self) -> impl Iterator<Item = EnginesHash> {
        let own = self.admitted.values().copied();
        own.chain(self.others.admitted())
    }
}

impl AwaitedResources {
    fn add(&mut self, entry: &Entry) {
        match entry.awaited {
            WaitReason::Limit => {
                self.accounts.insert(entry.account);
            }
            WaitReason::Capacity | WaitReason::Competitors => {
                let highest = self.endpoints.entry(entry.endpoints).or_insert(i32::MIN);
                *highest = entry.flow.priority.max(*highest);
            }
            WaitReason::Room | WaitReason::Nothing => {}
        }
    }
}

impl DispatchPass {
    /// What a request waits for, apart from room in the caches.
    fn check(
        &mut self,
        request: &mut WaitingRequest,
        supply: Option<&dyn Supply>,
        tenants: &TenantRequestTracker,
    ) -> WaitReason {
        let entry = &mut request.entry;
        let capacity = *self
            .capacities
            .entry((request.requirements_hash, entry.flow.priority))
            .or_insert_with(|| capacity_for(entry, supply, self.enough));
        entry.endpoints = capacity.endpoints;

        let taken = self.taken.get(&capacity.endpoints).copied().unwrap_or(0);
        if allowance_in(&mut self.allowances, tenants, entry.account).requests() == 0 {
            WaitReason::Limit
        } else if capacity.requests <= taken {
            WaitReason::Capacity
        } else {
            WaitReason::Nothing
        }
    }
}

fn capacity_for(entry: &Entry, supply: Option<&dyn Supply>, enough: usize) -> FreeCapacity {
    supply.map_or(FreeCapacity::UNLIMITED, |supply| {
        supply.capacity(&entry.requirements, entry.flow.priority, enough)
    })
}

fn allowance_in<'a>(
    read: &'a mut HashMap<LimitAccount, TenantAllowance>,
    tenants: &TenantRequestTracker,
    account: LimitAccount,
) -> &'a mut TenantAllowance {
    read.entry(account)
        .or_insert_with(|| tenants.allowance(account))
}
