//! Stores the waiting requests by tenant and priority, within a shared limit on their number and their bytes.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet, BinaryHeap};
use std::ops::RangeBounds;

use tokio::time::Instant;

use crate::hash::TenantHash;

pub(super) struct RequestQueue<T> {
    flows: BTreeMap<FlowId, Flow<T>>,
    ranks: FlowsBySize,
    requests: usize,
    bytes: usize,
    requests_max: usize,
    bytes_max: usize,
}

/// Names the waiting requests of one tenant at one priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct FlowId {
    pub(super) priority: i32,
    pub(super) tenant: TenantHash,
}

/// A request's position in its flow. The least is next.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Position {
    /// When the request came. For a new context, when its first try did.
    pub(super) since: Instant,
    /// The logical time of its arrival.
    pub(super) number: u64,
}

pub(super) struct Flow<T> {
    /// The logical time at which the flow began to wait, or was last served.
    timestamp: u64,
    bytes: usize,
    /// Each with the size of its body. Never empty.
    requests: BTreeMap<Position, (usize, Box<T>)>,
}

/// A flow's priority, size and timestamp. In a full queue, the greatest gives way first.
type DisplacementRank = (Reverse<i32>, usize, u64, FlowId);

/// All flows by either measure of their size, so that an arrival at a full queue need not visit them.
#[derive(Default)]
struct FlowsBySize {
    by_requests: BTreeSet<DisplacementRank>,
    by_bytes: BTreeSet<DisplacementRank>,
}

/// A request that is to be displaced.
struct DisplacedRequest {
    flow: FlowId,
    position: Position,
    /// What it takes of the exhausted limit.
    size: usize,
}

impl<T> RequestQueue<T> {
    pub(super) fn new(requests_max: usize, bytes_max: usize) -> Self {
        Self {
            flows: BTreeMap::new(),
            ranks: FlowsBySize::default(),
            requests: 0,
            bytes: 0,
            requests_max,
            bytes_max,
        }
    }

    /// The requests that wait stay, even beyond the new limits.
    pub(super) fn set_limits(&mut self, requests_max: usize, bytes_max: usize) {
        self.requests_max = requests_max;
        self.bytes_max = bytes_max;
    }

    pub(super) fn requests(&self) -> usize {
        self.requests
    }

    pub(super) fn flows(&self) -> impl ExactSizeIterator<Item = (FlowId, &Flow<T>)> {
        self.flows.iter().map(|(id, flow)| (*id, flow))
    }

    pub(super) fn flow_mut(&mut self, id: FlowId) -> Option<&mut Flow<T>> {
        self.flows.get_mut(&id)
    }

    pub(super) fn contents(&self) -> impl Iterator<Item = (Position, &T)> {
        self.flows.values().flat_map(Flow::requests)
    }

    pub(super) fn get(&self, id: FlowId, position: Position) -> Option<&T> {
        let (_, request) = self.flows.get(&id)?.requests.get(&position)?;
        Some(request)
    }

    /// A flow that has no request yet gets `first_timestamp`.
    pub(super) fn push(
        &mut self,
        id: FlowId,
        first_timestamp: u64,
        position: Position,
        bytes: usize,
        request: T,
    ) {
        self.requests += 1;
        self.bytes += bytes;

        let flow = self.flows.entry(id).or_insert_with(|| Flow {
            timestamp: first_timestamp,
            bytes: 0,
            requests: BTreeMap::new(),
        });
        self.ranks.remove(id, flow);
        flow.bytes += bytes;
        flow.requests.insert(position, (bytes, Box::new(request)));
        self.ranks.insert(id, flow);
    }

    /// The flow has been served, here or at another picker.
    pub(super) fn move_back(&mut self, id: FlowId, timestamp: u64) {
        if let Some(flow) = self.flows.get_mut(&id) {
            self.ranks.remove(id, flow);
            flow.timestamp = flow.timestamp.max(timestamp);
            self.ranks.insert(id, flow);
        }
    }

