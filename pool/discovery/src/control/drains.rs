//! The endpoints that operators have drained, at this picker alone or for all pickers of the pool.
//!
//! A drain of this picker ends when its engine leaves the pool. So a new pod never inherits it through an
//! address or a name, and the number of drains is bounded by the size of the pool. A pod that is not ready
//! has not left. A drain of the whole pool ends in the store, by what all pickers have observed.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;

use super::{DrainTarget, EndpointSources, ListedBy, ListedEndpoint, PoolControl};
use crate::endpoint::PoolEndpoint;

#[derive(Default)]
pub(super) struct Drains {
    own: DrainList,
    shared: DrainList,
}

/// By [`DrainTarget::address`].
#[derive(Default, PartialEq)]
struct DrainList(BTreeMap<Option<SocketAddr>, Vec<DrainTarget>>);

/// What one picker's sources say of a drained engine.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DrainedEnginePresence {
    /// It is listed, ready or not.
    Present,
    /// The source that listed it lists only other engines.
    LeftOut,
    /// It is not listed, but it may come from a source that this picker does not have.
    Unlisted,
    /// Nothing at all is listed.
    EmptyPool,
    /// It is not listed, and the sources have not been read or are out of date.
    Unknown,
}

#[derive(Debug)]
pub struct DrainObservation {
    pub sighting: DrainedEnginePresence,
    /// The endpoints through which this picker reaches the engine. One that is not drained has another
    /// name, so either it or the drain is out of date.
    pub endpoints: Vec<ListedEndpoint>,
}

impl PoolControl {
    /// Replaces the drains that hold for all pickers. They take the place of equal drains of this picker,
    /// which could otherwise be ended only here.
    pub fn set_shared_drains(&self, targets: impl IntoIterator<Item = DrainTarget>) {
        let mut shared = DrainList::default();
        for target in targets {
            shared.insert(target);
        }

        let is_unchanged = self.shared.state().drains.shared == shared;
        if !is_unchanged {
            self.shared.change(|state| state.drains.shared = shared);
        }
    }

    /// One for each target, in order.
    pub fn sight<'a>(
        &self,
        targets: impl Iterator<Item = &'a DrainTarget>,
    ) -> Vec<DrainObservation> {
        let status = Arc::clone(&self.shared.status.borrow());
        let is_current = status.stale.is_none() && status.last_error.is_none();

        let state = self.shared.state();
        let all = state.list();
        let observed = targets.map(|target| DrainObservation {
            sighting: state.sighting(target, &all, is_current),
            endpoints: reaching(target, &all).cloned().collect(),
        });
        observed.collect()
    }
}

impl EndpointSources {
    /// Forgets this picker's drains of engines that have left. `all` is the [`list`](Self::list).
    pub(super) fn forget_drains(&mut self, all: &[ListedEndpoint]) {
        let mut own = std::mem::take(&mut self.drains.own);
        own.retain(|target| self.has(target, all) && !self.drains.shared.contains(target));
        self.drains.own = own;
    }

    /// Ends this picker's drain of a pod that is in no list. Returns false if `id` selects none.
    pub(super) fn undrain_unready(&mut self, id: &str) -> bool {
        let own = &mut self.drains.own;
        let is_drained = own
            .0
            .values()
            .flatten()
            .any(|target| target.is_discovered_as(id));
        own.retain(|target| !target.is_discovered_as(id));
        is_drained
    }

    fn has(&self, target: &DrainTarget, all: &[ListedEndpoint]) -> bool {
        let is_covered = |listed: &ListedEndpoint| target.covers(&DrainTarget::of(listed));
        let is_unready_pod = |pod: &Arc<PoolEndpoint>| {
            let listed = ListedEndpoint {
                endpoint: Arc::clone(pod),
                listed_by: ListedBy::Pool,
                drained: true,
            };
            target.listed_by == ListedBy::Pool && target.is_reached_by(pod) && is_covered(&listed)
        };

        // A peer stays the same cluster while its gateways have no address.
        let is_peer = || {
            let entry = self.named.get(&target.url.to_string());
            target.address.is_none() && entry.is_some_and(|entry| entry.endpoint.is_peer())
        };
        reaching(target, all).any(is_covered)
            || self.pool.unready.iter().any(is_unready_pod)
            || is_peer()
    }

