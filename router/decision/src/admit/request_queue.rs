//! The queue of flow control: highest priority first, round-robin among the tenants of a priority,
//! and first in, first out within a tenant.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, VecDeque};

pub(crate) struct RequestQueue<T> {
    /// By priority. No band is empty.
    bands: BTreeMap<Reverse<i32>, VecDeque<Flow<T>>>,
    requests: usize,
    bytes: usize,
}

/// The requests of one tenant at one priority. Never empty.
struct Flow<T> {
    tenant: u64,
    requests: VecDeque<Queued<T>>,
}

pub(crate) struct Queued<T> {
    pub(crate) number: u64,
    pub(crate) bytes: usize,
    pub(crate) content: T,
}

struct QueuePosition {
    priority: Reverse<i32>,
    flow: usize,
    request: usize,
}

impl<T> Default for RequestQueue<T> {
    fn default() -> Self {
        Self {
            bands: BTreeMap::new(),
            requests: 0,
            bytes: 0,
        }
    }
}

impl<T> RequestQueue<T> {
    pub(crate) fn requests(&self) -> usize {
        self.requests
    }

    pub(crate) fn bytes(&self) -> usize {
        self.bytes
    }

    pub(crate) fn push(&mut self, priority: i32, tenant: u64, request: Queued<T>) {
        self.requests += 1;
        self.bytes += request.bytes;

        let flows = self.bands.entry(Reverse(priority)).or_default();
        match flows.iter_mut().find(|flow| flow.tenant == tenant) {
            Some(flow) => flow.requests.push_back(request),
            None => flows.push_back(Flow {
                tenant,
                requests: [request].into(),
            }),
        }
    }

    /// Takes the first request that can be admitted, and moves its tenant to the back of the round.
    pub(crate) fn next(&mut self, mut can_admit: impl FnMut(&T) -> bool) -> Option<Queued<T>> {
        let mut position = self.find(|request| can_admit(&request.content))?;

        let flows = self.bands.get_mut(&position.priority)?;
        let flow = flows.remove(position.flow)?;
        flows.push_back(flow);
        position.flow = flows.len() - 1;

        self.take(&position)
    }

    pub(crate) fn remove(&mut self, number: u64) -> Option<Queued<T>> {
        let position = self.find(|request| request.number == number)?;
        self.take(&position)
    }

    /// Frees a place for a new request: evicts the newest request of the longest flow at the lowest
    /// priority. `None` if that would be the new request itself.
    pub(crate) fn displace(&mut self, priority: i32, tenant: u64) -> Option<Queued<T>> {
        let (lowest, flows) = self.bands.last_key_value()?;

        // The length that the new request's flow would have at the lowest priority.
        let own_length = match lowest.0.cmp(&priority) {
            Ordering::Greater => return None,
            Ordering::Less => 0,
            Ordering::Equal => {
                let own = flows.iter().find(|flow| flow.tenant == tenant);
                1 + own.map_or(0, |flow| flow.requests.len())
            }
        };

        let lengths = flows.iter().map(|flow| flow.requests.len());
        let (flow, longest) = lengths.enumerate().max_by_key(|(_, length)| *length)?;
        if longest <= own_length {
            return None;
        }

        self.take(&QueuePosition {
            priority: *lowest,
            flow,
            request: longest - 1,
        })
    }

    fn find(&self, mut is_wanted: impl FnMut(&Queued<T>) -> bool) -> Option<QueuePosition> {
        for (priority, flows) in &self.bands {
            for (flow, waiting) in flows.iter().enumerate() {
                if let Some(request) = waiting.requests.iter().position(&mut is_wanted) {
                    return Some(QueuePosition {
                        priority: *priority,
                        flow,
                        request,
                    });
                }
            }
        }
        None
    }

    fn take(&mut self, position: &QueuePosition) -> Option<Queued<T>> {
        let flows = self.bands.get_mut(&position.priority)?;
        let waiting = &mut flows.get_mut(position.flow)?.requests;
        let taken = waiting.remove(position.request)?;

        if waiting.is_empty() {
            flows.remove(position.flow);
        }
        if flows.is_empty() {
            self.bands.remove(&position.priority);
        }

        self.requests -= 1;
        self.bytes -= taken.bytes;
        Some(taken)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Priority, tenant and number of each request, as they came.
    fn queue(requests: &[(i32, u64, u64)]) -> RequestQueue<u64> {
        let mut queue = RequestQueue::default();
        for (priority, tenant, number) in requests {
            let request = Queued {
                number: *number,
                bytes: 10,
                content: *number,
            };
            queue.push(*priority, *tenant, request);
        }
        queue
    }

    fn order(queue: &mut RequestQueue<u64>) -> Vec<u64> {
        let next = || queue.next(|_| true);
        std::iter::from_fn(next).map(|next| next.number).collect()
    }

    #[test]
    fn priorities_go_first_and_tenants_take_turns() {
        let mut queue = queue(&[(0, 1, 1), (0, 1, 2), (0, 1, 3), (0, 2, 4), (5, 1, 5)]);
        assert_eq!((queue.requests(), queue.bytes()), (5, 50));
        assert_eq!(order(&mut queue), [5, 1, 4, 2, 3]);
        assert_eq!((queue.requests(), queue.bytes()), (0, 0));
        assert!(queue.bands.is_empty());
    }

    #[test]
    fn a_blocked_tenant_keeps_its_position_and_blocks_no_other() {
        let mut queue = queue(&[(0, 1, 1), (0, 1, 2), (0, 2, 3), (0, 3, 4)]);
        let next = queue.next(|number| *number == 3);
        assert_eq!(next.map(|next| next.number), Some(3));
        assert_eq!(
            queue.next(|number| *number > 9).map(|next| next.number),
            None
        );
        assert_eq!(order(&mut queue), [1, 4, 2]);
    }

    #[test]
    fn a_removed_request_leaves_the_queue() {
        let mut queue = queue(&[(0, 1, 1), (0, 2, 2), (0, 1, 3)]);
        assert_eq!(queue.remove(1).map(|gone| gone.number), Some(1));
        assert!(queue.remove(1).is_none());
        assert_eq!(order(&mut queue), [3, 2]);
    }

    #[test]
    fn the_longest_flow_of_the_lowest_priority_gives_way() {
        let mut queue = queue(&[(0, 1, 1), (0, 1, 2), (0, 1, 3), (0, 2, 4), (1, 3, 5)]);
        let displaced = |queue: &mut RequestQueue<u64>, priority, tenant| {
            let displaced = queue.displace(priority, tenant);
            displaced.map(|displaced| displaced.number)
        };
        assert_eq!(displaced(&mut queue, -1, 9), None, "less important");
        assert_eq!(displaced(&mut queue, 0, 1), None, "it has most itself");
        assert_eq!(displaced(&mut queue, 0, 9), Some(3));
        assert_eq!(displaced(&mut queue, 0, 2), None, "both would have two");
        assert_eq!(displaced(&mut queue, 1, 9), Some(2));
        assert_eq!(order(&mut queue), [5, 1, 4]);
    }
}
