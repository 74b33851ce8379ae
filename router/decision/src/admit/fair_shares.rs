//! Start-time fair queuing by tokens (Goyal, Vin and Cheng, 1996).
//!
//! The tenants that wait for the same engines at the same priority share a virtual time, which is counted in
//! tokens. A tenant's next request starts where its last one finished, or at the virtual time if that is
//! later. The earliest start goes first. So an idle tenant saves no credit, and with one picker none owes more
//! than one request.
//!
//! All figures only grow, so pickers merge them by their maximum.

use proto_api::v1::ShareNews;
use quick_cache::unsync::Cache;

use super::request_queue::FlowId;
use crate::hash::{EnginesHash, TenantHash};

/// Clients choose the tenants' names. A forgotten tenant starts at the virtual time.
const FLOWS_MAX: usize = 16_384;

pub(super) struct FairQueuingClocks {
    /// By priority and engines.
    virtual_times: Cache<(i32, EnginesHash), u64>,
    /// By flow and engines.
    finishes: Cache<(FlowId, EnginesHash), u64>,
}

impl FairQueuingClocks {
    pub(super) fn new() -> Self {
        Self {
            virtual_times: Cache::new(FLOWS_MAX),
            finishes: Cache::new(FLOWS_MAX),
        }
    }

    /// By how many tokens the flow's next request starts after the virtual time.
    pub(super) fn lead(&self, flow: FlowId, endpoints: EnginesHash) -> u64 {
        let finish = self.finish(flow, endpoints);
        finish.saturating_sub(self.virtual_time(flow, endpoints))
    }

    /// Charges the flow for a request of so many tokens, while `flows` wait.
    ///
    /// A request `overtakes` if an earlier one of another flow is not admitted yet. The virtual time then does not
    /// move to its start, or that flow would lose its credit as if it were idle.
    pub(super) fn charge(
        &mut self,
        flow: FlowId,
        endpoints: EnginesHash,
        tokens: u64,
        flows: usize,
        overtakes: bool,
    ) -> ShareNews {
        let before = self.virtual_time(flow, endpoints);
        let start = before.max(self.finish(flow, endpoints));

        // The time must also move while ever new tenants come, or those with a lead would starve.
        let is_new = start > self.finish(flow, endpoints) || start == 0;
        let step = if is_new {
            tokens.div_ceil(2 * flows.max(1) as u64)
        } else {
            0
        };

        let virtual_time = if overtakes { before } else { start };
        let update = ShareNews {
            priority: flow.priority,
            tenant: flow.tenant.0,
            endpoints: endpoints.0,
            virtual_time: virtual_time.saturating_add(step),
            finish: start.saturating_add(tokens),
        };
        self.merge(&update);
        update
    }

    pub(super) fn merge(&mut self, update: &ShareNews) {
        let flow = FlowId {
            priority: update.priority,
            tenant: TenantHash(update.tenant),
        };
        let endpoints = EnginesHash(update.endpoints);

        let virtual_time = update.virtual_time.max(self.virtual_time(flow, endpoints));
        self.virtual_times
            .insert((flow.priority, endpoints), virtual_time);

        let finish = update.finish.max(self.finish(flow, endpoints));
        self.finishes.insert((flow, endpoints), finish);
    }

    pub(super) fn virtual_time(&self, flow: FlowId, endpoints: EnginesHash) -> u64 {
        let known = self.virtual_times.get(&(flow.priority, endpoints));
        known.copied().unwrap_or(0)
    }

    fn finish(&self, flow: FlowId, endpoints: EnginesHash) -> u64 {
        self.finishes.get(&(flow, endpoints)).copied().unwrap_or(0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const ENGINES: EnginesHash = EnginesHash(1);
    const OTHER_ENGINES: EnginesHash = EnginesHash(2);

    fn flow(tenant: u64) -> FlowId {
        FlowId {
            priority: 0,
            tenant: TenantHash(tenant),
        }
    }

    #[test]
    fn fair_share_lead_decays_while_new_tenants_are_served() {
        let mut shares = FairQueuingClocks::new();
        shares.charge(flow(0), ENGINES, 1_000, 2, false);
        assert!(shares.lead(flow(0), ENGINES) > 0);

        for tenant in 1..=40 {
            shares.charge(flow(tenant), ENGINES, 100, 2, false);
        }
        assert_eq!(shares.lead(flow(0), ENGINES), 0);
    }

    #[test]
    fn fair_share_lead_ignores_traffic_to_other_engines() {
        let mut shares = FairQueuingClocks::new();
        shares.charge(flow(0), ENGINES, 1_000, 2, false);
        let lead = shares.lead(flow(0), ENGINES);

        shares.charge(flow(1), OTHER_ENGINES, 1_000_000, 2, false);
        assert_eq!(shares.lead(flow(0), ENGINES), lead);
        assert_eq!(shares.lead(flow(1), ENGINES), 0);
    }
}
