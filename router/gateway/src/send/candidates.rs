//! Finds engines for a request beyond those that the decision named.

use std::cmp::Reverse;
use std::collections::VecDeque;
use std::sync::Arc;

use http::header::AUTHORIZATION;
use router_monitor::{Engine, HealthTier};

use super::Sender;
use crate::subset::allows;

/// The most engines that one search for candidates returns.
const CANDIDATES_MAX: usize = 16;

type Candidates = VecDeque<Arc<Engine>>;

impl Sender<'_> {
    /// The engines that may have the model, for a request that has run out of candidates.
    pub(super) fn spares(&self, worst_tier: HealthTier) -> Candidates {
        self.untried(worst_tier, |engine| self.lists_model(engine) != Some(false))
    }

    /// Has the engines list their models if the refusal may mean that the model has moved. That is
    /// work for every engine, so a request causes it at most once.
    pub(super) async fn list_models_if_doubted(&mut self, refuser: &Engine, status: u16) {
        refuser.refused_model(&self.routed.model);

        let is_doubted = status == 404
            || self.lists_model(refuser) == Some(false)
            || refuser.is_secondary_model(&self.routed.model);

        if is_doubted && self.may_list_models {
            self.may_list_models = false;
            let key = self.request.headers.get(AUTHORIZATION);
            self.gateway.engines.relist(key).await;
        }
    }

    /// The engines that may serve what `refuser` has refused with `status`, best first.
    pub(super) fn better_than(&self, refuser: &Engine, status: u16) -> Candidates {
        let refuser_has_model = self.lists_model(refuser) == Some(true);

        if status != 400 || !refuser_has_model {
            let has_model = |engine: &Engine| self.lists_model(engine) == Some(true);
            let with_model = self.untried(HealthTier::Doubted, has_model);
            if !with_model.is_empty() {
                return with_model;
            }
        }

        match status {
            404 if !refuser_has_model => self.with_other_base_model(),
            400 => self.with_longer_context(refuser),
            _ => Candidates::new(),
        }
    }

    /// An engine with another base model may load the requested name on demand.
    fn with_other_base_model(&self) -> Candidates {
        let base_model = |engine: &Engine| Some(engine.models()?.base_models().next()?.id.clone());
        let tried_models = Vec::from_iter(self.tried.iter().map(|engine| base_model(engine)));

        self.untried(HealthTier::Doubted, |engine| {
            !tried_models.contains(&base_model(engine))
        })
    }

    /// The longest context comes first.
    fn with_longer_context(&self, refuser: &Engine) -> Candidates {
        let model = &self.routed.model;
        let Some(refused_context) = refuser.context(model) else {
            return Candidates::new();
        };

        let mut longer = self.untried(HealthTier::Doubted, |engine| {
            engine.context(model) > Some(refused_context)
                && self.lists_model(engine) == self.lists_model(refuser)
        });
        longer
            .make_contiguous()
            .sort_by_key(|engine| Reverse(engine.context(model)));
        longer
    }

    /// Whether a request that has timed out at `current` has somewhere to go.
    pub(super) fn has_healthy_alternative(&self, current: &Arc<Engine>) -> bool {
        let roster = self.gateway.engines.current();
        roster.destinations().any(|engine| {
            engine != current
                && self.may_use(engine)
                && engine.cause().is_none()
                && engine.lists(&self.routed.model) != Some(false)
        })
    }

    /// Untried engines of `worst_tier` or better. They are ordered by health tier, with peers last
    /// in each tier, and otherwise by chance.
    fn untried(&self, worst_tier: HealthTier, fits: impl Fn(&Engine) -> bool) -> Candidates {
        let roster = self.gateway.engines.current();
        let mut engines = Vec::from_iter(roster.destinations().filter(|engine| {
            self.may_use(engine)
                && engine.health_tier() <= worst_tier
                && !self.tried.contains(engine)
                && fits(engine)
        }));

        engines.sort_by_cached_key(|engine| {
            let is_peer = engine.peer().is_some();
            (engine.health_tier(), is_peer, rand::random::<u32>())
        });
        engines.truncate(CANDIDATES_MAX);
        engines.into_iter().map(Arc::clone).collect()
    }

    fn may_use(&self, engine: &Engine) -> bool {
        allows(self.subset, engine)
            && self.request.clusters.allows(engine)
            && self.routed.requirements.permits(engine)
    }

    /// `None` if the request names no model, or the engine has not listed its models.
    fn lists_model(&self, engine: &Engine) -> Option<bool> {
        if self.routed.model.is_empty() {
            return None;
        }
        engine.lists(&self.routed.model)
    }
}
