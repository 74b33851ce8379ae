//! The objects read from the API server, and the pool that they describe. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use super::KubernetesSettings;
use super::follow::WatchedObject;
use crate::manifest::{
    InferencePool, Kind, ManifestError, ManifestErrors, PoolGroup, PoolRoutingRules, Readiness,
    ResolvedEndpoint, ResolvedPool, Resource, ResourceName, Spec, add_workers, endpoints_of,
    rules_of,
};

/// The objects of the cluster that concern one pool.
pub(super) struct ClusterObjects {
    pool: ResourceName,
    /// The pool, if settings describe it.
    configured: Option<InferencePool>,
    /// Has an entry for each followed kind.
    objects: BTreeMap<Kind, ObjectsOfKind>,
    /// The last valid rules.
    rules: PoolRoutingRules,
    /// Set once every kind has settled and the pool exists. Never reset.
    pub(super) synced: bool,
}

/// Objects of one kind.
#[derive(Default)]
struct ObjectsOfKind {
    /// The kind was listed, is absent, or is not waited for.
    settled: bool,
    /// The API server knows the kind.
    known: bool,
    /// The last valid version of each object.
    valid: BTreeMap<String, Resource>,
    /// The errors of the objects that are invalid now.
    invalid: BTreeMap<String, Vec<ManifestError>>,
    /// The namespace's other pools, if the followed one is missing.
    others: Vec<String>,
}

impl ObjectsOfKind {
    fn apply(&mut self, object: WatchedObject) {
        match object.read {
            Ok(resource) => {
                self.invalid.remove(&object.name);
                self.valid.insert(object.name, resource);
            }
            Err(errors) => {
                self.invalid.insert(object.name, errors);
            }
        }
    }
}

impl ClusterObjects {
    pub(super) fn new(pool: ResourceName, settings: &KubernetesSettings) -> Self {
        let configured = |(selector, ports)| InferencePool {
            name: pool.clone(),
            group: PoolGroup::Stable,
            labels: BTreeMap::new(),
            selector,
            ports,
            strategy: None,
        };
        Self {
            configured: settings.pods.clone().map(configured),
            pool,
            objects: BTreeMap::new(),
            rules: PoolRoutingRules::default(),
            synced: false,
        }
    }

    /// The objects of a kind. Marks the kind as followed.
    fn objects_of(&mut self, kind: Kind) -> &mut ObjectsOfKind {
        self.objects.entry(kind).or_default()
    }

    pub(super) fn follow(&mut self, kind: Kind) {
        self.objects_of(kind);
    }

    pub(super) fn unfollow(&mut self, kind: Kind) {
        self.objects.remove(&kind);
    }

    /// Replaces all objects of the kind.
    pub(super) fn listed(&mut self, kind: Kind, listed: Vec<WatchedObject>) {
        let names: BTreeSet<String> = listed.iter().map(|object| object.name.clone()).collect();
        let objects = self.objects_of(kind);
        objects.settled = true;
        objects.known = true;

        objects.valid.retain(|name, _| names.contains(name));
        objects.invalid.retain(|name, _| names.contains(name));
        for object in listed {
            objects.apply(object);
        }
    }

    pub(super) fn other_pools(&mut self, kind: Kind, names: Vec<String>) {
        self.objects_of(kind).others = names;
    }

    /// An invalid object leaves its last valid version in use.
    pub(super) fn applied(&mut self, kind: Kind, object: WatchedObject) {
        self.objects_of(kind).apply(object);
    }

    pub(super) fn deleted(&mut self, kind: Kind, name: &str) {
        let objects = self.objects_of(kind);
        objects.valid.remove(name);
        objects.invalid.remove(name);
    }

    /// The API server does not know the kind.
    pub(super) fn absent(&mut self, kind: Kind) {
        *self.objects_of(kind) = ObjectsOfKind {
            settled: true,
            ..ObjectsOfKind::default()
        };
    }

    /// Stops waiting for an unreadable kind, so that the pool can sync without it.
    pub(super) fn unreadable(&mut self, kind: Kind) {
        self.objects_of(kind).settled = true;
    }

    /// The pool, preferring the stable group.
    pub(super) fn pool(&self) -> Option<&InferencePool> {
        if self.configured.is_some() {
            return self.configured.as_ref();
        }
        PoolGroup::ALL.into_iter().find_map(|group| {
            let objects = self.objects.get(&Kind::Pool(group))?;
            match &objects.valid.get(&self.pool.name)?.spec {
                Spec::Pool(pool) => Some(pool),
                _ => None,
            }
        })
    }

