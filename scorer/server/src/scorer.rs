//! Scoring for many callers: admission, threads, deadlines, metrics.

use std::collections::{BTreeMap, BTreeSet};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::time::{Duration, Instant};

use common_engine::Descriptions;
use common_server::telemetry::SPANS;
use proto_api::v1::Decision;
use proto_api::{Failure, Input, PromptExtent, ScoreQuery};
use scorer_analytics::{Decisions, Savings};
use scorer_prompt::LibraryError;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::sync::CancellationToken;
use tracing::{Instrument, info_span};

use crate::engines::{self, Engines};
use crate::metrics::{Rpc, ScorerMetrics};
use crate::relay::{KeySampler, ReadingRelay};
use crate::scoring::{Outcome, ScoreError, Scoring, Target, View};
use crate::settings::ScorerSettings;
use crate::tokenize::PromptsError;

/// The longest list of tokens or keys that is scored on the caller's thread: about a millisecond of
/// hashing.
const INLINE_LENGTH: usize = 16 * 1024;

/// The longest text that is tokenised on the caller's thread: about 50,000 tokens. A round trip to
/// another thread takes up to 0.1 ms.
const INLINE_BYTES: usize = 256 * 1024;

/// Queries with at least this timeout wait for a model that is loading. Others fail at once, so
/// that the caller keeps its time for a fallback.
const MODEL_WAIT_MIN_TIMEOUT: Duration = Duration::from_secs(2);

const LOADING_TICK: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub struct Scorer {
    scoring: Arc<Scoring>,
    settings: ScorerSettings,
    in_flight: Semaphore,
    tokenizing: Arc<Semaphore>,
    streams: Arc<Semaphore>,
    draining: CancellationToken,
    decisions: Decisions,
    pub key_sampler: KeySampler,
    pub counter: std::sync::OnceLock<Arc<dyn proto_api::DecisionCounter>>,
    readings: ReadingRelay,
    metrics: ScorerMetrics,
}

impl Scorer {
    pub fn new(scoring: Scoring, settings: ScorerSettings, metrics: ScorerMetrics) -> Arc<Self> {
        let tokenizing = match settings.tokenizing {
            0 => settings.cores,
            given => given,
        };
        Arc::new(Self {
            key_sampler: KeySampler::new(scoring.replicas().clone()),
            scoring: Arc::new(scoring),
            in_flight: Semaphore::new(settings.in_flight),
            tokenizing: Arc::new(Semaphore::new(tokenizing)),
            streams: Arc::new(Semaphore::new(settings.streams)),
            draining: CancellationToken::new(),
            decisions: Decisions::new(Arc::clone(&metrics.causes)),
            counter: Default::default(),
            readings: ReadingRelay::default(),
            settings,
            metrics,
        })
    }

    pub fn scoring(&self) -> &Scoring {
        &self.scoring
    }

    pub(crate) fn decisions(&self) -> &Decisions {
        &self.decisions
    }

    /// What caches have saved in the last `period`.
    pub(crate) fn savings(&self, period: Duration) -> Savings {
        let replicas = self.scoring.replicas();
        let view = View::of(replicas);
        let base_model = |name: &str| {
            let target = Target::resolve(&self.scoring, &view.directories(), name, None);
            Some(target.ok()?.model)
        };
        Savings::of(
            &self.decisions,
            replicas.stored_blocks(),
            period,
            base_model,
        )
    }

    pub fn readings(&self) -> &ReadingRelay {
        &self.readings
    }

    /// Keeps a picker's decisions, and checks their predictions against what engines reported.
    pub fn report(&self, decisions: Vec<Decision>) {
        if let Some(counter) = self.counter.get() {
            self.decisions.count(&decisions, &**counter);
        }
        engines::check_hits(&self.scoring, &decisions);
        let handed_over = decisions.iter().filter(|it| it.prefill.is_some());
        for endpoint in handed_over.filter_map(|it| it.endpoints.first()) {
            self.scoring
                .replicas()
                .set_decode_engine(&endpoint.address, true);
        }
        let bases = self.base_models(&decisions);
        self.decisions.keep(decisions, &bases);
    }

    /// The base model of each name that is known. Adapters are too many to have sums of their own.
    fn base_models(&self, decisions: &[Decision]) -> BTreeMap<String, String> {
        let ended = decisions
            .iter()
            .filter(|it| it.result.is_some() && !it.marks.is_empty());
        let names: BTreeSet<_> = ended.map(|it| &it.model).collect();
        let view = View::of(self.scoring.replicas());
        let with_base = |name: &String| {
            let target = Target::of_body(&self.scoring, &view.directories(), name, None, false);
            Some((name.clone(), target.ok()?.model))
        };
        names.into_iter().filter_map(with_base).collect()
    }

