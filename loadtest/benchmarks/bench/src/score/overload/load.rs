//! When calls are made, and how they are counted.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use loadtest_testbed::{LIMIT, retry};
use rand::rngs::SmallRng;
use rand::{RngExt as _, SeedableRng as _};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::callers::{CallOutcome, Callers};
use crate::quantiles::Quantiles;
use crate::usage::processor_seconds;

#[derive(Clone, Copy)]
pub(super) struct MeasurementWindow {
    pub(super) warm_up: Duration,
    pub(super) counted: Duration,
}

/// The calls that ended within a window, and the server's CPU time in that window.
#[derive(Debug, Clone, Copy, Default)]
pub(super) struct CallOutcomeCounts {
    pub(super) in_time: f64,
    pub(super) refused: f64,
    /// Neither answered nor refused within the deadline.
    pub(super) late: f64,
    pub(super) failed: f64,
    pub(super) seconds: f64,
    pub(super) cpu_seconds: f64,
}

impl CallOutcomeCounts {
    pub(super) fn calls(&self) -> f64 {
        self.in_time + self.refused + self.late + self.failed
    }
}

/// Dropping it cancels its calls.
pub(super) struct Generator {
    counter: Arc<OutcomeCountingCaller>,
    /// Each returns its lag in seconds.
    open_calls: JoinSet<f64>,
    random: SmallRng,
}

struct OutcomeCountingCaller {
    callers: Callers,
    server_process: u32,
    tally: watch::Sender<Tally>,
}

#[derive(Default)]
struct Tally {
    counts: CallOutcomeCounts,
    answer_seconds: Vec<f64>,
}

/// In seconds.
pub(super) struct OpenLoopTimes {
    /// Of the answers in time within the window.
    pub(super) answers: Quantiles,
    /// By how much calls were sent behind their schedule.
    pub(super) lags: Quantiles,
}

impl Generator {
    pub(super) async fn when_answered(callers: Callers, server_process: u32) -> Result<Self> {
        retry(LIMIT, async || {
            let reply = timeout(LIMIT, callers.call(LIMIT)).await??;
            ensure!(reply == CallOutcome::Answer, "a single call gets {reply:?}");
            Ok(())
        })
        .await?;

        Ok(Self {
            counter: Arc::new(OutcomeCountingCaller {
                callers,
                server_process,
                tally: watch::Sender::default(),
            }),
            open_calls: JoinSet::new(),
            random: SmallRng::seed_from_u64(1),
        })
    }

    /// Each caller calls again as soon as it has a reply. On return no call is open.
    pub(super) async fn closed_loop(
        &self,
        callers: usize,
        deadline: Duration,
        window: MeasurementWindow,
    ) -> Result<CallOutcomeCounts> {
        let (stop, is_stopped) = watch::channel(false);
        let mut tasks = JoinSet::new();
        for _ in 0..callers {
            let counter = Arc::clone(&self.counter);
            let is_stopped = is_stopped.clone();
            tasks.spawn(async move {
                while !*is_stopped.borrow() {
                    counter.call(deadline).await;
                }
            });
        }

        let tally = self.counter.count(window).await;
        stop.send_replace(true);
        tasks.join_all().await;
        Ok(tally?.counts)
    }

    /// Calls come as a Poisson process with `rate` a second, whatever the replies. The last calls
    /// stay open.
    pub(super) async fn open_loop(
        &mut self,
        rate: f64,
        deadline: Duration,
        window: MeasurementWindow,
    ) -> Result<(CallOutcomeCounts, OpenLoopTimes)> {
        let mut counting = std::pin::pin!(self.counter.count(window));
        let mut lags = Vec::new();
        let mut due = Instant::now();

        let tally = loop {
            tokio::select! {
                biased;
                tally = &mut counting => break tally?,
                () = sleep_until(due) => {}
            }

            let now = Instant::now();
            while due <= now {
                let counter = Arc::clone(&self.counter);
                self.open_calls.spawn(async move {
                    let lag = due.elapsed();
                    counter.call(deadline).await;
                    lag.as_secs_f64()
                });

                let uniform = 1.0 - self.random.random::<f64>();
                due += Duration::from_secs_f64(uniform.ln().abs() / rate);
            }
            while let Some(lag) = self.open_calls.try_join_next() {
                lags.push(lag?);
            }
        };

        let times = OpenLoopTimes {
            answers: Quantiles::of(tally.answer_seconds),
            lags: Quantiles::of(lags),
        };
        Ok((tally.counts, times))
    }
}

impl OutcomeCountingCaller {
    async fn call(&self, deadline: Duration) {
        let sent = Instant::now();
        let reply = timeout(deadline, self.callers.call(deadline)).await;
        let elapsed = sent.elapsed();

        self.tally.send_modify(|tally| match reply {
            _ if elapsed > deadline => tally.counts.late += 1.0,
            Ok(Ok(CallOutcome::Answer)) => {
                tally.counts.in_time += 1.0;
                tally.answer_seconds.push(elapsed.as_secs_f64());
            }
            Ok(Ok(CallOutcome::Refusal)) => tally.counts.refused += 1.0,
            Ok(Ok(CallOutcome::Expired)) | Err(_) => tally.counts.late += 1.0,
            Ok(Err(_)) => tally.counts.failed += 1.0,
        });
    }

    /// The window lasts until at least one call has ended.
    async fn count(&self, window: MeasurementWindow) -> Result<Tally> {
        sleep(window.warm_up).await;
        self.tally.send_replace(Tally::default());
        let began = Instant::now();
        let cpu_before = processor_seconds(self.server_process)?;

        sleep(window.counted).await;
        let mut changes = self.tally.subscribe();
        changes.wait_for(|tally| tally.counts.calls() > 0.0).await?;

        let mut tally = self.tally.send_replace(Tally::default());
        tally.counts.seconds = began.elapsed().as_secs_f64();
        tally.counts.cpu_seconds = processor_seconds(self.server_process)? - cpu_before;
        Ok(tally)
    }
}
