//! What the scorer learns from engines: their models (`follow`) and rules (`renderings`), the tokens
//! of requests that it cannot tokenise itself, and whether its own tokens are right (`agreement`,
//! `comparisons`).

mod adapters;
mod agreement;
mod call;
mod clients;
mod comparisons;
mod follow;
mod hits;
mod probes;
mod probing;
mod render;
mod renderings;
mod served;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::RandomState;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use common_engine::{EngineDescription, EngineKey};
use parking_lot::{Mutex, RwLock};
use prometheus_client::registry::Registry;
use proto_api::{Input, PromptExtent, ScoreQuery};
use proto_model::{CacheSalt, PromptExtras, TokenId};
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use scorer_prompt::Engine;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use adapters::KnownAdapters;
pub use adapters::{AdapterPaths, adapter_paths};
use agreement::Agreement;
pub use call::TokenizeError;
use clients::{EngineClients, IdentifiedEngine};
use comparisons::{Comparisons, Difference, template_of};
use follow::DescribedEngines;
pub(crate) use follow::follow;
pub(crate) use hits::check_hits;
pub use probes::Probe;
use render::{EngineTokens, RenderRequest};
pub(crate) use renderings::Rendering;
use renderings::Renderings;
use served::ServedModels;

use crate::scoring::{CandidateSet, Outcome, ScoreError, Scoring, Target, View};
use crate::settings::EngineSettings;

/// Concurrent requests to engines. Beyond the limit no engine is asked.
const IN_FLIGHT: usize = 16;

/// The most engines that are tried for one prompt.
const ATTEMPTS: usize = 3;

/// The answer cache's memory limit and its initial number of entries.
const CACHE_BYTES: u64 = 64 << 20;
const CACHE_ENTRIES: usize = 1024;

/// How often the engine version that serves a model is checked.
const VERSION_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// Asks engines for token ids and caches their answers.
#[derive(Debug)]
pub(crate) struct Engines {
    settings: EngineSettings,
    key: EngineKey,
    described: Mutex<DescribedEngines>,
    served: RwLock<Arc<ServedModels>>,
    adapters: RwLock<KnownAdapters>,
    pub(crate) agreement: Agreement,
    clients: EngineClients,
    in_flight: Semaphore,
    comparisons: Comparisons,
    /// Counts requests to engines, for the round-robin.
    next: AtomicUsize,
    answers: Cache<u128, Arc<EngineTokens>, ByteWeighter>,
    seeds: [RandomState; 2],
    /// When each model's engine version is checked next.
    version_checks: Mutex<BTreeMap<String, Instant>>,
}

#[derive(Debug, Clone)]
struct ByteWeighter;

impl Weighter<u128, Arc<EngineTokens>> for ByteWeighter {
    fn weight(&self, _: &u128, tokens: &Arc<EngineTokens>) -> u64 {
        tokens.bytes()
    }
}

impl Engines {
    pub(crate) fn new(settings: EngineSettings) -> Self {
        let key = EngineKey::from_file("scorer.engines.key_file", settings.key_file.clone());
        Self {
            clients: EngineClients::new(key.clone()),
            key,
            described: Mutex::default(),
            served: RwLock::default(),
            adapters: RwLock::default(),
            agreement: Agreement::default(),
            in_flight: Semaphore::new(IN_FLIGHT),
            comparisons: Comparisons::new(settings.compared),
            next: AtomicUsize::new(0),
            answers: Cache::with_weighter(CACHE_ENTRIES, CACHE_BYTES, ByteWeighter),
            seeds: [RandomState::new(), RandomState::new()],
            version_checks: Mutex::default(),
            settings,
        }
    }

    /// Adds `kvatlas_scorer_engine_comparisons_total`.
    pub(crate) fn register(&self, registry: &mut Registry) {
        self.comparisons.register(registry);
    }

