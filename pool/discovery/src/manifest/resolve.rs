//! Combines all resources into one pool's rules and endpoints.
//!
//! If two API groups have an object of the same name, the InferencePool of
//! `inference.networking.k8s.io` and the InferenceObjective of `llm-d.ai` apply.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;

use super::endpoints::{Readiness, ResolvedEndpoint};
use super::error::ManifestError;
use super::groups::add_workers;
use super::pool::{InferencePool, PoolNameFilter};
use super::resource::{Kind, Resource, RoutingApiGroup, Spec};
use super::routing::RewriteRule;
use crate::endpoint::PoolEndpoint;
use crate::view::{ModelRoutingRule, PoolView, Strategy, TargetModel};

/// The most endpoints in one pool.
const ENDPOINTS_MAX: usize = 10_000;

/// How requests to one pool are routed.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct PoolRoutingRules {
    /// `None` if neither a policy nor an annotation sets it.
    strategy: Option<Strategy>,
    models: BTreeMap<String, ModelRoutingRule>,
    default_targets: Vec<TargetModel>,
    objectives: BTreeMap<String, i32>,
}

/// An endpoint that a resource names.
pub(crate) struct FoundEndpoint<'r> {
    pub(crate) endpoint: PoolEndpoint,
    pub(crate) readiness: Readiness,
    resource: &'r Resource,
    /// The endpoint's path in the resource.
    path: String,
}

/// One pool, as far as it is known.
#[derive(Debug, Clone, Default, PartialEq)]
pub(crate) struct ResolvedPool {
    pub(crate) pool: String,
    pub(crate) rules: PoolRoutingRules,
    pub(crate) endpoints: BTreeMap<SocketAddr, ResolvedEndpoint>,
}

impl ResolvedPool {
    /// `strategy` applies if the pool's manifests set none.
    pub(crate) fn view(&self, synced: bool, strategy: &Strategy) -> PoolView {
        let with = |readiness: Readiness| {
            let all = self.endpoints.values();
            all.filter(move |resolved| resolved.readiness == readiness)
                .map(|resolved| Arc::clone(&resolved.endpoint))
        };

        let view = PoolView {
            pool: self.pool.clone(),
            synced,
            strategy: self.rules.strategy.as_ref().unwrap_or(strategy).clone(),
            models: self.rules.models.clone(),
            default_targets: self.rules.default_targets.clone(),
            objectives: self.rules.objectives.clone(),
            drained: with(Readiness::Terminating).collect(),
            unready: with(Readiness::Unready).collect(),
            ..PoolView::default()
        };
        view.with_endpoints(with(Readiness::Ready))
    }

    /// The address and name of every endpoint, ready or not.
    pub(crate) fn present(&self) -> impl Iterator<Item = (SocketAddr, &str)> {
        let endpoints = self.endpoints.iter();
        endpoints.map(|(address, resolved)| (*address, resolved.endpoint.name.as_str()))
    }
}

/// The rules of a pool. A policy overrides the pool's annotation.
pub(crate) fn rules_of<'r>(
    pool: &InferencePool,
    resources: impl IntoIterator<Item = &'r Resource>,
) -> Result<PoolRoutingRules, Vec<ManifestError>> {
    let mut rules = PoolRoutingRules {
        strategy: pool.strategy.clone(),
        ..PoolRoutingRules::default()
    };
    let mut policy = None;
    let mut models = BTreeMap::new();
    let mut rewrites = Vec::new();
    let mut errors = Vec::new();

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
                    errors.push(resource.error("spec.poolRef", reason));
                }
            },
            Spec::Model(model, rule) => {
                if let Some(first) = models.insert(model, name) {
                    let reason = format!(
                        "{model:?} is also the modelName of InferenceModel {first}; each pool \
                         takes a modelName once"
                    );
                    errors.push(resource.error("spec.modelName", reason));
                }
                rules.models.insert(model.clone(), rule.clone());
            }
            Spec::Rewrite { created, rules } => {
                rewrites.push((resource.kind, created, rules.as_slice()));
            }
            Spec::Objective(priority) => {
                let has_precedence =
                    resource.kind != Kind::Objective(RoutingApiGroup::Experimental);
                if has_precedence || !rules.objectives.contains_key(&name.name) {
                    rules.objectives.insert(name.name.clone(), *priority);
                }
            }
            Spec::Pool(_) | Spec::Endpoints(_) | Spec::Pod(_) => {}
        }
    }
    if !errors.is_empty() {
        return Err(errors);
    }

    // The rewrites of llm-d's group come first, and within a group the older ones.
    rewrites.sort_by_key(|(kind, created, _)| (*kind, *created));
    let rewrite_rules = rewrites.iter().flat_map(|(.., rules)| *rules);
    if let Some(rule) = rewrite_rules.clone().find(|rule| rule.models.is_empty()) {
        rules.default_targets.clone_from(&rule.targets);
    }
    rewrite(&mut rules.models, rewrite_rules);
    Ok(rules)
}

