//! Scoring for many callers: limits, threads, deadlines, metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use common_engine::Descriptions;
use common_live::LiveViewHub;
use common_server::long_waits::LongWaitLimiter;
use common_server::metrics::Registry;
use common_server::telemetry::SPANS;
use futures::future::{BoxFuture, join_all};
use proto_api::v1::{Decision, KeySample, SampleKeysRequest};
use proto_api::{
    DecisionCounter, Failure, FailureKind, Input, InvalidQuery, ReplicaState, ScoreQuery,
};
use scorer_analytics::{Decisions, EngineCounterIncrease, Savings, register_savings};
use scorer_prompt::{Budget, LibraryError};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, info_span};

use crate::admission::{Patience, QueryAdmissionControl, QueryArrival};
use crate::collectors;
use crate::engine_tokens::{
    EngineTokenizeJob, EngineTokenizeReason, EngineTokenizer, TokenizeBudget, compare_tokens,
};
use crate::engines::{Engines, Rendering, follow_engines};
use crate::error::ScoreError;
use crate::metrics::{Rpc, ScorerMetrics};
use crate::missed_hits::note_missed_hit;
use crate::models::{Models, PromptsError};
use crate::peers::{KEYS_MAX, KeySampler};
use crate::prompt_text::PromptText;
use crate::reported_hits::check_hits;
use crate::resolve::ResolvedModelNames;
use crate::scoring::{
    ScoredEndpoint, Scoring, UnencodedScoreResponse, merge_renderings, renderings_for,
};
use crate::settings::ScorerSettings;
use crate::tickets;
use crate::view::IndexReadView;
use crate::workers::{Workers, is_short, large_size};

/// Queries with at least this timeout wait for a model that is loading. Others fail at once, so
/// that the caller keeps its time for a fallback.
const MODEL_WAIT_MIN_TIMEOUT: Duration = Duration::from_secs(2);

const LOADING_TICK: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub struct Scorer {
    scoring: Arc<Scoring>,
    settings: ScorerSettings,
    in_flight: Semaphore,
    engine_tokenizer: Arc<EngineTokenizer>,
    engine_budget: TokenizeBudget,
    admission: QueryAdmissionControl,
    streams: Arc<Semaphore>,
    draining: CancellationToken,
    decisions: Decisions,
    sampler: KeySampler,
    /// Sees every reported decision, once it is set.
    pub counter: OnceLock<Arc<dyn DecisionCounter>>,
    hub: Arc<LiveViewHub>,
    metrics: ScorerMetrics,
}

/// What limits a query's wait for a thread, an engine or a model.
#[derive(Clone, Copy)]
struct WaitLimits<'a> {
    /// Decides how long to wait for an engine or a model. Only a gRPC deadline shortens it, because
    /// those callers hedge or retry. Other callers want an answer for as long as they wait.
    timeout: Duration,
    arrival: QueryArrival,
    stream_waits: Option<&'a LongWaitLimiter>,
}

impl WaitLimits<'_> {
    /// How long an answer with estimates waits for the prompt's tokens. The rest is for its way back.
    fn time_for_tokens(self) -> Duration {
        let timeout = self
            .arrival
            .timeout
            .unwrap_or(self.timeout)
            .min(self.timeout);
        (timeout * 3 / 4).saturating_sub(self.arrival.time.elapsed())
    }

    async fn wait_for<T>(self, work: impl Future<Output = T>) -> Option<T> {
        match self.stream_waits {
            Some(waits) => waits.run(work).await,
            None => Some(work.await),
        }
    }
}

/// A hub that passes the pickers' decisions to its scorer.
fn hub_of(scorer: Weak<Scorer>) -> Arc<LiveViewHub> {
    LiveViewHub::new(move |decisions| {
        if let Some(scorer) = scorer.upgrade() {
            scorer.report(decisions);
        }
    })
}

