//! Restricts the engines that may serve a request, by facts that the routing decision does not read. These are
//! a stored object that the request names, the models that its API key allows, and a model named in a form, a
//! query string or an unparsed body.

mod named_model;
pub(crate) mod search;
pub(crate) mod stored;

use std::sync::Arc;

use common_openai::{ApiPath, Refused, RefusedKind, SteeringFields, names_model, truncated};
pub(crate) use named_model::unread_model;
use named_model::{lora_path, models_beside_json};
use pool_monitor::{Engine, EngineId, PoolSnapshot};
use router_decision::{Subset, SubsetEntry, engines_for_unread_name, model_away, unknown_model};
use tokio::time::Instant;

use crate::admit::key_line::AllowedModels;
use crate::gateway::Gateway;
use crate::request::EngineRequest;

impl Gateway {
    /// The engines that may serve the request. The list is empty if all may. `object_engine` has the
    /// stored object that the request names.
    pub(crate) async fn subset(
        &self,
        request: &mut EngineRequest,
        allowed: Option<&AllowedModels>,
        object_engine: Option<EngineId>,
    ) -> Result<Vec<EngineId>, Refused> {
        if let Some(allowed) = allowed {
            return Box::pin(self.engines_for_key(request, allowed, object_engine)).await;
        }
        if let Some(object_engine) = object_engine {
            return Ok(vec![object_engine]);
        }

        if is_read_by_decision(request.path.path()) || self.has_same_models_everywhere() {
            return Ok(Vec::new());
        }
        self.engines_for_unread_model(request).await
    }

    /// Narrows `subset` for a route whose body the decision does not read. The model's name stays as it is
    /// there, and some engines would answer it with their base model.
    pub(crate) async fn with_unread_name(
        &self,
        request: &EngineRequest,
        subset: Vec<EngineId>,
    ) -> Result<Vec<EngineId>, Refused> {
        let path = request.path.path();
        if is_read_by_decision(path) {
            return Ok(subset);
        }
        let Some(model) = unread_model(request).await else {
            return Ok(subset);
        };

        let lora_path = lora_path(request).await;
        let snapshot = self.engines.current();
        let mut engines = Vec::from_iter(snapshot.destinations());
        engines.retain(|engine| allows(&subset, engine) && request.clusters.allows(engine));

        let has_model = |engine: &&Arc<Engine>| engine.has_model(&model) == Some(true);
        if !engines.iter().any(has_model) && engines.iter().any(|engine| engine.may_list_soon()) {
            self.engines.relist(None).await;
        }

        let permitted = engines_for_unread_name(&engines, &model, path, lora_path.as_deref());
        let mut permitted = permitted.map_err(|refused| match refused.kind {
            RefusedKind::UnknownModel if self.is_expected(&model) => model_away(&model),
            _ => refused,
        })?;

        // The lists may be newer than `subset`.
        if permitted.iter().any(has_model) {
            permitted.retain(|engine| engine.has_model(&model) != Some(false));
        }
        if permitted.len() == engines.len() {
            return Ok(subset);
        }
        Ok(permitted.iter().map(|engine| engine.id).collect())
    }

    /// `subset` limits only the engines that answer. The decision knows which prefill engines have
    /// the model.
    pub(crate) fn subset_of(&self, subset: &[EngineId]) -> Subset {
        if subset.is_empty() {
            return Subset::Whole;
        }

        let entry = |engine: &EngineId| SubsetEntry {
            ip: engine.address.ip(),
            port: Some(engine.address.port()),
        };
        let mut entries = Vec::from_iter(subset.iter().map(entry));

        for engine in &self.engines.current().prefill {
            if engine.endpoint.only_prefills() {
                entries.push(entry(&engine.id));
            }
        }
        Subset::Only(entries)
    }

    /// The engines of `subset` that have only allowed models. Never empty. Administration such as
    /// `/sleep` acts on a whole engine, whichever model the request names.
    pub(crate) fn without_shared_engines(
        &self,
        subset: &[EngineId],
        allowed: &AllowedModels,
    ) -> Result<Vec<EngineId>, Refused> {
        let mut engines = engines_within(allowed, None, &self.engines.current());
        engines.retain(|engine| subset.contains(engine));
        if engines.is_empty() {
            let message = "this API key may administer only engines whose models and adapters it \
                           may all use: add the others to its `models`";
            return Err(Refused::new(RefusedKind::Forbidden, message));
        }
        Ok(engines)
    }

    /// Whether the model's engines have left or not started.
    fn is_expected(&self, model: &str) -> bool {
        self.engines.away(model).is_some() || self.decide.expects_model(model)
    }

    fn has_same_models_everywhere(&self) -> bool {
        self.engines.same_models().is_some() && self.engines.current().peers.is_empty()
    }

    async fn engines_for_unread_model(
        &self,
        request: &EngineRequest,
    ) -> Result<Vec<EngineId>, Refused> {
        let Some(model) = unread_model(request).await else {
            return Ok(Vec::new());
        };

        let snapshot = self.engines.current();
        let engines: Vec<_> = snapshot
            .destinations()
            .filter(|engine| {
                request.clusters.allows(engine) && engine.has_model(&model) != Some(false)
            })
            .map(|engine| engine.id)
            .collect();

        if engines.is_empty() && self.engines.away(&model).is_some() {
            return Err(model_away(&model));
        }
        Ok(engines)
    }

