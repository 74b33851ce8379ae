//! Finds the port that serves a data-parallel rank, where each rank has an HTTP port of its own.
//!
//! The ranks of one vLLM share its flags, and so a topic that names only the first port. The pool knows
//! from their metrics which rank each port has.

use std::net::SocketAddr;
use std::sync::Arc;

use proto_model::{Endpoint, Publisher};
use tokio::sync::watch;

use super::resolver::PublisherStreamDescriptor;
use crate::pool_engine::{FollowedPool, PoolEngine};

/// Corrects the streams of one connection.
pub(super) struct RankPorts {
    pool: watch::Receiver<Arc<FollowedPool>>,
    /// The newest stream as its topic names it, and as it is passed on.
    last: Option<(
        Arc<PublisherStreamDescriptor>,
        Arc<PublisherStreamDescriptor>,
    )>,
}

impl RankPorts {
    pub(super) fn new(pool: watch::Receiver<Arc<FollowedPool>>) -> Self {
        Self { pool, last: None }
    }

    pub(super) fn correct(
        &mut self,
        named: Arc<PublisherStreamDescriptor>,
    ) -> Arc<PublisherStreamDescriptor> {
        if let Some((last, corrected)) = &self.last
            && Arc::ptr_eq(last, &named)
        {
            return Arc::clone(corrected);
        }

        let mut corrected = Arc::clone(&named);
        if let Some(endpoint) = serving_endpoint(&named, &self.pool.borrow().engines)
            && endpoint != named.publisher.endpoint
        {
            Arc::make_mut(&mut corrected).publisher.endpoint = endpoint;
        }
        self.last = Some((named, Arc::clone(&corrected)));
        corrected
    }

    /// The publisher that the newest stream was taken for, once the pool lists its rank at another port.
    pub(super) fn take_misnamed(&mut self) -> Option<Publisher> {
        if !self.pool.has_changed().unwrap_or(false) {
            return None;
        }

        let pool = self.pool.borrow_and_update();
        let (named, corrected) = self.last.as_ref()?;
        let serving = serving_endpoint(named, &pool.engines)?;
        (serving != corrected.publisher.endpoint).then(|| corrected.publisher.clone())
    }
}

/// The topic's own engine if that has the rank, or else the next port of its host that has only this
/// rank. An engine's ports are consecutive, so a more distant one is another engine's.
/// `None` if the pool has neither, or no topic has named the stream.
fn serving_endpoint(named: &PublisherStreamDescriptor, pool: &[PoolEngine]) -> Option<Endpoint> {
    named.named_by?;
    let endpoint = &named.publisher.endpoint;
    let rank = named.publisher.rank.0;
    let first: SocketAddr = endpoint.address().parse().ok()?;

    let serves_rank = |engine: &&PoolEngine| {
        let has_rank = match engine.address.port().checked_sub(first.port()) {
            Some(0) => engine.ranks.contains(&rank),
            Some(offset) => u32::from(offset) <= rank && engine.ranks == [rank],
            None => false,
        };
        has_rank && engine.address.ip().to_canonical() == first.ip()
    };
    let addresses = pool.iter().filter(serves_rank).map(|engine| engine.address);
    let address = addresses.min_by_key(SocketAddr::port)?;

    let serving = Endpoint::new(endpoint.cluster(), &address.to_string()).ok()?;
    Some(serving.canonical())
}

#[cfg(test)]
mod tests {
    use proto_model::Rank;

    use super::*;

    fn pool(engines: &[(&str, &[u32])]) -> Arc<FollowedPool> {
        let engines = engines.iter().map(|(address, ranks)| PoolEngine {
            address: address.parse().unwrap(),
            nodes: Vec::new(),
            model: None,
            can_publish: true,
            sockets: Vec::new(),
            ranks: ranks.to_vec(),
            run: 0,
            earlier_run_seen_at: None,
            condition: Default::default(),
        });
        Arc::new(FollowedPool {
            engines: engines.collect(),
            ..FollowedPool::default()
        })
    }

    fn stream(address: &str, rank: u32) -> Arc<PublisherStreamDescriptor> {
        Arc::new(PublisherStreamDescriptor {
            publisher: Publisher {
                endpoint: Endpoint::new("default", address).unwrap(),
                rank: Rank(rank),
            },
            model: "m".to_owned(),
            replay: None,
            snapshot: None,
            named_by: Some([10, 0, 0, 1].into()),
            topic: None,
            is_pooled: false,
        })
    }

    #[test]
    fn rank_with_a_shared_topic_counts_for_the_port_that_serves_it() {
        let (_sender, pool) = watch::channel(pool(&[
            ("10.0.0.1:7000", &[0, 1]),
            ("10.0.0.1:8000", &[0]),
            ("10.0.0.1:8001", &[1]),
            ("10.0.0.1:9000", &[0]),
            ("10.0.0.1:9001", &[1]),
            ("10.0.0.2:8002", &[2]),
        ]));
        let mut ports = RankPorts::new(pool);

        for (named, rank, expected) in [
            (7000, 1, 7000),
            (8000, 0, 8000),
            (8000, 1, 8001),
            (9000, 1, 9001),
            (8000, 2, 8000),
            (6000, 0, 6000),
        ] {
            let corrected = ports.correct(stream(&format!("10.0.0.1:{named}"), rank));
            let address = corrected.publisher.endpoint.address();
            assert_eq!(address, format!("10.0.0.1:{expected}"));
        }
    }

    #[test]
    fn rank_moves_when_the_pool_learns_its_port_but_not_when_the_port_leaves() {
        let listed = pool(&[("10.0.0.1:8000", &[0]), ("10.0.0.1:8001", &[1])]);
        let (sender, followed) = watch::channel(pool(&[]));
        let mut early = RankPorts::new(followed.clone());
        early.correct(stream("10.0.0.1:8000", 1));

        sender.send_replace(listed);
        let misnamed = stream("10.0.0.1:8000", 1).publisher.clone();
        assert_eq!(early.take_misnamed(), Some(misnamed));

        let mut late = RankPorts::new(followed);
        late.correct(stream("10.0.0.1:8000", 1));
        assert_eq!(late.take_misnamed(), None);

        sender.send_replace(pool(&[("10.0.0.1:8000", &[0]), ("10.0.0.1:9001", &[1])]));
        assert_eq!(late.take_misnamed(), None);
    }
}