impl Scorer {
    pub fn new(scoring: Scoring, settings: ScorerSettings, metrics: ScorerMetrics) -> Arc<Self> {
        let engine_tokenizer = EngineTokenizer::new(
            Arc::clone(&scoring.resolver),
            Arc::clone(&scoring.inbox),
            metrics.engine_prompts.clone(),
        );

        Arc::new_cyclic(|scorer: &Weak<Self>| Self {
            hub: hub_of(Weak::clone(scorer)),
            sampler: KeySampler::new(scoring.replicas().clone(), KEYS_MAX),
            scoring: Arc::new(scoring),
            in_flight: Semaphore::new(settings.in_flight),
            engine_tokenizer: Arc::new(engine_tokenizer),
            engine_budget: TokenizeBudget::new(settings.in_flight),
            admission: QueryAdmissionControl::new(&settings, &metrics),
            streams: Arc::new(Semaphore::new(settings.streams)),
            draining: CancellationToken::new(),
            decisions: Decisions::new(Arc::clone(&metrics.causes)),
            counter: OnceLock::new(),
            settings,
            metrics,
        })
    }

    pub fn scoring(&self) -> &Scoring {
        &self.scoring
    }

    pub fn models(&self) -> &Models {
        self.scoring.models()
    }

    pub fn engines(&self) -> &Engines {
        self.scoring.engines()
    }

    pub(crate) fn admission(&self) -> &QueryAdmissionControl {
        &self.admission
    }

    pub(crate) fn decisions(&self) -> &Decisions {
        &self.decisions
    }

    /// Collects the sample of keys while peers ask for it. Never returns.
    pub async fn collect_key_samples(&self) {
        let engines = Arc::clone(self.scoring.engines());
        self.sampler.run(move || engines.pool_facts()).await;
    }

    /// The sample of keys for peers, or its changes after a position.
    ///
    /// # Errors
    /// If no store is live. The caller then asks the next scorer, and without one the peer has a
    /// finding instead of a sample that only seems current.
    pub fn sample_keys(&self, request: SampleKeysRequest) -> Result<KeySample, Failure> {
        let mut replicas = self.scoring.replicas().iter();
        if !replicas.any(|replica| replica.state() == ReplicaState::Live) {
            let text = "the scorer cannot reach its store, so its sample of block keys would be \
                        old: run kvatlas doctor in its cluster";
            return Err(Failure::new(FailureKind::Unavailable, text));
        }

        Ok(KeySample {
            cluster: self.engines().settings.cluster.clone(),
            models: self.engines().other_names(),
            ..self.sampler.read(request.after)
        })
    }

    fn count_answer(&self, rpc: Rpc, outcome: &UnencodedScoreResponse, elapsed: Duration) {
        let answer = &outcome.answer;
        let most = |tokens: fn(&ScoredEndpoint) -> u32| {
            outcome
                .scored_endpoints
                .iter()
                .map(tokens)
                .fold(0, u32::max)
        };
        let to_beat = most(ScoredEndpoint::tokens_comparable_to_peers);
        self.scoring
            .peers()
            .count_best_match(&answer.peers, to_beat);

        let of_peers = answer.peers.iter().map(|peer| peer.reusable_tokens);
        let best = of_peers
            .filter(|tokens| *tokens > to_beat)
            .fold(most(ScoredEndpoint::reusable_tokens), u32::max);
        self.metrics.answered(rpc, answer, best, elapsed);
    }

    /// What caches have saved in the last `period`.
    pub(crate) fn savings(&self, period: Duration) -> Savings {
        let replicas = self.scoring.replicas();
        let view = IndexReadView::of(replicas);
        let base_model = |name: &str| {
            let target = ResolvedModelNames::resolve(
                &self.scoring.resolver,
                &view.directories(),
                name,
                None,
            );
            Some(target.ok()?.stored)
        };

        // The index must not wait for the sums, so the names are copied.
        let models_with_events: BTreeSet<_> = view
            .directories()
            .iter()
            .flat_map(|directory| directory.publishers())
            .filter(|publisher| publisher.holder.is_some())
            .map(|publisher| publisher.model().to_owned())
            .collect();

        Savings::of(
            self.decisions.routed_requests(),
            replicas.stored_blocks(),
            period,
            base_model,
            &models_with_events,
        )
    }

