//! Counts the requests that wait for capacity, from which any picker predicts a new request's wait.

use std::cmp::{Ordering, Reverse};
use std::collections::BTreeMap;

use proto_api::v1::FlowLength;

use super::request_queue::FlowId;
use crate::hash::EnginesHash;

/// An update names the tenants of so many flows.
const NAMED_MAX: usize = 32;

/// Takes the flow and the engines of each request.
pub(super) fn count(requests: impl Iterator<Item = (FlowId, EnginesHash)>) -> Vec<FlowLength> {
    let mut requests = Vec::from_iter(requests);
    requests.sort_unstable();

    let length_of = |same: &[(FlowId, EnginesHash)]| {
        let (flow, endpoints) = same[0];
        FlowLength {
            priority: flow.priority,
            endpoints: endpoints.0,
            tenant: Some(flow.tenant.0),
            flows: 1,
            requests: same.len() as u32,
        }
    };
    requests.chunk_by(PartialEq::eq).map(length_of).collect()
}

/// Adds up all but the longest flows, so that an update does not grow with the number of tenants.
pub(super) fn summarize(mut lengths: Vec<FlowLength>) -> Vec<FlowLength> {
    lengths.sort_by_key(|length| Reverse(length.requests));

    let mut sums = BTreeMap::new();
    for length in lengths.split_off(NAMED_MAX.min(lengths.len())) {
        let sum = sums
            .entry((length.priority, length.endpoints))
            .or_insert(FlowLength {
                tenant: None,
                flows: 0,
                requests: 0,
                ..length
            });
        sum.flows += length.flows;
        sum.requests += length.requests;
    }

    lengths.extend(sums.into_values());
    lengths
}

/// The requests that get capacity at `endpoints` before a further one of the flow `own`. Other tenants of its
/// priority are taken to get as many requests as its own. `lengths` may have a flow once for each picker.
pub(super) fn ahead_of(own: FlowId, endpoints: EnginesHash, mut lengths: Vec<FlowLength>) -> usize {
    lengths.retain(|length| length.endpoints == endpoints.0);
    let flow_of = |length: &FlowLength| (length.priority, length.tenant);
    lengths.sort_by_key(flow_of);

    let requests_in = |length: &FlowLength| length.requests as usize;
    let is_own = |length: &&FlowLength| flow_of(length) == (own.priority, Some(own.tenant.0));
    let requests_per_flow = lengths
        .iter()
        .filter(is_own)
        .map(requests_in)
        .sum::<usize>()
        + 1;

    let mut ahead = 0;
    for parts in lengths.chunk_by(|one, next| one.tenant.is_some() && flow_of(one) == flow_of(next))
    {
        let requests: usize = parts.iter().map(requests_in).sum();
        ahead += match parts[0].priority.cmp(&own.priority) {
            Ordering::Greater => requests,
            Ordering::Equal => {
                requests.min(requests_per_flow.saturating_mul(parts[0].flows as usize))
            }
            Ordering::Less => 0,
        };
    }
    ahead
}

#[cfg(test)]
mod tests {
    use std::iter::repeat_n;

    use super::*;
    use crate::hash::TenantHash;

    const ENGINES: EnginesHash = EnginesHash(7);

    fn flow(priority: i32, tenant: u64) -> FlowId {
        FlowId {
            priority,
            tenant: TenantHash(tenant),
        }
    }

    #[test]
    fn queue_position_counts_one_fair_share_for_a_tenant_at_two_pickers() {
        let flood = repeat_n((flow(0, 1), ENGINES), 100);
        let at_each = count(flood.chain([(flow(0, 2), ENGINES)]));
        let ahead = |own, endpoints| ahead_of(own, endpoints, at_each.repeat(2));

        assert_eq!(ahead(flow(0, 1), ENGINES), 202);
        assert_eq!(ahead(flow(0, 2), ENGINES), 2 + 3);
        assert_eq!(ahead(flow(0, 3), ENGINES), 2);
        assert_eq!(ahead(flow(-1, 3), ENGINES), 202);
        assert_eq!(ahead(flow(1, 1), ENGINES), 0);
        assert_eq!(ahead(flow(0, 1), EnginesHash(8)), 0);
    }

    #[test]
    fn truncated_queue_summary_still_counts_all_tenants() {
        let users = (0..2_000).map(|request| (flow(0, request / 2), ENGINES));
        let flood = repeat_n((flow(0, 5_000), ENGINES), 100);
        let summary = summarize(count(users.chain(flood)));

        assert_eq!(summary.len(), NAMED_MAX + 1);
        assert_eq!(ahead_of(flow(0, 5_000), ENGINES, summary.clone()), 2_100);
        assert_eq!(ahead_of(flow(0, 6_000), ENGINES, summary), 1_001);
    }
}
