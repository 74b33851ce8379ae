//! The store's nodes: the order to try them in, and the presumed leader.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

use crate::grpc::ExpectedStore;

/// A node that failed is tried after all others for this long.
const AVOIDED_FOR: Duration = Duration::from_secs(5);

/// The configured nodes, followed by the learnt ones. Every client begins at a random configured
/// one, so that clients spread over all of them.
#[derive(Debug)]
pub(super) struct KnownStoreNodes {
    configured: Vec<String>,
    learnt: Mutex<Vec<String>>,
    health: Mutex<NodeCallHistory>,
    /// Where appends go first.
    leader: Mutex<String>,
    store: Mutex<ExpectedStore>,
}

#[derive(Debug, Default)]
struct NodeCallHistory {
    served_last: Option<String>,
    failed: HashMap<String, Instant>,
}

impl KnownStoreNodes {
    /// `addresses` must not be empty.
    pub(super) fn new(mut addresses: Vec<String>) -> Self {
        let mut seen = HashSet::new();
        addresses.retain(|address| seen.insert(address.clone()));

        let begin = rand::random_range(0..addresses.len());
        addresses.rotate_left(begin);
        Self {
            leader: Mutex::new(addresses[0].clone()),
            configured: addresses,
            learnt: Mutex::default(),
            health: Mutex::default(),
            store: Mutex::default(),
        }
    }

    /// Replaces the store and its learnt addresses.
    pub(super) fn learn(&self, store: ExpectedStore, mut members: Vec<String>) {
        members.retain(|address| !self.configured.contains(address));
        *self.learnt.lock() = members;
        *self.store.lock() = store;

        // A node of another store may have named its own leader.
        let leader = self.leader();
        if !self.contains(&leader) {
            self.replace_leader(&leader, &self.configured[0]);
        }
    }

    pub(super) fn expected_store(&self) -> ExpectedStore {
        self.store.lock().clone()
    }

    pub(super) fn contains(&self, address: &str) -> bool {
        let learnt = self.learnt.lock();
        self.configured
            .iter()
            .chain(&*learnt)
            .any(|known| known == address)
    }

    fn addresses(&self) -> Vec<String> {
        [&self.configured[..], &self.learnt.lock()[..]].concat()
    }

    pub(super) fn len(&self) -> usize {
        self.configured.len() + self.learnt.lock().len()
    }

    /// The next node in the list; the first one if `address` is not in the list.
    pub(super) fn after(&self, address: &str) -> String {
        let mut addresses = self.addresses();
        let found = addresses.iter().position(|other| other == address);
        let next = found.map_or(0, |index| (index + 1) % addresses.len());
        addresses.swap_remove(next)
    }

    /// All nodes: first the one that served last, and at the end those that failed recently.
    pub(super) fn in_order(&self) -> Vec<String> {
        let health = self.health.lock();
        let mut ordered = self.addresses();
        // Stable, so that this client's own order is kept within each group.
        ordered.sort_by_key(|address| {
            let served_last = health.served_last.as_ref() == Some(address);
            (health.failed_recently(address), !served_last)
        });
        ordered
    }

    pub(super) fn failed_recently(&self, address: &str) -> bool {
        self.health.lock().failed_recently(address)
    }

    pub(super) fn served(&self, address: &str) {
        let mut health = self.health.lock();
        health.failed.remove(address);
        health.served_last = Some(address.to_owned());
    }

    pub(super) fn failed(&self, address: &str) {
        let mut health = self.health.lock();
        health
            .failed
            .retain(|_, since| since.elapsed() < AVOIDED_FOR);
        health.failed.insert(address.to_owned(), Instant::now());
    }

    pub(super) fn leader(&self) -> String {
        self.leader.lock().clone()
    }

    pub(super) fn set_leader(&self, address: &str) {
        address.clone_into(&mut self.leader.lock());
    }

    /// Tries `next` from now on, unless another append has found the leader.
    pub(super) fn replace_leader(&self, address: &str, next: &str) {
        let mut leader = self.leader.lock();
        if *leader == address {
            next.clone_into(&mut leader);
        }
    }
}

impl NodeCallHistory {
    fn failed_recently(&self, address: &str) -> bool {
        let failed = self.failed.get(address);
        failed.is_some_and(|since| since.elapsed() < AVOIDED_FOR)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn node_order_puts_last_good_first_and_failed_last() {
        let all = ["a:1", "b:1", "c:1"].map(str::to_owned).to_vec();
        let nodes = KnownStoreNodes::new(all);
        nodes.served("b:1");
        assert_eq!(nodes.in_order()[0], "b:1");
        nodes.failed("b:1");
        assert_eq!(nodes.in_order()[2], "b:1");
        nodes.served("b:1");
        assert_eq!(nodes.in_order()[0], "b:1");
    }

    #[test]
    fn node_rotation_visits_all_nodes_from_an_unknown_address() {
        let nodes = KnownStoreNodes::new(["a:1", "b:1", "c:1"].map(str::to_owned).to_vec());
        let mut at = nodes.after("hinted:1");
        let mut met = Vec::new();
        for _ in 0..nodes.len() {
            met.push(at.clone());
            at = nodes.after(&at);
        }
        met.sort();
        assert_eq!(met, ["a:1", "b:1", "c:1"]);
    }

    #[test]
    fn learnt_members_follow_the_configured_ones_until_they_leave() {
        let nodes = KnownStoreNodes::new(vec!["a:1".to_owned()]);
        nodes.learn(
            ExpectedStore::default(),
            ["b:1", "a:1"].map(str::to_owned).to_vec(),
        );
        assert_eq!(nodes.in_order(), ["a:1", "b:1"]);
        nodes.learn(ExpectedStore::default(), vec!["c:1".to_owned()]);
        assert_eq!(nodes.in_order(), ["a:1", "c:1"]);
        assert_eq!(nodes.after("a:1"), "c:1");
    }

    #[test]
    fn an_address_that_is_listed_twice_is_one_node() {
        let nodes = KnownStoreNodes::new(["a:1", "b:1", "a:1", "c:1"].map(str::to_owned).to_vec());
        assert_eq!(nodes.len(), 3);
        let next = ["a:1", "b:1", "c:1"].map(|address| nodes.after(address));
        assert_eq!(next, ["b:1", "c:1", "a:1"]);
    }
}
