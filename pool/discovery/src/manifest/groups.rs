//! The groups of a LeaderWorkerSet: pods that together run one engine.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::endpoints::ResolvedEndpoint;
use super::resource::{Resource, Spec};
use crate::PoolEndpoint;

const SET: &str = "leaderworkerset.sigs.k8s.io/name";
const GROUP_INDEX: &str = "leaderworkerset.sigs.k8s.io/group-index";
const WORKER_INDEX: &str = "leaderworkerset.sigs.k8s.io/worker-index";
const LEADER: &str = "0";

type Labels = BTreeMap<String, String>;
type Endpoints = BTreeMap<SocketAddr, ResolvedEndpoint>;

impl PoolEndpoint {
    /// Whether this is a pod of a group, and not its leader. It may still serve its own ranks.
    pub fn is_worker_pod(&self) -> bool {
        is_worker(&self.labels)
    }
}

/// The selector for all pods of the sets to which these endpoints belong. `None` if there are no such
/// sets.
pub(crate) fn selector_of_sets(endpoints: &Endpoints) -> Option<String> {
    let labels = endpoints.values().map(|resolved| &resolved.endpoint.labels);
    let sets: BTreeSet<_> = labels.filter_map(group_of).map(|(set, _)| set).collect();

    match Vec::from_iter(sets)[..] {
        [] => None,
        [set] => Some(format!("{SET}={set}")),
        ref sets => Some(format!("{SET} in ({})", sets.join(","))),
    }
}

/// Gives each leader its workers among `pods` as nodes. A worker need not be ready, since it may have
/// no port to probe.
pub(crate) fn add_workers<'r>(
    endpoints: &mut Endpoints,
    pods: impl IntoIterator<Item = &'r Resource>,
) {
    let mut workers = HashMap::<_, BTreeSet<IpAddr>>::new();
    for resource in pods {
        if let Spec::Pod(Some(pod)) = &resource.spec
            && is_worker(&pod.labels)
            && let Some(group) = group_of(&pod.labels)
        {
            workers.entry(group).or_default().insert(pod.ip);
        }
    }

    for ResolvedEndpoint { endpoint, .. } in endpoints.values_mut() {
        let led_group = group_of(&endpoint.labels).filter(|_| !endpoint.is_worker_pod());
        let nodes = led_group.and_then(|group| workers.get(&group));
        if let Some(nodes) = nodes.map(|nodes| nodes.iter().copied().collect()) {
            Arc::make_mut(endpoint).nodes = nodes;
        }
    }
}

fn group_of(labels: &Labels) -> Option<(&str, &str)> {
    Some((labels.get(SET)?, labels.get(GROUP_INDEX)?))
}

fn is_worker(labels: &Labels) -> bool {
    labels
        .get(WORKER_INDEX)
        .is_some_and(|index| index != LEADER)
}
