//! What the scorer learns from engines: their models and rules (`follow`), the tokens of requests
//! that it cannot tokenise itself, and whether its own tokens are right (`agreement`, `judge`).

mod agreement;
mod call;
mod follow;
mod hits;
mod judge;
mod peers;
mod probes;
mod render;
mod served;

use std::collections::{BTreeMap, BTreeSet};
use std::hash::RandomState;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use common_engine::EngineKey;
use parking_lot::{Mutex, RwLock};
use prometheus_client::registry::Registry;
use proto_api::{Input, PromptExtent, ScoreQuery};
use proto_model::{CacheSalt, PromptExtras, TokenId};
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use tokio::sync::Semaphore;
use tokio::time::timeout;

use agreement::Agreement;
pub use call::TokenizeError;
pub(crate) use follow::follow;
pub(crate) use hits::check_hits;
use judge::{Comparisons, Difference, template_of};
use peers::{Peer, Peers};
pub use probes::Probe;
use render::{EngineTokens, RenderRequest};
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
    served: RwLock<Arc<ServedModels>>,
    pub(crate) agreement: Agreement,
    peers: Peers,
    in_flight: Semaphore,
    comparisons: Comparisons,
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
            peers: Peers::new(key.clone()),
            key,
            served: RwLock::default(),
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

    /// Empty in a process without a pool.
    pub(crate) fn served(&self) -> Arc<ServedModels> {
        Arc::clone(&self.served.read())
    }

    /// Whether engines are asked about prompts that the scorer cannot tokenise.
    pub(crate) fn asks_about_prompts(&self) -> bool {
        self.settings.prompts
    }

    /// Why the last request to an engine failed; `None` if an engine has answered since.
    pub(crate) fn failure(&self) -> Option<String> {
        self.peers.failure()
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
    pub(crate) fn draws(&self, input: &Input) -> bool {
        let is_body = !matches!(input, Input::Text(_) | Input::Tokens(_) | Input::Keys(_));
        is_body && self.comparisons.sample()
    }

    /// The same query with an engine's token ids as its input. `None` if no engine answers within
    /// `patience`.
    pub(crate) async fn answer(
        scoring: &Arc<Scoring>,
        query: &Arc<ScoreQuery>,
        input: Input,
        patience: Duration,
    ) -> Option<(ScoreQuery, Input)> {
        let (scoring, original) = (Arc::clone(scoring), Arc::clone(query));
        // A separate task, so that the answer is cached even if the caller times out.
        let answer = tokio::spawn(async move {
            let engine_query = EngineQuery::read(&scoring, original, input).await?;
            Self::learn(&scoring, &engine_query.served.base);
            let engines = scoring.engines();
            let ask = async { Ok::<_, ()>(engines.ask(&engine_query).await.ok_or(())?.1) };
            let tokens = engines.answers.get_or_insert_async(&engine_query.hash, ask);
            Some((tokens.await.ok()?, engine_query))
        });
        let (tokens, engine_query) = timeout(patience, answer).await.ok()?.ok()??;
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
        input: Input,
        outcome: &Outcome,
        ours: Vec<TokenId>,
    ) {
        let Some(Ok(loaded)) = scoring.library().known(&outcome.answer.model) else {
            return;
        };
        let (made_for, extent) = (loaded.model.engine(), outcome.answer.prompt_extent());
        let (scoring, query) = (Arc::clone(scoring), Arc::clone(query));
        tokio::spawn(async move {
            let comparisons = &scoring.engines().comparisons;
            let Some(_permit) = comparisons.try_begin() else {
                return;
            };
            let Some(mut engine_query) = EngineQuery::read(&scoring, query, input).await else {
                return;
            };
            engine_query.request.require_exact();
            let Some((peer, mut theirs)) = scoring.engines().ask(&engine_query).await else {
                return comparisons.count("unanswered");
            };
            if peer.engine.has_version() && !made_for.has_version() {
                // The scorer is about to switch to this version's rendering rules.
                return;
            }
            if extent == PromptExtent::UntilMedia {
                // Only the engine knows the tokens from the first media item on.
                Arc::make_mut(&mut theirs).ids.truncate(ours.len());
            }
            let model = &engine_query.served.base;
            let template = template_of(&scoring, model, &loaded);
            match Difference::first(&ours, &theirs.ids, peer, template) {
                None => comparisons.count("same"),
                Some(difference) => comparisons.record_difference(model, difference),
            }
        });
    }

    /// Finds out in the background which engine version serves the model, so that the library
    /// renders the model's prompts as that version does.
    pub(crate) fn learn(scoring: &Arc<Scoring>, model: &str) {
        let engines = scoring.engines();
        let is_unknown = || engines.served().find(model).is_none();
        if !(engines.settings.is_enabled() && is_unknown() && engines.is_version_check_due(model)) {
            return;
        }
        let (scoring, model) = (Arc::clone(scoring), model.to_owned());
        tokio::spawn(async move {
            let engines = scoring.engines();
            let all_endpoints = ScoreQuery::new(&*model, Input::Tokens(Vec::new()));
            let served =
                ModelEngines::find(&scoring, &model, &all_endpoints, engines.settings.port)?;
            for engine in served.engines.into_iter().take(ATTEMPTS) {
                if let Some(peer) = engines.peers.identify(engine).await {
                    let library = Arc::clone(scoring.library());
                    let learn = move || library.set_engine(&model, peer.engine);
                    return tokio::task::spawn_blocking(learn).await.ok()?.ok();
                }
            }
            None
        });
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

    /// Tries the model's engines round-robin until one returns the request's tokens.
    async fn ask(&self, engine_query: &EngineQuery) -> Option<(Peer, Arc<EngineTokens>)> {
        let EngineQuery {
            served, request, ..
        } = engine_query;
        let _permit = self.in_flight.try_acquire().ok()?;
        let (engines, count) = (&served.engines, served.engines.len());
        let first = self.next.fetch_add(1, Ordering::Relaxed);
        let rotated = (0..count).map(|step| engines[first.wrapping_add(step) % count]);
        let usable = rotated.filter(|engine| self.peers.may_answer(*engine, request));
        for engine in usable.take(ATTEMPTS) {
            match self.peers.ask(engine, request).await {
                Ok(Some((peer, tokens))) => return Some((peer, Arc::new(tokens))),
                Ok(None) => {}
                // Other engines would refuse the request too.
                Err(peers::Refused) => break,
            }
        }
        None
    }
}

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
    async fn read(scoring: &Arc<Scoring>, query: Arc<ScoreQuery>, input: Input) -> Option<Self> {
        let scoring = Arc::clone(scoring);
        let read = tokio::task::spawn_blocking(move || {
            let (settings, seeds) = (&scoring.engines().settings, &scoring.engines().seeds);
            let parsed = scoring
                .prompts()
                .parse(input.clone(), &Default::default())
                .ok()?;
            let named = match query.model.as_str() {
                "" => parsed.model().unwrap_or_default(),
                model => model,
            };
            let served = ModelEngines::find(&scoring, named, &query, settings.port)?;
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
            let adapter = served.adapter.as_deref();
            let request = RenderRequest::of(scoring.prompts(), input, parsed, &model, adapter)?;
            let is_allowed = settings.media || !request.has_media;
            (is_allowed && !served.engines.is_empty()).then(|| Self {
                hash: request.hash(&served, salt.as_ref(), seeds),
                model,
                served,
                request,
                salt,
            })
        });
        read.await.ok()?
    }
}