    pub(super) fn remove(&mut self, id: FlowId, position: Position) -> Option<T> {
        let flow = self.flows.get_mut(&id)?;
        if !flow.requests.contains_key(&position) {
            return None;
        }

        self.ranks.remove(id, flow);
        let (bytes, request) = flow.requests.remove(&position)?;
        flow.bytes -= bytes;
        if flow.requests.is_empty() {
            self.flows.remove(&id);
        } else {
            self.ranks.insert(id, flow);
        }

        self.requests -= 1;
        self.bytes -= bytes;
        Some(*request)
    }

    pub(super) fn has_place_for(&self, bytes: usize) -> bool {
        self.requests < self.requests_max && self.bytes + bytes <= self.bytes_max
    }

    /// Drops requests so that a new one fits, and returns whether it does. Otherwise none is dropped.
    pub(super) fn make_place(&mut self, id: FlowId, position: Position, bytes: usize) -> bool {
        if self.has_place_for(bytes) {
            return true;
        }
        let Some((victims, mut surplus)) = self.victims(id, position, bytes) else {
            return false;
        };

        // A large victim may make the small ones before it needless.
        for victim in victims.into_iter().rev() {
            if victim.size <= surplus {
                surplus -= victim.size;
            } else {
                self.remove(victim.flow, victim.position);
            }
        }
        true
    }

    /// The newest requests of the flows that take most of the exhausted limit at the lowest priority, and what
    /// they free beyond the need. `None` if the new request would be one of them.
    fn victims(
        &self,
        own: FlowId,
        own_position: Position,
        bytes: usize,
    ) -> Option<(Vec<DisplacedRequest>, usize)> {
        let missing_bytes = (self.bytes + bytes).saturating_sub(self.bytes_max.max(self.bytes));
        let size_of =
            |requests: usize, bytes: usize| if missing_bytes > 0 { bytes } else { requests };
        let missing = size_of(1, missing_bytes);

        let ranks = if missing_bytes > 0 {
            &self.ranks.by_bytes
        } else {
            &self.ranks.by_requests
        };
        let mut untouched = ranks.iter().rev().filter(|(.., id)| *id != own);

        // Flows with their remaining sizes and their last victims. Among equals the new request's flow gives way.
        let own_flow = self.flows.get(&own);
        let own_size =
            size_of(1, bytes) + own_flow.map_or(0, |flow| size_of(flow.requests.len(), flow.bytes));
        let mut largest =
            BinaryHeap::from([((Reverse(own.priority), own_size, u64::MAX, own), None)]);

        let mut victims = Vec::new();
        let mut freed = 0;
        while freed < missing {
            largest.extend(untouched.next().map(|rank| (*rank, None)));
            let ((priority, flow_size, timestamp, flow), last) = largest.pop()?;
            let newest = self.flows.get(&flow)?.newest_before(last);
            if flow == own && newest.is_none_or(|(position, _)| position < own_position) {
                return None;
            }

            if let Some((position, bytes)) = newest {
                let size = size_of(1, bytes);
                freed += size;
                victims.push(DisplacedRequest {
                    flow,
                    position,
                    size,
                });
                largest.push((
                    (priority, flow_size - size, timestamp, flow),
                    Some(position),
                ));
            }
        }
        Some((victims, freed - missing))
    }
}

impl FlowsBySize {
    fn insert<T>(&mut self, id: FlowId, flow: &Flow<T>) {
        self.by_requests.insert(flow.rank(id, flow.requests.len()));
        self.by_bytes.insert(flow.rank(id, flow.bytes));
    }

    fn remove<T>(&mut self, id: FlowId, flow: &Flow<T>) {
        self.by_requests.remove(&flow.rank(id, flow.requests.len()));
        self.by_bytes.remove(&flow.rank(id, flow.bytes));
    }
}

impl<T> Flow<T> {
    pub(super) fn timestamp(&self) -> u64 {
        self.timestamp
    }