    fn sighting(
        &self,
        target: &DrainTarget,
        all: &[ListedEndpoint],
        is_current: bool,
    ) -> DrainedEnginePresence {
        if self.has(target, all) {
            return DrainedEnginePresence::Present;
        }

        let pools = &self.pool.pools;
        let is_synced = self.pool.synced && pools.iter().all(|pool| pool.synced);
        let source_has_others = match target.listed_by {
            ListedBy::Pool => self.pool.all_endpoints().next().is_some(),
            ListedBy::Operator => {
                let entry = self.named.get(&target.url.to_string());
                entry.is_some_and(|entry| !entry.found.is_empty())
            }
            ListedBy::Engine | ListedBy::Caller => false,
        };

        if !is_current || !is_synced {
            DrainedEnginePresence::Unknown
        } else if source_has_others {
            DrainedEnginePresence::LeftOut
        } else if all.is_empty() {
            DrainedEnginePresence::EmptyPool
        } else {
            DrainedEnginePresence::Unlisted
        }
    }
}

/// The endpoints that lead to the target's engine. `all` is sorted by address.
fn reaching<'a>(
    target: &'a DrainTarget,
    all: &'a [ListedEndpoint],
) -> impl Iterator<Item = &'a ListedEndpoint> {
    let candidates = target.address.map_or(all, |address| {
        let start = all.partition_point(|listed| listed.endpoint.address < address);
        let end = all.partition_point(|listed| listed.endpoint.address <= address);
        &all[start..end]
    });
    candidates
        .iter()
        .filter(|listed| target.is_reached_by(&listed.endpoint))
}

impl Drains {
    pub(super) fn covers(&self, listed: &ListedEndpoint) -> bool {
        self.own.covers(listed) || self.shared.covers(listed)
    }

    /// `id` is the name, address or URL by which the operator has selected the endpoint.
    pub(super) fn begin(&mut self, listed: &ListedEndpoint, id: &str) {
        let is_peer = listed.endpoint.peer.is_some();
        self.own
            .insert(DrainTarget::of(listed).as_meant_by(id, is_peer));
    }

    /// Ends only the drains of this picker.
    pub(super) fn end(&mut self, listed: &ListedEndpoint) {
        let endpoint = DrainTarget::of(listed);
        self.own.retain(|target| !target.covers(&endpoint));
    }
}

impl DrainList {
    fn at(&self, address: Option<SocketAddr>) -> impl Iterator<Item = &DrainTarget> {
        self.0.get(&address).into_iter().flatten()
    }

    fn covers(&self, listed: &ListedEndpoint) -> bool {
        let at_address = self.at(Some(listed.endpoint.address));
        let mut targets = at_address.chain(self.at(None));
        targets.any(|target| target.covers(&DrainTarget::of(listed)))
    }

    fn contains(&self, target: &DrainTarget) -> bool {
        self.at(target.address).any(|known| known == target)
    }

    fn insert(&mut self, target: DrainTarget) {
        if !self.contains(&target) {
            self.0.entry(target.address).or_default().push(target);
        }
    }

