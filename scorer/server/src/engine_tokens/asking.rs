//! Gets a prompt's tokens from an engine, within a budget and a deadline.
//!
//! ```text
//!  need ─ select engines ─ permit ─ read the body ─ cache, or engines ─┬─ in time: the query
//!                                                                      └─ late: learning
//! ```
//! A prompt whose tokens are expected late is not sent, unless a cache is being learned.

use std::hash::RandomState;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use common_server::metrics::Counters;
use parking_lot::MappedRwLockWriteGuard;
use proto_api::{Input, PromptExtent, ScoreQuery};
use proto_model::{CacheSalt, LearningPhase, Lora, PromptExtras};
use quick_cache::Weighter;
use quick_cache::sync::Cache;
use scorer_prompt::Budget;
use tokio::sync::{Semaphore, oneshot};
use tokio::task::spawn_blocking;
use tokio::time::{Instant, timeout_at};

use super::budget::TokenizeBudget;
use super::publishers::PublisherVersions;
use super::selection::EngineSelection;
use crate::engines::{
    EngineAnswers, EngineTokens, Engines, PromptSizeClass, RenderRequest, Rendering, RenderingId,
    RequestHash, TokenizeClient, TokenizeError, TokenizeFailure,
};
use crate::error::ScoreError;
use crate::inbox::{ResolvedPrompt, ScoredPromptInbox, SeenPrompt};
use crate::models::PreparedPrompt;
use crate::resolve::{ResolvedModelNames, ScoringContext, model_in_body};
use crate::scoring::UnencodedScoreResponse;
use crate::view::IndexReadView;

/// The answer cache's memory limit and its initial number of entries.
const CACHE_BYTES: u64 = 64 << 20;
const CACHE_ENTRIES: usize = 1024;

/// Larger bodies are converted for the engines one at a time, because each may take 50 times its size.
const LARGE_BODY_BYTES: usize = 256 << 10;

/// Why an engine is asked.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum EngineTokenizeReason {
    /// The scorer has no tokens of the prompt, or probes have found its tokens wrong.
    Prompt,
    Multimodal,
    Comparison,
}

impl EngineTokenizeReason {
    /// `None` if the scorer's own `result` for an input of this `api` stands.
    pub(crate) fn of(
        engines: &Engines,
        query: &ScoreQuery,
        rendering: Option<&Rendering>,
        api: &str,
        result: &Result<UnencodedScoreResponse, ScoreError>,
    ) -> Option<Self> {
        if query.estimation.is_some() {
            return None;
        }

        let is_needed = match result {
            Ok(outcome) if outcome.answer.prompt_extent() == PromptExtent::UntilMedia => {
                return engines.settings.media.then_some(Self::Multimodal);
            }
            Ok(outcome) => engines
                .template(&outcome.answer.model, rendering)
                .differs_for(api),
            Err(ScoreError::Prompt(error)) => error.engines_may_know(),
            // Engines may list the model. It has no events, so its tokens add nothing to an estimate.
            Err(ScoreError::UnknownModel { .. }) => !query.has_estimates(),
            Err(_) => false,
        };
        (is_needed && engines.settings.asks_about_prompts()).then_some(Self::Prompt)
    }
}

/// What all prompts that are sent to engines share.
#[derive(Debug)]
pub(crate) struct EngineTokenizer {
    context: Arc<ScoringContext>,
    /// Gets the tokens that come too late for their query.
    inbox: Arc<ScoredPromptInbox>,
    publishers: Arc<PublisherVersions>,
    /// Counts the prompts, for the round-robin.
    rotation: AtomicUsize,
    cache: Cache<RequestHash, Arc<EngineTokens>, ByteWeighter>,
    seeds: [RandomState; 2],
    /// See [`LARGE_BODY_BYTES`].
    large_body: Arc<Semaphore>,
    results: Counters<1>,
}

#[derive(Debug, Clone)]
struct ByteWeighter;

impl Weighter<RequestHash, Arc<EngineTokens>> for ByteWeighter {
    fn weight(&self, _: &RequestHash, tokens: &Arc<EngineTokens>) -> u64 {
        tokens.bytes()
    }
}

