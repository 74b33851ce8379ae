//! Computes the answer to one `Score` query: how much of the prompt each engine has cached. It uses
//! no network and no clock, and holds no lock across a wait.
//!
//! Block keys are comparable only within a *key space*: one model, adapter, block size and hashing
//! profile. For example, a fleet with blocks of 16 and of 64 tokens needs two lookups.
//!
//! ```text
//!  query ─ read ─ resolve ─ tokenize ─┬─ key space 1: keys ─ lookup ─┐
//!                                     └─ key space 2: keys ─ lookup ─┴─ answer
//! ```
//! Each lookup runs in the index of every followed store. Where the engines of a model render
//! prompts differently or differ in their names, all this runs once for each group (`mixed_pool`).

mod answer;
mod estimates;
mod keys;
mod lookup;
mod mixed_pool;
mod peers;
mod text_blocks;
mod tiers;

use std::sync::Arc;

pub(crate) use answer::SharedAddresses;
use answer::{
    BlockFormat, DoubtfulBlocks, ScoreListBuilder, WeightsAndPromptLength, score_matches,
};
pub use answer::{ScoredEndpoint, UnencodedScoreResponse};
use estimates::Estimates;
pub(crate) use keys::fill_from_keys;
use keys::{BlockKeyScheme, PromptKeySource, RouteKeyLists};
pub use keys::{KeyCache, KeyCacheStats};
use lookup::{BestHolderSelector, CacheMissTracer, HolderMatch, IndexQuery};
pub(crate) use mixed_pool::{merge_renderings, renderings_for};
use peers::PeerLookup;
use proto_api::v1::{ListEndpointsResponse, ScoreResponse};
use proto_api::{Failure, Input, ScoreQuery};
use proto_model::{Holder, Medium};
use scorer_prompt::{Budget, LibraryError};
use scorer_replica::{KnownPublisher, Replicas};
use text_blocks::TextBlockEstimator;
use tiers::{SharedTier, TierLookup};

use crate::candidates::CandidateSet;
use crate::engines::{Engines, ModelEngineGroup, Rendering, RenderingId};
use crate::error::ScoreError;
use crate::inbox::{ResolvedPrompt, ScoredPromptInbox, SeenPrompt};
use crate::listing::{self, EndpointFilter};
use crate::models::{ModelCatalog, Models, ModelsSettings, PreparedPrompt, PromptTokenizers};
use crate::peers::PeerSamples;
use crate::prepare::prepare;
use crate::prompt_text::PromptText;
use crate::resolve::{ResolvedModelNames, ScoringContext};
use crate::settings::{EngineSettings, SharedTierSettings, Weights};
use crate::trust::EngineTrustEvidence;
use crate::view::{IndexReadView, Warnings};

/// Tokens in the first step of incremental tokenising if nothing of the text is cached. Most new
/// prompts differ from all others early.
const FIRST_TOKENS: usize = 256;

/// Tokens in the first step if a prefix of the text is cached: a conversation's last turn.
const NEXT_TOKENS: usize = 1024;

#[derive(Debug)]
pub struct Scoring {
    pub(crate) context: Arc<ScoringContext>,
    /// Gets every prompt, for linking.
    pub(crate) inbox: Arc<ScoredPromptInbox>,
    key_cache: KeyCache,
    weights: Weights,
    shared_tiers: Vec<SharedTier>,
}

impl Scoring {
    pub fn new(
        replicas: impl Into<Replicas>,
        catalog: Arc<ModelCatalog>,
        prompts: PromptTokenizers,
        weights: Weights,
    ) -> Self {
        let models = Arc::new(Models::new(catalog, prompts));
        let context = ScoringContext::new(models, replicas.into(), EngineSettings::default());

        Self {
            context: Arc::new(context),
            inbox: Arc::default(),
            key_cache: KeyCache::new(0),
            weights,
            shared_tiers: Vec::new(),
        }
    }

    /// Caches the engine hashes of prompts in at most `bytes`; 0 disables the cache.
    pub fn with_key_cache(mut self, bytes: usize) -> Self {
        self.key_cache = KeyCache::new(bytes);
        self
    }

    pub fn with_shared_tiers(mut self, tiers: &[SharedTierSettings]) -> Self {
        self.shared_tiers = tiers.iter().filter_map(SharedTier::new).collect();
        self
    }

