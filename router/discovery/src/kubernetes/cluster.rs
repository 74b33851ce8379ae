//! Everything read from the API server, and the pool that follows from it. Pure:
//! changes in, pool out.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::follow::Object;
use crate::manifest::{
    InferencePool, Kind, Mistake, Mistakes, PoolGroup, PoolRules, Resolved, Resource, ResourceName,
    Spec, endpoints_of, rules_of,
};

/// The cluster as far as one pool goes.
pub(super) struct Cluster {
    pool: ResourceName,
    /// Of the kinds that are followed.
    objects: BTreeMap<Kind, Objects>,
    /// The last rules that made sense.
    rules: PoolRules,
    /// Everything has been listed once, and the pool was there.
    pub(super) synced: bool,
}

/// Objects of one kind.
#[derive(Default)]
struct Objects {
    /// Listed, or known not to be there.
    settled: bool,
    /// The API server knows the kind.
    known: bool,
    /// As each was last without mistakes.
    good: BTreeMap<String, Resource>,
    /// What is wrong with those that have mistakes now.
    wrong: BTreeMap<String, Vec<Mistake>>,
    /// Pools that are there in place of the one that is followed.
    others: Vec<String>,
}

impl Objects {
    fn apply(&mut self, object: Object) {
        match object.read {
            Ok(resource) => {
                self.wrong.remove(&object.name);
                self.good.insert(object.name, resource);
            }
            Err(mistakes) => {
                self.wrong.insert(object.name, mistakes);
            }
        }
    }
}

impl Cluster {
    pub(super) fn new(pool: ResourceName) -> Self {
        Self {
            pool,
            objects: BTreeMap::new(),
            rules: PoolRules::default(),
            synced: false,
        }
    }

    /// What is known of a kind; it is followed from now on.
    fn of(&mut self, kind: Kind) -> &mut Objects {
        self.objects.entry(kind).or_default()
    }

    pub(super) fn follow(&mut self, kind: Kind) {
        self.of(kind);
    }

    pub(super) fn unfollow(&mut self, kind: Kind) {
        self.objects.remove(&kind);
    }

    /// These are all objects of the kind.
    pub(super) fn listed(&mut self, kind: Kind, listed: Vec<Object>) {
        let names: BTreeSet<String> = listed.iter().map(|object| object.name.clone()).collect();
        let objects = self.of(kind);
        objects.settled = true;
        objects.known = true;
        objects.good.retain(|name, _| names.contains(name));
        objects.wrong.retain(|name, _| names.contains(name));
        listed.into_iter().for_each(|object| objects.apply(object));
    }

    pub(super) fn other_pools(&mut self, kind: Kind, names: Vec<String>) {
        self.of(kind).others = names;
    }

    /// With mistakes, the last good one stays.
    pub(super) fn applied(&mut self, kind: Kind, object: Object) {
        self.of(kind).apply(object);
    }

    pub(super) fn deleted(&mut self, kind: Kind, name: &str) {
        let objects = self.of(kind);
        objects.good.remove(name);
        objects.wrong.remove(name);
    }

    /// The API server does not know the kind.
    pub(super) fn absent(&mut self, kind: Kind) {
        *self.of(kind) = Objects {
            settled: true,
            ..Objects::default()
        };
    }

    /// Nobody waits for a kind that cannot be read.
    pub(super) fn unreadable(&mut self, kind: Kind) {
        self.of(kind).settled = true;
    }

    /// The pool, the stable one first.
    pub(super) fn pool(&self) -> Option<&InferencePool> {
        PoolGroup::ALL.into_iter().find_map(|group| {
            let objects = self.objects.get(&Kind::Pool(group))?;
            match &objects.good.get(&self.pool.name)?.spec {
                Spec::Pool(pool) => Some(pool),
                _ => None,
            }
        })
    }

    /// No group knows InferencePools, as far as is known.
    pub(super) fn pool_kind_absent(&self) -> bool {
        let mut pools = self.objects.iter();
        pools.all(|(kind, objects)| {
            !matches!(kind, Kind::Pool(_)) || (objects.settled && !objects.known)
        })
    }

    /// Why there is no such pool, once every group that may have it has been read.
    pub(super) fn missing_pool(&self) -> Option<String> {
        let of_pools = |(kind, _): &(&Kind, &Objects)| matches!(kind, Kind::Pool(_));
        let pools = || self.objects.iter().filter(of_pools).map(|(_, pools)| pools);
        let is_there =
            |pools: &Objects| !pools.settled || !pools.good.is_empty() || !pools.wrong.is_empty();
        if self.pool_kind_absent() || pools().any(is_there) {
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

    /// The pool as it stands, and what is wrong.
    pub(super) fn resolve(&mut self) -> (Resolved, Option<Mistakes>) {
        let good = || {
            self.objects
                .values()
                .flat_map(|objects| objects.good.values())
        };
        let wrong = self
            .objects
            .values()
            .flat_map(|objects| objects.wrong.values());
        let mut mistakes: Vec<Mistake> = wrong.flatten().cloned().collect();
        let mut endpoints = BTreeMap::<_, (Arc<_>, bool)>::new();
        let mut rules = Some(PoolRules::default());
        if let Some(pool) = self.pool() {
            rules = rules_of(pool, good())
                .map_err(|wrong| mistakes.extend(wrong))
                .ok();
            for found in endpoints_of(pool, good()) {
                let (ready, address) = (found.ready, found.endpoint.address);
                let other = endpoints.get(&address);
                // A pod that ends may still have the address of a new one.
                if other.is_none_or(|(_, other_ready)| ready && !other_ready) {
                    endpoints.insert(address, (Arc::new(found.endpoint), ready));
                }
            }
        }
        let settled = self.objects.values().all(|objects| objects.settled);
        self.synced |= settled && self.pool().is_some();
        self.rules = rules.unwrap_or_else(|| self.rules.clone());
        let resolved = Resolved {
            pool: self.pool.to_string(),
            rules: self.rules.clone(),
            endpoints,
        };
        (resolved, Mistakes::of(mistakes))
    }
}