impl EngineTokenizer {
    pub(crate) fn new(
        context: Arc<ScoringContext>,
        inbox: Arc<ScoredPromptInbox>,
        results: Counters<1>,
    ) -> Self {
        Self {
            publishers: Arc::new(PublisherVersions::new(Arc::clone(&context.engines))),
            context,
            inbox,
            rotation: AtomicUsize::new(0),
            cache: Cache::with_weighter(CACHE_ENTRIES, CACHE_BYTES, ByteWeighter),
            seeds: [RandomState::new(), RandomState::new()],
            large_body: Arc::new(Semaphore::new(1)),
            results,
        }
    }

    pub(super) fn engines(&self) -> &Arc<Engines> {
        &self.context.engines
    }

    /// See [`PublisherVersions::learn_version`].
    pub(crate) fn learn_version(&self, model: &str) {
        self.publishers.learn_version(model);
    }

    fn count(&self, result: &'static str) {
        self.results.get_or_create(&[("result", result)]).inc();
    }
}

/// A query, and the engines that can be asked for its tokens.
pub(crate) struct EngineTokenizeJob {
    tokenizer: Arc<EngineTokenizer>,
    query: Arc<ScoreQuery>,
    rendering: Option<Rendering>,
    rendering_id: RenderingId,
    need: EngineTokenizeReason,
    target: ResolvedModelNames,
    /// Never empty.
    clients: Vec<Arc<TokenizeClient>>,
}

/// A prompt as it is sent to engines, and the other inputs of its block keys.
pub(super) struct EnginePrompt {
    request: RenderRequest,
    lora: Option<Lora>,
    salt: Option<CacheSalt>,
    hash: RequestHash,
    class: PromptSizeClass,
}

enum NoTokensReason {
    Failed,
    /// No engine was asked, because the tokens would have come too late.
    Skipped,
}

impl EngineTokenizeJob {
    /// `None` if no engine can be asked.
    pub(crate) fn new(
        tokenizer: &Arc<EngineTokenizer>,
        query: &Arc<ScoreQuery>,
        rendering: Option<&Rendering>,
        input: &Input,
        need: EngineTokenizeReason,
    ) -> Option<Arc<Self>> {
        let engines = tokenizer.engines();
        let target = target_of(&tokenizer.context, query, rendering, input)?;
        let model = &target.model;
        let rendering_id = engines.rendering_for(model, rendering);

        let selection = EngineSelection {
            engines,
            rotation: tokenizer.rotation.fetch_add(1, Ordering::Relaxed),
            target: &target,
            query,
            rendering,
            includes_publishers: need != EngineTokenizeReason::Prompt
                || engines.settings.prompts == Some(true),
        };
        let clients = selection.clients().unwrap_or_else(|error| {
            let failure = TokenizeFailure::of_query(&error);
            engines
                .agreement
                .answers(model, rendering_id)
                .note(model, Err(failure));
            Vec::new()
        });
        if clients.is_empty() {
            return None;
        }

        Some(Arc::new(Self {
            tokenizer: Arc::clone(tokenizer),
            query: Arc::clone(query),
            rendering: rendering.cloned(),
            rendering_id,
            need,
            target,
            clients,
        }))
    }

    /// The prompt with an engine's token ids. `None` if no engine gives them within `max_wait`.
    pub(crate) async fn tokenize(
        self: Arc<Self>,
        input: Input,
        budget: &TokenizeBudget,
        max_wait: Duration,
    ) -> Option<ResolvedPrompt> {
        let deadline = Instant::now() + max_wait;
        let tokenizer = &self.tokenizer;
        tokenizer.learn_version(&self.target.model);

        let Some(_waiting) = budget.admit_waiting(&self.target.model) else {
            self.note_busy();
            return None;
        };
        let Ok(permits) = timeout_at(deadline, budget.prompts.acquire(&self.target.model)).await
        else {
            self.note_busy();
            return None;
        };

        // A separate task, so that a late answer is still cached and still links blocks.
        let (sender, receiver) = oneshot::channel();
        let this = Arc::clone(&self);
        tokio::spawn(async move {
            let _permits = permits;
            let fetched = this.fetch(input, deadline).await;
            if let Err(Ok(late)) = sender.send(fetched) {
                this.tokenizer.inbox.push(SeenPrompt::Read(late));
            }
        });

        let Ok(received) = timeout_at(deadline, receiver).await else {
            tokenizer.count("late");
            return None;
        };
        let answer = received.unwrap_or(Err(NoTokensReason::Failed));
        tokenizer.count(match &answer {
            Ok(_) => "answered",
            Err(NoTokensReason::Failed) => "failed",
            Err(NoTokensReason::Skipped) => "skipped",
        });
        answer.ok()
    }