    pub fn with_engines(mut self, settings: EngineSettings) -> Self {
        let models = Arc::clone(&self.context.models);
        self.context = Arc::new(ScoringContext::new(
            models,
            self.replicas().clone(),
            settings,
        ));
        self
    }

    pub(crate) fn engines(&self) -> &Arc<Engines> {
        &self.context.engines
    }

    /// One page of `GET /v1/endpoints`.
    pub fn endpoints_after(&self, page_token: String) -> Result<ListEndpointsResponse, Failure> {
        self.list_endpoints(&EndpointFilter {
            page_token,
            ..EndpointFilter::default()
        })
    }

    pub(crate) fn list_endpoints(
        &self,
        filter: &EndpointFilter,
    ) -> Result<ListEndpointsResponse, Failure> {
        listing::endpoints(self.engines(), filter, |publisher| {
            let shared = self.shared_tiers.iter().filter(|tier| tier.has(publisher));
            shared.map(|tier| tier.medium.to_string()).collect()
        })
    }

    pub(crate) fn models(&self) -> &Models {
        &self.context.models
    }

    pub fn peers(&self) -> &PeerSamples {
        &self.context.peers
    }

    pub(crate) fn key_cache(&self) -> &KeyCache {
        &self.key_cache
    }

    pub fn replicas(&self) -> &Replicas {
        &self.context.replicas
    }

    /// Replaces the configured models. Blocks while changed tokenizers load. Returns the models that keep
    /// their tokenizer because the new one cannot be loaded.
    pub fn set_models(&self, models: ModelsSettings) -> Vec<(String, LibraryError)> {
        let changes = self.models().replace(models);
        self.engines().compare_again(&changes.applied);
        changes.failed
    }

    /// Whether tokens of this model would only be compared with speculative routes, because no engine
    /// of any model has sent an event.
    pub fn has_only_routes(&self, model: &str) -> bool {
        !self.has_events() && self.models().is_loaded(model) && self.peers().are_empty()
    }

    /// Whether any engine has announced a block.
    pub fn has_events(&self) -> bool {
        let mut contents = self.replicas().iter().map(|replica| replica.content());
        contents.any(|content| content.directory().models().next().is_some())
    }

    pub fn weights(&self) -> &Weights {
        &self.weights
    }

    /// Scores `input`, which replaces the query's own input. Does no I/O, but may compute for long.
    pub fn score(
        &self,
        query: &ScoreQuery,
        input: Input,
    ) -> Result<UnencodedScoreResponse, ScoreError> {
        let renderings = renderings_for(&self.context, query, &input);
        if renderings.is_empty() {
            return self.score_within(query, None, input, &Budget::Unlimited);
        }

        let results = renderings.iter().map(|rendering| {
            (
                rendering,
                self.score_within(query, Some(rendering), input.clone(), &Budget::Unlimited),
            )
        });
        merge_renderings(query, results)
    }

    /// With a `rendering`, scores only its engines, by its rules.
    pub(crate) fn score_within(
        &self,
        query: &ScoreQuery,
        rendering: Option<&Rendering>,
        input: Input,
        budget: &Budget,
    ) -> Result<UnencodedScoreResponse, ScoreError> {
        if !self.replicas().any_complete() {
            return Err(ScoreError::NotReady);
        }
        if let Some(estimation) = query.estimation {
            let estimator = TextBlockEstimator {
                models: self.models(),
                replicas: self.replicas(),
                weights: &self.weights,
            };
            return estimator.estimate(input, query, estimation, budget);
        }

        let api = input.kind();
        let is_rendered = input.text_bytes().is_some();
        let mut unread = None;
        let result = prepare(&self.context, input, query, rendering, budget, &mut unread);
        if let Some(input) = unread
            && result.as_ref().is_err_and(ScoreError::is_temporary)
        {
            self.inbox.push(SeenPrompt::unread(query, rendering, input));
        }

        let (target, rules, prepared) = result?;
        let is_suspect = is_rendered && {
            let template = self.engines().template(&target.model, rendering);
            let id = RenderingId { rules, template };
            self.engines()
                .agreement
                .are_own_tokens_suspect(&target.model, id, api)
        };
        self.score_prepared(query, rendering, target, prepared, is_suspect)
    }

