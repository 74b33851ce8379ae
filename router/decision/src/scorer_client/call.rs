//! One score request, with hedging and failover. The first usable answer wins.
//!
//! ```text
//!  ask ──▶ first ──────────────────────────▶ answer
//!            │ far slower than usual: hedge (a bounded share)
//!            │ half of the time is over, or it failed: fail over
//!            └──▶ another ─────────────────▶ answer
//! ```
//!
//! A throttled scorer gets no query that another scorer has refused or is working on. Otherwise the
//! load would multiply when all are overloaded.

use std::sync::Arc;
use std::time::Duration;

use futures::StreamExt;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use proto_api::{Failure, FailureKind, v1};
use tokio::time::Instant;

use super::node::{ScorerFailure, ScorerNode};
use super::{ScoreError, ScorerClient, ScorerRequest};

/// The most scorers that one request is sent to.
const ATTEMPTS_MAX: usize = 4;

/// No request is hedged sooner.
const HEDGE_AFTER_MIN: Duration = Duration::from_millis(2);

/// The second scorer lacks a conversation's tokens, and takes about this many times as long as the first.
const UNCACHED_COST: u32 = 3;

pub(super) struct Call<'a> {
    shared: &'a ScorerClient,
    query: &'a ScorerRequest,
    /// The prompt's size, which selects the latency class and the throttle's bucket.
    bytes: usize,
    began: Instant,
    deadline: Instant,
    asked: Vec<Arc<ScorerNode>>,
    /// When each of them was asked.
    asked_at: Vec<Instant>,
    /// The position of the hedged attempt in `asked`.
    hedge: Option<usize>,
    /// An overloaded scorer has refused this query.
    was_refused: bool,
    running: FuturesUnordered<BoxFuture<'a, AttemptResult>>,
}

/// An attempt's position in `asked`, and its result.
type AttemptResult = (usize, Result<v1::ScoreResponse, Failure>);

/// What happens when the timer fires before an answer.
#[derive(Clone, Copy)]
enum TimerAction {
    /// This long after the query began.
    Hedge(Duration),
    FailOver,
    GiveUp,
}

impl<'a> Call<'a> {
    pub(super) fn new(
        shared: &'a ScorerClient,
        query: &'a ScorerRequest,
        bytes: usize,
        deadline: Instant,
    ) -> Self {
        Self {
            shared,
            query,
            bytes,
            began: Instant::now(),
            deadline,
            asked: Vec::new(),
            asked_at: Vec::new(),
            hedge: None,
            was_refused: false,
            running: FuturesUnordered::new(),
        }
    }

    /// The first answer that can be used, before the deadline.
    pub(super) async fn answer(mut self) -> Result<v1::ScoreResponse, ScoreError> {
        if !self.ask_another() {
            let nodes = self.shared.pool.nodes();
            return Err(match nodes.len() {
                0 => ScoreError::NoScorer,
                _ if nodes.iter().any(|node| node.is_available()) => ScoreError::Throttled,
                known => ScoreError::AllLeftOut(known),
            });
        }
        self.shared.hedging.sent();

        // The answer of a scorer that is loading the tokenizer counts only if no other comes.
        let mut by_text = None;
        let mut next = self.first_timer();
        loop {
            let due_at = self.due_at(next);
            tokio::select! {
                biased;
                Some(ended) = self.running.next() => match self.check_result(ended) {
                    Ok(response) if is_loading(&response) => {
                        self.fail_over();
                        if self.running.is_empty() {
                            return Ok(response);
                        }
                        by_text = Some(Box::new(response));
                    }
                    Ok(response) => return Ok(response),
                    Err(error) => {
                        let is_final = !should_fail_over(&error);
                        if !is_final {
                            self.fail_over();
                        }
                        if is_final || self.running.is_empty() {
                            return by_text.map(|response| *response).ok_or(error);
                        }
                    }
                },
                () = tokio::time::sleep_until(due_at) => match next {
                    TimerAction::Hedge(_) => {
                        self.send_hedge();
                        next = TimerAction::FailOver;
                    }
                    TimerAction::FailOver => {
                        self.fail_over();
                        next = TimerAction::GiveUp;
                    }
                    TimerAction::GiveUp => {
                        let error = self.late();
                        return by_text.map(|response| *response).ok_or(error);
                    }
                }
            }
        }
    }

    /// A query is hedged only if its usual latency is known, and is shorter than half of its time.
    fn first_timer(&self) -> TimerAction {
        let p95 = self.shared.latency.p95(self.bytes);
        let patience = self.query.affinity.map_or(1, |_| UNCACHED_COST);
        match p95.map(|p95| (p95 * patience).max(HEDGE_AFTER_MIN)) {
            Some(after) if after < self.half() => TimerAction::Hedge(after),
            _ => TimerAction::FailOver,
        }
    }

    fn due_at(&self, next: TimerAction) -> Instant {
        match next {
            TimerAction::Hedge(after) => self.began + after,
            TimerAction::FailOver => self.began + self.half(),
            TimerAction::GiveUp => self.deadline,
        }
    }

    fn fail_over(&mut self) {
        if self.ask_another() {
            self.shared.stats.failovers.inc();
        }
    }

    /// Half of the time that the query has.
    fn half(&self) -> Duration {
        self.deadline.saturating_duration_since(self.began) / 2
    }