    fn note_busy(&self) {
        self.tokenizer.count("busy");

        let failure = TokenizeFailure::of_query(&TokenizeError::Busy);
        self.answers().note(&self.target.model, Err(failure));
    }

    /// Concurrent calls for the same prompt share one request to an engine.
    async fn fetch(
        self: &Arc<Self>,
        input: Input,
        deadline: Instant,
    ) -> Result<ResolvedPrompt, NoTokensReason> {
        let prompt = self.read(input).await.ok_or(NoTokensReason::Failed)?;

        let ask = async {
            self.admit(&prompt, deadline)?;
            let answer = self.ask(&prompt, deadline).await;
            answer
                .map(|(_, tokens)| Arc::new(tokens))
                .ok_or(NoTokensReason::Failed)
        };
        let cache = &self.tokenizer.cache;
        let tokens = cache.get_or_insert_async(&prompt.hash, ask).await?;

        let extras = PromptExtras {
            lora: prompt.lora.clone(),
            items: tokens.items.clone(),
            salt: prompt.salt,
        };
        let prepared =
            PreparedPrompt::of_engine(tokens.ids.clone(), extras, prompt.request.reuse_limit);
        Ok(ResolvedPrompt {
            target: ResolvedModelNames {
                lora: prompt.lora,
                ..self.target.clone()
            },
            prepared: prepared.map_err(|_| NoTokensReason::Failed)?,
        })
    }

    /// Spares the engines a prompt whose tokens nobody would use.
    fn admit(&self, prompt: &EnginePrompt, deadline: Instant) -> Result<(), NoTokensReason> {
        let admitted = self.answers().latency.admit(prompt.class, deadline);
        let Err(expected) = admitted else {
            return Ok(());
        };
        if self.may_link_blocks() {
            return Ok(());
        }

        self.note(Err(TokenizeFailure::of_query(
            &TokenizeError::ExpectedLate(expected),
        )));
        Err(NoTokensReason::Skipped)
    }

    /// Whether an engine of the model has missed events and open questions, which late tokens answer too.
    fn may_link_blocks(&self) -> bool {
        self.tokenizer.context.replicas.iter().any(|replica| {
            let content = replica.content();
            let directory = content.directory();

            directory.publishers().any(|known| {
                known
                    .learning
                    .is_some_and(|learning| learning.phase != LearningPhase::Done)
                    && known.serves(&self.target.stored)
                    && content.questions().count_of(known.slot) > 0
            })
        })
    }

    fn note(&self, answer: Result<(), TokenizeFailure>) {
        // Only answers in the scorer's place show that a model is left to its engines.
        if self.need == EngineTokenizeReason::Prompt {
            self.answers().note(&self.target.model, answer);
        } else if let Err(failure) = answer {
            self.answers().log(&self.target.model, &failure);
        }
    }

