//! The endpoints that operators have drained.
//!
//! A drain belongs to the engine that was meant, however the operator spelled it, and ends when that
//! engine leaves the pool. So a new pod never inherits a drain through an address or a name, and the
//! number of drains is bounded by the size of the pool. A pod that is not ready has not left.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::{ListedBy, ListedEndpoint};
use crate::endpoint::PoolEndpoint;

#[derive(Default)]
pub(super) struct Drains {
    /// The drained endpoints at each address, as they were listed when their drain began.
    engines: BTreeMap<SocketAddr, Vec<ListedEndpoint>>,
    /// The URLs of peers that are drained as a whole. A peer stays the same cluster when the
    /// addresses of its gateways change.
    peers: BTreeSet<String>,
    /// The URLs of endpoints that an operator has named by a host name, and drained as a whole. A load
    /// balancer may change its addresses, so only a name without any address has left the pool.
    hosts: BTreeSet<String>,
}

impl Drains {
    pub(super) fn covers(&self, listed: &ListedEndpoint) -> bool {
        let endpoint = &listed.endpoint;
        if endpoint.peer.is_some() && self.peers.contains(&endpoint.url.to_string()) {
            return true;
        }

        if has_host_name(listed) && self.hosts.contains(&endpoint.url.to_string()) {
            return true;
        }

        let mut at_address = self.engines.get(&endpoint.address).into_iter().flatten();
        at_address.any(|drained| is_same_engine(drained, listed))
    }

    /// `id` is the name, address or URL by which the operator has selected the endpoint.
    pub(super) fn begin(&mut self, listed: ListedEndpoint, id: &str) {
        let endpoint = &listed.endpoint;
        let means_all_addresses = endpoint.name == id || endpoint.url.matches_text(id);

        if means_all_addresses && endpoint.peer.is_some() {
            self.peers.insert(endpoint.url.to_string());
        } else if means_all_addresses && has_host_name(&listed) {
            self.hosts.insert(endpoint.url.to_string());
        } else if !self.covers(&listed) {
            let at_address = self.engines.entry(endpoint.address).or_default();
            at_address.push(listed);
        }
    }

    pub(super) fn end(&mut self, listed: &ListedEndpoint) {
        let endpoint = &listed.endpoint;
        self.peers.remove(&endpoint.url.to_string());
        self.hosts.remove(&endpoint.url.to_string());

        if let Some(at_address) = self.engines.get_mut(&endpoint.address) {
            at_address.retain(|drained| !is_same_engine(drained, listed));
        }
    }

    /// Forgets the drains of engines that are in neither `pool`, which is sorted by address, nor
    /// `unready`.
    pub(super) fn retain_engines(
        &mut self,
        pool: &[ListedEndpoint],
        unready: &[Arc<PoolEndpoint>],
    ) {
        self.engines.retain(|address, at_address| {
            let start = pool.partition_point(|listed| listed.endpoint.address < *address);
            let end = pool.partition_point(|listed| listed.endpoint.address <= *address);
            let present = &pool[start..end];

            at_address.retain(|drained| {
                present.iter().any(|listed| is_same_engine(drained, listed))
                    || is_unready(drained, unready)
            });
            !at_address.is_empty()
        });

        self.hosts.retain(|url| {
            let mut named = pool.iter().filter(|listed| has_host_name(listed));
            named.any(|listed| listed.endpoint.url.to_string() == *url)
        });
    }

    pub(super) fn retain_peers(&mut self, is_configured: impl Fn(&str) -> bool) {
        self.peers.retain(|url| is_configured(url));
    }
}

/// Compares two endpoints at one address. Within one source, another name or URL is another engine.
/// Different sources have different names for the same engine: a terminating pod that Kubernetes
/// has stopped listing may still be listed as an announced engine, under its address.
fn is_same_engine(drained: &ListedEndpoint, listed: &ListedEndpoint) -> bool {
    if drained.listed_by != listed.listed_by {
        return true;
    }
    drained.endpoint.name == listed.endpoint.name && drained.endpoint.url == listed.endpoint.url
}

fn has_host_name(listed: &ListedEndpoint) -> bool {
    let host = listed.endpoint.url.host().trim_matches(['[', ']']);
    listed.listed_by == ListedBy::Operator && host.parse::<IpAddr>().is_err()
}

fn is_unready(drained: &ListedEndpoint, unready: &[Arc<PoolEndpoint>]) -> bool {
    let is_same_pod = |pod: &Arc<PoolEndpoint>| {
        pod.address == drained.endpoint.address && pod.name == drained.endpoint.name
    };
    drained.listed_by == ListedBy::Pool && unready.iter().any(is_same_pod)
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use crate::control::EndpointSources;
    use crate::{PoolEndpoint, PoolView};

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
            assert!(sources.drains.engines.is_empty(), "{spelling}");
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
                assert!(sources.drains.engines.is_empty(), "{spelling}");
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
    fn any_number_of_spellings_are_one_drain_that_any_spelling_ends() {
        for spelling in SPELLINGS {
            let mut sources = pod_drained_by(ADDRESS);
            for cluster in 0..100 {
                sources.drain(&format!("{cluster}/{ADDRESS}")).unwrap();
            }
            assert_eq!(sources.drains.engines.values().flatten().count(), 1);
            assert!(!sources.undrain(spelling)[0].drained, "{spelling}");
        }
    }
}
