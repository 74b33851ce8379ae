//! A score response, indexed by endpoint address.

use std::net::IpAddr;

use hashbrown::HashMap;
use proto_api::v1;
use router_monitor::EngineId;
use smallvec::SmallVec;

use crate::SubsetEntry;
use crate::choose::ranks::Slot;

/// The matches of one prompt, by tokens or by text.
#[derive(Debug, Default)]
pub(crate) struct Holdings {
    rows: Vec<v1::EndpointScore>,
    /// Indexes in `rows`, one for each rank.
    by_address: HashMap<(IpAddr, Option<u16>), SmallVec<[usize; 2]>>,
    /// The prompt's keys, one list for each kind of block.
    pub(crate) keys: Vec<v1::RouteKeys>,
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

    /// The rows of an engine. They have the index's name for it, not the pool's: engines often name
    /// themselves without a port. The index cannot tell engines apart that share an address.
    pub(crate) fn rows(&self, engine: EngineId) -> impl Iterator<Item = &v1::EndpointScore> {
        let (ip, port) = (engine.address.ip().to_canonical(), engine.address.port());
        let rows = [None, Some(port)].map(|port| self.by_address.get(&(ip, port)));
        let rows = rows.into_iter().flatten().flatten();
        rows.filter(move |_| engine.url == 0)
            .map(|at| &self.rows[*at])
    }

    /// The row with the most blocks, then the best score, then the lowest rank.
    pub(crate) fn of(&self, slot: Slot) -> Option<&v1::EndpointScore> {
        let rows = self.rows(slot.engine);
        let rows = rows.filter(|row| slot.rank.is_none_or(|rank| row.rank == rank));
        rows.max_by(|a, b| {
            let order = a.matched_blocks.cmp(&b.matched_blocks);
            let order = order.then(a.score.total_cmp(&b.score));
            order.then(b.rank.cmp(&a.rank))
        })
    }

    /// The data-parallel ranks that the index knows of an engine, in order.
    pub(crate) fn ranks(&self, engine: EngineId) -> SmallVec<[u32; 8]> {
        let mut ranks: SmallVec<_> = self.rows(engine).map(|row| row.rank).collect();
        ranks.sort_unstable();
        ranks.dedup();
        ranks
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
        let engine = router_monitor::Engine::at(address.parse().unwrap()).id;
        let (row, ranks) = (holdings.of(Slot::whole(engine))?, holdings.ranks(engine));
        Some((
            row.matched_blocks,
            row.rank,
            (ranks.len() > 1).then(|| ranks[0]),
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