    fn rank(&self, id: FlowId, size: usize) -> DisplacementRank {
        (Reverse(id.priority), size, self.timestamp, id)
    }

    pub(super) fn requests(&self) -> impl ExactSizeIterator<Item = (Position, &T)> {
        let requests = self.requests.iter();
        requests.map(|(position, (_, request))| (*position, &**request))
    }

    pub(super) fn requests_in(
        &mut self,
        range: impl RangeBounds<Position>,
    ) -> impl Iterator<Item = (Position, &mut T)> {
        let requests = self.requests.range_mut(range);
        requests.map(|(position, (_, request))| (*position, &mut **request))
    }

    /// With the size of its body.
    fn newest_before(&self, end: Option<Position>) -> Option<(Position, usize)> {
        let (position, (bytes, _)) = match end {
            Some(end) => self.requests.range(..end).next_back()?,
            None => self.requests.last_key_value()?,
        };
        Some((*position, *bytes))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Priority, tenant and bytes of each request, as they come. Returns the numbers of those that stay, from 1.
    fn staying(requests_max: usize, bytes_max: usize, requests: &[(i32, u64, usize)]) -> Vec<u64> {
        let mut queue = RequestQueue::new(requests_max, bytes_max);
        let since = Instant::now();
        for (number, &(priority, tenant, bytes)) in (1..).zip(requests) {
            let flow = FlowId {
                priority,
                tenant: TenantHash(tenant),
            };
            let position = Position { since, number };
            if queue.make_place(flow, position, bytes) {
                queue.push(flow, number, position, bytes, flow);
            }
            assert!(queue.requests <= requests_max && queue.bytes <= bytes_max);
        }

        let mut stayed = Vec::from_iter(queue.contents().map(|(position, flow)| (position, *flow)));
        stayed.sort_unstable();
        for &(position, flow) in &stayed {
            queue.move_back(flow, 100 + position.number);
            assert!(queue.remove(flow, position).is_some());
            assert!(queue.remove(flow, position).is_none());
        }
        assert_eq!((queue.requests, queue.bytes, queue.flows.len()), (0, 0, 0));
        assert!(queue.ranks.by_requests.is_empty() && queue.ranks.by_bytes.is_empty());
        stayed.iter().map(|(position, _)| position.number).collect()
    }

    #[test]
    fn full_queue_evicts_from_the_longest_flow_of_the_lowest_priority() {
        let full = [(0, 1, 9), (0, 1, 9), (0, 1, 9), (0, 2, 9), (1, 3, 9)];
        let after = |more: &[_]| staying(5, 1_000, &[&full[..], more].concat());

        assert_eq!(after(&[(-1, 9, 9)]), [1, 2, 3, 4, 5], "less important");
        assert_eq!(after(&[(0, 1, 9)]), [1, 2, 3, 4, 5], "it has most itself");
        assert_eq!(after(&[(0, 9, 9)]), [1, 2, 4, 5, 6]);
        assert_eq!(
            after(&[(0, 9, 9), (0, 2, 9)]),
            [1, 2, 4, 5, 6],
            "both would have two"
        );
        assert_eq!(after(&[(0, 9, 9), (1, 9, 9)]), [1, 4, 5, 6, 7]);
    }

    #[test]
    fn queue_at_its_byte_limit_evicts_from_the_flow_with_most_bytes() {
        let full = [(0, 1, 90), (0, 2, 1), (0, 2, 1), (0, 2, 1), (-1, 3, 1)];
        let after = |more| staying(100, 100, &[&full[..], &[more]].concat());

        assert_eq!(after((0, 1, 90)), [1, 2, 3, 4, 5], "no victim helps");
        assert_eq!(after((9, 9, 101)), [1, 2, 3, 4, 5], "it can never fit");
        assert_eq!(after((0, 2, 7)), [1, 2, 3, 4, 6]);
        assert_eq!(after((0, 2, 20)), [2, 3, 4, 5, 6], "one victim is enough");
    }
}