    /// The last difference between the model's token ids here and at an engine.
    pub(crate) fn difference(&self, model: &str) -> Option<String> {
        let sampled = || self.comparisons.difference(model);
        self.agreement.finding(model).or_else(sampled)
    }

    /// Empty while no pool is described.
    pub(crate) fn served(&self) -> Arc<ServedModels> {
        Arc::clone(&self.served.read())
    }

    /// Whether any model has several renderings.
    pub(crate) fn are_mixed(&self) -> bool {
        self.served.read().is_mixed
    }

    /// Empty for a model that no engine lists.
    pub(crate) fn renderings(&self, model: &str) -> Arc<Renderings> {
        let served = self.served.read();
        served
            .find(model)
            .map_or_else(Arc::default, |(_, base, _)| Arc::clone(&base.renderings))
    }

    /// An address that another process has named gets the key only if the operator lets this scorer
    /// send prompts to such addresses.
    fn key_for(&self, engine: &EngineDescription) -> EngineKey {
        let described = self.described.lock();
        let is_own = described
            .own
            .iter()
            .any(|own| own.location == engine.location);
        if is_own || self.settings.is_enabled() {
            self.key.clone()
        } else {
            EngineKey::None
        }
    }

    /// Whether engines are asked about prompts that the scorer cannot tokenise.
    pub(crate) fn asks_about_prompts(&self) -> bool {
        self.settings.prompts
    }

    /// Why the last request to an engine failed; `None` if an engine has answered since.
    pub(crate) fn failure(&self) -> Option<String> {
        self.clients.failure()
    }

    /// Whether an engine should be asked, because the scorer's own result is incomplete or an
    /// error.
    pub(crate) fn may_know(&self, result: &Result<Outcome, ScoreError>) -> bool {
        match result {
            Ok(outcome) => {
                self.settings.media && outcome.answer.prompt_extent() == PromptExtent::UntilMedia
            }
            Err(ScoreError::Prompt(error)) => self.settings.prompts && error.engines_may_know(),
            Err(_) => false,
        }
    }

    /// Whether this prompt is sampled for a comparison with an engine's token ids.
    pub(crate) fn samples(&self, input: &Input) -> bool {
        let is_body = !matches!(input, Input::Text(_) | Input::Tokens(_) | Input::Keys(_));
        is_body && self.comparisons.sample()
    }

    /// The same query with an engine's token ids as its input. `None` if no engine answers within
    /// `max_wait`.
    pub(crate) async fn tokenize(
        scoring: &Arc<Scoring>,
        query: &Arc<ScoreQuery>,
        rendering: Option<Rendering>,
        input: Input,
        max_wait: Duration,
    ) -> Option<(ScoreQuery, Input)> {
        let scoring = Arc::clone(scoring);
        let original = Arc::clone(query);
        // A separate task, so that the answer is cached even if the caller times out.
        let answer = tokio::spawn(async move {
            let engine_query = EngineQuery::read(&scoring, original, rendering, input).await?;
            Self::learn_version(&scoring, &engine_query.served.base);
            let tokens = scoring.engines().cached_or_ask(&engine_query).await?;
            Some((tokens, engine_query))
        });
        let (tokens, engine_query) = timeout(max_wait, answer).await.ok()?.ok()??;

        let query = ScoreQuery {
            model: engine_query.model,
            extras: PromptExtras {
                lora: query.extras.lora.clone(),
                items: tokens.items.clone(),
                salt: engine_query.salt,
            },
            ..(**query).clone()
        };
        Some((query, Input::Tokens(tokens.ids.clone())))
    }

