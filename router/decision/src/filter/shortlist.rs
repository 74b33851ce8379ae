//! The engines that are compared for one request.
//!
//! A group of up to [`COMPARED_WHOLE_MAX`](pool_load::COMPARED_WHOLE_MAX) eligible engines is listed
//! whole. Of a larger group only those are listed that are likely to win:
//!
//! ```text
//!  drawn by chance ─────────┐
//!  were sent the prefix ────┼─▶ named to the scorer ─▶ with its best holders ─▶ Eligible
//!  have multimodal items ───┤
//!  were sent the adapter ───┘
//! ```
//!
//! During a rollout, prefill engines with the weights of each listed decode engine are added.
//!
//! A request still costs a pass over every engine in these cases:
//!
//! - Its subset of engines has not been used since the pool last changed.
//! - Its API key has `models`, and it names no model or several.
//! - A target of its traffic split is configured or has lately had engines, and has none.
//! - Its prompt may not fit the shortest context length in the pool.
//! - The engines with the longest prefixes belong to other pools.
//! - Flow control is on, and the pool barely has room for the waiting requests.
//! - Admission by cache makes it wait, and its conversation may have an evicted context.

use std::sync::Arc;

use common_openai::{PromptHashes, Refused};
use pool_load::AdapterId;
use pool_monitor::{Engine, EngineId, HealthTier, PoolSnapshot};
use router_cost::ConversationHash;

use super::eligible_set::{EligibleRoleGroup, EligibleSet};
use super::{Filter, rules};
use crate::SubsetEntry;
use crate::hash::MultimodalItemHash;
use crate::memory::multimodal::EnginesWithOmittedItems;
use crate::request::{ParsedRequest, Requirements};

/// Engines that are listed because this picker has sent them the prompt's prefix.
const RECIPIENTS_MAX: usize = 8;

/// The engines of a request while it is scored. In a large pool the list still grows.
pub(crate) struct Shortlist<'a> {
    filter: &'a Filter,
    requirements: &'a Requirements,
    pub(super) set: Arc<EligibleSet>,
    /// The listed decode engines and then the peers, as of the last [`Self::select_clusters`].
    pub(super) destinations: Vec<Arc<Engine>>,
    /// The listed engines of large groups. Some of them may not be eligible.
    listed: Vec<EngineId>,
    /// All engines of large groups count as listed.
    is_whole: bool,
    /// The hash of a conversation that this picker does not remember. It seeds the draw, so that all
    /// pickers draw the same engines and break their ties alike.
    new_conversation: Option<ConversationHash>,
    multimodal_recipients: EnginesWithOmittedItems,
}

/// The engines among which a request's choice is made.
pub(crate) struct EligibleEngines {
    /// Engines that may answer, and then peers. Never empty.
    pub(crate) decode: Vec<Arc<Engine>>,
    pub(crate) prefill: Vec<Arc<Engine>>,
    /// Drained engines that are still P2P sources.
    pub(crate) drained: Vec<Arc<Engine>>,
    /// The number of eligible decode engines that are not on the shortlist.
    pub(crate) unlisted: usize,
    pub(crate) is_large_pool: bool,
    /// The LoRA adapter that the request names, by these engines' lists of models.
    pub(crate) adapter: Option<AdapterId>,
    pub(crate) snapshot: Arc<PoolSnapshot>,
    set: Arc<EligibleSet>,
}

impl<'a> Shortlist<'a> {
    pub(super) fn new(
        filter: &'a Filter,
        set: Arc<EligibleSet>,
        requirements: &'a Requirements,
        conversation: Option<ConversationHash>,
    ) -> Result<Self, Refused> {
        let mut shortlist = Self {
            filter,
            requirements,
            set,
            destinations: Vec::new(),
            listed: Vec::new(),
            is_whole: false,
            new_conversation: conversation,
            multimodal_recipients: EnginesWithOmittedItems::default(),
        };

        shortlist.draw();
        shortlist.select_clusters()?;
        Ok(shortlist)
    }

    /// Whether some eligible engines are not listed.
    pub(crate) fn is_partial(&self) -> bool {
        self.set.is_large() && !self.is_whole
    }

    /// The engines whose prefixes are compared. In a large pool these are this cluster's only.
    pub(crate) fn compared_engines(&self) -> Vec<&Arc<Engine>> {
        if self.set.is_large() {
            self.listed_of(&self.set.decode)
        } else {
            self.destinations.iter().collect()
        }
    }

