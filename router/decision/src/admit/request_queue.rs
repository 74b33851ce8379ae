//! The queue of flow control: highest priority first, round-robin among the tenants of a priority,
//! and first in, first out within a tenant.
//!
//! The round is kept as a number for each flow, its turn, so that pickers can merge their rounds.

use std::cmp::{Ordering, Reverse};
use std::collections::{BTreeMap, VecDeque};

pub(super) struct RequestQueue<T> {
    flows: BTreeMap<FlowId, Flow<T>>,
    requests: usize,
    bytes: usize,
}

/// Names the waiting requests of one tenant at one priority.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct FlowId {
    pub(super) priority: i32,
    pub(super) tenant: u64,
}

/// A flow's position in the order of admission. The least is next.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct Turn {
    pub(super) flow: FlowId,
    /// The logical time at which the flow began to wait, or was last served.
    pub(super) turn: u64,
}

struct Flow<T> {
    turn: u64,
    /// Never empty.
    requests: VecDeque<Queued<T>>,
}

pub(super) struct Queued<T> {
    /// The logical time of the request's arrival.
    pub(super) number: u64,
    pub(super) bytes: usize,
    pub(super) content: T,
}

impl Ord for Turn {
    fn cmp(&self, other: &Self) -> Ordering {
        let key = |turn: &Self| (Reverse(turn.flow.priority), turn.turn, turn.flow.tenant);
        key(self).cmp(&key(other))
    }
}

impl PartialOrd for Turn {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T> Default for RequestQueue<T> {
    fn default() -> Self {
        Self {
            flows: BTreeMap::new(),
            requests: 0,
            bytes: 0,
        }
    }
}

impl<T> RequestQueue<T> {
    pub(super) fn requests(&self) -> usize {
        self.requests
    }

    pub(super) fn bytes(&self) -> usize {
        self.bytes
    }

    /// In no order.
    pub(super) fn contents(&self) -> impl Iterator<Item = &T> {
        let requests = self.flows.values().flat_map(|flow| &flow.requests);
        requests.map(|request| &request.content)
    }

    /// A flow that has no request yet gets `first_turn`.
    pub(super) fn push(&mut self, flow: FlowId, first_turn: u64, request: Queued<T>) {
        self.requests += 1;
        self.bytes += request.bytes;

        let flow = self.flows.entry(flow).or_insert_with(|| Flow {
            turn: first_turn,
            requests: VecDeque::new(),
        });
        flow.requests.push_back(request);
    }

    /// Each flow with its requests, the oldest first.
    pub(super) fn flows(&self) -> impl Iterator<Item = (Turn, &VecDeque<Queued<T>>)> {
        self.flows.iter().map(|(id, flow)| {
            let turn = Turn {
                flow: *id,
                turn: flow.turn,
            };
            (turn, &flow.requests)
        })
    }

    /// The first request that can be admitted. `turn_of` may move a flow back from its own turn.
    pub(super) fn first(
        &self,
        turn_of: impl Fn(FlowId, u64) -> Turn,
        mut can_admit: impl FnMut(FlowId, &T) -> bool,
    ) -> Option<(Turn, &Queued<T>)> {
        let mut first: Option<(Turn, &Queued<T>)> = None;
        for (id, flow) in &self.flows {
            let turn = turn_of(*id, flow.turn);
            if first.is_some_and(|(earlier, _)| earlier < turn) {
                continue;
            }

            let mut requests = flow.requests.iter();
            if let Some(request) = requests.find(|request| can_admit(*id, &request.content)) {
                first = Some((turn, request));
            }
        }
        first
    }

    /// Takes a request for its admission, and gives its flow a new turn.
    pub(super) fn serve(&mut self, flow: FlowId, number: u64, turn: u64) -> Option<Queued<T>> {
        self.move_back(Turn { flow, turn });
        self.take(flow, number)
    }

    /// The flow has been served, here or at another picker.
    pub(super) fn move_back(&mut self, served: Turn) {
        if let Some(flow) = self.flows.get_mut(&served.flow) {
            flow.turn = flow.turn.max(served.turn);
        }
    }