    /// Call it before the query's tokens are looked up.
    pub(crate) fn estimates<'a>(
        &'a self,
        text: &'a PromptText,
        query: &mut ScoreQuery,
    ) -> Estimates<'a> {
        Estimates::prepare(self.replicas(), &self.weights, text, query)
    }

    /// Scores the tokens that an engine has made of an input of this `api`.
    pub(crate) fn score_engine_tokens(
        &self,
        query: &ScoreQuery,
        rendering: Option<&Rendering>,
        api: &str,
        prompt: ResolvedPrompt,
    ) -> Result<UnencodedScoreResponse, ScoreError> {
        let ResolvedPrompt { target, prepared } = prompt;
        let id = self.engines().rendering_for(&target.model, rendering);
        let is_suspect = self.engines().agreement.is_suspect(&target.model, id, api);

        self.score_prepared(query, rendering, target, prepared, is_suspect)
    }

    /// Looks the prompt up, and keeps it for linking.
    fn score_prepared(
        &self,
        query: &ScoreQuery,
        rendering: Option<&Rendering>,
        target: ResolvedModelNames,
        mut prepared: PreparedPrompt,
        is_suspect: bool,
    ) -> Result<UnencodedScoreResponse, ScoreError> {
        let mut outcome = self.look_up(query, rendering, &target, &mut prepared, is_suspect)?;

        if is_suspect {
            let text = "an engine's tokens or cache hits for some prompts of this model were not as \
                        predicted, so matches may be wrong; send the engine's token IDs, or see kvatlas doctor";
            outcome.answer.warnings.push(text.to_owned());
        }

        // Nothing proves that a caller's hashes belong to one prompt, so they must not reach the store.
        if !keys::are_engine_hashes(&prepared) {
            prepared.detach_from_caller();
            self.inbox
                .push(SeenPrompt::Read(ResolvedPrompt { target, prepared }));
        }
        Ok(outcome)
    }

    fn look_up(
        &self,
        query: &ScoreQuery,
        rendering: Option<&Rendering>,
        target: &ResolvedModelNames,
        prepared: &mut PreparedPrompt,
        has_other_tokens: bool,
    ) -> Result<UnencodedScoreResponse, ScoreError> {
        let view = IndexReadView::of(self.replicas());
        let mut warnings = Warnings::default();
        view.warn(&mut warnings);

        // The best holders are found among all endpoints.
        let best = BestHolderSelector::new(query, rendering, &self.weights);
        let named = if best.is_some() {
            &[][..]
        } else {
            &query.candidates
        };
        let holders = |known: &KnownPublisher| holders_of_model(known, &target.stored);
        let candidates = CandidateSet::new(named);
        let queries = IndexQuery::of_all(&view, &candidates, holders);

        let peers = PeerLookup::new(self.peers(), target, prepared, &mut warnings);
        let mut plans = key_plans(&view, target, prepared, &peers, &mut warnings)?;
        // The best holders are not known yet, and may have any block size.
        if best.is_none()
            && let Some(rendering) = rendering
        {
            mixed_pool::keep_own_block_sizes(&mut plans, rendering, &view, &candidates, target);
        }
        let mut tracer =
            (query.include_trace && view.is_live()).then(|| CacheMissTracer::new(self.replicas()));
        self.tokenize_held_prefix(target, &queries, &plans, &peers, tracer.as_ref(), prepared)?;
        if rendering.is_some() {
            mixed_pool::tokenize_short_rest(prepared)?;
        }
        let source = self.key_source(target, prepared);

        // From here on, the best holders count as candidates.
        let best = best.map(|best| best.look_up(&view, &plans, &source).into_candidates());
        let (candidates, queries) = match &best {
            Some(best) => {
                let with_best = CandidateSet::new(&best.candidates);
                let queries = IndexQuery::of_all(&view, &with_best, holders);
                (with_best, queries)
            }
            None => (candidates, queries),
        };

        if let (Some(tracer), Some(best), None) = (&mut tracer, &best, rendering) {
            tracer.note_best_holders(best.unlisted_blocks);
        }

        let mut route_keys = RouteKeyLists::default();
        let wanted_keys = query.include_route_keys.then_some(&mut route_keys);
        let matches = lookup::lookup(
            &queries,
            &plans,
            &source,
            wanted_keys,
            tracer.as_mut(),
            &mut warnings,
        );

        let mut trust = EngineTrustEvidence::new(
            self.engines(),
            &target.model,
            &target.stored,
            has_other_tokens,
        );
        if matches!(source.prepared, PreparedPrompt::Keys(_)) {
            trust.ignore_other_hashes();
        }
        trust.warn(&mut warnings);

        let shares_cpu = |known: &KnownPublisher| {
            let mut tiers = self.shared_tiers.iter();
            tiers.any(|tier| tier.medium == Medium::Cpu && tier.has(&known.name))
        };
        let adapter = target.lora.as_ref();
        let mut listing = ScoreListBuilder::new(&candidates, Some(&trust), query, warnings);
        listing.doubts = DoubtfulBlocks {
            of_old_adapter: adapter.and_then(|lora| self.engines().old_blocks_of(&lora.name)),
            shares_cpu: Some(&shares_cpu),
        };

        let scored_endpoints = StoreScoreBuilder {
            scoring: self,
            part: rendering.and_then(|rendering| rendering.part.as_deref()),
            query,
            candidates: &candidates,
            plans: &plans,
            source: &source,
        };
        for (store, matches) in queries.iter().zip(matches) {
            scored_endpoints.add(store, &matches, &mut listing);
        }

        if let Some(rendering) = rendering {
            listing.keep_within(rendering);
        }

        let mut outcome = listing.into_outcome(self.replicas(), query, view);
        let answer = &mut outcome.answer;
        answer.peers = peers.scores(&source, &outcome.scored_endpoints);
        answer.peer_states = peers.into_statuses();
        answer.unlisted_blocks = best.as_ref().map(|best| best.unlisted_blocks);
        answer.route_keys = route_keys.into_lists();
        answer.trace = tracer.map(|tracer| tracer.into_trace(prepared));
        describe_prompt(answer, target, prepared, query.include_token_ids);
        Ok(outcome)
    }

    fn key_source<'a>(
        &'a self,
        target: &'a ResolvedModelNames,
        prepared: &'a PreparedPrompt,
    ) -> PromptKeySource<'a> {
        PromptKeySource {
            target,
            prepared,
            cache: &self.key_cache,
            library: self.models().library(),
        }
    }

    /// Tokenises in growing steps until no endpoint holds the last block. Later tokens cannot add
    /// to any match.
    fn tokenize_held_prefix(
        &self,
        target: &ResolvedModelNames,
        queries: &[IndexQuery<'_>],
        plans: &[BlockKeyScheme],
        peers: &PeerLookup,
        tracer: Option<&CacheMissTracer<'_>>,
        prepared: &mut PreparedPrompt,
    ) -> Result<(), ScoreError> {
        // Any engine may have written the next block into a shared tier, and a trace is about all engines.
        let unfiltered: Vec<_>;
        let queries = if self.shared_tiers.is_empty() && tracer.is_none() {
            queries
        } else {
            unfiltered = queries.iter().map(IndexQuery::among_all).collect();
            &unfiltered
        };

        let mut step = NEXT_TOKENS;
        if let PreparedPrompt::Tokens(prompt) = prepared {
            // This only takes the tokens of a cached prefix.
            prompt.tokenize(0)?;
            if prompt.text.ids().is_empty() {
                step = FIRST_TOKENS;
            }
        }
        let block_sizes = plans.iter().map(|plan| plan.space.block_size as usize);
        step = step.max(4 * block_sizes.max().unwrap_or(0));

        while let PreparedPrompt::Tokens(prompt) = prepared
            && !prompt.text.is_complete()
        {
            prompt.tokenize(prompt.text.ids().len() + step)?;
            step *= 2;

            let source = self.key_source(target, prepared);
            if !prepared.is_complete()
                && !lookup::knows_last(queries, plans, &source, tracer)
                && !peers.may_hold_more(&source)
            {
                break;
            }
        }
        Ok(())
    }
}

