//! `GET /v1/models`: what the engines list, and then the names that only the picker knows.

use std::sync::Arc;

use bytes::Bytes;
use common_engine::ModelList;
use common_openai::Refused;
use hashbrown::HashSet;
use http::header::AUTHORIZATION;
use http::{HeaderMap, Response};
use pool_discovery::PoolView;
use pool_monitor::{AllowedClusters, Cause, Engine};
use router_decision::unknown_model;
use serde_json::Value;

use super::json;
use crate::admit::key_line::AllowedModels;
use crate::admit::path::Route;
use crate::gateway::Gateway;

impl Gateway {
    /// All models, or for [`Route::Model`] one of them.
    pub(crate) async fn models(
        &self,
        route: &Route,
        headers: &HeaderMap,
        allowed: Option<&AllowedModels>,
        clusters: &AllowedClusters,
    ) -> Result<Response<Bytes>, Refused> {
        let snapshot = self.engines.current();
        let key = headers.get(AUTHORIZATION);
        let is_new = |engine: &Arc<Engine>| engine.cause() == Some(Cause::NotAsked);
        if snapshot.engines.iter().any(is_new) || (key.is_some() && self.engines.lacks_key(false)) {
            self.engines.relist(key).await;
        }

        let lists: Vec<_> = snapshot
            .destinations()
            .filter(|engine| engine.answers() && clusters.allows(engine))
            .filter_map(|engine| engine.models())
            .collect();
        let aliases = lists.iter().filter_map(|list| list.alias());
        let mut models = lists.iter().flat_map(|list| list.iter()).chain(aliases);
        let view = &snapshot.view;
        let own_names = self.own_model_names(view, clusters);
        let is_allowed = |name: &str| allowed.is_none_or(|allowed| allowed.has(name));

        if let Route::Model(name) = route {
            // An exact name comes before one that an engine only accepts.
            let exact = models.find(|model| model.id == *name);
            let is_own = own_names.contains(name) || !view.targets_of(name).is_empty();
            return match exact.or_else(|| lists.iter().find_map(|list| list.find(name))) {
                Some(model) if is_allowed(name) => Ok(json(&model.listed)),
                None if is_own && is_allowed(name) => Ok(json(&own_entry(name, view, &lists))),
                _ => Err(unknown_model(name)),
            };
        }

        let mut names = HashSet::new();
        let mut listed: Vec<_> = models
            .filter(|model| is_allowed(&model.id) && names.insert(model.id.as_str()))
            .map(|model| &model.listed)
            .collect();
        let own_entries: Vec<_> = own_names
            .iter()
            .filter(|name| is_allowed(name) && names.insert(name.as_str()))
            .map(|name| own_entry(name, view, &lists))
            .collect();

        listed.extend(&own_entries);
        Ok(json(&serde_json::json!({"object": "list", "data": listed})))
    }

    /// The names of rewrites, and the models without an engine.
    fn own_model_names(&self, view: &PoolView, clusters: &AllowedClusters) -> Vec<String> {
        // A peer takes a listed name for one that has engines here.
        if clusters.has_crossed {
            return Vec::new();
        }

        let rewrites = view
            .models
            .iter()
            .filter(|(_, rule)| !rule.targets.is_empty());
        let mut names = Vec::from_iter(rewrites.map(|(name, _)| name.clone()));
        if clusters.allows_region(self.engines.region()) {
            names.extend(self.decide.unlisted_models());
        }
        names
    }
}

/// Clients size their prompts by `max_model_len`, so a rewrite has that of its shortest target.
fn own_entry(name: &str, view: &PoolView, lists: &[Arc<ModelList>]) -> Value {
    let context_of = |model: &str| {
        let with_model = lists.iter().filter(|list| list.find(model).is_some());
        with_model.filter_map(|list| list.context(model)).max()
    };
    let targets = view
        .targets_of(name)
        .iter()
        .filter(|target| target.weight > 0);

    let mut entry =
        serde_json::json!({"id": name, "object": "model", "created": 0, "owned_by": "kvatlas"});
    if let Some(tokens) = targets.filter_map(|target| context_of(&target.name)).min() {
        entry["max_model_len"] = tokens.into();
    }
    entry
}
