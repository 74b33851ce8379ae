//! The part of a roster that belongs to each of several pools.

use std::net::SocketAddr;
use std::sync::Arc;

use hashbrown::HashSet;

use crate::{Engine, Engines, Roster};
use router_discovery::PoolView;

impl Engines {
    /// One of [`PoolView::pools`] as it is at this moment, or all engines.
    pub fn of_pool(&self, pool: Option<usize>) -> Arc<Roster> {
        let all = self.current();
        pool.and_then(|at| all.pools.get(at).cloned())
            .unwrap_or(all)
    }
}

impl Roster {
    /// Fills `pools`. Endpoints that operators have added belong to the first, and peers to all.
    pub(crate) fn with_pools(mut self) -> Self {
        let pools = self.view.pools.iter();
        let listed: HashSet<_> = pools.flat_map(|pool| addresses(pool)).collect();
        let roster = |(at, pool): (usize, &Arc<PoolView>)| {
            let own: HashSet<_> = addresses(pool).collect();
            let is_own = |it: &SocketAddr| own.contains(it) || (at == 0 && !listed.contains(it));
            let roles = [&self.engines, &self.prefill, &self.drained];
            let [engines, prefill, drained] = roles.map(|all| {
                let own = all.iter().filter(|it| is_own(&it.id.address));
                own.cloned().collect::<Vec<_>>()
            });
            let endpoints =
                |of: &[Arc<Engine>]| of.iter().map(|it| Arc::clone(&it.endpoint)).collect();
            let view = PoolView {
                endpoints: endpoints(&engines),
                prefill_endpoints: endpoints(&prefill),
                peers: self.view.peers.clone(),
                ..PoolView::clone(pool)
            };
            let all = engines.iter().chain(&prefill).chain(&self.peers);
            Arc::new(Self {
                view: Arc::new(view),
                by_id: all.map(|it| (it.id, Arc::clone(it))).collect(),
                engines,
                prefill,
                drained,
                peers: self.peers.clone(),
                pools: Vec::new(),
            })
        };
        self.pools = self.view.pools.iter().enumerate().map(roster).collect();
        self
    }
}

fn addresses(pool: &PoolView) -> impl Iterator<Item = SocketAddr> {
    pool.all_endpoints().map(|endpoint| endpoint.address)
}