    /// The engines that a scorer is asked about: also those that may pass KV cache on.
    pub(crate) fn scored_engines(&self) -> Vec<&Arc<Engine>> {
        // A scorer may send the prompt to any engine that a query names.
        let own_region = self.filter.engines.region();
        if !self.requirements.clusters.allows_region(own_region) {
            return self.destinations.iter().collect();
        }

        let snapshot = &self.set.snapshot;
        let mut engines = self.compared_engines();
        engines.extend(self.filter.drained_sources.of(snapshot, self.requirements));

        // A small pool names its unhealthy prefill engines too, which may serve as a last resort.
        if self.set.is_large() {
            engines.extend(self.listed_of(&self.set.prefill));
        } else {
            engines.extend(rules::permitted(&snapshot.prefill, self.requirements));
        }
        engines
    }

    /// The adapter's own name, if some listed engine must be sent another name than the request has.
    pub(crate) fn renamed_adapter(&self) -> Option<String> {
        let model = &self.requirements.model;
        let mut engines = self.destinations.iter();
        let renamed_at = engines.find(|engine| self.requirements.model_at(engine).is_some())?;
        let models = renamed_at.models()?;
        let adapter = models
            .find(model)
            .filter(|listed| listed.parent.is_some())?;
        Some(adapter.id.clone())
    }

    /// Whether an address in a scorer's answer means an eligible engine.
    pub(crate) fn is_eligible(&self, address: SubsetEntry) -> bool {
        let groups = self.set.groups();
        groups
            .iter()
            .any(|group| group.at(address).next().is_some())
    }

    /// Lists the eligible engines at an address in a scorer's answer.
    pub(crate) fn add_address(&mut self, address: SubsetEntry) {
        for group in self.set.groups() {
            add_new(&mut self.listed, group.at(address).map(|engine| engine.id));
        }
    }

    pub(crate) fn add_all(&mut self) {
        self.is_whole = true;
    }

    /// Lists the engines that are likely to have the request's adapter on their GPU.
    pub(super) fn add_adapter_users(&mut self, request: &ParsedRequest<'_>) {
        if self.is_partial()
            && let Some(adapter) = adapter_of(request, &self.destinations)
        {
            let users = self.filter.memory.adapter_users.of(adapter);
            add_new(&mut self.listed, users);
        }
    }

    /// Lists the engines that have received the multimodal items which the request names without their data.
    pub(super) fn add_multimodal_recipients(&mut self, ids: &[MultimodalItemHash]) {
        self.multimodal_recipients = self.filter.memory.multimodal.holders(ids);
        add_new(
            &mut self.listed,
            self.multimodal_recipients.engines().take(RECIPIENTS_MAX),
        );
    }

    /// Lists the engines to which this picker has sent the prompt's prefix.
    pub(super) fn add_recent_recipients(&mut self, prompt: &PromptHashes) {
        if !self.is_partial() {
            return;
        }
        let recipients = self.filter.memory.prefixes.sent_to(prompt, RECIPIENTS_MAX);

        // Another request of the conversation has come first. A second draw lets a burst spread.
        if self.forget_known_conversation() {
            self.draw();
        }
        add_new(&mut self.listed, recipients);
    }

    /// Completes the list after scoring, which has taken time and has counted the prompt's tokens.
    /// Refuses the request if its engines have gone meanwhile.
    pub(crate) fn finish(
        mut self,
        request: &ParsedRequest<'_>,
        prompt: &PromptHashes,
        prompt_tokens: u32,
    ) -> Result<EligibleEngines, Refused> {
        // Other requests with this prefix may have been sent meanwhile.
        self.add_recent_recipients(prompt);

        // The few engines with a long enough context need not be on the list.
        let needed = rules::context_needed(prompt_tokens);
        if self
            .set
            .context_min
            .is_some_and(|shortest| shortest < needed)
        {
            self.add_all();
        }

        self.refresh()?;

        let mut decode = std::mem::take(&mut self.destinations);
        if request.is_scored() && self.filter.engines.same_models().is_none() {
            rules::keep_fitting(&mut decode, &self.requirements.model, prompt_tokens);
        }

        self.add_partners(&decode);
        let mut prefill = owned(self.listed_of(&self.set.prefill));
        self.keep_multimodal_recipients(&mut decode, &mut prefill);

        let set = &self.set;
        let drained = self
            .filter
            .drained_sources
            .of(&set.snapshot, self.requirements);
        Ok(EligibleEngines {
            adapter: adapter_of(request, &decode),
            decode,
            prefill,
            drained: owned(drained),
            unlisted: set.decode.engines.len() - self.listed_of(&set.decode).len(),
            is_large_pool: set.is_large(),
            snapshot: Arc::clone(&set.snapshot),
            set: Arc::clone(set),
        })
    }

    /// The few prefill engines of a revision need not have been drawn.
    fn add_partners(&mut self, decode: &[Arc<Engine>]) {
        if !self.set.prefill.is_large() || self.is_whole {
            return;
        }

        let mut seen = Vec::new();
        for weights in decode.iter().map(|engine| engine.weights()) {
            if !seen.contains(&weights) {
                add_new(&mut self.listed, self.set.prefill.draw_closest(&weights));
                seen.push(weights);
            }
        }
    }