/// The holders of a publisher that can match a prompt of `model`.
fn holders_of_model(known: &KnownPublisher, model: &str) -> [Option<Holder>; 2] {
    // The model of a publisher that is known only from routes is unknown. Its keys match only if the
    // model is the same.
    if known.is_routed_only() || known.serves(model) {
        [known.holder, known.speculative]
    } else {
        [None, None]
    }
}

/// The ways in which this cluster's endpoints may have keyed the prompt.
fn key_plans(
    view: &IndexReadView,
    target: &ResolvedModelNames,
    prepared: &PreparedPrompt,
    peers: &PeerLookup,
    warnings: &mut Warnings,
) -> Result<Vec<BlockKeyScheme>, ScoreError> {
    let mut spaces = if keys::are_engine_hashes(prepared) {
        // The hashes cover an adapter that the query does not name.
        let directories = view.directories();
        directories
            .spaces(&target.stored)
            .into_iter()
            .cloned()
            .collect()
    } else {
        target.spaces(&view.directories())
    };
    let is_only_at_peers = spaces.is_empty() && peers.can_match();
    if !is_only_at_peers {
        target.warn(&spaces, warnings);
    }

    // Routes can be recorded before the first event.
    if spaces.is_empty() && matches!(prepared, PreparedPrompt::Tokens(_)) {
        spaces.extend(target.configured_space());
    }

    match keys::plans(target, &spaces, prepared) {
        Err(error @ ScoreError::UnknownBlockSize { .. }) if peers.can_match() => {
            warnings.push(format!("only peers are scored: {error}"));
            Ok(Vec::new())
        }
        plans => plans,
    }
}

