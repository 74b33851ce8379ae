//! Finds the flow whose request is admitted next. A flow is the waiting requests of one tenant at one priority.
//! The flows are sorted once for each pass over the queue, so that an admission need not visit them all.
//!
//! A flow's *lead* is how far it is ahead of the virtual time of fair queuing. An admission may advance a
//! virtual time, which shortens the leads of all flows that share it. These flows form a group, within which
//! the order changes only when a lead reaches zero.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use super::fair_shares::FairQueuingClocks;
use super::other_queues::{AdmissionSortKey, CompetingRequest, OtherQueuesInPass};
use super::request_queue::{FlowId, Position};
use crate::hash::{EnginesHash, TenantHash};

/// A flow, and its first request that had nothing to wait for.
pub(super) type FlowHead = (FlowId, Position);

#[derive(Default)]
pub(super) struct ReadyFlows(BTreeMap<FlowGroupId, FlowGroup>);

#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct FlowGroupId {
    priority: i32,
    endpoints: EnginesHash,
    /// A flow that also waits at another picker is a group of its own, because admissions there move it.
    tenant: Option<TenantHash>,
}

/// The orders are without their leads.
#[derive(Default)]
struct FlowGroup {
    without_lead: BinaryHeap<Reverse<(AdmissionSortKey, FlowHead)>>,
    /// By the virtual time at which the lead ends.
    with_lead: BinaryHeap<Reverse<(u64, AdmissionSortKey, FlowHead)>>,
}

impl ReadyFlows {
    pub(super) fn push(
        &mut self,
        request: &CompetingRequest,
        position: Position,
        others: &OtherQueuesInPass,
        shares: &FairQueuingClocks,
    ) {
        let group = self.0.entry(FlowGroupId::of(request, others)).or_default();
        let head = (request.flow, position);
        let (lead, order) = others.order_of(request, shares).split_lead();

        if lead == 0 {
            group.without_lead.push(Reverse((order, head)));
        } else {
            let virtual_time = shares.virtual_time(request.flow, request.endpoints);
            let lead_ends = virtual_time.saturating_add(lead);
            group.with_lead.push(Reverse((lead_ends, order, head)));
        }
    }

    /// The first flow of each group.
    pub(super) fn firsts(&mut self, shares: &FairQueuingClocks) -> Vec<FlowHead> {
        let groups = self.0.iter_mut();
        groups
            .filter_map(|(id, group)| group.first(id.endpoints, shares))
            .collect()
    }

    /// Removes the flow of a request that the last call of [`Self::firsts`] has returned.
    pub(super) fn pop(&mut self, request: &CompetingRequest, others: &OtherQueuesInPass) {
        if let Some(group) = self.0.get_mut(&FlowGroupId::of(request, others))
            && group.without_lead.pop().is_none()
        {
            group.with_lead.pop();
        }
    }

    pub(super) fn take_all(&mut self) -> Vec<FlowHead> {
        let mut heads = Vec::new();
        for group in std::mem::take(&mut self.0).into_values() {
            heads.extend(group.without_lead.iter().map(|Reverse((_, head))| *head));
            heads.extend(group.with_lead.iter().map(|Reverse((.., head))| *head));
        }
        heads
    }
}

impl FlowGroupId {
    fn of(request: &CompetingRequest, others: &OtherQueuesInPass) -> Self {
        Self {
            priority: request.flow.priority,
            endpoints: request.endpoints,
            tenant: others.has_flow(request.flow).then_some(request.flow.tenant),
        }
    }
}

impl FlowGroup {
    fn first(&mut self, endpoints: EnginesHash, shares: &FairQueuingClocks) -> Option<FlowHead> {
        while let Some(&Reverse((lead_ends, order, head))) = self.with_lead.peek()
            && lead_ends <= shares.virtual_time(head.0, endpoints)
        {
            self.with_lead.pop();
            self.without_lead.push(Reverse((order, head)));
        }

        match self.without_lead.peek() {
            Some(Reverse((_, head))) => Some(*head),
            None => self.with_lead.peek().map(|Reverse((.., head))| *head),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;
    use crate::memory::tenants::LimitAccount;

    #[test]
    fn ready_flows_yield_the_same_order_as_a_full_search() {
        let others = OtherQueuesInPass::default();
        let mut shares = FairQueuingClocks::new();
        let mut ready = ReadyFlows::default();
        let position = Position {
            since: Instant::now(),
            number: 0,
        };

        let mut requests = Vec::from_iter((0..60).map(|tenant| CompetingRequest {
            flow: FlowId {
                priority: 0,
                tenant: TenantHash(tenant),
            },
            timestamp: tenant * 7 % 60,
            arrival: tenant,
            picker: 0,
            endpoints: EnginesHash(tenant % 2),
            account: LimitAccount::Tenant(TenantHash(tenant)),
            tokens: 0,
        }));
        for request in &requests {
            ready.push(request, position, &others, &shares);
        }

        for timestamp in 100..1_000 {
            let order = |request: &&CompetingRequest| others.order_of(request, &shares);
            let mut next = *requests.iter().min_by_key(order).unwrap();
            let firsts = ready.firsts(&shares);
            assert_eq!(firsts.len(), 2);
            assert!(
                firsts.contains(&(next.flow, position)),
                "timestamp {timestamp}"
            );

            ready.pop(&next, &others);
            shares.charge(
                next.flow,
                next.endpoints,
                timestamp * timestamp % 997,
                4,
                false,
            );
            next.timestamp = timestamp;
            ready.push(&next, position, &others, &shares);
            requests[next.flow.tenant.0 as usize] = next;
        }
        assert_eq!(ready.take_all().len(), requests.len());
    }
}
