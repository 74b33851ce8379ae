//! The objects read from the API server, and the pool that they describe. No I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::KubernetesSettings;
use super::follow::Object;
use crate::manifest::{
    InferencePool, Kind, Mistake, Mistakes, PoolGroup, PoolRules, Resolved, Resource, ResourceName,
    Spec, endpoints_of, rules_of,
};

/// The objects of the cluster that concern one pool.
pub(super) struct Cluster {
    pool: ResourceName,
    /// The pool, if settings describe it.
    configured: Option<InferencePool>,
    /// Has an entry for each followed kind.
    objects: BTreeMap<Kind, Objects>,
    /// The last valid rules.
    rules: PoolRules,
    /// Set once every kind has settled and the pool exists. Never reset.
    pub(super) synced: bool,
}

/// Objects of one kind.
#[derive(Default)]
struct Objects {
    /// The kind was listed, is absent, or is not waited for.
    settled: bool,
    /// The API server knows the kind.
    known: bool,
    /// The last valid version of each object.
    valid: BTreeMap<String, Resource>,
    /// The mistakes of the objects that are invalid now.
    invalid: BTreeMap<String, Vec<Mistake>>,
    /// The namespace's other pools, if the followed one is missing.
    others: Vec<String>,
}

impl Objects {
    fn apply(&mut self, object: Object) {
        match object.read {
            Ok(resource) => {
                self.invalid.remove(&object.name);
                self.valid.insert(object.name, resource);
            }
            Err(mistakes) => {
                self.invalid.insert(object.name, mistakes);
            }
        }
    }
}

impl Cluster {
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
            rules: PoolRules::default(),
            synced: false,
        }
    }

    /// The objects of a kind. Marks the kind as followed.
    fn objects_of(&mut self, kind: Kind) -> &mut Objects {
        self.objects.entry(kind).or_default()
    }

    pub(super) fn follow(&mut self, kind: Kind) {
        self.objects_of(kind);
    }

    pub(super) fn unfollow(&mut self, kind: Kind) {
        self.objects.remove(&kind);
    }

    /// Replaces all objects of the kind.
    pub(super) fn listed(&mut self, kind: Kind, listed: Vec<Object>) {
        let names: BTreeSet<String> = listed.iter().map(|object| object.name.clone()).collect();
        let objects = self.objects_of(kind);
        objects.settled = true;
        objects.known = true;
        objects.valid.retain(|name, _| names.contains(name));
        objects.invalid.retain(|name, _| names.contains(name));
        listed.into_iter().for_each(|object| objects.apply(object));
    }

    pub(super) fn other_pools(&mut self, kind: Kind, names: Vec<String>) {
        self.objects_of(kind).others = names;
    }

    /// An invalid object leaves its last valid version in use.
    pub(super) fn applied(&mut self, kind: Kind, object: Object) {
        self.objects_of(kind).apply(object);
    }

    pub(super) fn deleted(&mut self, kind: Kind, name: &str) {
        let objects = self.objects_of(kind);
        objects.valid.remove(name);
        objects.invalid.remove(name);
    }

    /// The API server does not know the kind.
    pub(super) fn absent(&mut self, kind: Kind) {
        *self.objects_of(kind) = Objects {
            settled: true,
            ..Objects::default()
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
        let mut pools = self.objects.iter();
        self.configured.is_none()
            && pools.all(|(kind, objects)| {
                !matches!(kind, Kind::Pool(_)) || (objects.settled && !objects.known)
            })
    }

    /// The message for a missing pool, once every followed group has been read.
    pub(super) fn missing_pool(&self) -> Option<String> {
        let of_pools = |(kind, _): &(&Kind, &Objects)| matches!(kind, Kind::Pool(_));
        let pools = || self.objects.iter().filter(of_pools).map(|(_, pools)| pools);
        let is_there = |pools: &Objects| {
            !pools.settled || !pools.valid.is_empty() || !pools.invalid.is_empty()
        };
        if self.configured.is_some() || self.pool_kind_absent() || pools().any(is_there) {
            return None;
        }
        let others: BTreeSet<&str> = pools()
            .flat_map(|pools| &pools.others)
            .map(String::as_str)
            .collect();
        let others = match others.is_empty() {
            true => String::new(),
            false => {
                let names: Vec<&str> = others.into_iter().collect();
                format!("; its namespace has {}", names.join(", "))
            }
        };
        Some(format!(
            "there is no InferencePool {}{others}: create it, or name another one (--pool-name, \
             --pool-namespace)",
            self.pool
        ))
    }

    /// The current pool and its mistakes.
    pub(super) fn resolve(&mut self) -> (Resolved, Option<Mistakes>) {
        let valid = || {
            self.objects
                .values()
                .flat_map(|objects| objects.valid.values())
        };
        let invalid = self
            .objects
            .values()
            .flat_map(|objects| objects.invalid.values());
        let mut mistakes: Vec<Mistake> = invalid.flatten().cloned().collect();
        let mut endpoints = BTreeMap::<_, (Arc<_>, bool)>::new();
        let mut rules = Some(PoolRules::default());
        if let Some(pool) = self.pool() {
            rules = rules_of(pool, valid())
                .map_err(|invalid| mistakes.extend(invalid))
                .ok();
            for found in endpoints_of(pool, valid()) {
                let (ready, address) = (found.ready, found.endpoint.address);
                let other = endpoints.get(&address);
                // A terminating pod may still have the address of a new one.
                if other.is_none_or(|(_, other_ready)| ready && !other_ready) {
                    endpoints.insert(address, (Arc::new(found.endpoint), ready));
                }
            }
        }
        let settled = self.objects.values().all(|objects| objects.settled);
        self.synced |= settled && self.pool().is_some();
        if let Some(rules) = rules {
            self.rules = rules;
        }
        let resolved = Resolved {
            pool: self.pool.to_string(),
            rules: self.rules.clone(),
            endpoints,
        };
        (resolved, Mistakes::of(mistakes))
    }
}