    /// Whether the API server knows InferencePools in none of the followed groups.
    pub(super) fn pool_kind_absent(&self) -> bool {
        self.configured.is_none()
            && self
                .pool_groups()
                .all(|pools| pools.settled && !pools.known)
    }

    /// The InferencePools of each followed group.
    fn pool_groups(&self) -> impl Iterator<Item = &ObjectsOfKind> {
        let groups = PoolGroup::ALL.into_iter();
        groups.filter_map(|group| self.objects.get(&Kind::Pool(group)))
    }

    /// The message for a missing pool, once every followed group has been read.
    pub(super) fn missing_pool(&self) -> Option<String> {
        let may_have_it = |pools: &ObjectsOfKind| {
            !pools.settled || !pools.valid.is_empty() || !pools.invalid.is_empty()
        };
        if self.configured.is_some()
            || self.pool_kind_absent()
            || self.pool_groups().any(may_have_it)
        {
            return None;
        }

        let names: BTreeSet<&str> = self
            .pool_groups()
            .flat_map(|pools| &pools.others)
            .map(String::as_str)
            .collect();
        let others = if names.is_empty() {
            String::new()
        } else {
            format!("; its namespace has {}", Vec::from_iter(names).join(", "))
        };
        Some(format!(
            "there is no InferencePool {}{others}: create it, or name another one (--pool-name, \
             --pool-namespace)",
            self.pool
        ))
    }

    /// The current pool and its errors.
    pub(super) fn resolve(&mut self) -> (ResolvedPool, Option<ManifestErrors>) {
        let mut errors: Vec<ManifestError> = self
            .pool_objects()
            .flat_map(|objects| objects.invalid.values())
            .flatten()
            .cloned()
            .collect();

        let mut endpoints = BTreeMap::new();
        let mut rules = Ok(PoolRoutingRules::default());
        if let Some(pool) = self.pool() {
            endpoints = self.endpoints(pool);
            rules = rules_of(pool, self.valid_resources());
        }
        match rules {
            Ok(rules) => self.rules = rules,
            Err(conflicts) => errors.extend(conflicts),
        }

        let settled = self.pool_objects().all(|objects| objects.settled);
        self.synced |= settled && self.pool().is_some();

        let resolved = ResolvedPool {
            pool: self.pool.to_string(),
            rules: self.rules.clone(),
            endpoints,
        };
        (resolved, ManifestErrors::of(errors))
    }

    fn endpoints(&self, pool: &InferencePool) -> BTreeMap<SocketAddr, ResolvedEndpoint> {
        let mut endpoints = BTreeMap::<_, ResolvedEndpoint>::new();
        for found in endpoints_of(pool, self.valid_resources()) {
            let address = found.endpoint.address;
            let readiness = found.readiness;

            // A terminating pod may still have the address of a new one.
            if endpoints
                .get(&address)
                .is_none_or(|other| readiness > other.readiness)
            {
                let endpoint = Arc::new(found.endpoint);
                endpoints.insert(
                    address,
                    ResolvedEndpoint {
                        endpoint,
                        readiness,
                    },
                );
            }
        }

        let group_pods = self.objects.get(&Kind::GroupPod);
        add_workers(
            &mut endpoints,
            group_pods.into_iter().flat_map(|pods| pods.valid.values()),
        );
        endpoints
    }

    /// The pods that are ready and not terminating, each with its annotated deletion cost.
    pub(super) fn deletion_costs(&self) -> impl Iterator<Item = (&ResourceName, i32)> {
        self.valid_resources()
            .filter_map(|resource| match &resource.spec {
                Spec::Pod(Some(pod)) if pod.readiness == Readiness::Ready => {
                    Some((&resource.name, pod.deletion_cost))
                }
                _ => None,
            })
    }

    fn valid_resources(&self) -> impl Iterator<Item = &Resource> {
        self.pool_objects()
            .flat_map(|objects| objects.valid.values())
    }

    /// Without the pods of groups, which are no endpoints and which the pool does not wait for.
    fn pool_objects(&self) -> impl Iterator<Item = &ObjectsOfKind> {
        let of_pool = self
            .objects
            .iter()
            .filter(|(kind, _)| **kind != Kind::GroupPod);
        of_pool.map(|(_, objects)| objects)
    }
}
