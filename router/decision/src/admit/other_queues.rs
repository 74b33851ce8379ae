//! Keeps the first requests of the other pickers' queues, so that all pickers admit requests in one common
//! order.
//!
//! All pickers see capacity come free at the same moment. Each then goes through the requests that wait at
//! all of them, in the one order of the cluster, and admits only its own. It leaves the capacity for the
//! others' requests untouched, because their pickers are making the same pass.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::num::NonZeroU32;
use std::time::Duration;

use hashbrown::HashMap;
use proto_api::v1;
use tokio::time::Instant;

use super::entry::Entry;
use super::fair_shares::FairQueuingClocks;
use super::request_queue::{FlowId, Position};
use crate::ApiKeyRequestLimit;
use crate::hash::{EnginesHash, TenantHash};
use crate::memory::tenants::LimitAccount;

/// A picker that leaves the capacity for its request unused for this long is passed over, until it admits
/// requests again. It may be frozen, or see less capacity than this one.
const GRANT_TIMEOUT: Duration = Duration::from_millis(250);

#[derive(Default)]
pub(super) struct OtherPickerQueues {
    by_picker: BTreeMap<u64, OtherPickerQueue>,
    /// The time of the last pass, if it has left capacity to another picker.
    granted_at: Option<Instant>,
}

#[derive(Default)]
struct OtherPickerQueue {
    waiting: Vec<CompetingRequest>,
    lengths: Vec<v1::FlowLength>,
    /// The engines of each request that is admitted and not in flight yet.
    admitted: Vec<EnginesHash>,
    /// For how long capacity has been left to the picker in vain, and the arrival of the request that it was
    /// left for.
    unused: Duration,
    granted: Option<u64>,
}

/// A waiting request of any picker.
#[derive(Clone, Copy)]
pub(super) struct CompetingRequest {
    pub(super) flow: FlowId,
    /// The flow's timestamp at the request's picker.
    pub(super) timestamp: u64,
    pub(super) arrival: u64,
    pub(super) picker: u64,
    /// The engines that it waits for.
    pub(super) endpoints: EnginesHash,
    pub(super) account: LimitAccount,
    /// What its picker will charge for it. Only an update has that.
    pub(super) tokens: u32,
}

/// The order of admission. The least is next.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AdmissionSortKey {
    priority: Reverse<i32>,
    lead_tokens: u64,
    timestamp: u64,
    tenant: TenantHash,
    arrival: u64,
    picker: u64,
}

/// The other pickers' requests during one pass over the queue.
#[derive(Default)]
pub(super) struct OtherQueuesInPass {
    waiting: Vec<CompetingRequest>,
    /// The latest timestamp of each flow that waits elsewhere. It moves with each request that is served.
    timestamps: HashMap<FlowId, u64>,
    /// The requests that their pickers are expected to admit.
    granted: Vec<CompetingRequest>,
}

impl OtherPickerQueues {
    pub(super) fn replace(&mut self, picker: u64, update: &v1::QueueNews) {
        let contender = |request| CompetingRequest::of_update(picker, request);

        let queue = self.by_picker.entry(picker).or_default();
        queue.waiting = update.waiting.iter().map(contender).collect();
        queue.lengths.clone_from(&update.lengths);
        queue.admitted = update.admitted.iter().copied().map(EnginesHash).collect();

        // A request whose client has left passes the time on to the next one.
        let is_waiting =
            |arrival: &u64| queue.waiting.iter().any(|other| other.arrival == *arrival);
        queue.granted = queue.granted.filter(is_waiting);
        if queue.granted.is_none() && (!update.served.is_empty() || queue.waiting.is_empty()) {
            queue.unused = Duration::ZERO;
        }
    }

    pub(super) fn remove(&mut self, picker: u64) {
        self.by_picker.remove(&picker);
    }

    /// Whether no other picker with a queue is heard.
    pub(super) fn is_alone(&self) -> bool {
        self.by_picker.is_empty()
    }

    pub(super) fn waiting(&self) -> impl Iterator<Item = &CompetingRequest> {
        let queues = self.by_picker.values();
        queues.flat_map(|queue| &queue.waiting)
    }

    /// The engines of each request that is admitted elsewhere and not in flight yet.
    pub(super) fn admitted(&self) -> impl Iterator<Item = EnginesHash> {
        let queues = self.by_picker.values();
        queues.flat_map(|queue| queue.admitted.iter().copied())
    }

    /// The flows that wait for capacity at the pickers that are not passed over.
    pub(super) fn lengths(&self) -> impl Iterator<Item = &v1::FlowLength> {
        let queues = self.by_picker.values();
        queues
            .filter(|queue| queue.unused < GRANT_TIMEOUT)
            .flat_map(|queue| &queue.lengths)
    }

    /// The timestamp of a flow that waits elsewhere.
    pub(super) fn timestamp_of(&self, flow: FlowId) -> Option<u64> {
        let of_flow = self.waiting().filter(|other| other.flow == flow);
        of_flow.map(|other| other.timestamp).max()
    }

    pub(super) fn begin_pass(&self) -> OtherQueuesInPass {
        let mut pass = OtherQueuesInPass::default();
        for queue in self.by_picker.values() {
            if queue.unused < GRANT_TIMEOUT {
                pass.waiting.extend(&queue.waiting);
            }
        }

        for other in &pass.waiting {
            let timestamp = pass.timestamps.entry(other.flow).or_default();
            *timestamp = other.timestamp.max(*timestamp);
        }
        pass
    }