    /// Follows a pool's engines, and probes each new version. Returns when the pool is dropped.
    pub async fn follow_engines(&self, descriptions: Descriptions) {
        engines::follow(&self.scoring, descriptions).await;
    }

    pub fn settings(&self) -> &ScorerSettings {
        &self.settings
    }

    pub(crate) fn metrics(&self) -> &ScorerMetrics {
        &self.metrics
    }

    /// Makes gRPC health report `NOT_SERVING`. Queries are still answered, because callers notice
    /// the change late.
    pub fn start_draining(&self) {
        self.draining.cancel();
    }

    /// Returns once [`start_draining`](Self::start_draining) was called.
    pub(crate) async fn draining(&self) {
        self.draining.cancelled().await;
    }

    /// Answers one query, within `timeout` or the scorer's own deadline.
    pub async fn score(
        &self,
        rpc: Rpc,
        query: Result<ScoreQuery, ScoreError>,
        timeout: Option<Duration>,
    ) -> Result<Outcome, Failure> {
        let start = Instant::now();
        let max_timeout = self.settings.deadline;
        let timeout_error = match timeout {
            Some(timeout) if timeout <= max_timeout => ScoreError::DeadlineExceeded,
            _ => ScoreError::OwnDeadline(max_timeout),
        };
        let timeout = timeout.unwrap_or(max_timeout).min(max_timeout);
        let result = match query {
            Err(error) => Err(error),
            Ok(query) => {
                // Sizes and names only: the prompt is the user's.
                let span = info_span!(target: SPANS, "score", rpc = rpc.as_str(), model = %query.model, input = query.input.kind());
                match tokio::time::timeout(
                    timeout,
                    self.score_admitted(query, timeout).instrument(span),
                )
                .await
                {
                    Ok(result) => result,
                    Err(_) => Err(timeout_error),
                }
            }
        };
        let result = result.map_err(|error| Failure::from(&error));
        let label = result
            .as_ref()
            .map_or_else(|failure| failure.kind.as_str(), |_| "ok");
        self.metrics.answered(rpc, label, start.elapsed());
        if let Ok(outcome) = &result {
            self.metrics.matched(outcome);
        }
        result
    }

    /// A permit for one more stream, to be held while the stream is open.
    pub(crate) fn open_stream(&self) -> Result<OwnedSemaphorePermit, ScoreError> {
        let busy = |_| ScoreError::Busy {
            what: "streams",
            limit: self.settings.streams,
        };
        Arc::clone(&self.streams).try_acquire_owned().map_err(busy)
    }

    async fn score_admitted(
        &self,
        mut query: ScoreQuery,
        timeout: Duration,
    ) -> Result<Outcome, ScoreError> {
        let (size, limit) = (
            query.input.text_bytes(),
            self.settings.request_bytes.as_usize(),
        );
        if let Some(size) = size.filter(|size| *size > limit) {
            let (form, unit) = (query.input.kind(), "bytes");
            return Err(proto_api::InvalidQuery::InputTooLarge {
                form,
                size,
                unit,
                limit,
            }
            .into());
        }
        let busy = |_| ScoreError::Busy {
            what: "queries",
            limit: self.settings.in_flight,
        };
        let _admitted = self.in_flight.try_acquire().map_err(busy)?;
        let _counted = self.metrics.began();
        let input = std::mem::replace(&mut query.input, Input::Tokens(Vec::new()));
        if is_short(&input) {
            return self.scoring.score(&query, input);
        }
        let fallback = query.fallback.map(|estimation| (estimation, input.clone()));
        let sampled = query.estimation.is_none() && self.scoring.engines().draws(&input);
        let wants_token_ids = query.include_token_ids;
        query.include_token_ids |= sampled;
        let query = Arc::new(query);
        let result = self.score_text(&query, input, timeout, sampled, wants_token_ids);
        let result = result.await;
        let lacks_tokens = |_: &_| match &result {
            Ok(outcome) => outcome.answer.prompt_extent() == PromptExtent::UntilMedia,
            Err(error) => !Failure::from(error).retryable(),
        };
        let Some((estimation, input)) = fallback.filter(lacks_tokens) else {
            return result;
        };
        let mut query = Arc::unwrap_or_clone(query);
        query.estimation = Some(estimation);
        match (result, self.compute(&Arc::new(query), input).await) {
            (Ok(mut outcome), by_text) => {
                let by_text = by_text.map(|text| text.into_response(String::new()).into());
                outcome.answer.by_text = by_text.ok();
                Ok(outcome)
            }
            (Err(error), by_text) => by_text.map(|mut outcome| {
                outcome.answer.no_tokens = Some((&Failure::from(error)).into());
                outcome
            }),
        }
    }