    /// Adds what the engines' counters have gained. `gains` also has the engines that were idle.
    pub fn add_counter_gains(&self, gains: &[EngineCounterIncrease]) {
        self.decisions.add_gains(gains);
    }

    /// This scorer's end of the live view.
    pub fn hub(&self) -> &Arc<LiveViewHub> {
        &self.hub
    }

    /// Adds the metrics `kvatlas_scorer_*`.
    pub fn register(&self, registry: &mut Registry) {
        registry.include(&self.metrics.registry);
        self.scoring.inbox.register(registry);
        self.engines().comparisons.register(registry);

        let causes = Arc::clone(&self.metrics.causes);
        register_savings(registry, causes, self.scoring.replicas().stored_blocks());

        let scoring = Arc::clone(&self.scoring);
        let hub = Arc::clone(&self.hub);
        registry.collect(move |scrape| {
            collectors::read_replicas(scrape, scoring.replicas());
            collectors::read_trust(scrape, scoring.engines());
            collectors::read_key_cache(scrape, &scoring.key_cache().stats());
            collectors::read_token_cache(scrape, &scoring.models().library().token_cache_stats());
            collectors::read_peers(scrape, scoring.peers());
            collectors::read_live_view(scrape, &hub);
        });
    }

    /// Keeps a picker's decisions, and checks their predictions against what engines reported.
    pub fn report(&self, mut decisions: Vec<Decision>) {
        check_hits(&self.scoring.resolver, &decisions);

        // With disaggregated prefill, the chosen endpoint gets its blocks by a KV transfer.
        for decision in &decisions {
            if decision.prefill.is_some()
                && let Some(chosen) = decision.endpoints.first()
            {
                let replicas = self.scoring.replicas();
                replicas.report_decode_engine(&chosen.address);
            }
        }

        for decision in &mut decisions {
            note_missed_hit(&self.scoring.resolver, decision);
        }

        let bases = self.base_models(&decisions);
        let counter = self.counter.get().map(|counter| &**counter);
        self.decisions.keep(decisions, &bases, counter);
    }

    /// The base model of each name that is known. Adapters are too many to have sums of their own.
    fn base_models(&self, decisions: &[Decision]) -> BTreeMap<String, String> {
        let names: BTreeSet<_> = decisions
            .iter()
            .filter(|decision| decision.count_tokens().is_some())
            .map(|decision| &decision.model)
            .collect();

        let view = IndexReadView::of(self.scoring.replicas());
        let with_base = |name: &String| {
            let target = ResolvedModelNames::of_body(
                &self.scoring.resolver,
                &view.directories(),
                name,
                None,
                false,
                None,
            );
            Some((name.clone(), target.ok()?.stored))
        };
        names.into_iter().filter_map(with_base).collect()
    }