    fn retain(&mut self, is_kept: impl Fn(&DrainTarget) -> bool) {
        self.0.retain(|_, targets| {
            targets.retain(&is_kept);
            !targets.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crate::control::EndpointSources;
    use crate::{DrainTarget, DrainedEnginePresence, PoolEndpoint, PoolView};

    const ADDRESS: &str = "10.0.0.1:80";
    const SPELLINGS: [&str; 7] = [
        ADDRESS,
        "default/pod",
        "http://10.0.0.1:80",
        "http://10.0.0.1:80/v1",
        "10.0.0.1:80/",
        " 10.0.0.1:80",
        "cluster/10.0.0.1:80",
    ];

    impl EndpointSources {
        /// Makes these pods the pool, and returns how many endpoints are drained then.
        fn drained_among(&mut self, pods: &[(&str, &str)]) -> usize {
            let endpoint = |(name, address): &(&str, &str)| {
                Arc::new(PoolEndpoint::new(*name, address.parse().unwrap()))
            };
            self.pool = Arc::new(PoolView {
                endpoints: pods.iter().map(endpoint).collect(),
                ..PoolView::default()
            });
            self.view().drained.len()
        }
    }

    fn pod_drained_by(spelling: &str) -> EndpointSources {
        let pod = [("default/pod", ADDRESS)];
        let mut sources = EndpointSources::default();
        sources.drained_among(&pod);
        sources.drain(spelling).expect(spelling);
        assert_eq!(sources.drained_among(&pod), 1, "{spelling}");
        sources
    }

    #[test]
    fn a_drain_ends_when_its_pod_leaves() {
        for spelling in SPELLINGS {
            let mut sources = pod_drained_by(spelling);
            sources.drained_among(&[]);
            assert!(sources.drains.own.0.is_empty(), "{spelling}");
            let drained = sources.drained_among(&[("default/pod", ADDRESS)]);
            assert_eq!(drained, 0, "{spelling}");
        }
    }

    #[test]
    fn a_pod_that_takes_over_the_address_or_the_name_at_once_is_not_drained() {
        for spelling in SPELLINGS {
            for successor in [("default/new", ADDRESS), ("default/pod", "10.0.0.2:80")] {
                let mut sources = pod_drained_by(spelling);
                assert_eq!(sources.drained_among(&[successor]), 0, "{spelling}");
                assert!(sources.drains.own.0.is_empty(), "{spelling}");
            }
        }
    }

    #[test]
    fn only_the_same_pod_is_drained_after_it_was_not_ready() {
        for spelling in SPELLINGS {
            for (name, expected) in [("default/pod", 1), ("default/new", 0)] {
                let mut sources = pod_drained_by(spelling);
                let pod = PoolEndpoint::new(name, ADDRESS.parse().unwrap());
                sources.pool = Arc::new(PoolView {
                    unready: vec![Arc::new(pod)],
                    ..PoolView::default()
                });
                assert_eq!(sources.view(), PoolView::default(), "{spelling}");

                let drained = sources.drained_among(&[(name, ADDRESS)]);
                assert_eq!(drained, expected, "{spelling}");
            }
        }
    }

    #[test]
    fn the_drain_of_a_pod_that_is_not_ready_can_be_ended() {
        let mut sources = pod_drained_by(ADDRESS);
        let pod = PoolEndpoint::new("default/pod", ADDRESS.parse().unwrap());
        sources.pool = Arc::new(PoolView {
            unready: vec![Arc::new(pod)],
            ..PoolView::default()
        });

        assert!(!sources.undrain_unready("10.0.0.2:80"));
        assert!(sources.undrain_unready(ADDRESS));
        assert_eq!(sources.drained_among(&[("default/pod", ADDRESS)]), 0);
    }

    #[test]
    fn a_pod_stays_drained_while_it_is_still_announced() {
        for spelling in SPELLINGS {
            let mut sources = pod_drained_by(spelling);
            let announced = PoolEndpoint::new(ADDRESS, ADDRESS.parse().unwrap());
            sources.announced = [(announced.address, Arc::new(announced))].into();
            assert_eq!(sources.drained_among(&[]), 1, "{spelling}");
            let drained = sources.drained_among(&[("default/new", ADDRESS)]);
            assert_eq!(drained, 0, "{spelling}");
        }
    }

    #[test]
    fn shared_drain_replaces_the_local_one_and_outlasts_the_pods_absence() {
        let pod = [("default/pod", ADDRESS)];
        let mut sources = pod_drained_by(ADDRESS);
        let target = DrainTarget::of(&sources.list()[0]);
        sources.drains.shared.insert(target);

        assert_eq!(sources.drained_among(&pod), 1);
        assert!(sources.drains.own.0.is_empty());
        assert_eq!(sources.drained_among(&[("default/new", ADDRESS)]), 0);
        assert_eq!(sources.drained_among(&pod), 1);
    }

    #[test]
    fn drained_pod_counts_as_absent_only_in_a_current_nonempty_pool() {
        let mut sources = pod_drained_by(ADDRESS);
        let target = DrainTarget::of(&sources.list()[0]);
        let mut sighting = |pods: &[(&str, &str)], is_current| {
            sources.drained_among(pods);
            Arc::make_mut(&mut sources.pool).synced = true;
            sources.sighting(&target, &sources.list(), is_current)
        };

        let successor = [("default/new", ADDRESS)];
        assert_eq!(
            sighting(&[("default/pod", ADDRESS)], false),
            DrainedEnginePresence::Present
        );
        assert_eq!(sighting(&successor, true), DrainedEnginePresence::LeftOut);
        assert_eq!(sighting(&successor, false), DrainedEnginePresence::Unknown);
        assert_eq!(sighting(&[], true), DrainedEnginePresence::EmptyPool);
    }

    #[test]
    fn drain_is_deduplicated_and_ended_under_any_spelling() {
        for spelling in SPELLINGS {
            let mut sources = pod_drained_by(ADDRESS);
            for cluster in 0..100 {
                sources.drain(&format!("{cluster}/{ADDRESS}")).unwrap();
            }
            assert_eq!(sources.drains.own.0.values().flatten().count(), 1);
            assert!(!sources.undrain(spelling)[0].drained, "{spelling}");
        }
    }
}
