//! Combines all resources into one pool's rules and endpoints.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use super::mistake::Mistake;
use super::pool::{InferencePool, PoolChoice};
use super::resource::{Kind, Resource, ResourceName, RouterGroup, Spec};
use super::routing::RewriteRule;
use crate::endpoint::PoolEndpoint;
use crate::view::{ModelRule, PoolView, Strategy};

/// The most endpoints in one pool.
const ENDPOINTS_MAX: usize = 10_000;

/// How requests to one pool are routed.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct PoolRules {
    /// `None` if neither a policy nor an annotation sets it.
    strategy: Option<Strategy>,
    models: BTreeMap<String, ModelRule>,
    objectives: BTreeMap<String, i32>,
}

/// An endpoint that a resource names.
pub(crate) struct FoundEndpoint<'r> {
    pub(crate) endpoint: PoolEndpoint,
    pub(crate) ready: bool,
    resource: &'r Resource,
    /// The endpoint's path in the resource.
    path: String,
}

/// One pool, as far as it is known.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct Resolved {
    pub(crate) pool: String,
    pub(crate) rules: PoolRules,
    /// Each endpoint, and whether it is ready.
    pub(crate) endpoints: BTreeMap<SocketAddr, (Arc<PoolEndpoint>, bool)>,
}

impl Resolved {
    /// `strategy` applies if the pool's manifests set none.
    pub(crate) fn view(&self, synced: bool, strategy: &Strategy) -> PoolView {
        let ready = self.endpoints.values().filter(|(_, ready)| *ready);
        let view = PoolView {
            pool: self.pool.clone(),
            synced,
            strategy: self.rules.strategy.as_ref().unwrap_or(strategy).clone(),
            models: self.rules.models.clone(),
            objectives: self.rules.objectives.clone(),
            ..PoolView::default()
        };
        view.with_endpoints(ready.map(|(endpoint, _)| Arc::clone(endpoint)))
    }

    /// The address and name of every endpoint, ready or not.
    pub(crate) fn present(&self) -> impl Iterator<Item = (SocketAddr, &str)> {
        let endpoints = self.endpoints.iter();
        endpoints.map(|(address, (endpoint, _))| (*address, endpoint.name.as_str()))
    }
}

/// The rules of a pool. A policy overrides the pool's annotation.
pub(crate) fn rules_of<'r>(
    pool: &InferencePool,
    resources: impl IntoIterator<Item = &'r Resource>,
) -> Result<PoolRules, Vec<Mistake>> {
    let mut rules = PoolRules {
        strategy: pool.strategy.clone(),
        ..PoolRules::default()
    };
    let (mut policy, mut models, mut rewrites) = (None, BTreeMap::new(), Vec::new());
    let mut mistakes = Vec::new();
    for resource in resources
        .into_iter()
        .filter(|resource| resource.refers_to(pool))
    {
        let name = &resource.name;
        match &resource.spec {
            Spec::Policy(strategy) => match policy {
                None => {
                    rules.strategy = Some(strategy.clone());
                    policy = Some(name);
                }
                Some(first) => {
                    let reason = format!(
                        "InferencePool {} has the InferenceTrafficPolicy {first} already; \
                         accepted: one",
                        pool.name
                    );
                    mistakes.push(resource.mistake("spec.poolRef", reason));
                }
            },
            Spec::Model(model, rule) => {
                if let Some(first) = models.insert(model, name) {
                    let reason = format!(
                        "{model:?} is also the modelName of InferenceModel {first}; each pool \
                         takes a modelName once"
                    );
                    mistakes.push(resource.mistake("spec.modelName", reason));
                }
                rules.models.insert(model.clone(), rule.clone());
            }
            Spec::Rewrite { created, rules } => {
                rewrites.push((resource.kind, created, rules.as_slice()));
            }
            Spec::Objective(priority) => {
                let has_precedence = resource.kind != Kind::Objective(RouterGroup::Experimental);
                if has_precedence || !rules.objectives.contains_key(&name.name) {
                    rules.objectives.insert(name.name.clone(), *priority);
                }
            }
            Spec::Pool(_) | Spec::Endpoints(_) | Spec::Pod(_) => {}
        }
    }
    rewrites.sort_by_key(|(kind, created, _)| (*kind, *created));
    rewrite(
        &mut rules.models,
        rewrites.iter().flat_map(|(.., rules)| *rules),
    );
    match mistakes.is_empty() {
        true => Ok(rules),
        false => Err(mistakes),
    }
}

/// Applies rewrite rules. The first rule for a model wins, and overrides its InferenceModel.
fn rewrite<'r>(
    models: &mut BTreeMap<String, ModelRule>,
    rules: impl IntoIterator<Item = &'r RewriteRule>,
) {
    let mut rewritten = BTreeSet::new();
    for rule in rules {
        for model in &rule.models {
            if rewritten.insert(model) {
                let known = models.entry(model.clone()).or_default();
                known.targets.clone_from(&rule.targets);
            }
        }
    }
}

