//! Engines asked which tokens a request becomes: where that cannot be computed here,
//! and, of a few requests, whether they agree where it can.

mod client;
mod judge;
mod peers;
mod question;

use std::collections::{BTreeSet, HashMap};
use std::hash::RandomState;
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use prometheus_client::registry::Registry;
use proto_api::{Input, PromptExtent, ScoreQuery};
use proto_model::{CacheSalt, TokenId};
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use serde::{Deserialize, Serialize};
use tokio::sync::Semaphore;
use tokio::time::timeout;

use client::RenderCallError;
use judge::{Difference, Judge};
use peers::{Peer, Peers};
use question::{EngineTokens, RenderRequest};

use crate::scoring::{CandidateSet, Outcome, ScoreError, Scoring, Target, View};

/// Section `scorer.engines` of the configuration: whether engines are asked about prompts.
#[derive(Debug, Clone, PartialEq, Serialize, Deserialize)]
#[serde(default, deny_unknown_fields)]
pub struct EngineSettings {
    /// Whether they are asked about prompts that cannot be computed here.
    pub prompts: bool,
    /// Whether they are asked about pictures, sounds and videos, which costs them
    /// about what preparing the request itself will.
    pub media: bool,
    /// The share of requests, 0 to 1, whose token ids are compared with an engine's.
    pub compared: f64,
    /// The port of engines whose names have none.
    pub port: u16,
    /// A file with the key that engines want (`--api-key`).
    pub key_file: Option<PathBuf>,
}

impl Default for EngineSettings {
    fn default() -> Self {
        Self {
            prompts: false,
            media: false,
            compared: 0.0,
            port: 8000,
            key_file: None,
        }
    }
}

impl EngineSettings {
    fn is_any_asked(&self) -> bool {
        self.prompts || self.media || self.compared > 0.0
    }
}

/// Questions at a time; beyond it nobody is asked.
const IN_FLIGHT: usize = 16;

/// Engines that are asked about one prompt.
const ATTEMPTS: usize = 3;

/// Memory for answers, and how many there is room for from the beginning.
const ANSWERS_BYTES: u64 = 64 << 20;
const ANSWERS: usize = 1024;

/// How often it is looked at which version serves a model.
const LEARNING: Duration = Duration::from_secs(30);

/// Asks engines, and remembers what they said.
#[derive(Debug)]
pub(crate) struct Engines {
    settings: EngineSettings,
    peers: Peers,
    in_flight: Semaphore,
    judge: Judge,
    next: AtomicUsize,
    answers: Cache<u128, Arc<EngineTokens>, Bytes>,
    seeds: [RandomState; 2],
    /// When to look again which version serves a model.
    learning: Mutex<HashMap<String, Instant>>,
}

#[derive(Debug, Clone)]
struct Bytes;

impl Weighter<u128, Arc<EngineTokens>> for Bytes {
    fn weight(&self, _: &u128, tokens: &Arc<EngineTokens>) -> u64 {
        tokens.bytes()
    }
}

impl Engines {
    pub(crate) fn new(settings: EngineSettings) -> Self {
        Self {
            peers: Peers::new(settings.key_file.clone()),
            in_flight: Semaphore::new(IN_FLIGHT),
            judge: Judge::new(settings.compared),
            next: AtomicUsize::new(0),
            answers: Cache::with_weighter(ANSWERS, ANSWERS_BYTES, Bytes),
            seeds: [RandomState::new(), RandomState::new()],
            learning: Mutex::default(),
            settings,
        }
    }

    /// Adds `kvatlas_scorer_engine_comparisons_total`.
    pub(crate) fn register(&self, registry: &mut Registry) {
        self.judge.register(registry);
    }

    /// The last difference between the model's token ids here and at an engine.
    pub(crate) fn difference(&self, model: &str) -> Option<String> {
        self.judge.difference(model)
    }

    /// Whether engines are asked about prompts that cannot be computed here.
    pub(crate) fn know_prompts(&self) -> bool {
        self.settings.prompts
    }

    /// Why an engine could not answer last; `None` since one has.
    pub(crate) fn failure(&self) -> Option<String> {
        self.peers.failure()
    }