    /// Holds the lock of all models.
    fn answers(&self) -> MappedRwLockWriteGuard<'_, EngineAnswers> {
        let agreement = &self.tokenizer.engines().agreement;
        agreement.answers(&self.target.model, self.rendering_id)
    }

    /// `None` for a prompt that engines are not asked about.
    pub(super) async fn read(self: &Arc<Self>, input: Input) -> Option<EnginePrompt> {
        let permit = match input.text_bytes() {
            Some(bytes) if bytes > LARGE_BODY_BYTES => {
                let permits = Arc::clone(&self.tokenizer.large_body);
                Some(permits.acquire_owned().await.ok()?)
            }
            _ => None,
        };

        let this = Arc::clone(self);
        let read = move || {
            let _permit = permit;
            this.read_blocking(input)
        };
        spawn_blocking(read).await.ok()?
    }

    fn read_blocking(&self, input: Input) -> Option<EnginePrompt> {
        let engines = self.tokenizer.engines();
        let prompts = engines.models.prompts();
        let api = input.kind();
        let bytes = input.text_bytes().unwrap_or(0);
        let parsed = prompts
            .parse(input.clone(), &Default::default(), &Budget::Unlimited)
            .ok()?;

        let selects_adapter = !matches!(input, Input::Responses(_));
        let rendering = self.rendering.as_ref();
        let target = ResolvedModelNames::of_query(
            &self.tokenizer.context,
            &self.query,
            rendering,
            &parsed,
            selects_adapter,
        );
        let lora = target.map_or_else(|_| self.target.lora.clone(), |target| target.lora);
        let salt = self
            .query
            .extras
            .salt
            .as_ref()
            .or_else(|| parsed.salt())
            .cloned();

        let served = engines.served();
        let listed_name = served.find(&self.target.model).and_then(|(_, base, _)| {
            // The engines may differ in their other names.
            let queried = base.names.iter().find(|name| **name == self.target.queried);
            queried.or_else(|| base.names.first())
        });
        let name = match (listed_name, self.query.model.as_str()) {
            (Some(listed), _) => listed.clone(),
            (None, "") => parsed.model().unwrap_or(&self.target.model).to_owned(),
            (None, named) => named.to_owned(),
        };

        let RenderingId { rules, template } = self.rendering_id;
        let adapter = lora.as_ref().map(|lora| lora.name.as_str());
        let mut request = RenderRequest::of(prompts, rules, input, parsed, &name, adapter)?;
        if request.is_multimodal && !engines.settings.media {
            return None;
        }
        if self.need == EngineTokenizeReason::Comparison || template.has_other_conversion(api) {
            request.require_exact();
        }
        if template.differs_for(api) {
            request.require_tool_field_order();
        }

        // Without a pool, the rules change when the same engines tell their version.
        let scope = (
            &self.target.model,
            listed_name.map(|_| self.rendering_id),
            salt.as_ref().map(CacheSalt::expose),
        );
        let hash = request.hash(scope, &self.tokenizer.seeds);
        Some(EnginePrompt {
            class: PromptSizeClass::new(bytes, request.is_multimodal),
            request,
            lora,
            salt,
            hash,
        })
    }

    /// Tries the engines until one returns the tokens. No further one is tried after `deadline`.
    pub(super) async fn ask(
        &self,
        prompt: &EnginePrompt,
        deadline: Instant,
    ) -> Option<(Arc<TokenizeClient>, EngineTokens)> {
        // An engine that hangs keeps its request in flight, and so gets no more while others are free.
        let mut clients = self.clients.clone();
        clients.retain(|client| !client.is_paused());
        clients.sort_by_cached_key(|client| client.in_flight());

        for client in clients {
            let began = Instant::now();
            let answer = client.ask(&prompt.request).await;
            let is_late = Instant::now() > deadline;
            if answer.is_ok() {
                self.answers().latency.record(prompt.class, began.elapsed());
            }

            match answer {
                Ok(tokens) if is_late => {
                    let error = TokenizeError::Late(began.elapsed());
                    self.note(Err(TokenizeFailure::of_engine(&client, &error, began)));
                    return Some((client, tokens));
                }
                Ok(tokens) => {
                    self.note(Ok(()));
                    return Some((client, tokens));
                }
                Err(error) => {
                    self.note(Err(TokenizeFailure::of_engine(&client, &error, began)));
                    // Other engines would refuse the request too.
                    if is_late || error.is_refusal() {
                        break;
                    }
                }
            }
        }
        None
    }
}

/// The base model and adapter of the query's model name, also if only the engines' lists have it.
fn target_of(
    context: &ScoringContext,
    query: &ScoreQuery,
    rendering: Option<&Rendering>,
    input: &Input,
) -> Option<ResolvedModelNames> {
    let name = match query.model.as_str() {
        "" => model_in_body(input).unwrap_or_default(),
        name => name.to_owned(),
    };

    let view = IndexReadView::of(&context.replicas);
    let rules = rendering.map(|rendering| rendering.rules);
    if let Ok(target) =
        ResolvedModelNames::of_body(context, &view.directories(), &name, None, false, rules)
    {
        return Some(target.within(context, rendering));
    }

    let served = context.engines.served();
    let (base, _, is_adapter) = served.find(&name)?;
    let part = served.names.expected_part(base)?;
    let lora = is_adapter.then(|| Lora::named(&name));
    Some(ResolvedModelNames::new(
        context,
        base.to_owned(),
        part,
        lora,
    ))
}