/// Applies rewrite rules. The first rule for a model wins, and overrides its InferenceModel.
fn rewrite<'r>(
    models: &mut BTreeMap<String, ModelRoutingRule>,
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
            for port in engine.ports(&pool.ports) {
                found.push(FoundEndpoint {
                    endpoint: engine.endpoint(port),
                    readiness: engine.readiness,
                    resource,
                    path: path.clone(),
                });
            }
        }
    }
    found
}

/// Resolves the chosen pool from a complete set of manifests. Also reports the errors of other
/// pools. `all_pools_read` is false if some pool could not be read.
pub(crate) fn resolve(
    resources: &[Resource],
    all_pools_read: bool,
    choice: &PoolNameFilter,
    errors: &mut Vec<ManifestError>,
) -> Option<ResolvedPool> {
    let mut pools = Vec::new();
    for resource in resources {
        if let Spec::Pool(pool) = &resource.spec {
            pools.push(pool);
        }
    }

    check_names(resources, errors);
    if all_pools_read {
        check_references(resources, &pools, errors);
    }

    let mut rules_by_pool = Vec::new();
    for pool in &pools {
        match rules_of(pool, resources) {
            Ok(rules) => rules_by_pool.push((*pool, rules)),
            Err(conflicts) => errors.extend(conflicts),
        }
    }

    let chosen = choose(&pools, all_pools_read, choice, errors)?;
    let mut endpoints = distinct_endpoints(chosen, resources, errors);
    let in_namespace = resources
        .iter()
        .filter(|resource| resource.refers_to(chosen));
    add_workers(&mut endpoints, in_namespace);

    let (_, rules) = rules_by_pool
        .into_iter()
        .find(|(pool, _)| *pool == chosen)?;
    Some(ResolvedPool {
        pool: chosen.name.to_string(),
        rules,
        endpoints,
    })
}

/// The pool's endpoints. An address that comes twice is an error.
fn distinct_endpoints(
    pool: &InferencePool,
    resources: &[Resource],
    errors: &mut Vec<ManifestError>,
) -> BTreeMap<SocketAddr, ResolvedEndpoint> {
    let mut endpoints = BTreeMap::<_, ResolvedEndpoint>::new();
    for found in endpoints_of(pool, resources) {
        let address = found.endpoint.address;
        if let Some(other) = endpoints.get(&address) {
            let reason = format!(
                "{address} is already the endpoint {:?}",
                other.endpoint.name
            );
            errors.push(found.resource.error(found.path, reason));
        } else {
            let endpoint = Arc::new(found.endpoint);
            let readiness = found.readiness;
            endpoints.insert(
                address,
                ResolvedEndpoint {
                    endpoint,
                    readiness,
                },
            );
        }
    }

    if endpoints.len() > ENDPOINTS_MAX {
        let count = endpoints.len();
        let reason = format!("{count} endpoints; accepted: at most {ENDPOINTS_MAX}");
        errors.push(ManifestError::of_settings("endpoints", reason));
    }
    endpoints
}

fn check_names(resources: &[Resource], errors: &mut Vec<ManifestError>) {
    let mut seen = BTreeMap::new();
    for resource in resources
        .iter()
        .filter(|resource| resource.kind != Kind::Pod)
    {
        let Resource { kind, name, .. } = resource;
        if let Some(first) = seen.insert((kind, name), &resource.origin) {
            let reason = format!("{} {name} is there already, in {first}", kind.name());
            errors.push(resource.error("metadata.name", reason));
        }
    }
}

fn check_references(
    resources: &[Resource],
    pools: &[&InferencePool],
    errors: &mut Vec<ManifestError>,
) {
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
        errors.push(resource.error("spec.poolRef", reason));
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
    choice: &PoolNameFilter,
    errors: &mut Vec<ManifestError>,
) -> Option<&'r InferencePool> {
    let mut found = pools.to_vec();
    found.retain(|pool| choice.matches(&pool.name));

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
    errors.push(ManifestError::of_settings("pool", reason));
    None
}
