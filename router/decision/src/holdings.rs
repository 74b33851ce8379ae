//! A score response, indexed by endpoint address.

use std::net::{IpAddr, SocketAddr};

use hashbrown::HashMap;
use proto_api::v1;
use smallvec::SmallVec;

use crate::SubsetEntry;

/// The matches of one prompt, by tokens or by text.
#[derive(Debug, Default)]
pub(crate) struct Holdings {
    rows: Vec<v1::EndpointScore>,
    /// Indexes in `rows`, one for each rank.
    by_address: HashMap<(IpAddr, Option<u16>), SmallVec<[usize; 2]>>,
    /// The prompt's keys, one list for each kind of block.
    pub(crate) keys: Vec<v1::RouteKeys>,
}

/// The best match at an address.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Holding<'a> {
    /// Has the index's name for the endpoint, not the pool's: engines often name themselves without
    /// a port.
    pub(crate) best: &'a v1::EndpointScore,
    /// The lowest data-parallel rank that is known behind the address, if there
    /// are several.
    pub(crate) first_rank: Option<u32>,
}

impl Holdings {
    /// Ignores rows whose endpoint is not an IP address: requests cannot be routed to a name.
    pub(crate) fn new(rows: Vec<v1::EndpointScore>, keys: Vec<v1::RouteKeys>) -> Self {
        let mut by_address = HashMap::<_, SmallVec<_>>::with_capacity(rows.len());
        for (index, row) in rows.iter().enumerate() {
            if let Some(SubsetEntry { ip, port }) = SubsetEntry::parse(&row.address) {
                by_address.entry((ip, port)).or_default().push(index);
            }
        }
        Self {
            rows,
            by_address,
            keys,
        }
    }

    /// The row with the most blocks, then the best score, then the lowest rank.
    pub(crate) fn of(&self, address: SocketAddr) -> Option<Holding<'_>> {
        let ip = address.ip().to_canonical();
        let rows = [None, Some(address.port())].map(|port| self.by_address.get(&(ip, port)));
        let here = || {
            rows.into_iter()
                .flatten()
                .flatten()
                .map(|at| &self.rows[*at])
        };
        let best = here().max_by(|a, b| {
            let order = a.matched_blocks.cmp(&b.matched_blocks);
            let order = order.then(a.score.total_cmp(&b.score));
            order.then(b.rank.cmp(&a.rank))
        })?;
        Some(Holding {
            best,
            first_rank: here()
                .map(|row| row.rank)
                .min()
                .filter(|first| here().any(|row| row.rank != *first)),
        })
    }

    /// The block sizes that engines announce.
    pub(crate) fn block_sizes(&self) -> impl Iterator<Item = u32> {
        let rows = self.rows.iter();
        rows.map(|row| row.block_size).filter(|size| *size > 0)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(address: &str, rank: u32, matched_blocks: u32) -> v1::EndpointScore {
        v1::EndpointScore {
            address: address.to_owned(),
            rank,
            matched_blocks,
            block_size: 16,
            ..Default::default()
        }
    }

    fn best(holdings: &Holdings, address: &str) -> Option<(u32, u32, Option<u32>)> {
        let holding = holdings.of(address.parse().unwrap())?;
        Some((
            holding.best.matched_blocks,
            holding.best.rank,
            holding.first_rank,
        ))
    }

    #[test]
    fn the_best_rank_of_an_address_counts() {
        let rows = vec![
            row("10.0.0.1:80", 0, 1),
            row("10.0.0.1:80", 2, 5),
            row("10.0.0.1:80", 1, 5),
            row("10.0.0.2", 0, 3),
            row("10.0.0.2:81", 0, 4),
            row("[fd00::1]:80", 0, 6),
            row("pod-1:80", 0, 9),
        ];
        let holdings = Holdings::new(rows, Vec::new());
        assert_eq!(best(&holdings, "10.0.0.1:80"), Some((5, 1, Some(0))));
        assert_eq!(best(&holdings, "10.0.0.1:81"), None);
        assert_eq!(best(&holdings, "10.0.0.2:80"), Some((3, 0, None)));
        assert_eq!(best(&holdings, "10.0.0.2:81"), Some((4, 0, None)));
        assert_eq!(best(&holdings, "[fd00::1]:80"), Some((6, 0, None)));
        assert_eq!(best(&holdings, "10.0.0.3:80"), None);
    }
}
