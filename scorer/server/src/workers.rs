//! Chooses the thread that scores a prompt.
//!
//! A body's size does not predict its cost. So a small prompt begins on the caller's thread with a brief
//! budget. If that runs out, the work begins again on a blocking thread, where it ends when its caller
//! has left. The token cache keeps the segments that the first try has finished.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use proto_api::Input;
use scorer_prompt::Budget;
use tokio::sync::Semaphore;

use crate::admission::{INLINE_BYTES, Patience, PromptSize, QueryAdmissionControl, QueryArrival};
use crate::error::{OverloadCause, ScoreError};
use crate::metrics::ScorerMetrics;

/// The longest list of tokens or keys that is scored on the caller's thread: about a millisecond of
/// hashing.
const INLINE_LENGTH: usize = 16 * 1024;

/// The most memory that a body takes for each of its bytes, while it is parsed, rendered and tokenized.
const MEMORY_PER_TEXT_BYTE: usize = 50;
const MEMORY_PER_TOKEN_BYTE: usize = 4;

/// The threads of a scorer, as one query may use them.
#[derive(Clone, Copy)]
pub(crate) struct Workers<'a> {
    pub(crate) admission: &'a QueryAdmissionControl,
    pub(crate) metrics: &'a ScorerMetrics,
    pub(crate) in_flight: &'a Semaphore,
    pub(crate) in_flight_max: usize,
    pub(crate) arrival: QueryArrival,
}

impl Workers<'_> {
    /// `score` may be called twice.
    pub(crate) async fn score_input<T: Send + 'static>(
        self,
        input: Input,
        score: impl Fn(Input, &Budget) -> Result<T, ScoreError> + Send + 'static,
    ) -> Result<T, ScoreError> {
        let size = large_size(&input);
        if size.is_none() {
            let result = self.run_here(|| score(input.clone(), &Budget::BRIEF));
            if !result.as_ref().is_err_and(ScoreError::is_over_budget) {
                return result;
            }
        }

        // A small prompt that has proved costly gets no larger share of the queue than a large one.
        let size = size.unwrap_or_else(|| text_size(INLINE_BYTES));
        let work = move |budget: &Budget| score(input, budget);
        self.run_blocking(size, work).await
    }

    /// For work that needs no budget, because it follows the size of its prompt.
    pub(crate) async fn score_tokens<T: Send + 'static>(
        self,
        large_size: Option<PromptSize>,
        score: impl FnOnce() -> Result<T, ScoreError> + Send + 'static,
    ) -> Result<T, ScoreError> {
        match large_size {
            None => self.run_here(score),
            Some(size) => self.run_blocking(size, |_| score()).await,
        }
    }

    fn run_here<T>(self, work: impl FnOnce() -> Result<T, ScoreError>) -> Result<T, ScoreError> {
        catch_unwind(AssertUnwindSafe(work)).unwrap_or_else(|_| {
            self.metrics.panicked();
            Err(ScoreError::WorkerLost)
        })
    }

    async fn run_blocking<T: Send + 'static>(
        self,
        size: PromptSize,
        work: impl FnOnce(&Budget) -> Result<T, ScoreError> + Send + 'static,
    ) -> Result<T, ScoreError> {
        let kept_for_small_prompts = self.in_flight_max / 8;
        let is_full = self.in_flight.available_permits() < kept_for_small_prompts;
        if is_full && self.arrival.patience == Patience::Impatient {
            self.admission.note_large_prompts_full();
            return Err(OverloadCause::Cpu.into());
        }
        let permit = self
            .admission
            .admit_large_prompt(size, self.arrival)
            .await?;

        let caller = Arc::new(());
        let budget = Budget::while_awaited(&caller);
        let span = tracing::Span::current();
        let work = move || {
            // The work holds the permit, because it notices only at its next step that the caller has left.
            let _permit = permit;
            span.in_scope(|| work(&budget))
        };

        let result = tokio::task::spawn_blocking(work).await;
        drop(caller);
        result.map_err(|error| {
            if error.is_panic() {
                self.metrics.panicked();
            }
            ScoreError::WorkerLost
        })?
    }
}

/// The size of a prompt that would block its thread for too long. `None` for a smaller one.
pub(crate) fn large_size(input: &Input) -> Option<PromptSize> {
    let list_size = |bytes| PromptSize {
        bytes,
        memory_bytes: MEMORY_PER_TOKEN_BYTE * bytes,
    };

    match input {
        _ if is_short(input) => None,
        Input::Tokens(ids) => Some(list_size(size_of_val(&ids[..]))),
        Input::Keys(keys) => Some(list_size(size_of_val(&keys.values[..]))),
        _ => input
            .text_bytes()
            .filter(|bytes| *bytes > INLINE_BYTES)
            .map(text_size),
    }
}

fn text_size(bytes: usize) -> PromptSize {
    PromptSize {
        bytes,
        memory_bytes: MEMORY_PER_TEXT_BYTE * bytes,
    }
}

/// Whether scoring the input takes less time than handing it to another thread.
pub(crate) fn is_short(input: &Input) -> bool {
    match input {
        Input::Tokens(ids) => ids.len() <= INLINE_LENGTH,
        Input::Keys(keys) => keys.values.len() <= INLINE_LENGTH,
        Input::Text(text) => text.is_empty(),
        Input::Chat(_) | Input::Completion(_) | Input::Responses(_) | Input::Messages(_) => false,
    }
}