#[derive(Debug)]
struct ModelEngines {
    base: String,
    adapter: Option<String>,
    /// Sorted by address.
    engines: Vec<SocketAddr>,
}

impl ModelEngines {
    /// The query's candidates whose events name this model. `port` is used for addresses without
    /// one.
    fn find(scoring: &Scoring, model: &str, query: &ScoreQuery, port: u16) -> Option<Self> {
        let view = View::of(scoring.replicas());
        let directories = view.directories();
        let lora = query.extras.lora_name();
        let target = Target::resolve(scoring, &directories, model, lora).ok()?;
        let candidates = CandidateSet::new(&query.candidates);
        let known = directories.iter().flat_map(|each| candidates.known(each));
        // Endpoints that are known only from routes have no model.
        let serving = known.filter(|known| known.model() == target.model);
        let peers = &scoring.engines().peers;
        let addresses = serving.filter_map(|known| {
            let address = known.name.endpoint.address();
            let at_port = |ip: IpAddr| SocketAddr::new(ip, port);
            let socket = address.parse::<SocketAddr>();
            let socket = socket.or_else(|_| address.parse().map(at_port));
            if socket.is_err() {
                peers.report(address, &TokenizeError::HostName);
            }
            socket.ok()
        });
        // An engine with several ranks is listed once.
        let engines: BTreeSet<_> = addresses.collect();
        Some(Self {
            base: target.model,
            adapter: target.lora.map(|lora| lora.name),
            engines: engines.into_iter().collect(),
        })
    }
}
