//! Polls all sleeping engines together, so that engines that wake at the same time get requests at the same
//! time.
//!
//! A trainer wakes all engines and then sends a burst. Each engine's own polls would find it awake up to
//! 2 s later, and the first one found would get the whole burst. So one task of the monitor polls all
//! sleeping engines at once, in *rounds*, and requests wait for a round that is under way.
//!
//! | a round is wanted by | at most |
//! |---|---|
//! | an engine that is found awake | once for each such engine |
//! | a batch that has a sleeping candidate | 5 times and 1,000 engines a second, with the next two |
//! | a request whose engines all sleep | |
//! | a request with a sleeping engine, soon after another engine has woken | |
//!
//! Every picker makes its own rounds, because it believes only the engine itself that it has woken.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until, timeout, timeout_at};
use tokio_util::sync::{CancellationToken, DropGuard};

use super::{GAP_MIN, GAP_PER_ENGINE};
use crate::{Cause, Engine, EngineState, Engines};

/// The shortest pause before a round that follows a wake-up.
const GAP_AFTER_WAKE: Duration = Duration::from_millis(10);
/// The pause is this many times as long as the round, so that slow engines delay few requests.
const GAP_PER_ROUND_TIME: u32 = 3;
/// How long a round waits for slow engines.
const ROUND_TIMEOUT: Duration = Duration::from_millis(500);
/// How long a batch waits for its round.
const BATCH_WAIT_MAX: Duration = Duration::from_secs(1);
/// Engines that are woken together need different times to load their weights.
const WAKE_SPREAD: Duration = Duration::from_secs(30);

/// The engines that could serve a request, as far as sleep matters. A paused engine counts as asleep.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, Hash)]
pub struct AsleepAwakeEngineCounts {
    pub asleep: usize,
    pub awake: usize,
}

/// Rounds are numbered from 1.
#[derive(Default)]
pub(crate) struct WakePollRoundCounters {
    begun: u64,
    ended: u64,
    /// The latest round that a request has asked for.
    requested: u64,
    /// The first round after the latest wake-up.
    after_wake: u64,
    woke_at: Option<Instant>,
    /// Until then, no round begins for a request.
    gap_until: Option<Instant>,
}

impl WakePollRoundCounters {
    fn is_wanted(&self) -> bool {
        self.requested > self.begun || self.follows_wake()
    }

    fn follows_wake(&self) -> bool {
        self.after_wake > self.begun
    }

    fn may_begin(&self, now: Instant) -> bool {
        self.begun == self.ended && self.gap_until.is_none_or(|until| until <= now)
    }

    fn has_woken_lately(&self, now: Instant) -> bool {
        self.woke_at.is_some_and(|at| now < at + WAKE_SPREAD)
    }
}

impl Engines {
    /// For a request with sleeping engines. Completes when those that have woken are known, and after
    /// `limit` at the latest. A request does not wait while most of its engines are awake.
    pub async fn find_woken(&self, counts: AsleepAwakeEngineCounts, limit: Duration) {
        let now = Instant::now();
        let mut round = None;
        self.shared.wake_rounds.send_if_modified(|rounds| {
            if counts.awake > 0 && !rounds.has_woken_lately(now) {
                return false;
            }

            let begins = rounds.may_begin(now);
            let number = rounds.begun + u64::from(begins);
            rounds.requested = rounds.requested.max(number);
            round = Some(number);
            begins
        });

        if let Some(round) = round
            && counts.asleep >= counts.awake
        {
            let _ = timeout(limit, self.round_ended(round)).await;
        }
    }

    /// Completes when the sleeping engines have been polled after this call, and after a second at the
    /// latest. Concurrent calls share a round.
    pub async fn poll_sleeping(&self) {
        let mut round = 0;
        self.shared.wake_rounds.send_modify(|rounds| {
            round = rounds.begun + 1;
            rounds.requested = round;
        });
        let _ = timeout(BATCH_WAIT_MAX, self.round_ended(round)).await;
    }