    /// Compares the token ids of an answered request with an engine's, in the background.
    pub(crate) fn compare(
        scoring: &Arc<Scoring>,
        query: &Arc<ScoreQuery>,
        rendering: Option<Rendering>,
        input: Input,
        outcome: &Outcome,
        ours: Vec<TokenId>,
    ) {
        let Some(Ok(loaded)) = scoring.library().known(&outcome.answer.model) else {
            return;
        };
        let rendered_as = scoring.rules_for(&outcome.answer.model, rendering.as_ref());
        let extent = outcome.answer.prompt_extent();
        let scoring = Arc::clone(scoring);
        let query = Arc::clone(query);

        tokio::spawn(async move {
            let comparisons = &scoring.engines().comparisons;
            let Some(_permit) = comparisons.try_begin() else {
                return;
            };
            let Some(mut engine_query) = EngineQuery::read(&scoring, query, rendering, input).await
            else {
                return;
            };

            engine_query.request.require_exact();
            let Some((identified, mut theirs)) = scoring.engines().ask(&engine_query).await else {
                return comparisons.count("unanswered");
            };
            if identified.version.has_version() && !rendered_as.has_version() {
                // The scorer is about to switch to this version's rendering rules.
                return;
            }
            if extent == PromptExtent::UntilMedia {
                // Only the engine knows the tokens from the first media item on.
                Arc::make_mut(&mut theirs).ids.truncate(ours.len());
            }

            let model = &engine_query.served.base;
            let template = template_of(&scoring, model, &loaded);
            match Difference::first(&ours, &theirs.ids, identified, template) {
                None => comparisons.count("same"),
                Some(difference) => comparisons.record_difference(model, difference),
            }
        });
    }

    /// Finds out in the background which engine version serves the model, so that the library
    /// renders the model's prompts as that version does.
    pub(crate) fn learn_version(scoring: &Arc<Scoring>, model: &str) {
        let engines = scoring.engines();
        // The versions of a pool's engines are known from their descriptions.
        if !engines.settings.is_enabled() || engines.served().find(model).is_some() {
            return;
        }
        if engines.is_version_check_due(model) {
            tokio::spawn(check_version(Arc::clone(scoring), model.to_owned()));
        }
    }

    fn is_version_check_due(&self, model: &str) -> bool {
        let now = Instant::now();
        let mut version_checks = self.version_checks.lock();
        if version_checks.get(model).is_some_and(|next| now < *next) {
            return false;
        }
        *agreement::entry(&mut version_checks, model, || now) = now + VERSION_CHECK_INTERVAL;
        true
    }

    /// Concurrent calls for the same prompt share one request to an engine.
    async fn cached_or_ask(&self, engine_query: &EngineQuery) -> Option<Arc<EngineTokens>> {
        let ask = async {
            let answer = self.ask(engine_query).await;
            answer.map(|(_, tokens)| tokens).ok_or(())
        };
        let tokens = self.answers.get_or_insert_async(&engine_query.hash, ask);
        tokens.await.ok()
    }

    /// Tries the model's engines round-robin until one returns the request's tokens.
    async fn ask(
        &self,
        engine_query: &EngineQuery,
    ) -> Option<(IdentifiedEngine, Arc<EngineTokens>)> {
        let _permit = self.in_flight.try_acquire().ok()?;
        let request = &engine_query.request;
        let addresses = &engine_query.served.engines;

        let first = self.next.fetch_add(1, Ordering::Relaxed);
        let usable = (0..addresses.len())
            .map(|step| addresses[first.wrapping_add(step) % addresses.len()])
            .filter(|address| self.clients.may_answer(*address, request));

        for address in usable.take(ATTEMPTS) {
            match self.clients.ask(address, request).await {
                Ok(Some((engine, tokens))) => return Some((engine, Arc::new(tokens))),
                Ok(None) => {}
                // Other engines would refuse the request too.
                Err(clients::Refused) => break,
            }
        }
        None
    }
}

/// Gives the library the version of the first of the model's engines that tells it.
async fn check_version(scoring: Arc<Scoring>, model: String) {
    let all_endpoints = ScoreQuery::new(&*model, Input::Tokens(Vec::new()));
    let Some(served) = ModelEngines::find(&scoring, &model, &all_endpoints, None) else {
        return;
    };

    for address in served.engines.into_iter().take(ATTEMPTS) {
        if let Some(engine) = scoring.engines().clients.identify(address).await {
            let library = scoring.library();
            let rules = engine
                .version
                .unless_configured(library.configured_engine(&model));
            library.describe(&model, None, Some(rules));
            return;
        }
    }
}