    pub(super) fn remove(&mut self, number: u64) -> Option<Queued<T>> {
        let (turn, _) = self
            .flows()
            .find(|(_, requests)| position_of(requests, number).is_some())?;
        self.take(turn.flow, number)
    }

    /// Frees a place for a new request of `new_flow`: evicts the newest request of the longest flow at the
    /// lowest priority. `None` if that would be the new request itself.
    pub(super) fn displace(&mut self, new_flow: FlowId) -> Option<Queued<T>> {
        let lowest = self.flows.first_key_value()?.0.priority;

        // The length that the new request's flow would have at the lowest priority.
        let own_length = match lowest.cmp(&new_flow.priority) {
            Ordering::Greater => return None,
            Ordering::Less => 0,
            Ordering::Equal => {
                let own = self.flows.get(&new_flow);
                1 + own.map_or(0, |flow| flow.requests.len())
            }
        };

        let (turn, longest) = self
            .flows()
            .take_while(|(turn, _)| turn.flow.priority == lowest)
            .max_by_key(|(turn, requests)| (requests.len(), turn.turn))?;
        if longest.len() <= own_length {
            return None;
        }

        let newest = longest.back()?.number;
        self.take(turn.flow, newest)
    }

    fn take(&mut self, flow: FlowId, number: u64) -> Option<Queued<T>> {
        let requests = &mut self.flows.get_mut(&flow)?.requests;
        let taken = requests.remove(position_of(requests, number)?)?;
        if requests.is_empty() {
            self.flows.remove(&flow);
        }

        self.requests -= 1;
        self.bytes -= taken.bytes;
        Some(taken)
    }
}

fn position_of<T>(requests: &VecDeque<Queued<T>>, number: u64) -> Option<usize> {
    let found = requests.binary_search_by_key(&number, |request| request.number);
    found.ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn flow(priority: i32, tenant: u64) -> FlowId {
        FlowId { priority, tenant }
    }

    /// Priority, tenant and number of each request, as they came.
    fn queue(requests: &[(i32, u64, u64)]) -> RequestQueue<u64> {
        let mut queue = RequestQueue::default();
        for (priority, tenant, number) in requests {
            let request = Queued {
                number: *number,
                bytes: 10,
                content: *number,
            };
            queue.push(flow(*priority, *tenant), *number, request);
        }
        queue
    }

    /// Admits the first request whose number is accepted.
    fn next(queue: &mut RequestQueue<u64>, can_admit: impl Fn(u64) -> bool) -> Option<u64> {
        let own_turn = |flow: FlowId, turn| Turn { flow, turn };
        let (turn, first) = queue.first(own_turn, |_, number| can_admit(*number))?;
        let number = first.number;
        queue.serve(turn.flow, number, 100 + number);
        Some(number)
    }

    fn order(queue: &mut RequestQueue<u64>) -> Vec<u64> {
        std::iter::from_fn(|| next(queue, |_| true)).collect()
    }

    #[test]
    fn priorities_go_first_and_tenants_take_turns() {
        let mut queue = queue(&[(0, 1, 1), (0, 1, 2), (0, 1, 3), (0, 2, 4), (5, 1, 5)]);
        assert_eq!((queue.requests(), queue.bytes()), (5, 50));
        assert_eq!(order(&mut queue), [5, 1, 4, 2, 3]);
        assert_eq!((queue.requests(), queue.bytes()), (0, 0));
        assert!(queue.flows.is_empty());
    }

    #[test]
    fn a_blocked_tenant_keeps_its_position_and_blocks_no_other() {
        let mut queue = queue(&[(0, 1, 1), (0, 1, 2), (0, 2, 3), (0, 3, 4)]);
        assert_eq!(next(&mut queue, |number| number == 3), Some(3));
        assert_eq!(next(&mut queue, |number| number > 9), None);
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
            let displaced = queue.displace(flow(priority, tenant));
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
