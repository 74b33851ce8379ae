//! One score request, with hedging and failover. The first usable answer wins.
//!
//! ```text
//!  ask ──▶ first ──────────────────────────▶ answer
//!            │ slower than the p95: hedge (a bounded share)
//!            │ half of the time is over, or it failed: fail over
//!            └──▶ another ─────────────────▶ answer
//! ```

use std::sync::Arc;
use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use proto_api::{Failure, FailureKind, v1};

use super::node::{ScorerFailure, ScorerNode};
use super::{ScoreError, ScorerClient, ScorerRequest};

/// The most scorers that one request is sent to.
const ATTEMPTS_MAX: usize = 4;

/// No request is hedged sooner.
const HEDGE_AFTER_MIN: Duration = Duration::from_millis(2);

pub(super) struct Call<'a> {
    shared: &'a ScorerClient,
    question: &'a ScorerRequest,
    /// The prompt's size, which selects the latency class.
    bytes: usize,
    began: Instant,
    deadline: Instant,
    asked: Vec<Arc<ScorerNode>>,
    /// When each of them was asked.
    asked_at: Vec<Instant>,
    /// The position of the hedged attempt in `asked`.
    hedge: Option<usize>,
    running: FuturesUnordered<BoxFuture<'a, AttemptResult>>,
}

/// An attempt's position in `asked`, and its result.
type AttemptResult = (usize, Result<v1::ScoreResponse, Failure>);

/// What happens when the timer fires before an answer.
enum Next {
    Hedge,
    FailOver,
    GiveUp,
}

impl<'a> Call<'a> {
    pub(super) fn new(
        shared: &'a ScorerClient,
        question: &'a ScorerRequest,
        bytes: usize,
        deadline: Instant,
    ) -> Self {
        Self {
            shared,
            question,
            bytes,
            began: Instant::now(),
            deadline,
            asked: Vec::new(),
            asked_at: Vec::new(),
            hedge: None,
            running: FuturesUnordered::new(),
        }
    }

    /// The first answer that can be used, before the deadline.
    pub(super) async fn answer(mut self) -> Result<v1::ScoreResponse, ScoreError> {
        if !self.ask_another() {
            return Err(match self.shared.pool.nodes().len() {
                0 => ScoreError::NoScorer,
                known => ScoreError::AllLeftOut(known),
            });
        }
        self.shared.hedging.sent();
        let half = self.began + self.half();
        let slow = self.shared.latency.p95(self.bytes);
        let slow = slow.map(|p95| self.began + p95.max(HEDGE_AFTER_MIN));
        let (mut next, mut at) = match slow {
            Some(slow) if slow < half => (Next::Hedge, slow),
            _ => (Next::FailOver, half),
        };
        loop {
            tokio::select! {
                biased;
                Some(ended) = self.running.next() => {
                    let error = match self.check_result(ended) {
                        Ok(response) => return Ok(response),
                        Err(error) => error,
                    };
                    let failed_over = should_fail_over(&error) && self.ask_another();
                    if failed_over {
                        self.shared.stats.failovers.inc();
                    } else if self.running.is_empty() || !should_fail_over(&error) {
                        return Err(error);
                    }
                }
                () = tokio::time::sleep_until(at.into()) => match next {
                    Next::Hedge => {
                        self.send_hedge();
                        (next, at) = (Next::FailOver, half);
                    }
                    Next::FailOver => {
                        if self.ask_another() {
                            self.shared.stats.failovers.inc();
                        }
                        (next, at) = (Next::GiveUp, self.deadline);
                    }
                    Next::GiveUp => return Err(self.late()),
                }
            }
        }
    }

    fn half(&self) -> Duration {
        self.deadline.saturating_duration_since(self.began) / 2
    }

    fn send_hedge(&mut self) {
        if self.shared.pool.choose(&self.asked).is_some()
            && self.shared.hedging.take()
            && self.ask_another()
        {
            self.hedge = Some(self.asked.len() - 1);
            self.shared.stats.hedges.inc();
        }
    }