    /// Both engines of a pair refuse a request whose multimodal items they lack.
    fn keep_multimodal_recipients(
        &self,
        decode: &mut Vec<Arc<Engine>>,
        prefill: &mut Vec<Arc<Engine>>,
    ) {
        let holders = &self.multimodal_recipients;
        if holders.engines().next().is_none() {
            return;
        }

        let distance = |engine: &Engine| holders.distance(engine.candidate_id());
        if let Some(best) = rules::keep_best(decode, distance) {
            prefill.retain(|engine| distance(engine).missing <= best.missing);
            rules::keep_best(prefill, distance);
        }
    }

    /// Filters again, because engines may have left the pool or got their half-open probe.
    fn refresh(&mut self) -> Result<(), Refused> {
        let snapshot = self.filter.engines.of_pool(self.requirements.pool);

        // This is the usual case, and saves applying the rules twice.
        let is_usable = |engine: &Arc<Engine>| {
            engine.health_tier() == HealthTier::Healthy && self.requirements.permits(engine)
        };
        let is_unchanged = Arc::ptr_eq(&snapshot, &self.set.snapshot)
            && !self.set.is_large()
            && snapshot.prefill.is_empty()
            && self.destinations.iter().all(is_usable);
        if is_unchanged {
            return Ok(());
        }

        let set = self.filter.sets.get(&snapshot, self.requirements);
        if !Arc::ptr_eq(&set, &self.set) {
            self.set = set;
            self.draw();
        }
        self.select_clusters()
    }

    fn select_clusters(&mut self) -> Result<(), Refused> {
        let own_engines = match &self.set.refusal {
            Some(refused) => Err(refused.clone()),
            None => Ok(self.listed_of(&self.set.decode)),
        };

        let clusters = &self.filter.clusters;
        let selected = clusters.select(own_engines, &self.set.snapshot, self.requirements)?;
        self.destinations = owned(selected);
        Ok(())
    }

    /// Lists some engines of each large group by chance.
    fn draw(&mut self) {
        if !self.is_partial() {
            return;
        }
        self.forget_known_conversation();

        for group in self.set.groups() {
            if group.is_large() {
                let seed = self
                    .new_conversation
                    .map_or_else(rand::random, |hash| hash.0);
                add_new(&mut self.listed, group.draw(&self.filter.policy, seed));
            }
        }
    }

    /// Returns whether the conversation was new until now.
    fn forget_known_conversation(&mut self) -> bool {
        let memory = &self.filter.memory.prefixes;
        self.new_conversation
            .take_if(|hash| memory.knows(hash.0))
            .is_some()
    }

    fn listed_of<'g>(&self, group: &'g EligibleRoleGroup) -> Vec<&'g Arc<Engine>> {
        if group.is_large() && !self.is_whole {
            let mut engines = Vec::with_capacity(self.listed.len());
            engines.extend(self.listed.iter().filter_map(|id| group.get(*id)));
            engines
        } else {
            group.engines.iter().collect()
        }
    }
}

impl EligibleEngines {
    /// Counts the eligible engines that are not on the shortlist too.
    pub(crate) fn has_other_with_weights_of(&self, engine: &Engine) -> bool {
        let weights = engine.weights();
        let groups = self.set.groups().into_iter();
        groups
            .flat_map(|group| group.with_weights(&weights))
            .any(|other| *other != engine.id)
    }

    /// The prefill engines to try if none of [`Self::prefill`] suits a decode engine that needs one.
    pub(crate) fn last_resort_prefill(&self, requirements: &Requirements) -> Vec<Arc<Engine>> {
        owned(rules::last_resort_prefill_engines(
            &self.snapshot,
            requirements,
        ))
    }
}

/// The LoRA adapter that a request names beside its model, or as its model.
fn adapter_of(request: &ParsedRequest<'_>, engines: &[Arc<Engine>]) -> Option<AdapterId> {
    if let Some(name) = request.adapter() {
        return Some(AdapterId::of(name.as_bytes()));
    }

    let model = request.target_model();
    let engine = engines.iter().find(|engine| engine.models().is_some())?;
    let is_adapter = engine.is_secondary_model(model) || engine.loads_on_demand(model);
    is_adapter.then(|| AdapterId::of(model.as_bytes()))
}

fn add_new(listed: &mut Vec<EngineId>, engines: impl IntoIterator<Item = EngineId>) {
    for engine in engines {
        if !listed.contains(&engine) {
            listed.push(engine);
        }
    }
}

fn owned(engines: Vec<&Arc<Engine>>) -> Vec<Arc<Engine>> {
    engines.into_iter().cloned().collect()
}
