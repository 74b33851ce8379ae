//! Step 2: finds the engines and peers that may serve a request.
//!
//! ```text
//!  pool ─▶ rules ─▶ eligible_set ─▶ shortlist ─▶ clusters ─▶ Shortlist ┄ scoring ┄▶ Eligible
//!          which     cached in       a few of     here, or
//!          engines   a large pool    many         at a peer
//! ```
//! `rules.rs` says how to add a filter.

mod absent_models;
mod capacity;
mod clusters;
mod demand;
mod eligible_set;
mod names;
mod p2p_sources;
mod rules;
mod shortlist;

use std::sync::Arc;
use std::time::Duration;

use common_openai::{Refused, RefusedKind};
pub use names::{engines_for_unread_name, has_several_models, unlisted_model};
pub use p2p_sources::EngineConversationTotals;
pub(crate) use p2p_sources::{can_fetch, can_serve};
use pool_load::Policy;
use pool_monitor::{Engine, Engines};
use router_cost::ConversationHash;
pub(crate) use rules::keep_best;
pub(crate) use shortlist::{EligibleEngines, Shortlist};
use tokio::time::{Instant, timeout};

use self::absent_models::AbsentModels;
use self::capacity::CapacityCounter;
use self::clusters::ClusterFilter;
use self::eligible_set::{EligibleSet, EligibleSets};
use self::p2p_sources::DrainedP2pSourceFilter;
use crate::PickerSettings;
use crate::admit::{AdmittedRequest, EligibleCaches, FreeCapacity, ModelAvailability, Supply};
use crate::memory::PickerMemory;
use crate::memory::multimodal::MultimodalItemIds;
use crate::refusals::{model_at_peer, model_away, model_unlisted, no_endpoint};
use crate::request::Requirements;

pub(crate) struct Filter {
    engines: Arc<Engines>,
    memory: Arc<PickerMemory>,
    sets: EligibleSets,
    clusters: ClusterFilter,
    drained_sources: DrainedP2pSourceFilter,
    policy: Policy,
    always_prefill: bool,
    pub(crate) absent_models: AbsentModels,
}

impl Filter {
    pub(crate) fn new(
        settings: &PickerSettings,
        engines: &Arc<Engines>,
        memory: &Arc<PickerMemory>,
    ) -> Self {
        engines.set_aliases(settings.model_aliases.clone());

        Self {
            engines: Arc::clone(engines),
            memory: Arc::clone(memory),
            sets: EligibleSets::new(Arc::clone(engines)),
            clusters: ClusterFilter::new(settings, Arc::clone(engines)),
            drained_sources: DrainedP2pSourceFilter::new(
                &settings.fetch,
                Arc::clone(&memory.in_flight),
            ),
            policy: settings.policy,
            always_prefill: settings.always_prefill,
            absent_models: AbsentModels::new(Arc::clone(engines), settings.model_names.clone()),
        }
    }

    /// Refuses a request that no engine and no peer may serve.
    pub(crate) async fn shortlist<'a>(
        &'a self,
        request: &'a AdmittedRequest<'_>,
    ) -> Result<Shortlist<'a>, Refused> {
        let requirements = &request.requirements;
        let mut set = self.sets.get(&request.snapshot, requirements);
        let may_list_soon =
            |engine: &Arc<Engine>| requirements.is_in_subset(engine) && engine.may_list_soon();
        let awaits_list =
            set.refusal.is_some() && request.snapshot.engines.iter().any(may_list_soon);
        if set.sleep.asleep > 0 || set.may_be_new_adapter || awaits_list {
            // The box keeps this rare future from enlarging that of every request.
            Box::pin(self.ask_engines(request, &set, awaits_list)).await;
            set = self.sets.get(&request.snapshot, requirements);
        }

        let mut shortlist = Shortlist::new(
            self,
            set,
            requirements,
            request.hashes.conversation.map(ConversationHash),
        )
        .map_err(|refused| self.explained(refused, &requirements.model))?;

        shortlist.add_adapter_users(&request.parsed);
        shortlist.add_multimodal_recipients(
            &MultimodalItemIds::of(&request.route, &request.parsed).omitted,
        );
        shortlist.add_recent_recipients(&request.hashes);
        Ok(shortlist)
    }

    /// Engines may have started, woken or loaded the model since their last poll. Scoring keeps at least half of the
    /// time that is left.
    async fn ask_engines(
        &self,
        request: &AdmittedRequest<'_>,
        set: &EligibleSet,
        awaits_list: bool,
    ) {
        let route = &request.route;
        let halfway = Instant::now() + route.deadline.saturating_duration_since(Instant::now()) / 2;
        let time_left = || halfway.saturating_duration_since(Instant::now());

        if awaits_list {
            let _ = timeout(time_left(), self.engines.relist(None)).await;
        }
        if set.sleep.asleep > 0 {
            self.engines.find_woken(set.sleep, time_left()).await;
        }
        if set.may_be_new_adapter {
            self.engines
                .look_for_adapter(request.model(), route.arrived, time_left())
                .await;
        }
    }

    /// A model that no engine lists may be expected back, or may be in another cluster.
    fn explained(&self, refused: Refused, model: &str) -> Refused {
        if refused.kind != RefusedKind::UnknownModel {
            return refused;
        }

        if self.engines.away(model).is_some() {
            return model_away(model);
        }

        let snapshot = self.engines.current();
        let mut peers = snapshot.peers.iter();
        match peers.find(|peer| peer.lists(model) == Some(true)) {
            Some(peer) => model_at_peer(model, peer),
            None if self.absent_models.is_unlisted(model) => model_unlisted(model),
            None => refused,
        }
    }

    pub(crate) fn use_of(&self, engine: &Engine) -> EngineConversationTotals {
        self.drained_sources.use_of(engine)
    }
}

