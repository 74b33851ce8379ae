//! The path of a query: its limits, its deadline, its threads, and the help of engines.

use std::sync::Arc;
use std::time::Duration;

use common_server::long_waits::LongWaitLimiter;
use common_server::telemetry::SPANS;
use futures::future::{BoxFuture, join_all};
use proto_api::{Failure, Input, InvalidQuery, ScoreQuery};
use scorer_prompt::{Budget, LibraryError};
use tracing::{Instrument, info_span};

use super::Scorer;
use crate::admission::{Patience, QueryArrival};
use crate::engine_tokens::{EngineTokenizeJob, EngineTokenizeReason, compare_tokens};
use crate::engines::Rendering;
use crate::error::ScoreError;
use crate::metrics::Rpc;
use crate::models::PromptsError;
use crate::prompt_text::PromptText;
use crate::scoring::{ScoredEndpoint, UnencodedScoreResponse, merge_renderings, renderings_for};
use crate::tickets;
use crate::workers::{Workers, is_short, large_size};

/// Queries with at least this timeout wait for a model that is loading. Others fail at once, so
/// that the caller keeps its time for a fallback.
const MODEL_WAIT_MIN_TIMEOUT: Duration = Duration::from_secs(2);

const LOADING_TICK: Duration = Duration::from_millis(20);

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

impl Scorer {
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

        let renderings = renderings_for(&self.scoring.context, query, &input);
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
}