/// The endpoints that the resources list for a pool. An address may appear twice.
pub(crate) fn endpoints_of<'r>(
    pool: &InferencePool,
    resources: impl IntoIterator<Item = &'r Resource>,
) -> Vec<FoundEndpoint<'r>> {
    let mut found = Vec::new();
    for resource in resources {
        let engines = match &resource.spec {
            Spec::Endpoints(list) if resource.refers_to(pool) => list.as_slice(),
            Spec::Pod(Some(pod)) if resource.refers_to(pool) && pool.selects(&pod.labels) => {
                std::slice::from_ref(pod)
            }
            _ => &[],
        };
        for (index, engine) in engines.iter().enumerate() {
            let path = match resource.kind {
                Kind::Pod => "status.podIP".to_owned(),
                _ => format!("spec.endpoints[{index}]"),
            };
            let ports = engine.ports(&pool.ports).into_iter();
            found.extend(ports.map(|port| {
                let address = SocketAddr::new(engine.ip, port);
                let name = engine.name.clone().unwrap_or_else(|| address.to_string());
                FoundEndpoint {
                    endpoint: PoolEndpoint {
                        labels: engine.labels.clone(),
                        ..PoolEndpoint::new(name, address)
                    },
                    ready: engine.ready,
                    resource,
                    path: path.clone(),
                }
            }));
        }
    }
    found
}

/// Resolves the chosen pool from a complete set of manifests. Also reports the mistakes of other
/// pools. `all_pools_read` is false if some pool could not be read.
pub(crate) fn resolve(
    resources: &[Resource],
    all_pools_read: bool,
    choice: &PoolChoice,
    mistakes: &mut Vec<Mistake>,
) -> Option<Resolved> {
    let pools = resources
        .iter()
        .filter_map(|resource| match &resource.spec {
            Spec::Pool(pool) => Some(pool),
            _ => None,
        });
    let pools: Vec<&InferencePool> = pools.collect();
    check_names(resources, mistakes);
    if all_pools_read {
        check_references(resources, &pools, mistakes);
    }
    let mut rules = Vec::new();
    for pool in &pools {
        match rules_of(pool, resources) {
            Ok(found) => rules.push((*pool, found)),
            Err(found) => mistakes.extend(found),
        }
    }
    let pool = choose(&pools, all_pools_read, choice, mistakes)?;
    let mut endpoints: BTreeMap<SocketAddr, (Arc<PoolEndpoint>, bool)> = BTreeMap::new();
    for found in endpoints_of(pool, resources) {
        let address = found.endpoint.address;
        if let Some((other, _)) = endpoints.get(&address) {
            let reason = format!("{address} is already the endpoint {:?}", other.name);
            mistakes.push(found.resource.mistake(found.path, reason));
        } else {
            endpoints.insert(address, (Arc::new(found.endpoint), found.ready));
        }
    }
    if endpoints.len() > ENDPOINTS_MAX {
        let count = endpoints.len();
        let reason = format!("{count} endpoints; accepted: at most {ENDPOINTS_MAX}");
        mistakes.push(Mistake::of_settings("endpoints", reason));
    }
    let (_, rules) = rules.into_iter().find(|(of, _)| *of == pool)?;
    Some(Resolved {
        pool: pool.name.to_string(),
        rules,
        endpoints,
    })
}

fn check_names(resources: &[Resource], mistakes: &mut Vec<Mistake>) {
    let mut seen = BTreeMap::new();
    for resource in resources
        .iter()
        .filter(|resource| resource.kind != Kind::Pod)
    {
        let (kind, name) = (resource.kind, &resource.name);
        if let Some(first) = seen.insert((kind, name), &resource.origin) {
            let reason = format!("{} {name} is there already, in {first}", kind.name());
            mistakes.push(resource.mistake("metadata.name", reason));
        }
    }
}

fn check_references(resources: &[Resource], pools: &[&InferencePool], mistakes: &mut Vec<Mistake>) {
    for resource in resources {
        let reason = match &resource.pool {
            Some(pool) if pool.selects() => continue,
            Some(pool) if !pools.iter().any(|candidate| resource.refers_to(candidate)) => format!(
                "there is no InferencePool {pool} in namespace {}; there are: {}",
                resource.name.namespace,
                names(pools)
            ),
            None if resource.kind == Kind::Endpoints && pools.len() > 1 => format!(
                "missing, and there are several InferencePools: {}",
                names(pools)
            ),
            _ => continue,
        };
        mistakes.push(resource.mistake("spec.poolRef", reason));
    }
}

fn names(pools: &[&InferencePool]) -> String {
    let names: BTreeSet<String> = pools.iter().map(|pool| pool.name.to_string()).collect();
    if names.is_empty() {
        return "none".to_owned();
    }
    names.into_iter().collect::<Vec<_>>().join(", ")
}

fn choose<'r>(
    pools: &[&'r InferencePool],
    all_pools_read: bool,
    choice: &PoolChoice,
    mistakes: &mut Vec<Mistake>,
) -> Option<&'r InferencePool> {
    let is = |wanted: &Option<String>, given: &String| wanted.as_ref().is_none_or(|w| w == given);
    let wanted = |ResourceName { namespace, name }: &ResourceName| {
        is(&choice.name, name) && is(&choice.namespace, namespace)
    };
    let mut found: Vec<&InferencePool> =
        pools.iter().copied().filter(|p| wanted(&p.name)).collect();
    // A pool that exists in both groups is being migrated. Use the stable one.
    found.sort_by_key(|pool| (&pool.name, pool.group));
    found.dedup_by_key(|pool| &pool.name);
    let available = names(pools);
    let reason = match found[..] {
        [pool] => return Some(pool),
        [] if !all_pools_read => return None,
        [] => format!(
            "no InferencePool of {} is in the manifests; there are: {available}. Endpoints in \
             files need a pool too: add one, or check --pool-name and --pool-namespace. Only a \
             file with one address on each line needs none",
            choice.name.as_deref().unwrap_or("any name")
        ),
        _ => format!(
            "several InferencePools, and a picker serves one: choose it with --pool-name and \
             --pool-namespace: {available}"
        ),
    };
    mistakes.push(Mistake::of_settings("pool", reason));
    None
}