    /// Scores a text or a body, with the help of engines where that is allowed. If the query is
    /// `sampled`, its token ids are compared with an engine's.
    async fn score_text(
        &self,
        query: &Arc<ScoreQuery>,
        input: Input,
        timeout: Duration,
        sampled: bool,
        wants_token_ids: bool,
    ) -> Result<Outcome, ScoreError> {
        let began = Instant::now();
        let saved_input = match &input {
            Input::Text(_) if self.scoring.is_loaded(&query.model) => None,
            input => Some(input.clone()),
        };
        let mut result = self.compute(query, input).await;
        let Some(input) = saved_input else {
            return result;
        };
        if timeout >= MODEL_WAIT_MIN_TIMEOUT && self.wait_for_model(&result).await {
            result = self.compute(query, input.clone()).await;
        }
        if let Ok(outcome) = &mut result {
            Engines::learn(&self.scoring, &outcome.answer.model);
            if sampled {
                let ids = match wants_token_ids {
                    true => outcome.answer.token_ids.clone(),
                    false => std::mem::take(&mut outcome.answer.token_ids),
                };
                Engines::compare(&self.scoring, query, input.clone(), outcome, ids);
            }
        }
        if !self.scoring.engines().may_know(&result) {
            return result;
        }
        // Pickers send a hedged request to another scorer after half of their timeout.
        let engine_timeout = (timeout * 2 / 5).saturating_sub(began.elapsed());
        match Engines::answer(&self.scoring, query, input, engine_timeout).await {
            Some((mut query, tokens)) => {
                query.include_token_ids = wants_token_ids;
                self.compute(&Arc::new(query), tokens).await.or(result)
            }
            None => result,
        }
    }

    /// Waits for the model if `result` failed for lack of its tokenizer. Returns `false` if the
    /// model was not loading.
    async fn wait_for_model(&self, result: &Result<Outcome, ScoreError>) -> bool {
        let Err(ScoreError::Prompt(PromptsError::NoTokenizer { model, error })) = result else {
            return false;
        };
        let library = self.scoring.library();
        let was_loading = matches!(error, LibraryError::Loading) || library.is_loading(model);
        while library.is_loading(model) {
            tokio::time::sleep(LOADING_TICK).await;
        }
        was_loading
    }

    async fn compute(&self, query: &Arc<ScoreQuery>, input: Input) -> Result<Outcome, ScoreError> {
        if input
            .text_bytes()
            .is_some_and(|bytes| bytes <= INLINE_BYTES)
            && let Ok(_permit) = self.tokenizing.try_acquire()
        {
            let score = || self.scoring.score(query, input);
            return catch_unwind(AssertUnwindSafe(score)).unwrap_or_else(|_| {
                self.metrics.panicked();
                Err(ScoreError::WorkerLost)
            });
        }
        let permit = Arc::clone(&self.tokenizing).acquire_owned().await;
        let permit = permit.map_err(|_| ScoreError::WorkerLost)?;
        let (scoring, query) = (Arc::clone(&self.scoring), Arc::clone(query));
        let span = tracing::Span::current();
        let work = move || {
            // The permit is held until the work ends, even if the caller has left. Otherwise
            // cancelled queries would exceed the limit.
            let _permit = permit;
            span.in_scope(|| scoring.score(&query, input))
        };
        let lost = |error: tokio::task::JoinError| {
            if error.is_panic() {
                self.metrics.panicked();
            }
            ScoreError::WorkerLost
        };
        let done = tokio::task::spawn_blocking(work).await;
        done.map_err(lost)?
    }
}

/// Whether scoring the input takes less time than handing it to another thread.
fn is_short(input: &Input) -> bool {
    match input {
        Input::Tokens(ids) => ids.len() <= INLINE_LENGTH,
        Input::Keys(keys) => keys.values.len() <= INLINE_LENGTH,
        Input::Text(_)
        | Input::Chat(_)
        | Input::Completion(_)
        | Input::Responses(_)
        | Input::Messages(_) => false,
    }
}