impl Supply for Filter {
    fn capacity(&self, requirements: &Requirements, priority: i32, enough: usize) -> FreeCapacity {
        let snapshot = self.engines.of_pool(requirements.pool);
        let counter = CapacityCounter {
            in_flight: &self.memory.in_flight,
            limits: &self.policy,
            requirements,
            priority,
            enough,
        };

        let model = &requirements.model;
        let lacks_model = |engine: &Arc<Engine>| rules::lacks(engine, model);

        // A request that leaves the queue chooses its target again.
        let while_absent = if requirements.has_fallback_model {
            FreeCapacity::UNLIMITED
        } else {
            FreeCapacity::NONE
        };

        let set = self.sets.get(&snapshot, requirements);
        match Shortlist::new(self, set, requirements, None) {
            Ok(list)
                if list.destinations.iter().all(lacks_model)
                    && self.absent_models.contains(model) =>
            {
                while_absent
            }
            Ok(shortlist) => counter.count(&shortlist),
            Err(refused) if refused.kind == RefusedKind::Forbidden => FreeCapacity::UNLIMITED,
            // The request waits, because an endpoint may still become ready.
            Err(_) if snapshot.engines.is_empty() => FreeCapacity::NONE,
            Err(_) if self.absent_models.contains(model) => while_absent,
            // The request need not wait to be refused.
            Err(_) => FreeCapacity::UNLIMITED,
        }
    }

    fn predicted_wait(&self, requirements: &Requirements, priority: i32, ahead: usize) -> Duration {
        if self.has_peer(requirements) {
            return Duration::ZERO;
        }
        self.wait_behind(requirements, priority, ahead)
    }

    fn availability(&self, requirements: &Requirements) -> ModelAvailability {
        let snapshot = self.engines.of_pool(requirements.pool);
        let set = self.sets.get(&snapshot, requirements);
        let model = &requirements.model;
        let list = match Shortlist::new(self, set, requirements, None) {
            Ok(list) => list,
            Err(refused)
                if refused.kind == RefusedKind::UnknownModel
                    && !self.absent_models.contains(model) =>
            {
                return ModelAvailability::Unknown;
            }
            Err(_) => return ModelAvailability::Expected,
        };

        let has_model =
            |engine: &Arc<Engine>| engine.models().is_some() && !rules::lacks(engine, model);
        let serves = |engine: &Arc<Engine>| {
            has_model(engine) && self.clusters.works(engine, &snapshot, requirements)
        };

        if list.destinations.iter().any(serves) {
            ModelAvailability::Served
        } else if list.destinations.iter().any(has_model) || self.absent_models.contains(model) {
            ModelAvailability::Expected
        } else {
            ModelAvailability::Unknown
        }
    }

    fn caches(&self, requirements: &Requirements) -> EligibleCaches {
        let snapshot = self.engines.of_pool(requirements.pool);
        let set = self.sets.get(&snapshot, requirements);
        let group = if self.always_prefill && !set.prefill.engines.is_empty() {
            &set.prefill
        } else {
            &set.decode
        };

        EligibleCaches {
            engines: group.hash(),
            demand: self.demand_of(group),
        }
    }

    fn has_peer(&self, requirements: &Requirements) -> bool {
        let snapshot = self.engines.of_pool(requirements.pool);
        if snapshot.peers.is_empty() {
            return false;
        }

        let is_peer = |engine: &Arc<Engine>| engine.peer().is_some();
        let set = self.sets.get(&snapshot, requirements);
        Shortlist::new(self, set, requirements, None)
            .is_ok_and(|list| list.destinations.iter().any(is_peer))
    }

    fn absence(&self, requirements: &Requirements) -> Option<Refused> {
        let snapshot = self.engines.of_pool(requirements.pool);
        let model = &requirements.model;
        let lacks_model = |engine: &Arc<Engine>| rules::lacks(engine, model);

        if snapshot.destinations().next().is_none() {
            Some(no_endpoint(&snapshot.view))
        } else if snapshot.destinations().all(lacks_model) && self.absent_models.contains(model) {
            Some(model_away(model))
        } else {
            None
        }
    }
}