    /// The engines for a key that may use only some models. Never empty. Checking the model's name is
    /// not enough, because some engines answer under any name.
    async fn engines_for_key(
        &self,
        request: &mut EngineRequest,
        allowed: &AllowedModels,
        object_engine: Option<EngineId>,
    ) -> Result<Vec<EngineId>, Refused> {
        let names = self.checked_model_names(request, allowed).await?;

        let mut snapshot = self.engines.current();
        let mut engines = if names.is_empty() {
            engines_within(allowed, object_engine, &snapshot)
        } else {
            self.engines_serving(&names, &snapshot)
        };

        // Only a queued request makes an autoscaler start a model.
        if engines.is_empty()
            && let [name] = names.as_slice()
        {
            let route = request.for_decision(Subset::Whole, self.settings.decision_timeout);
            request.awaited_model_since = Some(route.arrived);
            self.decide.await_model(name, route).await?;

            snapshot = self.engines.current();
            engines = self.engines_serving(&names, &snapshot);
        }

        if engines.is_empty() {
            return Err(self.no_engine_for_key(names.first(), &snapshot));
        }
        if let Some(object_engine) = object_engine
            && engines.contains(&object_engine)
        {
            return Ok(vec![object_engine]);
        }
        Ok(engines)
    }

    /// The models that the request names, if the key allows all of them. Empty if an engine may use
    /// its default model.
    ///
    /// [`SteeringFields`] finds every name that some engine may read. A reader that finds only one, such as
    /// `BodyFields`, would let a client show one model to the gateway and another to the engine.
    async fn checked_model_names(
        &self,
        request: &EngineRequest,
        allowed: &AllowedModels,
    ) -> Result<Vec<String>, Refused> {
        let headers = request.deciding_headers();
        let deadline = Instant::now() + self.settings.decision_timeout;
        let steering =
            SteeringFields::read(&self.decoder, &headers, &request.body, deadline).await?;

        let mut names = steering.models;
        names.extend(models_beside_json(request).await);
        if let Some(name) = names.iter().find(|name| !allowed.has(name)) {
            let message = format!(
                "this API key may not use the model `{}`: GET /v1/models lists those that it may",
                truncated(name)
            );
            return Err(Refused::new(RefusedKind::Forbidden, message));
        }

        if steering.lacks_model {
            names.clear();
        }
        Ok(names)
    }

    /// The engines that list one of `names`, or a model to which such a name is rewritten.
    fn engines_serving(&self, names: &[String], snapshot: &PoolSnapshot) -> Vec<EngineId> {
        let mut served = Vec::from_iter(names);
        for name in names {
            served.extend(
                snapshot
                    .view
                    .targets_of(name)
                    .iter()
                    .map(|target| &target.name),
            );
        }

        // The monitor keeps the engines of a single name, so the usual request searches none.
        if let [name] = served[..] {
            return self.engines.listing(name);
        }

        let serves = |engine: &Engine| {
            let listed = engine.models();
            listed.is_some_and(|listed| served.iter().any(|name| listed.find(name).is_some()))
        };
        let engines = snapshot.destinations().filter(|engine| serves(engine));
        engines.map(|engine| engine.id).collect()
    }

    fn no_engine_for_key(&self, model: Option<&String>, snapshot: &PoolSnapshot) -> Refused {
        let is_empty = snapshot.destinations().next().is_none();
        let awaits_listing = snapshot
            .destinations()
            .any(|engine| engine.models().is_none() || engine.awaits_served_name());
        if is_empty || awaits_listing {
            let message = "no engine has listed a model for this request and key yet: try again";
            return Refused::new(RefusedKind::NoEndpoint, message);
        }

        let has_expected_target = |name: &str| {
            let targets = snapshot.view.targets_of(name);
            targets.iter().any(|target| self.is_expected(&target.name))
        };

        match model {
            Some(model) if self.is_expected(model) || has_expected_target(model) => {
                model_away(model)
            }
            Some(model) => unknown_model(model),
            None => {
                let message = "this API key may use only some models: name one";
                Refused::new(RefusedKind::Forbidden, message)
            }
        }
    }
}

/// The engines for a request that names no model: those that have only allowed models. For the engine
/// of its stored object, one allowed model is enough.
fn engines_within(
    allowed: &AllowedModels,
    object_engine: Option<EngineId>,
    snapshot: &PoolSnapshot,
) -> Vec<EngineId> {
    let fits = |engine: &Engine| {
        let Some(listed) = engine.models() else {
            return false;
        };

        if object_engine == Some(engine.id) {
            listed.iter().any(|model| allowed.has(&model.id))
        } else {
            listed.iter().all(|model| allowed.has(&model.id))
        }
    };

    let engines = snapshot.destinations().filter(|engine| fits(engine));
    engines.map(|engine| engine.id).collect()
}

fn is_read_by_decision(path: &str) -> bool {
    names_model(path) || ApiPath::of_cloud_route(path) == Some(ApiPath::Generate)
}

/// An empty subset allows every engine.
pub(crate) fn allows(subset: &[EngineId], engine: &Engine) -> bool {
    subset.is_empty() || subset.contains(&engine.id)
}
