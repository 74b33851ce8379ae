//! Matches a query's candidates, the engine addresses that the caller asks about, to the KV event
//! publishers in the index.

use std::collections::BTreeSet;

use hashbrown::{HashMap, HashSet};
use proto_api::{Candidate, host_and_port};
use proto_model::Publisher;
use scorer_replica::{KnownPublisher, PublisherDirectory};

use crate::view::DirectoryReadGuards;

/// Up to this many publishers per candidate, scanning all publishers is faster than looking up each
/// candidate.
const SCAN_RATIO: usize = 4;

/// A query's candidates, found by host: comparing each with each publisher would take longer
/// than the lookup itself.
#[derive(Debug)]
pub(crate) struct CandidateSet<'a> {
    candidates: &'a [Candidate],
    /// Port and index of each candidate, sorted by port: one host may have hundreds.
    by_host: HashMap<&'a str, Vec<(Option<&'a str>, usize)>>,
}

impl<'a> CandidateSet<'a> {
    pub(crate) fn new(candidates: &'a [Candidate]) -> Self {
        let mut by_host = HashMap::with_capacity(candidates.len());
        for (index, candidate) in candidates.iter().enumerate() {
            let (host, port) = host_and_port(candidate.address());
            let ports = by_host.entry(host).or_insert_with(|| Vec::with_capacity(1));
            ports.push((port, index));
        }
        for ports in by_host.values_mut() {
            ports.sort_unstable();
        }

        Self {
            candidates,
            by_host,
        }
    }

    pub(crate) fn is_all(&self) -> bool {
        self.candidates.is_empty()
    }

    /// The indexes of the candidates that match the publisher.
    pub(crate) fn matching(&self, publisher: &Publisher) -> impl Iterator<Item = usize> {
        let (host, port) = host_and_port(publisher.endpoint.address());
        let at_host = self.by_host.get(host).map_or(&[][..], Vec::as_slice);

        // A port is compared only if both sides have one. Candidates without a port sort first.
        let (lower, others) = at_host.split_at(at_host.partition_point(|(own, _)| *own < port));
        let any_port = lower.iter().take_while(|(own, _)| own.is_none());
        let same_port = others
            .iter()
            .take_while(move |(own, _)| port.is_none() || *own == port);

        any_port
            .chain(same_port)
            .map(|(_, index)| *index)
            .filter(|index| self.candidates[*index].matches_cluster_and_rank(publisher))
    }

    /// The publishers that match a candidate, each once; all publishers if there are no candidates.
    /// With candidates, the time is proportional to their number.
    pub(crate) fn known<'d>(&self, directory: &'d PublisherDirectory) -> Vec<&'d KnownPublisher> {
        if self.is_all() {
            return directory.publishers().collect();
        }

        if directory.len() <= SCAN_RATIO * self.len() {
            let is_named = |known: &&KnownPublisher| self.matching(&known.name).next().is_some();
            return directory.publishers().filter(is_named).collect();
        }

        let mut named = Vec::with_capacity(self.len());
        for candidate in self.candidates {
            let at_address = directory.at_address(candidate.address());
            named
                .extend(at_address.filter(|known| candidate.matches_cluster_and_rank(&known.name)));
        }

        // In a loop of its own, so that the cache misses of the one above can overlap.
        let mut listed = HashSet::with_capacity(named.len());
        named.retain(|known| listed.insert(known.slot));
        named
    }

    /// The names of the candidates whose flag in `seen` is false. An alias of several addresses is
    /// listed once, and only if none of them was seen.
    pub(crate) fn unseen(&self, seen: &[bool]) -> Vec<String> {
        let flagged = || self.candidates.iter().zip(seen);
        let mut settled_aliases: HashSet<_> = flagged()
            .filter(|(candidate, seen)| **seen && candidate.is_alias())
            .map(|(candidate, _)| candidate.to_string())
            .collect();

        let mut names = Vec::new();
        for (candidate, _) in flagged().filter(|(_, seen)| !**seen) {
            let name = candidate.to_string();
            if !candidate.is_alias() || settled_aliases.insert(name.clone()) {
                names.push(name);
            }
        }
        names
    }

    pub(crate) fn len(&self) -> usize {
        self.candidates.len()
    }
}

/// The sizes in which the candidates at some addresses store the blocks of a model.
pub(crate) fn block_sizes(
    directories: &DirectoryReadGuards<'_>,
    candidates: &CandidateSet<'_>,
    model: &str,
    is_included: impl Fn(&str) -> bool,
) -> BTreeSet<u32> {
    directories
        .iter()
        .flat_map(|directory| candidates.known(directory))
        .filter(|known| is_included(known.name.endpoint.address()))
        .flat_map(|known| &known.spaces)
        .filter(|space| space.model == model)
        .map(|space| space.block_size)
        .collect()
}

#[cfg(test)]
mod tests {
    use proto_model::Rank;

    use super::*;

    #[test]
    fn candidates_of_one_host_are_found_by_their_port() {
        let names = ["h:81", "h", "g:80", "h:80", "c/h:80#0", "h:80#1", "h:8"];
        let candidates = names.map(|name| name.parse().unwrap());
        let set = CandidateSet::new(&candidates);
        let matching = |endpoint: &str| {
            let (endpoint, rank) = (endpoint.parse().unwrap(), Rank(0));
            let publisher = Publisher { endpoint, rank };
            set.matching(&publisher).collect::<BTreeSet<_>>()
        };

        assert_eq!(matching("c/h:80"), [1, 3, 4].into());
        assert_eq!(matching("c/h:82"), [1].into());
        assert_eq!(matching("c/h"), [0, 1, 3, 4, 6].into());
    }
}