    /// If the pass has left capacity to another picker, returns when to look whether that was used.
    pub(super) fn end_pass(&mut self, pass: &OtherQueuesInPass, now: Instant) -> Option<Instant> {
        let granted_for = self
            .granted_at
            .map(|granted_at| (now - granted_at).min(GRANT_TIMEOUT / 2));
        self.granted_at = (!pass.granted.is_empty()).then_some(now);

        for (picker, queue) in &mut self.by_picker {
            if let Some(first) = pass.granted.iter().find(|other| other.picker == *picker) {
                queue.granted.get_or_insert(first.arrival);
                queue.unused += granted_for.unwrap_or_default();
            }
        }
        self.granted_at.map(|_| now + GRANT_TIMEOUT / 2)
    }
}

impl AdmissionSortKey {
    /// The lead, and the order that the request has without a lead.
    pub(super) fn split_lead(mut self) -> (u64, Self) {
        (std::mem::take(&mut self.lead_tokens), self)
    }
}

impl OtherQueuesInPass {
    pub(super) fn has_flow(&self, flow: FlowId) -> bool {
        self.timestamps.contains_key(&flow)
    }

    /// Whether capacity has been left to another picker, for a flow that shares the virtual time of `own`.
    pub(super) fn is_overtaken_by(&self, own: &CompetingRequest) -> bool {
        self.granted.iter().any(|other| {
            other.endpoints == own.endpoints
                && other.flow.priority == own.flow.priority
                && other.flow != own.flow
        })
    }

    pub(super) fn order_of(
        &self,
        request: &CompetingRequest,
        shares: &FairQueuingClocks,
    ) -> AdmissionSortKey {
        let CompetingRequest {
            flow, endpoints, ..
        } = *request;

        let mut lead_tokens = shares.lead(flow, endpoints);
        for other in &self.granted {
            if other.flow == flow && other.endpoints == endpoints {
                lead_tokens = lead_tokens.saturating_add(other.tokens.into());
            }
        }

        let timestamp_elsewhere = self.timestamps.get(&flow).copied().unwrap_or(0);
        AdmissionSortKey {
            priority: Reverse(flow.priority),
            lead_tokens,
            timestamp: request.timestamp.max(timestamp_elsewhere),
            tenant: flow.tenant,
            arrival: request.arrival,
            picker: request.picker,
        }
    }

    /// The index of the first request of another picker that can be admitted, if it goes before `own`.
    pub(super) fn first_before(
        &self,
        own: &CompetingRequest,
        shares: &FairQueuingClocks,
        mut can_admit: impl FnMut(&CompetingRequest) -> bool,
    ) -> Option<usize> {
        let own_order = self.order_of(own, shares);

        let mut least = own_order;
        let mut first = None;
        for (index, other) in self.waiting.iter().enumerate() {
            let mut order = self.order_of(other, shares);
            if other.flow == own.flow {
                order.timestamp = own_order.timestamp;
            }

            if order < least && can_admit(other) {
                least = order;
                first = Some(index);
            }
        }
        first
    }

    /// Counts on another picker to admit the request at `index`, which gives its flow `new_timestamp`.
    pub(super) fn grant(&mut self, index: usize, new_timestamp: u64) -> LimitAccount {
        let other = self.waiting.swap_remove(index);
        self.granted.push(other);
        self.served(other.flow, new_timestamp);
        other.account
    }

    pub(super) fn served(&mut self, flow: FlowId, new_timestamp: u64) {
        if let Some(timestamp) = self.timestamps.get_mut(&flow) {
            *timestamp = new_timestamp;
        }
    }
}

impl CompetingRequest {
    pub(super) fn own(picker: u64, timestamp: u64, position: Position, entry: &Entry) -> Self {
        Self {
            flow: entry.flow,
            timestamp,
            arrival: position.number,
            picker,
            endpoints: entry.endpoints,
            account: entry.account,
            tokens: 0,
        }
    }

    pub(super) fn as_update(&self) -> v1::WaitingRequest {
        let (account, key_requests) = match self.account {
            LimitAccount::Tenant(tenant) => (tenant.0, 0),
            LimitAccount::Key(limit) => (limit.key, limit.requests.get()),
        };

        v1::WaitingRequest {
            flow: Some(self.flow.with_timestamp(self.timestamp)),
            arrival: self.arrival,
            endpoints: self.endpoints.0,
            tokens: self.tokens,
            account,
            key_requests,
        }
    }

    fn of_update(picker: u64, update: &v1::WaitingRequest) -> Self {
        let flow = update.flow.unwrap_or_default();
        let account = match NonZeroU32::new(update.key_requests) {
            Some(requests) => LimitAccount::Key(ApiKeyRequestLimit {
                key: update.account,
                requests,
            }),
            None if update.account == 0 => LimitAccount::Tenant(TenantHash(flow.tenant)),
            None => LimitAccount::Tenant(TenantHash(update.account)),
        };

        Self {
            flow: flow.into(),
            timestamp: flow.turn,
            arrival: update.arrival,
            picker,
            endpoints: EnginesHash(update.endpoints),
            account,
            tokens: update.tokens,
        }
    }
}

impl From<v1::FlowTurn> for FlowId {
    fn from(update: v1::FlowTurn) -> Self {
        Self {
            priority: update.priority,
            tenant: TenantHash(update.tenant),
        }
    }
}

impl FlowId {
    pub(super) fn with_timestamp(self, timestamp: u64) -> v1::FlowTurn {
        v1::FlowTurn {
            priority: self.priority,
            tenant: self.tenant.0,
            turn: timestamp,
        }
    }
}