/// Turns the matches in one store into the answer's endpoint scores.
struct StoreScoreBuilder<'a> {
    scoring: &'a Scoring,
    part: Option<&'a ModelEngineGroup>,
    query: &'a ScoreQuery,
    candidates: &'a CandidateSet<'a>,
    plans: &'a [BlockKeyScheme],
    source: &'a PromptKeySource<'a>,
}

impl StoreScoreBuilder<'_> {
    fn add(
        &self,
        store: &IndexQuery<'_>,
        matches: &[HolderMatch<'_>],
        listing: &mut ScoreListBuilder<'_>,
    ) {
        let directory = store.content.directory();
        let basis = WeightsAndPromptLength {
            weights: &self.scoring.weights.overridden(&self.query.weights),
            prompt_tokens: self.source.prepared.prompt_tokens(),
            keys: self.source.prepared.keys(),
        };
        let mut scored_endpoints = score_matches(&directory, matches, &basis);

        let shared_tiers = &self.scoring.shared_tiers;
        if self.query.include_servable || !shared_tiers.is_empty() {
            // Among several stores, a candidate that none of them knows belongs to none.
            let named = if self.scoring.replicas().are_several() {
                &[][..]
            } else {
                &self.query.candidates
            };
            let tiers = TierLookup {
                query: store,
                directory: &directory,
                source: self.source,
                basis: &basis,
                candidates: self.candidates,
                named,
            };
            for plan in self.plans {
                tiers.add(
                    plan,
                    shared_tiers,
                    self.query.include_servable,
                    &mut scored_endpoints,
                );
            }
        }

        // Endpoints that have stored nothing yet most likely use the block format of all others.
        let spaces = self.plans.iter().map(|plan| &plan.space);
        let gpu_size = keys::gpu_block_size(spaces.clone());
        let on_gpu = spaces.filter(|space| gpu_size.is_none_or(|size| size == space.block_size));
        let common_format = BlockFormat::of_all(on_gpu.map(|space| &**space));
        let model = &self.source.target.stored;
        listing.add(store.content, &directory, scored_endpoints, |known| {
            let space = known.spaces.iter().find(|space| space.model == *model);
            let format = space.map(|space| (&**space).into()).or(common_format);
            let is_covered = known.serves(model)
                && self
                    .part
                    .is_none_or(|part| part.covers(known.name.endpoint.address()));
            is_covered.then(|| ScoredEndpoint::unmatched(known, format))
        });
    }
}

/// Sets the answer's fields about the model and the prompt.
fn describe_prompt(
    answer: &mut ScoreResponse,
    target: &ResolvedModelNames,
    prepared: &PreparedPrompt,
    include_token_ids: bool,
) {
    answer.model.clone_from(&target.model);
    answer.lora = target.lora.as_ref().map(|lora| lora.name.clone());

    answer.prompt_tokens = prepared.prompt_tokens().unwrap_or(0);
    answer.prompt_tokens_estimated = !prepared.is_complete();
    answer.set_prompt_extent(prepared.extent());
    if include_token_ids && let PreparedPrompt::Tokens(prompt) = prepared {
        answer.token_ids = prompt.text.ids().to_vec();
    }
}
