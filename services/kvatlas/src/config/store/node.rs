//! The settings of a node of the replicated store.

use std::fs;
use std::path::Path;

use common_server::config::{Mistakes, host_port};

use super::{NODE_DATA, StoreSection};

impl StoreSection {
    /// The address at which other processes reach this node: `advertise`, else its entry in
    /// `peers`, else `listen` if that names one host and port.
    pub(crate) fn advertised(&self) -> Option<String> {
        let listened = || {
            let is_wildcard = ["", "0.0.0.0", "::"].contains(&self.listen.host());
            (!is_wildcard && self.listen.port() != 0).then(|| self.listen.to_string())
        };
        self.advertise
            .clone()
            .or_else(|| self.peers.get(&self.node_id?.to_string()).cloned())
            .or_else(listened)
    }

    /// The nodes of `peers`, with their ids.
    pub(crate) fn numbered_peers(&self) -> impl Iterator<Item = (u64, String)> {
        self.peers
            .iter()
            .filter_map(|(id, address)| Some((id.parse().ok()?, address.clone())))
    }

    pub(super) fn check_node(&self, mistakes: &mut Mistakes) {
        match self.node_id {
            None => mistakes.push(
                "node_id",
                "nothing",
                "a number from 1 that no other node has",
            ),
            Some(0) => mistakes.push("node_id", 0, "a number from 1"),
            Some(_) => {}
        }
        match (&self.advertise, self.advertised()) {
            (Some(address), _) => host_port::check("advertise", address, mistakes),
            (None, None) => mistakes.push(
                "advertise",
                format!("nothing, and store.listen is {}", self.listen),
                "the host:port that other processes reach this node by",
            ),
            (None, Some(_)) => {}
        }
        self.check_peers(mistakes);
        mistakes.below("raft", |mistakes| self.raft.validate(mistakes));
        let same_port = self.listen.port() == self.http.port() && self.listen.port() != 0;
        if same_port && self.listen.host() == self.http.host() {
            mistakes.push("http", &self.http, "another port than store.listen");
        }
    }

    fn has_data(&self) -> bool {
        let data = self.data.as_deref().unwrap_or_else(|| Path::new(NODE_DATA));
        fs::read_dir(data).is_ok_and(|mut entries| entries.next().is_some())
    }

    fn check_peers(&self, mistakes: &mut Mistakes) {
        for (id, address) in &self.peers {
            if id.parse::<u64>().is_ok_and(|id| id > 0) {
                host_port::check(format!("peers.{id}"), address, mistakes);
            } else {
                mistakes.push("peers", format!("the node {id:?}"), "numbers from 1");
            }
        }
        if self.bootstrap && self.peers.is_empty() {
            mistakes.push(
                "bootstrap",
                "true, but no store.peers",
                "the nodes of the first cluster in store.peers",
            );
        }
        let own = self.node_id.map(|id| id.to_string());
        let listed = own.as_ref().and_then(|own| self.peers.get(own));
        match (&own, listed, &self.advertise) {
            (Some(own), None, _) if !self.peers.is_empty() => mistakes.push(
                "peers",
                format!("no node {own}, which is this one"),
                "all nodes of the store, this one too",
            ),
            // A node with data may have moved since `peers` was written.
            (Some(own), Some(listed), Some(advertised))
                if listed != advertised && !self.has_data() =>
            {
                mistakes.push(
                    format!("peers.{own}"),
                    format!("{listed}, but store.advertise is {advertised}"),
                    "one address for this node",
                )
            }
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    fn mistakes_of(section: &StoreSection) -> String {
        let mut mistakes = Mistakes::new();
        mistakes.below("store", |mistakes| section.check_node(mistakes));
        mistakes
            .into_result()
            .map_or_else(|errors| errors.to_string(), |()| String::new())
    }

    #[test]
    fn a_node_needs_a_number_and_an_address() {
        let said = mistakes_of(&StoreSection::default());
        assert!(said.contains("store.node_id"), "{said}");
        assert!(said.contains("store.advertise"), "{said}");
        let right = StoreSection {
            node_id: Some(1),
            advertise: Some("store-1:7400".to_owned()),
            ..StoreSection::default()
        };
        assert_eq!(mistakes_of(&right), "");
    }

    #[test]
    fn the_address_is_taken_from_the_peers() {
        let peers = [("1", "a:1"), ("2", "b:2")].map(|(id, to)| (id.to_owned(), to.to_owned()));
        let section = StoreSection {
            node_id: Some(2),
            peers: BTreeMap::from(peers),
            ..StoreSection::default()
        };
        assert_eq!(section.advertised().as_deref(), Some("b:2"));
        assert_eq!(mistakes_of(&section), "");
        let other = StoreSection {
            advertise: Some("c:3".to_owned()),
            ..section.clone()
        };
        assert!(mistakes_of(&other).contains("store.peers.2"));
        let moved = StoreSection {
            data: Some(env!("CARGO_MANIFEST_DIR").into()),
            ..other
        };
        assert_eq!(mistakes_of(&moved), "");
        let stranger = StoreSection {
            node_id: Some(3),
            ..section
        };
        assert!(mistakes_of(&stranger).contains("no node 3"));
    }
}