    fn send_hedge(&mut self) {
        if self.asked.iter().any(|node| node.is_throttled(self.bytes)) {
            return;
        }

        let has_other = self
            .next_scorer(|node| !node.is_throttled(self.bytes))
            .is_some();
        if has_other && self.shared.hedging.take() && self.ask_another() {
            self.hedge = Some(self.asked.len() - 1);
            self.shared.stats.hedges.inc();
        }
    }

    /// The best scorer that has not been asked, and for which `admits` holds.
    fn next_scorer(&self, admits: impl Fn(&ScorerNode) -> bool) -> Option<Arc<ScorerNode>> {
        let mut skipped = self.asked.clone();
        loop {
            let node = self.shared.pool.choose_for(self.query.affinity, &skipped)?;
            if admits(&node) {
                return Some(node);
            }
            skipped.push(node);
        }
    }

    /// Asks a scorer that has not been asked yet; `false` if there is none.
    fn ask_another(&mut self) -> bool {
        let position = self.asked.len();
        if position >= ATTEMPTS_MAX {
            return false;
        }

        let adds_load = self.was_refused || !self.running.is_empty();
        let next = if adds_load {
            self.next_scorer(|node| !node.is_throttled(self.bytes))
        } else {
            self.next_scorer(|node| node.try_acquire(self.bytes))
        };
        let Some(node) = next else {
            return false;
        };

        let now = Instant::now();
        self.asked.push(Arc::clone(&node));
        self.asked_at.push(now);
        self.shared.stats.requests.inc();

        let timeout = self.deadline.saturating_duration_since(now);
        let query = self.query;
        self.running.push(Box::pin(async move {
            (position, node.score(query, timeout).await)
        }));
        true
    }

    /// Checks that an answer is usable, and updates the scorer's breaker and the latency window.
    fn check_result(
        &mut self,
        (position, result): AttemptResult,
    ) -> Result<v1::ScoreResponse, ScoreError> {
        let node = &self.asked[position];
        let mut response = match result {
            Ok(response) => response,
            Err(failure) => {
                self.was_refused |= failure.kind == FailureKind::Busy;
                self.note_failure(node, &failure);
                let scorer = node.name.clone();
                return Err(ScoreError::Failed { scorer, failure });
            }
        };

        node.answered(self.bytes);
        let took = self.asked_at[position].elapsed();
        self.shared.latency.note(self.bytes, took);

        let bound = self.shared.max_age;
        if let Some(age) = remove_stale(&mut response, bound) {
            let scorer = node.name.clone();
            return Err(ScoreError::TooOld { scorer, age, bound });
        }

        self.note_losers(position);
        Ok(response)
    }

    fn note_failure(&self, node: &ScorerNode, failure: &Failure) {
        match failure.kind {
            FailureKind::Unavailable => self.penalise(node, ScorerFailure::Away),
            FailureKind::DeadlineExceeded | FailureKind::Cancelled => {
                node.timed_out(self.bytes, self.began);
                self.penalise(node, ScorerFailure::Silent);
            }
            FailureKind::Internal => self.penalise(node, ScorerFailure::Internal),
            FailureKind::Busy => node.refused(self.bytes),
            // The scorer works and has rejected the request.
            _ => node.answered(self.bytes),
        }
    }

    /// Penalises the scorers that were asked before the winner.
    fn note_losers(&self, winner: usize) {
        if let Some(hedge) = self.hedge {
            let won = hedge == winner;
            self.shared.hedging.ended(won);
            if won {
                self.shared.stats.hedges_won.inc();
            }
        }

        let earlier = self.asked.iter().zip(&self.asked_at).take(winner);
        for (node, asked_at) in earlier {
            let failure = if asked_at.elapsed() >= self.half() {
                ScorerFailure::Silent
            } else {
                ScorerFailure::Outrun
            };
            self.penalise(node, failure);
        }
    }

    fn late(&self) -> ScoreError {
        for node in &self.asked {
            node.timed_out(self.bytes, self.began);
            self.penalise(node, ScorerFailure::Silent);
        }
        ScoreError::Late(self.began.elapsed())
    }

    fn penalise(&self, node: &ScorerNode, failure: ScorerFailure) {
        if node.failed(failure) {
            self.shared.stats.left_out.inc();
        }
    }
}

/// Removes the endpoints of stores that have been silent for longer than `bound`, so that one
/// cluster's store does not invalidate the others' scores. Returns the lowest age if all stores are
/// that old.
fn remove_stale(response: &mut v1::ScoreResponse, bound: Duration) -> Option<Duration> {
    let is_old = |age_ms| Duration::from_millis(age_ms) > bound;
    let stores = &response.stores;
    let oldest_ms = response.age_ms;

    let ages = stores.iter().map(|store| store.age_ms);
    let newest_ms = ages.min().unwrap_or(oldest_ms);
    if is_old(newest_ms) {
        return Some(Duration::from_millis(newest_ms));
    }

    if is_old(oldest_ms) {
        response.endpoints.retain(|score| {
            let store = stores.iter().find(|store| store.cluster == score.cluster);
            !is_old(store.map_or(oldest_ms, |store| store.age_ms))
        });
    }
    None
}

fn is_loading(response: &v1::ScoreResponse) -> bool {
    response
        .no_tokens
        .as_ref()
        .is_some_and(|error| error.loading)
}

/// All scorers follow the same stores, so a request that one rejects is rejected by all.
fn should_fail_over(error: &ScoreError) -> bool {
    match error {
        ScoreError::Failed { failure, .. } => {
            failure.retryable()
                || failure.is_loading()
                || matches!(failure.kind, FailureKind::Internal | FailureKind::Cancelled)
        }
        _ => true,
    }
}
