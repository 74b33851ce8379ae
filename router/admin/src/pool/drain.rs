//! Handles `kvatlas pool drain` and `kvatlas pool add` at a picker.
//!
//! Both take effect at this picker even if the store is unavailable. The response warns if the change
//! does not reach the other pickers.

use std::net::SocketAddr;

use pool_discovery::{DrainTarget, ListedEndpoint, PoolControlError};
use pool_monitor::{DrainAnswer, DrainProgress, Engine, PoolListing};

use super::PoolAdmin;
use crate::drains::{PoolDrain, PoolName, stays_drained};

const STORE_UNHEARD: &str = "the command has taken effect only at this picker, because no scorer \
    tells it the store's drains. If the endpoint is drained for all pickers, repeat the command later";

const ADDED_ONLY_HERE: &str = "the engine is added only to this process, until it exits. Other \
    gateways and pickers are not told, and neither are the ingestors that index its cache. To add it \
    everywhere, list it in epp.endpoints of their configuration files, or in the pool's manifests";

impl PoolAdmin {
    pub async fn drain(
        &self,
        id: &str,
        is_for_this_picker: bool,
    ) -> Result<DrainAnswer, PoolControlError> {
        let endpoints = self.control.drain(id)?;
        if is_for_this_picker {
            return Ok(self.own_progress(id));
        }

        let mut wanted = Vec::new();
        for listed in &endpoints {
            let target = DrainTarget::of(listed).as_meant_by(id, listed.endpoint.peer.is_some());
            let pools = self.pools_of(listed).into_iter();
            wanted.extend(pools.map(|pool| (pool, target.clone())));
        }

        // A scorer that does not answer is lost meanwhile, and with it the list of the pickers.
        let mut others = self.drains.cluster.other_pickers(&wanted);
        if let Err(reason) = self.drains.cluster.begin(&wanted).await {
            others.extend(self.drains.cluster.other_pickers(&wanted));

            let mut answer = self.own_progress(id);
            let problem = format!("only this picker obeys the drain, because {reason}");
            answer.pool.problems.push(problem);
            answer.drain.unreached = others.into_iter().collect();
            return Ok(answer);
        }

        Ok(self.progress(id))
    }

    /// Adds an endpoint here, or ends its drain everywhere.
    pub async fn add(&self, id: &str) -> Result<PoolListing, PoolControlError> {
        let listed_before = self.control.list();

        // A pod that is not ready is in no list. As an operator's endpoint it would stay for good.
        let stored = self.stored_drains(id, &[]);
        let is_discovered = stored.iter().any(|drain| drain.target.is_discovered_as(id));
        let added = if is_discovered && self.control.matching(id).is_empty() {
            Vec::new()
        } else {
            match self.control.add(id).await {
                Ok(added) => added,
                Err(_) if !stored.is_empty() => Vec::new(),
                Err(error) => return Err(error),
            }
        };

        let mut problems = Vec::new();
        if added.is_empty() {
            problems.push(format!(
                "{id} is not listed at present, so no endpoint is added and only its drain ends"
            ));
        }

        let is_new = |listed: &ListedEndpoint| {
            listed_before
                .iter()
                .all(|known| known.endpoint.address != listed.endpoint.address)
        };
        if !self.has_ingestor && added.iter().any(is_new) {
            problems.push(ADDED_ONLY_HERE.to_owned());
        }

        if added.iter().any(|listed| listed.endpoint.is_terminating) {
            problems.push(stays_drained(id));
        }

        let drains = self.stored_drains(id, &added);
        if let Err(reason) = self.drains.cluster.end(&drains).await {
            problems.push(format!(
                "the drain has ended only at this picker, because {reason}; repeat the command later"
            ));
        } else if drains.is_empty() && self.drains.misses_store() {
            problems.push(STORE_UNHEARD.to_owned());
        }
        self.drains.lift(&drains);
        self.drains.step();

        let mut endpoints = self.control.list();
        endpoints.retain(|listed| added.iter().any(|other| other.endpoint == listed.endpoint));
        Ok(PoolListing {
            endpoints: self.describe_all(&endpoints),
            problems,
        })
    }

    /// How far the drain of the endpoints that match `id` has got at all pickers.
    pub(crate) fn progress(&self, id: &str) -> DrainAnswer {
        // The list must show the same drains as the store.
        self.drains.step();

        let endpoints = self.control.matching(id);
        let drains = self.stored_drains(id, &endpoints);
        if drains.is_empty() {
            return self.own_progress(id);
        }

        let endpoints = self.describe_all(&endpoints);
        self.drains.cluster.answer(endpoints, &drains)
    }

    /// The same at this picker alone. It counts only its own requests, because the others may go on.
    pub(crate) fn own_progress(&self, id: &str) -> DrainAnswer {
        let snapshot = self.engines.current();
        let matching = self.control.matching(id);

        let mut endpoints = self.describe_all(&matching);
        for (endpoint, listed) in endpoints.iter_mut().zip(&matching) {
            let monitored = snapshot.of(&listed.endpoint).cloned();
            let engine = monitored.unwrap_or_else(|| Engine::at(endpoint.address));
            endpoint.requests = self.decider.own_in_flight(&engine);
        }

        // An engine that has left the pool may still answer requests.
        let mut progress = DrainProgress::default();
        if matching.is_empty()
            && let Ok(address) = id.parse::<SocketAddr>()
            && self.decider.own_in_flight(&Engine::at(address)) > 0
        {
            progress.awaited.push("this picker's requests".to_owned());
        }

        DrainAnswer {
            pool: PoolListing {
                endpoints,
                problems: Vec::new(),
            },
            drain: progress,
        }
    }

    fn stored_drains(&self, id: &str, endpoints: &[ListedEndpoint]) -> Vec<PoolDrain> {
        let endpoints: Vec<_> = endpoints.iter().map(DrainTarget::of).collect();
        let mut drains = self.drains.stored().unwrap_or_default();
        drains.retain(|drain| drain.is_meant_by(id, &endpoints));
        drains
    }

    /// The pools whose manifests list the endpoint. Any other endpoint is in all pools of this picker.
    fn pools_of(&self, listed: &ListedEndpoint) -> Vec<PoolName> {
        let key = listed.endpoint.member_key();

        let mut names = Vec::new();
        for pool in &self.control.view().pools {
            if pool.member_keys().any(|member| member == key) {
                names.push(pool.pool.clone());
            }
        }
        if names.is_empty() {
            names = self.drains.pools();
        }

        let pool = |name| PoolName {
            cluster: self.drains.cluster_name.clone(),
            name,
        };
        names.into_iter().map(pool).collect()
    }
}