    /// A round that finds an engine awake may have polled another one a moment too early. So this also
    /// waits for the round after the latest wake-up.
    async fn round_ended(&self, round: u64) {
        let mut rounds = self.shared.wake_rounds.subscribe();
        let has_ended =
            |rounds: &WakePollRoundCounters| rounds.ended >= round.max(rounds.after_wake);
        // The sender lives as long as `self`.
        let _ = rounds.wait_for(has_ended).await;
    }

    /// Makes the rounds that are wanted, until the future is dropped.
    pub(super) async fn serve_wake_rounds(&self) {
        let sender = &self.shared.wake_rounds;
        let mut rounds = sender.subscribe();
        loop {
            let _ = rounds.wait_for(WakePollRoundCounters::is_wanted).await;
            let gap_until = rounds.borrow().gap_until;
            if let Some(gap_until) = gap_until {
                let woken = rounds.wait_for(WakePollRoundCounters::follows_wake);
                let _ = timeout_at(gap_until, woken).await;
            }

            sender.send_modify(|rounds| rounds.begun += 1);
            let began = Instant::now();
            let snapshot = self.current();
            let sleeping = Vec::from_iter(snapshot.all().filter(|engine| engine.is_asleep()));
            let polls = sleeping.iter().copied().map(poll_now);
            let _ = timeout(ROUND_TIMEOUT, join_all(polls)).await;

            // Engines that were found awake are not polled again, and so need no pause.
            let now = Instant::now();
            let still_asleep = sleeping.iter().filter(|engine| engine.is_asleep()).count();
            let engines_gap = GAP_PER_ENGINE * still_asleep as u32;
            let gap = GAP_MIN
                .max(engines_gap)
                .max((now - began) * GAP_PER_ROUND_TIME);
            sender.send_modify(|rounds| {
                rounds.ended = rounds.begun;
                rounds.gap_until = Some(now + gap);
            });

            if still_asleep > 0 {
                sleep_until(now + GAP_AFTER_WAKE.max(engines_gap)).await;
            }
        }
    }
}

/// vLLM reports its sleep in its metrics, and also as a pause.
async fn poll_now(engine: &Arc<Engine>) {
    let scrape = async {
        if engine.cause() == Some(Cause::Sleeps) {
            engine.early_scrape.request().await;
        }
    };
    tokio::join!(scrape, engine.early_check.request());
}

impl Engine {
    /// Whether the engine sleeps or is paused, and would otherwise take requests.
    pub fn is_asleep(&self) -> bool {
        self.state() == EngineState::Asleep
    }

    /// Call this before requests can see the new cause, so that those that see it also wait for the round.
    pub(crate) fn note_wake(&self, before: Option<Cause>, cause: Option<Cause>) {
        let has_woken = match (before, cause) {
            (Some(Cause::Sleeps), Some(Cause::Paused)) => true,
            (Some(before), None) => before.explain().state == EngineState::Asleep,
            _ => false,
        };

        if has_woken {
            self.shared.wake_rounds.send_modify(|rounds| {
                rounds.after_wake = rounds.begun + 1;
                rounds.woke_at = Some(Instant::now());
            });
        }
    }
}

/// Brings the next poll of one of an engine's tasks forward. The task polls itself, because the answers
/// to concurrent polls could arrive in the wrong order.
#[derive(Default)]
pub(crate) struct EarlyPollTrigger {
    /// Cancelled when the next poll has ended.
    next: Mutex<Option<CancellationToken>>,
    wanted: Notify,
}

impl EarlyPollTrigger {
    /// Completes when a poll that has begun after this call has ended.
    async fn request(&self) {
        let ended = self.next.lock().get_or_insert_default().clone();
        self.wanted.notify_one();
        ended.cancelled().await;
    }

    /// Completes when a poll is requested or `due`. Drop the result when the poll has ended.
    pub(super) async fn requested_or(&self, due: impl Future<Output = ()>) -> Option<DropGuard> {
        tokio::select! {
            biased;
            () = self.wanted.notified() => {}
            () = due => {}
        }
        self.next.lock().take().map(CancellationToken::drop_guard)
    }
}