    /// Follows the engines of this process's pool, if it has one, and probes all described engines.
    /// Returns when that pool is dropped.
    pub fn follow_engines(&self, own_pool: Option<Descriptions>) -> BoxFuture<'_, ()> {
        Box::pin(follow_engines(self.scoring.engines(), own_pool))
    }

    pub fn settings(&self) -> &ScorerSettings {
        &self.settings
    }

    pub fn metrics(&self) -> &ScorerMetrics {
        &self.metrics
    }

    /// Makes gRPC health report `NOT_SERVING`. Queries are still answered, because callers notice
    /// the change late.
    pub fn start_draining(&self) {
        self.draining.cancel();
    }

    pub(crate) fn is_draining(&self) -> bool {
        self.draining.is_cancelled()
    }

    /// Answers one query from this process, within `timeout` or the scorer's own deadline.
    pub fn score(
        &self,
        rpc: Rpc,
        query: Result<ScoreQuery, ScoreError>,
        timeout: Option<Duration>,
    ) -> BoxFuture<'_, Result<UnencodedScoreResponse, Failure>> {
        self.score_arrived(rpc, query, QueryArrival::now(timeout), None)
    }

    /// As [`score`](Self::score), for a query that has waited for admission. `stream_waits` limits
    /// the queries of one stream that wait for an engine or a model.
    pub(crate) fn score_arrived<'a>(
        &'a self,
        rpc: Rpc,
        query: Result<ScoreQuery, ScoreError>,
        arrival: QueryArrival,
        stream_waits: Option<&'a LongWaitLimiter>,
    ) -> BoxFuture<'a, Result<UnencodedScoreResponse, Failure>> {
        Box::pin(async move {
            let start = arrival.time;
            let max_timeout = self.settings.deadline;
            let (timeout, timeout_error) = match arrival.timeout {
                Some(timeout) if timeout <= max_timeout => (timeout, ScoreError::DeadlineExceeded),
                _ => (max_timeout, ScoreError::OwnDeadline(max_timeout)),
            };

            let result = match query {
                Err(error) => Err(error),
                Ok(query) => {
                    // Sizes and names only: the prompt is the user's.
                    let span = info_span!(target: SPANS, "score", rpc = rpc.as_str(), model = %query.model, input = query.input.kind());
                    let limits = WaitLimits {
                        timeout: if rpc.has_grpc_deadline() {
                            timeout
                        } else {
                            max_timeout
                        },
                        arrival,
                        stream_waits,
                    };
                    let work = self.score_query(query, limits).instrument(span);
                    let time_left = arrival.time_left().unwrap_or(timeout).min(timeout);
                    let in_time = tokio::time::timeout(time_left, work).await;
                    in_time.unwrap_or(Err(timeout_error))
                }
            };
            let result = result.map_err(Failure::from);

            match &result {
                Ok(outcome) => self.count_answer(rpc, outcome, start.elapsed()),
                Err(failure) => self.metrics.failed(rpc, arrival.failed(failure)),
            }
            result
        })
    }

    /// A permit for one more stream, to be held while the stream is open.
    pub(crate) fn open_stream(&self) -> Result<OwnedSemaphorePermit, ScoreError> {
        let busy = |_| ScoreError::Busy {
            what: "streams",
            limit: self.settings.streams,
        };
        Arc::clone(&self.streams).try_acquire_owned().map_err(busy)
    }

    async fn score_query(
        &self,
        mut query: ScoreQuery,
        limits: WaitLimits<'_>,
    ) -> Result<UnencodedScoreResponse, ScoreError> {
        self.check_size(&query.input)?;

        let busy = |_| ScoreError::Busy {
            what: "queries",
            limit: self.settings.in_flight,
        };
        let _permit = match limits.arrival.patience {
            // A batch job with many threads would take all permits. Each of its waits has a limit instead.
            Patience::Patient => None,
            Patience::Impatient => Some(self.in_flight.try_acquire().map_err(busy)?),
        };
        let _counted = self.metrics.began();
        self.engines().resolve_aliases(&mut query.candidates)?;

        let input = std::mem::replace(&mut query.input, Input::Tokens(Vec::new()));
        match PromptText::of(&query, &input).await {
            Some(text) => self.score_with_estimates(query, input, text, limits).await,
            None => self.score_by_tokens(&mut query.into(), input, limits).await,
        }
    }

    async fn score_with_estimates(
        &self,
        mut query: ScoreQuery,
        input: Input,
        text: PromptText,
        limits: WaitLimits<'_>,
    ) -> Result<UnencodedScoreResponse, ScoreError> {
        let wants_trace = query.include_trace;
        let is_cut = query.limit.is_some() || query.best_holders > 0;
        query.include_trace |= query.estimates;
        let estimates = self.scoring.estimates(&text, &mut query);
        let mut query = Arc::new(query);

        let mut outcome = if query.estimation.is_some() {
            estimates.alone(&query, None)?
        } else {
            // A caller with its own keys would rather ask another scorer than do without tokens.
            let may_retry = query.text_keys.is_some();
            let by_tokens = self.score_by_tokens(&mut query, input, limits);
            let by_tokens = if may_retry {
                by_tokens.await
            } else {
                let in_time = tokio::time::timeout(limits.time_for_tokens(), by_tokens).await;
                in_time.unwrap_or(Err(ScoreError::TokensLate))
            };

            match by_tokens {
                Ok(mut outcome) => {
                    estimates.add_to(&query, &mut outcome);
                    outcome
                }
                Err(error) => match Failure::from(&error) {
                    failure if may_retry && failure.retryable() => return Err(error),
                    failure => estimates.alone(&query, Some(&failure))?,
                },
            }
        };

        if query.estimates {
            let took = limits.arrival.time.elapsed();
            outcome.answer.ticket = tickets::issue(&query, text, &outcome, is_cut, took);
        }
        outcome.answer.trace.take_if(|_| !wants_trace);
        Ok(outcome)
    }

    async fn score_by_tokens(
        &self,
        query: &mut Arc<ScoreQuery>,
        input: Input,
        limits: WaitLimits<'_>,
    ) -> Result<UnencodedScoreResponse, ScoreError> {
        if is_short(&input) {
            return self.scoring.score(query, input);
        }

        let is_compared = query.estimation.is_none() && self.engines().samples(&input);
        let wants_token_ids = query.include_token_ids;
        Arc::make_mut(query).include_token_ids |= is_compared;
        let query = &*query;

        let renderings = renderings_for(&self.scoring.resolver, query, &input);
        let score = |rendering, input| {
            self.score_text(
                query,
                rendering,
                input,
                limits,
                is_compared,
                wants_token_ids,
            )
        };
        if renderings.is_empty() {
            return score(None, input).await;
        }

        let each = renderings
            .iter()
            .map(|rendering| score(Some(rendering), input.clone()));
        let results = join_all(each).await;
        merge_renderings(query, renderings.iter().zip(results))
    }

    fn check_size(&self, input: &Input) -> Result<(), InvalidQuery> {
        let limit = self.settings.request_bytes.as_usize();
        match input.text_bytes() {
            Some(size) if size > limit => Err(InvalidQuery::InputTooLarge {
                form: input.kind(),
                size,
                unit: "bytes",
                limit,
            }),
            _ => Ok(()),
        }
    }

    /// Scores a text or a body, with the help of engines where that is allowed. If the query
    /// `is_compared`, its token ids are compared with an engine's.
    async fn score_text(
        &self,
        query: &Arc<ScoreQuery>,
        rendering: Option<&Rendering>,
        input: Input,
        limits: WaitLimits<'_>,
        is_compared: bool,
        wants_token_ids: bool,
    ) -> Result<UnencodedScoreResponse, ScoreError> {
        // A text whose tokenizer is loaded and right needs no second try, and so no copy.
        if matches!(input, Input::Text(_))
            && self.models().is_loaded(&query.model)
            && !self.engines().have_differences()
        {
            return self.compute(query, rendering, input, limits).await;
        }

        let mut result = self.compute(query, rendering, input.clone(), limits).await;
        if limits.timeout >= MODEL_WAIT_MIN_TIMEOUT && self.wait_for_model(&result, limits).await {
            result = self.compute(query, rendering, input.clone(), limits).await;
        }

        if let Ok(outcome) = &mut result {
            self.engine_tokenizer.learn_version(&outcome.answer.model);
            if is_compared {
                let ids = if wants_token_ids {
                    outcome.answer.token_ids.clone()
                } else {
                    std::mem::take(&mut outcome.answer.token_ids)
                };
                compare_tokens(
                    &self.engine_tokenizer,
                    query,
                    rendering,
                    input.clone(),
                    outcome,
                    ids,
                );
            }
        }

        let need =
            EngineTokenizeReason::of(self.engines(), query, rendering, input.kind(), &result);
        let engine_query = need.and_then(|need| {
            EngineTokenizeJob::new(&self.engine_tokenizer, query, rendering, &input, need)
        });
        let Some(engine_query) = engine_query else {
            return result;
        };

        // Pickers send a hedged request to another scorer after half of their timeout.
        let time_used = match limits.arrival.patience {
            Patience::Impatient => limits.arrival.time.elapsed(),
            Patience::Patient => Duration::ZERO,
        };
        let max_wait = (limits.timeout * 2 / 5).saturating_sub(time_used);
        let by_engine = self.score_by_engine(
            query,
            rendering,
            input,
            engine_query,
            max_wait,
            limits.arrival,
        );
        let mut outcome = match limits.wait_for(Box::pin(by_engine)).await.flatten() {
            Some(Ok(outcome)) => outcome,
            Some(Err(refusal @ ScoreError::Overloaded(_))) => return Err(refusal),
            _ => return result.map_err(|own| ScoreError::NoEngineTokens(own.into())),
        };
        if !wants_token_ids {
            outcome.answer.token_ids = Vec::new();
        }
        Ok(outcome)
    }

    /// `None` if no engine gives the tokens within `max_wait`.
    async fn score_by_engine(
        &self,
        query: &Arc<ScoreQuery>,
        rendering: Option<&Rendering>,
        input: Input,
        engine_query: Arc<EngineTokenizeJob>,
        max_wait: Duration,
        arrival: QueryArrival,
    ) -> Option<Result<UnencodedScoreResponse, ScoreError>> {
        let api = input.kind();
        let large_size = large_size(&input);
        let prompt = engine_query
            .tokenize(input, &self.engine_budget, max_wait)
            .await?;

        let scoring = Arc::clone(&self.scoring);
        let query = Arc::clone(query);
        let rendering = rendering.cloned();
        let score = move || scoring.score_engine_tokens(&query, rendering.as_ref(), api, prompt);
        Some(self.workers(arrival).score_tokens(large_size, score).await)
    }

    /// Waits for the model if `result` failed for lack of its tokenizer. Returns `false` if the
    /// model was not loading, or too many queries wait.
    async fn wait_for_model(
        &self,
        result: &Result<UnencodedScoreResponse, ScoreError>,
        limits: WaitLimits<'_>,
    ) -> bool {
        let Err(ScoreError::Prompt(PromptsError::NoTokenizer { model, error })) = result else {
            return false;
        };

        let library = self.models().library();
        if !library.is_loading(model) {
            return matches!(error, LibraryError::Loading);
        }
        let Some(_waiting) = self.engine_budget.admit_loading(model) else {
            return false;
        };

        let loaded = async {
            while library.is_loading(model) {
                tokio::time::sleep(LOADING_TICK).await;
            }
        };
        limits.wait_for(loaded).await.is_some()
    }

    async fn compute(
        &self,
        query: &Arc<ScoreQuery>,
        rendering: Option<&Rendering>,
        input: Input,
        limits: WaitLimits<'_>,
    ) -> Result<UnencodedScoreResponse, ScoreError> {
        let scoring = Arc::clone(&self.scoring);
        let query = Arc::clone(query);
        let rendering = rendering.cloned();
        let score = move |input, budget: &Budget| {
            scoring.score_within(&query, rendering.as_ref(), input, budget)
        };
        self.workers(limits.arrival).score_input(input, score).await
    }

    fn workers(&self, arrival: QueryArrival) -> Workers<'_> {
        Workers {
            admission: &self.admission,
            metrics: &self.metrics,
            in_flight: &self.in_flight,
            in_flight_max: self.settings.in_flight,
            arrival,
        }
    }
}