    /// Asks a scorer that has not been asked yet; `false` if there is none.
    fn ask_another(&mut self) -> bool {
        let position = self.asked.len();
        if position >= ATTEMPTS_MAX {
            return false;
        }
        let Some(node) = self.shared.pool.choose(&self.asked) else {
            return false;
        };
        let now = Instant::now();
        self.asked.push(Arc::clone(&node));
        self.asked_at.push(now);
        self.shared.stats.requests.inc();
        let timeout = self.deadline.saturating_duration_since(now);
        let question = self.question;
        self.running.push(Box::pin(async move {
            (position, node.score(question, timeout).await)
        }));
        true
    }

    /// Checks that an answer is usable, and updates the scorer's breaker and the latency window.
    fn check_result(
        &self,
        (position, result): AttemptResult,
    ) -> Result<v1::ScoreResponse, ScoreError> {
        let node = &self.asked[position];
        let scorer = || node.name.clone();
        let mut response = result.map_err(|failure| {
            self.note_failure(node, &failure);
            let scorer = scorer();
            ScoreError::Failed { scorer, failure }
        })?;
        node.answered();
        let took = self.asked_at[position].elapsed();
        self.shared.latency.note(self.bytes, took);
        let bound = self.shared.max_age;
        if let Some(age) = remove_stale(&mut response, bound) {
            let scorer = scorer();
            return Err(ScoreError::TooOld { scorer, age, bound });
        }
        self.note_losers(position);
        Ok(response)
    }

    fn note_failure(&self, node: &ScorerNode, failure: &Failure) {
        let trouble = match failure.kind {
            FailureKind::Unavailable => ScorerFailure::Away,
            FailureKind::DeadlineExceeded | FailureKind::Cancelled | FailureKind::Internal => {
                ScorerFailure::Silent
            }
            // The scorer works and has rejected the request.
            _ => return node.answered(),
        };
        self.penalise(node, trouble);
    }

    /// Penalises the scorers that were asked before the winner.
    fn note_losers(&self, winner: usize) {
        if let Some(hedge) = self.hedge {
            let won = hedge == winner;
            self.shared.hedging.ended(won);
            self.shared.stats.hedges_won.inc_by(u64::from(won));
        }
        let earlier = self.asked.iter().zip(&self.asked_at).take(winner);
        for (node, at) in earlier {
            let trouble = match at.elapsed() >= self.half() {
                true => ScorerFailure::Silent,
                false => ScorerFailure::Outrun,
            };
            self.penalise(node, trouble);
        }
    }

    fn late(&self) -> ScoreError {
        for node in &self.asked {
            self.penalise(node, ScorerFailure::Silent);
        }
        ScoreError::Late(self.began.elapsed())
    }

    fn penalise(&self, node: &ScorerNode, trouble: ScorerFailure) {
        if node.failed(trouble) {
            self.shared.stats.left_out.inc();
        }
    }
}

/// Removes the endpoints of stores that have been silent for longer than `bound`, so that one
/// cluster's store does not invalidate the others' scores. Returns the lowest age if all stores are
/// that old.
fn remove_stale(response: &mut v1::ScoreResponse, bound: Duration) -> Option<Duration> {
    let is_old = |age_ms| Duration::from_millis(age_ms) > bound;
    let (stores, longest) = (&response.stores, response.age_ms);
    let least = stores.iter().map(|store| store.age_ms).min();
    let least = least.unwrap_or(longest);
    if is_old(least) {
        return Some(Duration::from_millis(least));
    }
    if is_old(longest) {
        response.endpoints.retain(|row| {
            let store = stores.iter().find(|store| store.cluster == row.cluster);
            !is_old(store.map_or(longest, |store| store.age_ms))
        });
    }
    remove_stale(response.by_text.as_mut()?, bound)
}

/// All scorers follow the same stores, so a request that one rejects is rejected by all.
fn should_fail_over(error: &ScoreError) -> bool {
    match error {
        ScoreError::Failed { failure, .. } => {
            failure.retryable()
                || matches!(failure.kind, FailureKind::Internal | FailureKind::Cancelled)
        }
        _ => true,
    }
}