    /// Whether engines are asked for what this answer could not tell.
    pub(crate) fn may_know(&self, result: &Result<Outcome, ScoreError>) -> bool {
        match result {
            Ok(outcome) => {
                self.settings.media && outcome.answer.prompt_extent == PromptExtent::UntilMedia
            }
            Err(ScoreError::Prompt(error)) => self.settings.prompts && error.engines_may_know(),
            Err(_) => false,
        }
    }

    /// Whether the token ids of this prompt are to be compared with an engine's.
    pub(crate) fn draws(&self, input: &Input) -> bool {
        let is_body = !matches!(input, Input::Text(_) | Input::Tokens(_) | Input::Keys(_));
        is_body && self.judge.draws()
    }

    /// The same query with the token ids that an engine gives for its prompt, if one
    /// does within `patience`.
    pub(crate) async fn answer(
        scoring: &Arc<Scoring>,
        query: &Arc<ScoreQuery>,
        input: Input,
        patience: Duration,
    ) -> Option<(ScoreQuery, Input)> {
        let (scoring, asked) = (Arc::clone(scoring), Arc::clone(query));
        // On a task of its own: who gives up waiting does not end it.
        let answer = tokio::spawn(async move {
            let asked = EngineQuery::read(&scoring, asked, input).await?;
            Self::learn(&scoring, &asked.served.base);
            let engines = scoring.engines();
            let ask = async {
                engines
                    .ask(&asked)
                    .await
                    .map(|(_, tokens)| tokens)
                    .ok_or(())
            };
            let tokens = engines.answers.get_or_insert_async(&asked.hash, ask);
            Some((tokens.await.ok()?, asked))
        });
        let (tokens, asked) = timeout(patience, answer).await.ok()?.ok()??;
        let query = ScoreQuery {
            model: asked.model,
            salt: asked.salt,
            items: tokens.items.clone(),
            ..(**query).clone()
        };
        Some((query, Input::Tokens(tokens.ids.clone())))
    }

    /// Compares the ids of an answered request with an engine's, while nobody waits.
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
        let (made_for, extent) = (loaded.model.engine(), outcome.answer.prompt_extent);
        let (scoring, query) = (Arc::clone(scoring), Arc::clone(query));
        tokio::spawn(async move {
            let judge = &scoring.engines().judge;
            let Some(_one) = judge.begin() else {
                return;
            };
            let Some(mut asked) = EngineQuery::read(&scoring, query, input).await else {
                return;
            };
            asked.question.require_exact();
            let Some((peer, mut theirs)) = scoring.engines().ask(&asked).await else {
                return judge.count("unanswered");
            };
            if peer.engine.has_version() && !made_for.has_version() {
                // Prompts are about to be made as this version makes them.
                return;
            }
            if extent == PromptExtent::UntilMedia {
                // What follows is known to the engine only.
                Arc::make_mut(&mut theirs).ids.truncate(ours.len());
            }
            let configured = scoring.catalog().find(&asked.served.base);
            let source = configured.and_then(|(model, _)| model.source.as_ref());
            let template = match source.and_then(|source| source.options.chat_template.as_ref()) {
                Some(_) => "models[].chat_template".to_owned(),
                None => loaded.directory.display().to_string(),
            };
            match Difference::first(&ours, &theirs.ids, peer, template) {
                None => judge.count("same"),
                Some(difference) => judge.different(&asked.served.base, difference),
            }
        });
    }

    /// Has a model's prompts made as the version that serves it makes them, which its
    /// engines are asked for while nobody waits.
    pub(crate) fn learn(scoring: &Arc<Scoring>, model: &str) {
        let engines = scoring.engines();
        if !engines.settings.is_any_asked() || !engines.is_to_learn(model) {
            return;
        }
        let (scoring, model) = (Arc::clone(scoring), model.to_owned());
        tokio::spawn(async move {
            let engines = scoring.engines();
            let everybody = ScoreQuery::new(&*model, Input::Tokens(Vec::new()));
            let served = ModelEngines::by(&scoring, &model, &everybody, engines.settings.port)?;
            for engine in served.engines.into_iter().take(ATTEMPTS) {
                if let Some(peer) = engines.peers.meet(engine).await {
                    let library = Arc::clone(scoring.library());
                    let learn = move || library.learn(&model, peer.engine);
                    return tokio::task::spawn_blocking(learn).await.ok()?.ok();
                }
            }
            None
        });
    }

    fn is_to_learn(&self, model: &str) -> bool {
        let now = Instant::now();
        let mut learning = self.learning.lock();
        if learning.get(model).is_some_and(|next| now < *next) {
            return false;
        }
        // As many as there are models.
        learning.insert(model.to_owned(), now + LEARNING);
        true
    }

    /// What one of the engines says that the request becomes.
    async fn ask(&self, asked: &EngineQuery) -> Option<(Peer, Arc<EngineTokens>)> {
        let EngineQuery {
            served, question, ..
        } = asked;
        let _permit = self.in_flight.try_acquire().ok()?;
        let (engines, count) = (&served.engines, served.engines.len());
        let first = self.next.fetch_add(1, Ordering::Relaxed);
        let turns = (0..count).map(|turn| engines[first.wrapping_add(turn) % count]);
        let able = turns.filter(|engine| self.peers.may_answer(*engine, question));
        for engine in able.take(ATTEMPTS) {
            match self.peers.ask(engine, question).await {
                Ok(Some((peer, tokens))) => return Some((peer, Arc::new(tokens))),
                Ok(None) => {}
                // Others would say the same.
                Err(peers::Refused) => break,
            }
        }
        None
    }
}