/// A prompt as it is sent to engines, and the engines that can be asked.
struct EngineQuery {
    model: String,
    served: ModelEngines,
    request: RenderRequest,
    salt: Option<CacheSalt>,
    hash: u128,
}

impl EngineQuery {
    /// `None` if no engine can be asked. Runs on a blocking thread, because it parses the whole
    /// prompt.
    async fn read(
        scoring: &Arc<Scoring>,
        query: Arc<ScoreQuery>,
        rendering: Option<Rendering>,
        input: Input,
    ) -> Option<Self> {
        let scoring = Arc::clone(scoring);
        let read = move || Self::read_blocking(&scoring, &query, rendering.as_ref(), input);
        spawn_blocking(read).await.ok()?
    }

    fn read_blocking(
        scoring: &Scoring,
        query: &ScoreQuery,
        rendering: Option<&Rendering>,
        input: Input,
    ) -> Option<Self> {
        let prompts = scoring.prompts();
        let parsed = prompts.parse(input.clone(), &Default::default()).ok()?;
        let named = match query.model.as_str() {
            "" => parsed.model().unwrap_or_default(),
            model => model,
        };
        let served = ModelEngines::find(scoring, named, query, rendering)?;
        let model = match named {
            "" => served.base.clone(),
            named => named.to_owned(),
        };
        let salt = query
            .extras
            .salt
            .as_ref()
            .or_else(|| parsed.salt())
            .cloned();

        let engines = scoring.engines();
        let request = RenderRequest::of(prompts, input, parsed, &model, served.adapter.as_deref())?;
        if served.engines.is_empty() || (request.has_media && !engines.settings.media) {
            return None;
        }

        Some(Self {
            hash: request.hash(&served, salt.as_ref(), &engines.seeds),
            model,
            served,
            request,
            salt,
        })
    }
}

#[derive(Debug)]
struct ModelEngines {
    base: String,
    adapter: Option<String>,
    /// Set if the model has several renderings.
    rules: Option<Engine>,
    /// Sorted by address.
    engines: Vec<SocketAddr>,
}

impl ModelEngines {
    /// The query's candidates whose events name this model, within `rendering`.
    fn find(
        scoring: &Scoring,
        model: &str,
        query: &ScoreQuery,
        rendering: Option<&Rendering>,
    ) -> Option<Self> {
        let view = View::of(scoring.replicas());
        let directories = view.directories();
        let lora = query.extras.lora_name();
        let target = Target::resolve(scoring, &directories, model, lora).ok()?;

        // An engine with several ranks is listed once.
        let mut engines = BTreeSet::new();
        let candidates = CandidateSet::new(&query.candidates);
        for known in directories
            .iter()
            .flat_map(|directory| candidates.known(directory))
        {
            // Endpoints that are known only from routes have no model.
            if known.model() != target.model {
                continue;
            }
            let address = known.name.endpoint.address();
            if rendering.is_some_and(|rendering| !rendering.covers(address)) {
                continue;
            }
            match socket_address(address, scoring.engines().settings.port) {
                Some(socket) => _ = engines.insert(socket),
                None => scoring
                    .engines()
                    .clients
                    .report(address, &TokenizeError::HostName),
            }
        }

        Some(Self {
            base: target.model,
            adapter: target.lora.map(|lora| lora.name),
            rules: rendering.map(|rendering| rendering.rules),
            engines: engines.into_iter().collect(),
        })
    }
}

/// `None` for a host name.
fn socket_address(address: &str, default_port: u16) -> Option<SocketAddr> {
    if let Ok(ip) = address.parse::<IpAddr>() {
        return Some(SocketAddr::new(ip, default_port));
    }
    address.parse().ok()
}
