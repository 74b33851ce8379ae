//! Publishers by address. The cost of a query with candidates must not grow with the number of
//! other publishers, which any client that records routes can create.

use std::hash::{BuildHasher, RandomState};

use hashbrown::HashMap;
use proto_api::host_and_port;
use smallvec::SmallVec;

/// Slots in the directory, by a keyed hash of host and [`PortFilter`]. A query visits dozens of publishers
/// that are in no CPU cache, so every pointer on the way to one costs a cache miss.
#[derive(Debug, Default)]
pub(crate) struct Hosts {
    hasher: RandomState,
    slots: HashMap<AddressHash, SmallVec<usize, 2>>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
struct AddressHash(u64);

#[derive(Hash)]
enum PortFilter<'a> {
    Any,
    Exactly(Option<&'a str>),
}

impl Hosts {
    pub(crate) fn add(&mut self, address: &str, slot: usize) {
        for hash in self.hashes(address) {
            self.slots.entry(hash).or_default().push(slot);
        }
    }

    pub(crate) fn remove(&mut self, address: &str, slot: usize) {
        for hash in self.hashes(address) {
            let slots = self.slots.entry(hash).or_default();
            slots.retain(|other| *other != slot);
            if slots.is_empty() {
                self.slots.remove(&hash);
            }
        }
    }

    /// The publishers at the address. A port is compared only if both sides have one.
    #[inline]
    pub(crate) fn at(&self, address: &str) -> impl Iterator<Item = usize> {
        let (host, port) = host_and_port(address);
        let slots = |port: PortFilter<'_>| self.slots.get(&self.hash(host, port));
        let lists = match port {
            Some(_) => [
                slots(PortFilter::Exactly(None)),
                slots(PortFilter::Exactly(port)),
            ],
            None => [slots(PortFilter::Any), None],
        };
        lists.into_iter().flatten().flatten().copied()
    }

    #[inline]
    fn hash(&self, host: &str, port: PortFilter<'_>) -> AddressHash {
        AddressHash(self.hasher.hash_one((host, port)))
    }

    fn hashes(&self, address: &str) -> [AddressHash; 2] {
        let (host, port) = host_and_port(address);
        [PortFilter::Any, PortFilter::Exactly(port)].map(|port| self.hash(host, port))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn host_lookup_matches_host_and_port_and_treats_a_missing_port_as_any() {
        let mut hosts = Hosts::default();
        let few = ["10.0.0.1", "10.0.0.1:80", "10.0.0.1:80", "[::1]:80", "::1"];
        for (slot, address) in few.into_iter().enumerate() {
            hosts.add(address, slot);
        }
        for port in 2000..3000 {
            hosts.add(&format!("10.0.0.1:{port}"), port);
            hosts.add(
                &format!("10.9.{}.{}:80", port / 250, port % 250),
                port + 1000,
            );
        }

        let slots = |address| Vec::from_iter(hosts.at(address));
        assert_eq!(slots("10.0.0.1:80"), [0, 1, 2]);
        assert_eq!(slots("10.0.0.1:2007"), [0, 2007]);
        assert_eq!(slots("10.0.0.1").len(), 1003);
        assert_eq!(slots("[::1]:80"), [4, 3]);
        assert!(slots("10.0.0.2:80").is_empty());

        hosts.remove(few[0], 0);
        hosts.remove(few[1], 1);
        assert_eq!(Vec::from_iter(hosts.at("10.0.0.1:80")), [2]);
        assert_eq!(hosts.at("10.0.0.1").count(), 1001);
    }
}