struct EngineQuery {
    model: String,
    served: ModelEngines,
    question: RenderRequest,
    salt: Option<CacheSalt>,
    hash: u128,
}

impl EngineQuery {
    /// `None` if nobody can be asked. Reads the whole prompt, so on a thread of its own.
    async fn read(scoring: &Arc<Scoring>, query: Arc<ScoreQuery>, input: Input) -> Option<Self> {
        let scoring = Arc::clone(scoring);
        let read = tokio::task::spawn_blocking(move || {
            let Engines {
                settings, seeds, ..
            } = scoring.engines();
            let parsed = scoring.prompts().parse(input.clone()).ok()?;
            let named = match query.model.as_str() {
                "" => parsed.model().unwrap_or_default(),
                model => model,
            };
            let served = ModelEngines::by(&scoring, named, &query, settings.port)?;
            let model = match named {
                "" => served.base.clone(),
                named => named.to_owned(),
            };
            let salt = query.salt.as_ref().or_else(|| parsed.salt()).cloned();
            let adapter = served.adapter.as_deref();
            let question = RenderRequest::of(scoring.prompts(), input, parsed, &model, adapter)?;
            let is_allowed = settings.media || !question.has_media;
            (is_allowed && !served.engines.is_empty()).then(|| Self {
                hash: question.hash(&served, salt.as_ref(), seeds),
                model,
                served,
                question,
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
    /// In the order of their addresses.
    engines: Vec<SocketAddr>,
}

impl ModelEngines {
    /// The engines that serve the model by their events, and that are among the
    /// query's candidates. Those without a port in their name have this one.
    fn by(scoring: &Scoring, model: &str, query: &ScoreQuery, port: u16) -> Option<Self> {
        let view = View::of(scoring.replicas());
        let directories = view.directories();
        let lora = query.lora.as_deref();
        let target = Target::resolve(scoring.catalog(), &directories, model, lora).ok()?;
        let candidates = CandidateSet::new(&query.candidates);
        let known = directories.iter().flat_map(|each| candidates.known(each));
        // Endpoints that only routes tell of have no model.
        let serving = known.filter(|known| known.model() == target.model);
        let peers = &scoring.engines().peers;
        let addresses = serving.filter_map(|known| {
            let address = known.name.endpoint.address();
            let at_port = |ip: IpAddr| SocketAddr::new(ip, port);
            let socket = address.parse::<SocketAddr>();
            let socket = socket.or_else(|_| address.parse().map(at_port));
            if socket.is_err() {
                peers.report(address, &RenderCallError::HostName);
            }
            socket.ok()
        });
        // Each once, whatever ranks it has.
        let engines: BTreeSet<_> = addresses.collect();
        Some(Self {
            base: target.model,
            adapter: target.lora.map(|lora| lora.name),
            engines: engines.into_iter().collect(),
        })
    }
}
