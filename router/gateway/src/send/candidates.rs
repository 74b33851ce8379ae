//! Lists the paths on which a request may be tried. A path is an engine or a peer cluster, perhaps with a
//! second engine that supplies the KV cache. The decision's engines come first, and then spare ones.

use std::cmp::Reverse;
use std::iter::once_with;
use std::sync::Arc;
use std::time::Duration;

use common_engine::{EngineKind, WeightsMatch};
use http::header::AUTHORIZATION;
use pool_monitor::{Engine, HealthTier, Path};
use router_decision::{KvTransferPlan, Routed, can_transfer, needs_prefill};

use super::retry_policy::{Destination, KvSourceKind, PathHealthRating};
use super::{EnginePath, RetryingRequestSender};
use crate::subset::allows;

/// The most engines that one search for candidates returns.
const CANDIDATES_MAX: usize = 16;

/// The age up to which a decision's order of its fallbacks stands for the present loads.
const RANKING_TTL: Duration = Duration::from_millis(500);

type Candidates = Vec<Arc<Engine>>;

impl RetryingRequestSender<'_> {
    /// The path that the decision has chosen.
    pub(super) fn planned_path(&self, transfers: Option<&KvTransferPlan>) -> Option<EnginePath> {
        let engine = Arc::clone(self.routed.endpoints.first()?);
        let kv_source = transfers.and_then(|transfers| match &transfers.prefill {
            Some(prefill) => Some((prefill_source_kind(&engine), Arc::clone(&prefill.engine))),
            None => Some((
                KvSourceKind::P2pSource,
                Arc::clone(&transfers.source.as_ref()?.engine),
            )),
        });
        Some(EnginePath { engine, kv_source })
    }

    /// Takes the best path that is left.
    pub(super) fn take_next_path(&self) -> Option<EnginePath> {
        let path = self.retry_policy.choose(self.candidates())?;

        self.gateway.stats.sent_elsewhere.inc();
        if let Some(monitored) = path.monitored(&self.routed.model) {
            monitored.taken();
        }
        Some(path)
    }

    /// Orders this cluster's fallbacks and some spare engines by their present cost. The first choice and the
    /// peers keep their positions.
    pub(super) fn rank_fallbacks_if_outdated(&mut self) {
        // After a refusal, the engines are in the order of their chance to serve the request at all.
        if self.decided_at.elapsed() < RANKING_TTL || !self.refusers.is_empty() {
            return;
        }

        let Routed {
            endpoints, model, ..
        } = &self.routed;
        let context = endpoints.first().and_then(|first| first.context(model));
        let spares = self.untried(HealthTier::Healthy, |engine| {
            engine.peer().is_none()
                && self.lists_model(engine) == Some(true)
                && engine.context(model) >= context
                && endpoints.iter().all(|listed| listed.id != engine.id)
        });
        self.routed.endpoints.extend(spares);

        let fallbacks = self.routed.endpoints.iter_mut().skip(1);
        let local_slots = Vec::from_iter(fallbacks.filter(|engine| engine.peer().is_none()));
        let mut ranked = Vec::from_iter(local_slots.iter().map(|engine| Arc::clone(engine)));
        self.routed.observer.rank_again(&mut ranked);
        for (slot, engine) in local_slots.into_iter().zip(ranked) {
            *slot = engine;
        }
    }

    /// Whether a request that has timed out at `engine` has somewhere to go, here or in the cluster
    /// where it entered.
    pub(super) fn can_leave(&self, engine: &Arc<Engine>) -> bool {
        self.request.has_fallback_elsewhere() || self.has_other_path_than(engine)
    }

    pub(super) fn has_other_path_than(&self, engine: &Arc<Engine>) -> bool {
        self.has_next_attempt(|path| path.parts().all(|part| part != engine))
    }

    /// Whether the request could go on outside of this peer.
    pub(super) fn has_fallback_for(&self, peer: &Arc<Engine>) -> bool {
        self.has_next_attempt(|path| path.engine.cluster() != peer.cluster())
    }

    pub(super) fn can_send_to(&self, engine: &Engine) -> bool {
        let may_cross = self.routed.cluster_hop.is_some();
        let is_unsupported = self.unsupported.is_some() && needs_prefill(engine);

        engine.takes_requests()
            && self.routed.requirements.permits(engine)
            && !engine.is_lost_peer()
            && !is_unsupported
            && (engine.peer().is_none() || may_cross)
            && (engine.peer().is_some() || !self.is_late_everywhere())
    }

    /// Whether the request has left for the sake of its TTFT objective, and a peer was too busy for it too.
    fn is_late_everywhere(&self) -> bool {
        let hop = self.routed.cluster_hop.as_ref();
        let was_busy = self.kept.as_ref().is_some_and(|kept| kept.status == 429);
        was_busy && hop.is_some_and(|hop| hop.is_late_here)
    }

    /// Replaces the decision's engines by those that may serve what `refuser` has refused with `status`.
    pub(super) async fn find_better_than(&mut self, refuser: Arc<Engine>, status: u16) {
        self.list_models_if_outdated(&refuser, status).await;
        self.refusers.push(Arc::clone(&refuser));
        self.routed.endpoints = self.better_than(&refuser, status);
    }

    fn has_next_attempt(&self, fits: impl Fn(&EnginePath) -> bool) -> bool {
        let mut candidates = self.candidates();
        !self.retry_policy.is_last_attempt()
            && candidates.any(|(path, path_status)| {
                path_status < PathHealthRating::Avoided
                    && self.retry_policy.permits(&path)
                    && fits(&path)
            })
    }

    /// The best paths come first. The pool is searched for spares only if the caller reads that far.
    fn candidates(&self) -> impl Iterator<Item = (EnginePath, PathHealthRating)> {
        let may_have_model = |engine: &Engine| self.lists_model(engine) != Some(false);
        let spares = self
            .retry_policy
            .spares_tier()
            .into_iter()
            .flat_map(move |worst_tier| self.untried(worst_tier, may_have_model));

        let engines = self.routed.endpoints.iter().cloned().chain(spares);
        engines
            .filter(|engine| self.can_send_to(engine) && !self.retry_policy.is_ruled_out(engine))
            .flat_map(|engine| self.paths_to(engine))
            .filter(|path| !self.has_closer_partner(path))
            .map(|path| {
                let path_status = self.status_of_path(&path);
                (path, path_status)
            })
    }

    /// SGLang's decode engine takes any prefill engine with its weights. A vLLM gets only those that the
    /// decision has chosen for it, and can do without.
    fn paths_to(&self, engine: Arc<Engine>) -> impl Iterator<Item = EnginePath> {
        let is_needed = self.prefill_choices.is_some() && needs_prefill(&engine);
        let is_planned = self.has_planned_transfer && self.retry_policy.is_first_choice(&engine);
        let plain = (!is_needed).then(|| EnginePath::plain(Arc::clone(&engine)));

        let chosen = self
            .prefill_choices
            .as_ref()
            .filter(|_| is_needed || is_planned);
        let decode = Arc::clone(&engine);
        let spares = once_with(move || is_needed.then(|| self.spare_prefill_engines(&decode)));
        let prefill_engines = chosen
            .into_iter()
            .flatten()
            .cloned()
            .chain(spares.flatten().flatten());

        let with_prefill = prefill_engines.filter_map(move |prefill| {
            let is_usable =
                prefill.takes_requests() && !prefill.is_down() && can_transfer(&prefill, &engine);
            is_usable.then(|| EnginePath {
                kv_source: Some((prefill_source_kind(&engine), prefill)),
                engine: Arc::clone(&engine),
            })
        });
        with_prefill.chain(plain)
    }

    fn spare_prefill_engines(&self, decode: &Engine) -> Candidates {
        let snapshot = self.gateway.engines.current();
        let (matching, others): (Vec<_>, Vec<_>) = snapshot
            .prefill
            .iter()
            .filter(|prefill| self.is_spare_for(prefill, decode))
            .partition(|prefill| prefill.compare_weights(decode) == WeightsMatch::Same);

        let mut spares = healthiest(matching.into_iter());
        spares.extend(healthiest(others.into_iter()));
        spares
    }

    fn is_spare_for(&self, prefill: &Engine, decode: &Engine) -> bool {
        self.routed.requirements.permits(prefill)
            && prefill.kind() == Some(EngineKind::Sglang)
            && self.lists_model(prefill) != Some(false)
            && prefill.may_share_cache_with(decode)
    }

    /// Whether the pair's weights may differ, while a healthy prefill engine matches the decode engine better.
    fn has_closer_partner(&self, path: &EnginePath) -> bool {
        let Some((KvSourceKind::NeededPrefill, prefill)) = &path.kv_source else {
            return false;
        };
        let decode = &path.engine;
        let weights = prefill.compare_weights(decode);
        if weights == WeightsMatch::Same {
            return false;
        }

        let snapshot = self.gateway.engines.current();
        snapshot.prefill.iter().any(|other| {
            other.compare_weights(decode) < weights
                && other.health_tier() == HealthTier::Healthy
                && self.is_spare_for(other, decode)
                && Path::prefill(other, decode).is_usable()
        })
    }

    fn status_of_path(&self, path: &EnginePath) -> PathHealthRating {
        let model = &self.routed.model;
        let is_avoided = path.monitored(model).is_some_and(|path| !path.is_usable());
        let is_peer_without_engine = path.engine.peer().is_some()
            && path
                .engine
                .mean_load(model)
                .is_none_or(|load| load.ranks == 0);
        if is_avoided || is_peer_without_engine {
            return PathHealthRating::Avoided;
        }

        let path_status = |engine: &Arc<Engine>| match engine.health_tier() {
            HealthTier::Healthy if engine.is_half_open() => PathHealthRating::Degraded,
            HealthTier::Healthy if engine.has_refused_lately() => PathHealthRating::RefusedLately,
            HealthTier::Healthy => PathHealthRating::Good,
            HealthTier::Degraded => PathHealthRating::Degraded,
            HealthTier::LastResort | HealthTier::Excluded => PathHealthRating::Avoided,
        };
        path.parts()
            .map(path_status)
            .fold(PathHealthRating::Good, PathHealthRating::max)
    }

    /// Has the engines list their models if the refusal may mean that the model has moved. That is
    /// work for every engine, so a request causes it at most once.
    async fn list_models_if_outdated(&mut self, refuser: &Engine, status: u16) {
        refuser.refused_model(&self.routed.model);

        let may_be_outdated = status == 404
            || self.lists_model(refuser) == Some(false)
            || refuser.is_secondary_model(&self.routed.model);

        if may_be_outdated && self.may_list_models {
            self.may_list_models = false;
            let key = self.request.headers.get(AUTHORIZATION);
            self.gateway.engines.relist(key).await;
        }
    }

    /// The engines that may serve what `refuser` has refused with `status`, best first.
    fn better_than(&self, refuser: &Engine, status: u16) -> Candidates {
        let refuser_has_model = self.lists_model(refuser) == Some(true);

        if status != 400 || !refuser_has_model {
            let has_model = |engine: &Engine| self.lists_model(engine) == Some(true);
            let with_model = self.untried(HealthTier::Degraded, has_model);
            if !with_model.is_empty() {
                return with_model;
            }
        }

        match status {
            404 if !refuser_has_model => self.that_may_load_model(),
            400 => self.with_longer_context(refuser),
            _ => Candidates::new(),
        }
    }

    /// An engine with another base model may load the requested name on demand. An SGLang may be the only one that
    /// has had an adapter, and have evicted it.
    fn that_may_load_model(&self) -> Candidates {
        if self.routed.requirements.means_default_model() {
            return Candidates::new();
        }

        let base_model = |engine: &Engine| Some(engine.models()?.base_models().next()?.id.clone());
        let tried_models = Vec::from_iter(self.refusers.iter().map(|engine| base_model(engine)));

        self.untried(HealthTier::Degraded, |engine| {
            !tried_models.contains(&base_model(engine)) || !engine.checks_names()
        })
    }

    /// The longest context comes first.
    fn with_longer_context(&self, refuser: &Engine) -> Candidates {
        let model = &self.routed.model;
        let Some(refused_context) = refuser.context(model) else {
            return Candidates::new();
        };

        let mut longer = self.untried(HealthTier::Degraded, |engine| {
            engine.context(model) > Some(refused_context)
                && self.lists_model(engine) == self.lists_model(refuser)
        });
        longer.sort_by_key(|engine| Reverse(engine.context(model)));
        longer
    }

    /// The engines of `worst_tier` or better that no attempt has ruled out.
    fn untried(&self, worst_tier: HealthTier, fits: impl Fn(&Engine) -> bool) -> Candidates {
        let snapshot = self.gateway.engines.current();
        healthiest(snapshot.destinations().filter(|engine| {
            self.may_use(engine)
                && self.can_send_to(engine)
                && engine.health_tier() <= worst_tier
                && !self.retry_policy.is_ruled_out(engine)
                && fits(engine)
        }))
    }

    fn may_use(&self, engine: &Engine) -> bool {
        allows(self.subset, engine) && self.request.clusters.allows(engine)
    }

    /// `None` if the request names no model, or the engine has not listed its models.
    fn lists_model(&self, engine: &Engine) -> Option<bool> {
        if self.routed.model.is_empty() {
            return None;
        }
        engine.has_model(&self.routed.model)
    }
}

/// Orders engines by health tier, with peers last in each tier, and otherwise by chance.
fn healthiest<'e>(engines: impl Iterator<Item = &'e Arc<Engine>>) -> Candidates {
    let mut engines = Vec::from_iter(engines);
    engines.sort_by_cached_key(|engine| {
        let is_peer = engine.peer().is_some();
        (engine.health_tier(), is_peer, rand::random::<u32>())
    });

    engines.into_iter().take(CANDIDATES_MAX).cloned().collect()
}

fn prefill_source_kind(decode: &Engine) -> KvSourceKind {
    if needs_prefill(decode) {
        KvSourceKind::NeededPrefill
    } else {
        KvSourceKind::Prefill
    }
}
